// Package load writes, reads, locks and watches in both systems, records what its clients see, and checks it.
package load

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

const (
	// Prefix is that of all keys of the load.
	Prefix = "/load/"
	// patience limits each request.
	patience = 4 * time.Second
)

// Options shape a load.
type Options struct {
	Rate           int   // Writes per second, of which a tenth go directly to etcd.
	KeptTTL        int64 // Seconds, for leases that are kept alive.
	AbandonedTTL   int64 // Seconds, for leases that are left to expire.
	NoneOnEtcd     bool  // No client stays on etcd.
	CompactsOnEtcd bool  // Every other compaction goes directly to etcd.
}

// A side is one of the two systems, as its clients see it.
type side struct {
	name    string
	clients []*clientv3.Client
}

func (s *side) any() *clientv3.Client { return s.clients[rand.IntN(len(s.clients))] }

// A Load is a set of running clients. Start begins with those on etcd, and Join adds those on quorate.
type Load struct {
	Options
	etcd, quorate *side
	history       *history

	// Workers end first. Keepers and watchers go on until the results have been checked.
	working, living       context.Context
	stopWorking, stopLife context.CancelFunc
	workers               sync.WaitGroup

	tokens atomic.Int64
	// newest is the highest revision that any client has seen.
	newest atomic.Int64
	// compacting is held during a compaction, and by whoever needs a pause of them.
	compacting sync.Mutex

	mutex        sync.Mutex
	writes       []write
	reads        []read
	leases       []*lease
	watchers     []*watcher
	acknowledged []time.Time // The times at which quorate has acknowledged a change.
	counts       map[string]int
	failures     map[string]int
	violations   map[string][]string
}

// Start starts the clients that stay on etcd.
func Start(etcd rig.Access, options Options) (*Load, error) {
	l := &Load{Options: options, counts: map[string]int{}, failures: map[string]int{}, violations: map[string][]string{}}
	l.living, l.stopLife = context.WithCancel(context.Background())
	l.working, l.stopWorking = context.WithCancel(l.living)
	var err error
	if l.etcd, err = l.connect("etcd", etcd, 2); err != nil {
		return nil, err
	}
	now, err := l.etcd.any().Get(rig.Within(patience), Prefix)
	if err != nil {
		return nil, err
	}
	l.history = &history{first: now.Header.Revision + 1}
	// These leases are granted by etcd, and kept alive through quorate from Join on.
	for range 3 {
		if l.grant(l.etcd, kept, 3*l.KeptTTL) == nil {
			return nil, errors.New("etcd grants no lease")
		}
	}
	l.repeat(time.Second, 1, l.renewOnEtcd)
	if !l.NoneOnEtcd {
		l.startWriters(l.etcd, l.Rate/10)
		l.repeat(20*time.Millisecond, 2, func() { l.readOne(l.etcd) })
		l.repeat(time.Second, 1, func() { l.grant(l.etcd, abandoned, l.AbandonedTTL) })
	}
	return l, nil
}

// Join starts the clients on quorate, which must be following.
func (l *Load) Join(quorate rig.Access) error {
	joined, err := l.connect("quorate", quorate, 4)
	if err != nil {
		return err
	}
	l.mutex.Lock()
	l.quorate = joined
	inherited := slices.Clone(l.leases)
	l.mutex.Unlock()
	for member := range quorate.Endpoints {
		// One watcher moves between the nodes. Each of the others depends on one node.
		access := quorate.Only(member)
		if member == 0 {
			access = quorate
		}
		if _, err := l.Watch(fmt.Sprint("watcher ", member+1, " on quorate"), access); err != nil {
			return err
		}
	}
	for _, lease := range inherited {
		if lease.fate == kept {
			go l.keep(lease)
		}
	}
	rate := l.Rate - l.Rate/10
	l.startWriters(joined, rate)
	l.repeat(max(10*time.Millisecond, 20*time.Second/time.Duration(rate)), 4, func() { l.readOne(joined) })
	l.startLeases()
	l.startLocks()
	l.repeat(3*time.Second, 1, l.compact)
	return nil
}

