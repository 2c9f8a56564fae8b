package load

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

type event struct {
	rig.Version
	deleted bool
	token   string // That of the write that caused it, if the event tells.
	number  int64
}

// A revision is what the first watcher that got it has seen.
type revision struct {
	events []event
	seen   time.Time
	by     *watcher
}

// history has all revisions since the start of the load.
type history struct {
	first     int64
	mutex     sync.Mutex
	revisions []revision
}

// add stores a revision unless it is known. It returns the stored one.
func (h *history) add(number int64, offered revision) revision {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	index := int(number - h.first)
	for len(h.revisions) <= index {
		h.revisions = append(h.revisions, revision{})
	}
	if h.revisions[index].by == nil {
		h.revisions[index] = offered
	}
	return h.revisions[index]
}

// upTo returns the revisions from the first to the given one.
func (h *history) upTo(last int64) []revision {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	return slices.Clone(h.revisions[:min(int(last-h.first+1), len(h.revisions))])
}

// A watcher follows all keys, and resumes after its last revision whenever its watch ends.
type watcher struct {
	name string
	last atomic.Int64
	// maySkipTo is the revision up to which the history may be gone.
	maySkipTo atomic.Int64
}

// Watch adds a watcher that begins with the first revision of the load. The function that it returns removes the watcher.
func (l *Load) Watch(name string, access rig.Access) (stop func(), err error) {
	client, err := access.Connect()
	if err != nil {
		return nil, err
	}
	w := &watcher{name: name}
	w.last.Store(l.history.first - 1)
	l.mutex.Lock()
	l.watchers = append(l.watchers, w)
	l.mutex.Unlock()
	ctx, cancel := context.WithCancel(l.living)
	go func() {
		defer client.Close()
		for l.follow(ctx, w, client); pause(ctx, 100*time.Millisecond); l.follow(ctx, w, client) {
			l.count("watches begun anew")
		}
	}()
	return func() {
		cancel()
		l.mutex.Lock()
		defer l.mutex.Unlock()
		l.watchers = slices.DeleteFunc(l.watchers, func(other *watcher) bool { return other == w })
	}, nil
}

// ExpectCompaction allows the watchers to be cancelled because the history up to a revision is gone.
func (l *Load) ExpectCompaction(revision int64) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, w := range l.watchers {
		w.maySkipTo.Store(revision)
	}
}

// follow runs one watch until it ends.
func (l *Load) follow(ctx context.Context, w *watcher, client *clientv3.Client) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	for response := range client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(w.last.Load()+1)) {
		if compacted := response.CompactRevision; compacted != 0 {
			l.count("watches cancelled as compacted")
			if compacted > max(w.last.Load(), w.maySkipTo.Load()) {
				l.violate("a watcher lost history", "%s was at %d, and was sent to %d", w.name, w.last.Load(), compacted)
			}
			w.last.Store(max(w.last.Load(), compacted))
		}
		for rest := response.Events; len(rest) > 0; {
			number, events := rest[0].Kv.ModRevision, []event(nil)
			for ; len(rest) > 0 && rest[0].Kv.ModRevision == number; rest = rest[1:] {
				events = append(events, eventOf(rest[0]))
			}
			l.receive(w, number, events)
		}
	}
}

func eventOf(sent *clientv3.Event) event {
	e := event{Version: rig.VersionOf(sent.Kv), deleted: sent.Type == clientv3.EventTypeDelete}
	if rest, ok := strings.CutPrefix(e.Key, rangePrefix); ok && e.deleted {
		e.token, _, _ = strings.Cut(rest, "/")
	} else if strings.HasPrefix(e.Key, Prefix) {
		e.token, e.number = parse(sent.Kv.Value)
	}
	return e
}

func (l *Load) receive(w *watcher, number int64, events []event) {
	last := w.last.Load()
	if number <= last {
		l.violate("a watcher got a revision again", "%s got %d after %d", w.name, number, last)
		return
	}
	if number > last+1 {
		l.violate("a watcher missed revisions", "%s got %d after %d", w.name, number, last)
	}
	l.observe(number)
	stored := l.history.add(number, revision{events, time.Now(), w})
	if !slices.Equal(stored.events, events) {
		l.violate("watchers saw different events", "at %d, %s saw %.600s and %s saw %.600s", number,
			stored.by.name, fmt.Sprintf("%+v", stored.events), w.name, fmt.Sprintf("%+v", events))
	}
	w.last.Store(number)
}

func (l *Load) slowestWatcher() int64 {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	slowest := int64(math.MaxInt64)
	for _, w := range l.watchers {
		slowest = min(slowest, w.last.Load())
	}
	return slowest
}

func (l *Load) awaitWatchers(revision int64, within time.Duration) error {
	return rig.Eventually(fmt.Sprint("the watchers to reach revision ", revision), within, func(context.Context) error {
		l.mutex.Lock()
		defer l.mutex.Unlock()
		for _, w := range l.watchers {
			if last := w.last.Load(); last < revision {
				return fmt.Errorf("%s is at %d", w.name, last)
			}
		}
		return nil
	})
}
