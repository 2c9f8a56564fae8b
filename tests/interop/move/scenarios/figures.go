package main

import (
	"context"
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
	writers   = 256
	valueSize = 256
	warmup    = 2 * time.Second
)

// speed measures what following costs. Quorate reaches etcd without the proxies, which would add their own time.
func speed(t *trip) {
	t.startEtcd(nil)
	t.figures["window_s"] = window.Seconds()
	before := t.throughput("alone, before", 0)
	t.startQuorate(rig.Settings{"move-servers": t.etcd.URLs()})
	t.start()
	followed := t.throughput("followed", 0)
	t.awaitCopy()
	t.lag(0.7 * before)
	t.awaitCopy()
	t.loneWrites()
	t.expectEqual(t.awaitCopy())
	t.quorate.Kill()
	after := t.throughput("alone, afterwards", 0)
	t.figures["writes_per_s"] = map[string]float64{"before": before, "followed": followed, "after": after}
}

// awaitCopy waits until quorate has etcd's revision, and returns it.
func (t *trip) awaitCopy() int64 {
	revision := must(t.connect(t.etcd.Access).Get(soon(), "absent")).Header.Revision
	must(t.quorate.Await("quorate to catch up", recovery, func(status rig.Status) bool { return status.Revision >= revision }))
	return revision
}

// throughput writes to etcd at a rate, or as fast as it can if that is 0. It returns the rate that it has reached.
func (t *trip) throughput(what string, rate float64) float64 {
	var clients []*clientv3.Client
	for range 4 {
		clients = append(clients, t.connect(t.etcd.Access))
	}
	value := rig.Noise(0, valueSize)
	var all sync.WaitGroup
	var tickets, done, failed atomic.Int64
	cpu := func() (etcd, quorate float64) {
		if t.quorate != nil {
			quorate = rig.CPUSeconds(t.quorate.Nodes)
		}
		return rig.CPUSeconds(t.etcd.Members), quorate
	}
	etcdBefore, quorateBefore := cpu()
	began := time.Now()
	from, until := began.Add(warmup), began.Add(warmup+*window)
	ctx := rig.Within(warmup + *window + 10*time.Second)
	for writer := range writers {
		all.Go(func() {
			for time.Now().Before(until) {
				if rate > 0 {
					time.Sleep(time.Until(began.Add(time.Duration(float64(tickets.Add(1)) / rate * float64(time.Second)))))
				}
				_, err := clients[writer%len(clients)].Put(ctx, fmt.Sprint("/speed/", rand.IntN(10_000)), value)
				if now := time.Now(); err != nil {
					failed.Add(1)
				} else if now.After(from) && now.Before(until) {
					done.Add(1)
				}
			}
		})
	}
	all.Wait()
	reached := float64(done.Load()) / window.Seconds()
	etcdAfter, quorateAfter := cpu()
	entry := map[string]any{"what": what, "writes_per_s": reached, "errors": failed.Load(),
		"etcd_cores":    (etcdAfter - etcdBefore) / time.Since(began).Seconds(),
		"quorate_cores": (quorateAfter - quorateBefore) / time.Since(began).Seconds()}
	t.say("etcd: %v", entry)
	t.note("loads", entry)
	return reached
}

// arrivals records when a watcher gets each revision from the given one on.
type arrivals struct {
	mutex sync.Mutex
	times []time.Time
}

func watchArrivals(ctx context.Context, client *clientv3.Client, first int64) *arrivals {
	a := &arrivals{}
	go func() {
		for response := range client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(first)) {
			now := time.Now()
			a.mutex.Lock()
			for range response.Events {
				a.times = append(a.times, now)
			}
			a.mutex.Unlock()
		}
	}()
	return a
}

func (a *arrivals) await(count int) (times []time.Time) {
	check(rig.Eventually("a watcher", recovery, func(context.Context) error {
		a.mutex.Lock()
		defer a.mutex.Unlock()
		if times = a.times; len(times) < count {
			return fmt.Errorf("it has %d of %d revisions", len(times), count)
		}
		return nil
	}))
	return times[:count]
}

