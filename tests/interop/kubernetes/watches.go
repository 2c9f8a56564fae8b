package main

import (
	"fmt"
	"strconv"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	kruntime "k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher/metrics"
	"k8s.io/component-base/metrics/legacyregistry"
)

var watchChecks = []check{
	{"watches", watches, plain | cached},
	{"initial-events", initialEvents, plain | cached},
	{"bookmarks", bookmarks, plain},
	{"consistent-reads", consistentReads, cached},
}

func (t *test) watch(change ...func(*storage.ListOptions)) watch.Interface {
	w, err := t.store.Watch(t.ctx, configMaps, options(change...))
	t.ok(err)
	return w
}

func from(revision string) func(*storage.ListOptions) {
	return func(o *storage.ListOptions) { o.ResourceVersion = revision }
}

// object unwraps an event's object. The cache wraps objects to encode them once for many watchers.
func object(e watch.Event) (*corev1.ConfigMap, bool) {
	if wrapped, is := e.Object.(kruntime.CacheableObject); is {
		e.Object = wrapped.GetObject()
	}
	o, known := e.Object.(*corev1.ConfigMap)
	return o, known
}

// next is the next event: its type, its name and its object.
func (t *test) next(w watch.Interface) (string, *corev1.ConfigMap) {
	select {
	case e, open := <-w.ResultChan():
		o, known := object(e)
		if !open || !known {
			t.fail("the watch ended: %v", e.Object)
		}
		return fmt.Sprintf("%s %s", e.Type, o.Name), o
	case <-time.After(patience):
		t.fail("no event came in %v", patience)
		panic("unreachable")
	}
}

func watches(t *test) {
	started := t.create("before", "").ResourceVersion
	w := t.watch(from(started))
	defer w.Stop()
	made := t.create("a", "1")
	changed := t.update("a", "2")
	t.delete("a")
	t.create("b", "")
	for n, want := range []string{"ADDED a", "MODIFIED a", "DELETED a", "ADDED b"} {
		got, o := t.next(w)
		t.same("an event", got, want)
		switch n {
		case 0:
			t.same("the revision", o.ResourceVersion, made.ResourceVersion)
		case 1:
			t.same("the revision", o.ResourceVersion, changed.ResourceVersion)
		case 2: // The last state, at the revision of its deletion.
			t.same("the value", o.Data["value"], "2")
			t.same("whether its revision is newer", revision(t, o) > revision(t, changed), true)
		}
	}
	// A watch that starts later receives the same events from its starting revision on.
	late := t.watch(from(made.ResourceVersion))
	defer late.Stop()
	for _, want := range []string{"MODIFIED a", "DELETED a", "ADDED b"} {
		got, _ := t.next(late)
		t.same("a late event", got, want)
	}
}

// initialEvents requests the state as events, then a bookmark, then changes: a list and a watch in one.
func initialEvents(t *test) {
	for n := range 100 {
		t.create(fmt.Sprintf("%02d", n), "")
	}
	w := t.watch(func(o *storage.ListOptions) {
		yes := true
		o.SendInitialEvents, o.Predicate.AllowWatchBookmarks = &yes, true
		o.ResourceVersionMatch = metav1.ResourceVersionMatchNotOlderThan
	})
	defer w.Stop()
	for n := range 100 {
		got, _ := t.next(w)
		t.same("an initial event", got, fmt.Sprintf("ADDED %02d", n))
	}
	got, o := t.next(w)
	t.same("the event after the state", got, "BOOKMARK ")
	t.same("whether it says so", o.Annotations[metav1.InitialEventsAnnotationKey], "true")
	t.update("42", "new")
	got, _ = t.next(w)
	t.same("the next event", got, "MODIFIED 42")
}

// bookmarks requests the progress of a watch on an idle resource while other resources change.
func bookmarks(t *test) {
	started := t.create("quiet", "").ResourceVersion
	w := t.watch(from(started), func(o *storage.ListOptions) { o.ProgressNotify = true })
	defer w.Stop()
	other := &test{ctx: t.ctx, prefix: t.prefix + "-busy"}
	other.store = other.open(configMaps)
	defer other.cleanups[0]()
	for n := range 20 {
		newest := other.create(fmt.Sprint(n), "")
		t.within(patience, "that a bookmark has the newest revision", func() bool {
			t.ok(t.store.RequestWatchProgress(t.ctx))
			select {
			case e := <-w.ResultChan():
				t.same("the event", e.Type, watch.Bookmark)
				return revision(t, e.Object.(*corev1.ConfigMap)) >= revision(t, newest)
			case <-time.After(100 * time.Millisecond):
				return false
			}
		})
	}
}

// consistentReads lists from the cache right after writes that bypass it. The cache requests its watch's progress
// and waits until it has caught up. No list may fall back to the server.
func consistentReads(t *test) {
	metrics.Register()
	const count = 100
	served := consistentReadsServed(t)
	var longest time.Duration
	for n := range count {
		written := configMap(strconv.Itoa(n), "")
		t.ok(t.direct.Create(t.ctx, key(written.Name), written, nil, 0))
		if n%2 == 0 { // Another resource has the latest revision, so no event will report it.
			t.ok(t.direct.Create(t.ctx, configMaps+"-others/x"+written.Name, configMap("x", ""), nil, 0))
		}
		began := time.Now()
		t.same("the number of objects", len(t.list().Items), n+1)
		longest = max(longest, time.Since(began))
	}
	t.same("the number of lists from the cache", consistentReadsServed(t)-served, float64(count))
	if longest > 3*time.Second {
		t.fail("a list took %v", longest)
	}
}

func consistentReadsServed(t *test) (served float64) {
	families, err := legacyregistry.DefaultGatherer.Gather()
	t.ok(err)
	for _, family := range families {
		if family.GetName() != "apiserver_watch_cache_consistent_read_total" {
			continue
		}
		for _, metric := range family.Metric {
			labels := map[string]string{}
			for _, label := range metric.Label {
				labels[label.GetName()] = label.GetValue()
			}
			if labels["success"] == "true" && labels["fallback"] == "false" {
				served += metric.Counter.GetValue()
			}
		}
	}
	return served
}