func (l *Load) connect(name string, access rig.Access, count int) (*side, error) {
	s := &side{name: name}
	for range count {
		client, err := access.Connect()
		if err != nil {
			return nil, fmt.Errorf("connecting to %s: %w", name, err)
		}
		context.AfterFunc(l.living, func() { client.Close() })
		s.clients = append(s.clients, client)
	}
	return s, nil
}

// repeat starts workers that each take a step once in an interval. A worker that was held up does not catch up.
func (l *Load) repeat(interval time.Duration, workers int, step func()) {
	for range workers {
		l.workers.Go(func() {
			if !pause(l.working, rand.N(interval)) {
				return
			}
			ticks := time.NewTicker(interval)
			defer ticks.Stop()
			for l.working.Err() == nil {
				step()
				select {
				case <-ticks.C:
				case <-l.working.Done():
				}
			}
		})
	}
}

// pause sleeps, and returns false if the context ends first.
func pause(ctx context.Context, length time.Duration) bool {
	select {
	case <-time.After(length):
		return true
	case <-ctx.Done():
		return false
	}
}

func (l *Load) request() (context.Context, context.CancelFunc) {
	return context.WithTimeout(l.living, patience)
}

// Close ends all clients.
func (l *Load) Close() { l.stopLife() }

// WithoutCompactions calls a function while the load does not compact.
func (l *Load) WithoutCompactions(call func()) {
	l.compacting.Lock()
	defer l.compacting.Unlock()
	call()
}

// compact drops history that all watchers have seen.
func (l *Load) compact() {
	if !l.compacting.TryLock() {
		return
	}
	defer l.compacting.Unlock()
	revision := l.slowestWatcher() - int64(l.Rate)
	if revision <= l.history.first {
		return
	}
	at := l.quorate
	if l.CompactsOnEtcd && rand.IntN(2) == 0 {
		at = l.etcd
	}
	ctx, cancel := l.request()
	defer cancel()
	if _, err := at.any().Compact(ctx, revision); err != nil {
		l.failed(at, err)
	} else {
		l.count("compactions on " + at.name)
	}
}

// observe notes a revision that a client has seen.
func (l *Load) observe(revision int64) {
	for seen := l.newest.Load(); seen < revision && !l.newest.CompareAndSwap(seen, revision); seen = l.newest.Load() {
	}
}

// Newest returns the highest revision that any client has seen.
func (l *Load) Newest() int64 { return l.newest.Load() }

func (l *Load) count(what string) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.counts[what]++
}

// violate records a broken promise.
func (l *Load) violate(kind, format string, values ...any) {
	text := time.Now().UTC().Format("15:04:05.000 ") + fmt.Sprintf(format, values...)
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.violations[kind] = append(l.violations[kind], text)
}

// LongestPause returns the longest time without a write acknowledged by quorate, among those that overlap the time since `from`.
func (l *Load) LongestPause(from time.Time) time.Duration {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	var longest time.Duration
	later := time.Now()
	for _, at := range slices.Backward(l.acknowledged) {
		longest, later = max(longest, later.Sub(at)), at
		if at.Before(from) {
			return longest
		}
	}
	return max(longest, later.Sub(from))
}

// AwaitWrites waits until quorate has acknowledged some more writes, and all watchers have caught up with them.
func (l *Load) AwaitWrites(within time.Duration) error {
	count := func() int {
		l.mutex.Lock()
		defer l.mutex.Unlock()
		return len(l.acknowledged)
	}
	wanted := count() + max(20, l.Rate/10)
	err := rig.Eventually("writes through quorate", within, func(context.Context) error {
		if missing := wanted - count(); missing > 0 {
			return fmt.Errorf("%d are missing; the errors so far: %v", missing, l.Summary().Errors)
		}
		return nil
	})
	if err != nil {
		return err
	}
	return l.awaitWatchers(l.Newest(), within)
}
