package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

const steadyWriters = 128

// A steadyLoad overwrites random keys at a fixed rate. Writes that find all writers busy are not sent.
type steadyLoad struct {
	client atomic.Pointer[clientv3.Client]
	done   sync.WaitGroup
	mutex  sync.Mutex
	// These fields describe the time since the last call of take.
	began, last   time.Time
	pause         time.Duration
	acked, failed int
}

func (l *steadyLoad) start(ctx context.Context, rate float64) {
	tickets, value := make(chan struct{}, steadyWriters), rig.Noise(0, valueSize)
	l.began, l.last = time.Now(), time.Now()
	go func() {
		defer close(tickets)
		for began, issued := time.Now(), 0.0; ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
			for ; issued < rate*time.Since(began).Seconds(); issued++ {
				select {
				case tickets <- struct{}{}:
				default:
				}
			}
		}
	}()
	for range steadyWriters {
		l.done.Go(func() {
			for range tickets {
				_, err := l.client.Load().Put(context.Background(), fmt.Sprint("/speed/", rand.IntN(10_000)), value)
				l.mutex.Lock()
				if err != nil {
					l.failed++
				} else {
					l.acked, l.pause, l.last = l.acked+1, max(l.pause, time.Since(l.last)), time.Now()
				}
				l.mutex.Unlock()
			}
		})
	}
}

// take records the figures since its last call, and returns the longest time without an acknowledged write.
func (l *steadyLoad) take(t *trip, what string) time.Duration {
	lag := must(t.quorate.Status(soon())).Lag
	l.mutex.Lock()
	defer l.mutex.Unlock()
	pause, length := max(l.pause, time.Since(l.last)), time.Since(l.began)
	entry := map[string]any{"what": what, "took_ms": length.Milliseconds(), "writes_per_s": int(float64(l.acked) / length.Seconds()),
		"pause_ms": pause.Milliseconds(), "errors": l.failed, "lag_ms": lag.Ms, "lag_revisions": lag.Revisions}
	t.say("%v", entry)
	t.note("periods", entry)
	l.began, l.pause, l.acked, l.failed = time.Now(), 0, 0, 0
	return pause
}

// busy moves a large state back and forth, at half of the rate that etcd reaches alone. The load goes to etcd while quorate loads
// the state, and to quorate afterwards.
func busy(t *trip) {
	t.startEtcd(nil)
	direct := t.connect(t.etcd.Access)
	check(rig.Fill(direct, "/state/", *stateMB*250, 4000))
	highest := max(t.throughput("alone", 0), t.throughput("alone", 0), t.throughput("alone", 0))
	t.figures["state_mb"], t.figures["highest_per_s"], t.figures["dwell_s"] = *stateMB, highest, dwell.Seconds()
	t.startQuorate(rig.Settings{"move-servers": t.etcd.URLs(), "disk": fmt.Sprintf("%dM", 2000+4**stateMB), "memory": *memory})
	t.quorate.Patience = 15 * time.Minute
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	load := &steadyLoad{}
	load.client.Store(direct)
	load.start(ctx, highest/2)
	t.figures["check"] = t.move("check")
	load.take(t, "check")
	t.start()
	load.take(t, "start")
	time.Sleep(*dwell)
	load.take(t, "clients on etcd")
	load.client.Store(t.connect(t.quorate.Access))
	for round := range *roundCount {
		for _, over := range []handover{forth, back} {
			time.Sleep(*dwell)
			load.take(t, over.from)
			t.hand(over)
			time.Sleep(500 * time.Millisecond)
			if pause := load.take(t, over.command); pause > *maxPause {
				t.object("%s in round %d: no writes for %v", over.command, round+1, pause)
			}
		}
	}
	stop()
	load.done.Wait()
	check(rig.EqualHashes(t.etcd.Access, t.quorate.Access, t.awaitCopy()))
}