// lag measures how much later a watcher on quorate gets each revision than one on etcd. Each watches at its system's leader.
func (t *trip) lag(rate float64) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	first := t.awaitCopy() + 1
	onEtcd := watchArrivals(ctx, t.connect(t.etcd.Only(must(t.etcd.Leader()))), first)
	onQuorate := watchArrivals(ctx, t.connect(t.quorate.Only(must(t.quorate.Leader()))), first)
	from := time.Now().Add(warmup)
	reached := t.throughput("at 70 % of its rate", rate)
	count := int(t.awaitCopy() - first + 1)
	there, here := onEtcd.await(count), onQuorate.await(count)
	var lags []time.Duration
	for index := range count {
		if there[index].After(from) {
			lags = append(lags, here[index].Sub(there[index]))
		}
	}
	figures := percentiles(lags)
	figures["wanted_per_s"], figures["writes_per_s"] = rate, reached
	t.say("lag: %v", figures)
	t.figures["lag"] = figures
}

func percentiles(times []time.Duration) map[string]float64 {
	expect(len(times) > 0, "nothing was measured")
	slices.Sort(times)
	at := func(percent int) float64 { return milliseconds(times[(len(times)-1)*percent/100]) }
	return map[string]float64{"count": float64(len(times)), "p50_ms": at(50), "p99_ms": at(99), "max_ms": at(100)}
}

// loneWrites sends one request at a time, in turns to all members of etcd and of quorate. A serializable read of an absent key
// stands for a round trip.
func (t *trip) loneWrites() {
	direct, through, value := t.connect(t.etcd.Access), t.connect(t.quorate.Access), rig.Noise(0, valueSize)
	requests := map[string]func() error{
		"etcd":       func() error { return errorOf(direct.Put(soon(), "/lone", value)) },
		"quorate":    func() error { return errorOf(through.Put(soon(), "/lone", value)) },
		"round_trip": func() error { return errorOf(direct.Get(soon(), "absent", clientv3.WithSerializable())) },
	}
	times := map[string][]time.Duration{}
	for range 500 {
		for name, request := range requests {
			// Both systems finish their work on the previous request meanwhile.
			time.Sleep(5 * time.Millisecond)
			began := time.Now()
			check(request())
			times[name] = append(times[name], time.Since(began))
		}
	}
	figures := map[string]any{}
	for name, all := range times {
		figures[name] = percentiles(all)
	}
	t.say("lone requests: %v", figures)
	t.figures["lone"] = figures
}

// loading measures `move start` for many keys of 1 KB, and whether etcd has an election meanwhile.
func loading(t *trip) {
	t.startEtcd(nil)
	direct := t.connect(t.etcd.Access)
	check(rig.Fill(direct, "/loading/", *keyCount, 1000))
	t.say("wrote %d keys", *keyCount)
	// The state and the log that brought it must both fit.
	disk := fmt.Sprintf("%dG", max(2, *keyCount*6/1_000_000))
	t.startQuorate(rig.Settings{"move-servers": t.etcd.URLs(), "disk": disk})
	t.quorate.Patience = 15 * time.Minute
	term := func() uint64 { return must(direct.Get(soon(), "absent")).Header.RaftTerm }
	before, began := term(), time.Now()
	start := t.order("start")
	t.awaitLeaving("none", start)
	t.awaitLeaving("loading", start)
	loaded := time.Since(began)
	<-start.ended
	check(start.err)
	proven := time.Since(began)
	t.say("following after %v, proven after %v", loaded, proven)
	t.figures["keys"], t.figures["disk"], t.figures["elections"] = *keyCount, disk, term()-before
	t.figures["following_s"], t.figures["proven_s"] = loaded.Seconds(), proven.Seconds()
	check(rig.EqualHashes(t.etcd.Access, t.quorate.Access, t.awaitCopy()))
}

// followingCost measures etcd's highest rate with and without quorate, in turns.
func followingCost(t *trip) {
	t.startEtcd(nil)
	t.startQuorate(rig.Settings{"move-servers": t.etcd.URLs()})
	for range *roundCount {
		t.quorate.Kill()
		t.throughput("alone", 0)
		check(t.quorate.Found())
		t.start()
		t.throughput("followed", 0)
		t.awaitCopy()
	}
}
