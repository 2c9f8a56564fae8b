package main

import (
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	kruntime "k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/storage"
)

var churnChecks = []check{{"churn", churn, cached}}

const (
	churned = 1000
	writers = 4
)

// change is one event of one object, from a write's response or from a watch.
type change struct {
	revision    int
	kind        watch.EventType
	name, value string
}

// writer owns the objects whose number modulo the writer count equals its own, so it knows their expected state.
type writer struct {
	done []change
	// Requests without a response may have taken effect: these values may have been put, and these names deleted.
	maybePut, maybeDeleted map[string]bool
	// The longest time between two answers.
	pause time.Duration
}

// progress is the state that the churn's goroutines share.
type progress struct {
	newest atomic.Int64 // the latest revision returned to a writer
	last   atomic.Int64 // the revision of the final write, once it is done
}

// churn changes 1,000 objects while watches follow through each node and through the cache, and lists are read from
// both. One node is killed and restarted halfway. Then all events and lists are compared with the
// writers' records.
func churn(t *test) {
	p := &progress{}
	started := revision(t, t.create("first", ""))
	through := map[string]storage.Interface{"the cache": t.store}
	for _, endpoint := range names(*endpoints) {
		through["node "+endpoint] = t.openAt(configMaps, endpoint)
	}
	heard := map[string]*[]change{}
	var all []func()
	for name, store := range through {
		events := &[]change{}
		heard[name] = events
		all = append(all, func() { *events = t.follow(name, store, started, p) })
	}
	var lists []moment
	all = append(all, func() { lists = t.readOften(p) })
	if *cluster != "" {
		all = append(all, func() { t.killOne(*churning / 3) })
	}
	done := make([]*writer, writers)
	all = append(all, func() {
		defer p.last.CompareAndSwap(0, -1) // If a writer fails, readers must not wait for the final write.
		var work []func()
		for n := range done {
			store := []storage.Interface{t.direct, t.store}[n%2]
			work = append(work, func() { done[n] = t.write(store, n, p) })
		}
		t.together(work...)
		p.last.Store(int64(revision(t, t.create("last", ""))))
	})
	t.together(all...)
	t.judge(done, heard, lists, started, int(p.last.Load()))
}

// write puts and deletes objects in turn, in a random order.
func (t *test) write(store storage.Interface, own int, p *progress) *writer {
	w := &writer{maybePut: map[string]bool{}, maybeDeleted: map[string]bool{}}
	answered := time.Now()
	for n, until := 0, answered.Add(*churning); time.Now().Before(until); n++ {
		name := fmt.Sprintf("%04d", rand.IntN(churned/writers)*writers+own)
		value := fmt.Sprintf("%d-%d", own, n)
		o := &corev1.ConfigMap{}
		deletes := n%5 == 4
		var err error
		if deletes {
			if err = remove(t.ctx, store, name, o); storage.IsNotFound(err) {
				continue
			}
		} else {
			// A missing object is created.
			put := func(kruntime.Object, storage.ResponseMeta) (kruntime.Object, *uint64, error) {
				return configMap(name, value), nil, nil
			}
			err = store.GuaranteedUpdate(t.ctx, key(name), o, true, nil, put, nil)
		}
		switch {
		case err != nil && deletes:
			w.maybeDeleted[name] = true
		case err != nil:
			w.maybePut[value] = true
		case deletes:
			w.done = append(w.done, change{revision(t, o), watch.Deleted, name, o.Data["value"]})
		default:
			w.done = append(w.done, change{revision(t, o), "", name, value})
		}
		if err != nil {
			time.Sleep(20 * time.Millisecond)
			continue
		}
		w.pause = max(w.pause, time.Since(answered))
		answered = time.Now()
		for now := int64(revision(t, o)); ; {
			if newest := p.newest.Load(); newest >= now || p.newest.CompareAndSwap(newest, now) {
				break
			}
		}
	}
	return w
}

// follow watches from a revision until the final write, and resumes whenever a watch ends.
func (t *test) follow(name string, store storage.Interface, at int, p *progress) (heard []change) {
	var ended time.Time
	for {
		w, err := store.Watch(t.ctx, configMaps, options(from(fmt.Sprint(at))))
		if err != nil {
			t.fail("no watch through %s: %v", name, err)
		}
		for open := true; open; {
			last := int(p.last.Load())
			switch {
			case last != 0 && at >= last || last < 0:
				w.Stop()
				return heard
			case last != 0 && ended.IsZero():
				ended = time.Now()
			case last != 0 && time.Since(ended) > patience:
				t.fail("a watch through %s received nothing after revision %d, the last is %d", name, at, last)
			}
			select {
			case e, more := <-w.ResultChan():
				o, known := object(e)
				if more && !known {
					fmt.Printf("note: a watch through %s ended after revision %d: %v\n", name, at, e.Object)
				}
				if open = more && known; open {
					at = revision(t, o)
					heard = append(heard, change{at, e.Type, o.Name, o.Data["value"]})
				}
			case <-time.After(100 * time.Millisecond):
			}
		}
		w.Stop()
		time.Sleep(100 * time.Millisecond)
	}
}
