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
)

var objectChecks = []check{
	{"objects", objects, plain | cached},
	{"conflicts", conflicts, plain | cached},
	{"events", eventsWithTTL, plain},
}

func objects(t *test) {
	made := t.create("a", "1")
	if err := t.store.Create(t.ctx, key("a"), configMap("a", "2"), nil, 0); !storage.IsExist(err) {
		t.fail("an object that exists was made again: %v", err)
	}
	found := &corev1.ConfigMap{}
	t.ok(t.store.Get(t.ctx, key("a"), storage.GetOptions{}, found))
	t.same("the value", found.Data["value"], "1")
	t.same("the revision", found.ResourceVersion, made.ResourceVersion)
	changed := t.update("a", "2")
	if revision(t, changed) <= revision(t, made) {
		t.fail("revision %s came after %s", changed.ResourceVersion, made.ResourceVersion)
	}
	// An update that changes nothing writes nothing.
	t.same("the revision", t.update("a", "2").ResourceVersion, changed.ResourceVersion)
	t.same("the last value", t.delete("a").Data["value"], "2")
	if err := t.store.Get(t.ctx, key("a"), storage.GetOptions{}, found); !storage.IsNotFound(err) {
		t.fail("a deleted object is there: %v", err)
	}
	if err := remove(t.ctx, t.store, "a", found); !storage.IsNotFound(err) {
		t.fail("a deleted object was deleted: %v", err)
	}
	t.ok(t.store.Get(t.ctx, key("a"), storage.GetOptions{IgnoreNotFound: true}, found))
	t.same("the name of nothing", found.Name, "")
	large := make([]byte, 1_000_000)
	for i := range large {
		large[i] = byte('a' + i%26)
	}
	t.create("large", "")
	t.same("the length", len(t.update("large", string(large)).Data["value"]), len(large))
}

// conflicts increments one object concurrently, then tries writes based on a stale version.
func conflicts(t *test) {
	old := t.create("count", "0")
	var all []func()
	for range 8 {
		all = append(all, func() {
			for range 10 {
				t.ok(t.store.GuaranteedUpdate(t.ctx, key("count"), &corev1.ConfigMap{}, false, nil, addOne, nil))
			}
		})
	}
	t.together(all...)
	found := &corev1.ConfigMap{}
	t.ok(t.store.Get(t.ctx, key("count"), storage.GetOptions{}, found))
	t.same("the count", found.Data["value"], "80")

	// A stale version fails as a precondition. As a cached suggestion it causes a fresh read.
	guard := &storage.Preconditions{ResourceVersion: &old.ResourceVersion}
	err := t.store.GuaranteedUpdate(t.ctx, key("count"), &corev1.ConfigMap{}, false, guard, addOne, nil)
	if !storage.IsInvalidObj(err) {
		t.fail("an overtaken update went through: %v", err)
	}
	err = t.store.Delete(t.ctx, key("count"), found, guard, storage.ValidateAllObjectFunc, nil, storage.DeleteOptions{})
	if !storage.IsInvalidObj(err) {
		t.fail("an overtaken deletion went through: %v", err)
	}
	t.ok(t.store.GuaranteedUpdate(t.ctx, key("count"), found, false, nil, addOne, old.DeepCopy()))
	t.same("the count", found.Data["value"], "81")
	t.ok(t.store.Delete(t.ctx, key("count"), found, nil, storage.ValidateAllObjectFunc, old.DeepCopy(), storage.DeleteOptions{}))
	t.same("the last count", found.Data["value"], "81")
}

func addOne(o kruntime.Object, _ storage.ResponseMeta) (kruntime.Object, *uint64, error) {
	data := o.(*corev1.ConfigMap).Data
	n, err := strconv.Atoi(data["value"])
	data["value"] = strconv.Itoa(n + 1)
	return o, nil, err
}

func revision(t *test, o *corev1.ConfigMap) int {
	n, err := strconv.Atoi(o.ResourceVersion)
	t.ok(err)
	return n
}

// eventsWithTTL puts events under shared leases, as kube-apiserver does, and checks that each expires on time.
func eventsWithTTL(t *test) {
	const count, ttl = 1500, 20 // Each lease is reused for one second, by at most 1,000 objects.
	store := t.open(events)
	began := map[string]time.Time{}
	var w watch.Interface
	for n := range count {
		name := fmt.Sprintf("event-%04d", n)
		made := &corev1.Event{}
		event := &corev1.Event{ObjectMeta: metav1.ObjectMeta{Name: name, Namespace: "default"}, Reason: "Interop"}
		t.ok(store.Create(t.ctx, events+"/default/"+name, event, made, ttl))
		began[name] = time.Now()
		if n == 0 {
			var err error
			w, err = store.Watch(t.ctx, events, options(from(made.ResourceVersion)))
			t.ok(err)
			defer w.Stop()
		}
	}
	deadline := time.After(ttl*time.Second + patience)
	for len(began) > 0 {
		select {
		case e := <-w.ResultChan():
			event, known := e.Object.(*corev1.Event)
			if !known {
				t.fail("the watch ended: %v", e.Object)
			}
			if e.Type != watch.Deleted {
				continue
			}
			since, there := began[event.Name]
			if !there {
				t.fail("%s went twice", event.Name)
			}
			if time.Since(since) < (ttl-1)*time.Second {
				t.fail("%s went after %v", event.Name, time.Since(since))
			}
			delete(began, event.Name)
		case <-deadline:
			t.fail("%d events stayed", len(began))
		}
	}
	list := &corev1.EventList{}
	t.ok(store.GetList(t.ctx, events, options(), list))
	t.same("the number of events", len(list.Items), 0)
}
