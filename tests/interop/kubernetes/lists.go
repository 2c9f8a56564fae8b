package main

import (
	"fmt"
	"strconv"
	"strings"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/feature"
	utilfeature "k8s.io/apiserver/pkg/util/feature"
)

var listChecks = []check{
	{"lists", lists, plain | cached},
	{"lists-without-streams", listsWithoutStreams, plain},
	{"compaction", compaction, plain},
}

// options returns the options for listing all objects.
func options(change ...func(*storage.ListOptions)) storage.ListOptions {
	o := storage.ListOptions{Predicate: storage.Everything, Recursive: true}
	o.Predicate.GetAttrs = storage.DefaultNamespaceScopedAttr
	for _, f := range change {
		f(&o)
	}
	return o
}

func (t *test) list(change ...func(*storage.ListOptions)) *corev1.ConfigMapList {
	list := &corev1.ConfigMapList{}
	t.ok(t.store.GetList(t.ctx, configMaps, options(change...), list))
	return list
}

func limit(n int64) func(*storage.ListOptions) {
	return func(o *storage.ListOptions) { o.Predicate.Limit = n }
}

func after(token string) func(*storage.ListOptions) {
	return func(o *storage.ListOptions) { o.Predicate.Continue = token }
}

func exactly(revision string) func(*storage.ListOptions) {
	return func(o *storage.ListOptions) {
		o.ResourceVersion, o.ResourceVersionMatch = revision, metav1.ResourceVersionMatchExact
	}
}

// lists reads 1,000 changing objects, at once and in pages. Each list must be a consistent snapshot.
func lists(t *test) {
	const count = 1000
	filler := strings.Repeat("x", 3000) // The objects must not fit in one response.
	var parts []func()
	for part := range 10 {
		parts = append(parts, func() {
			for n := part; n < count; n += 10 {
				t.create(fmt.Sprintf("%04d", n), fmt.Sprint(n%4))
				t.update(fmt.Sprintf("%04d", n), filler)
			}
		})
	}
	t.together(parts...)
	whole := t.list()
	t.same("the number of objects", len(whole.Items), count)
	first := t.list(limit(300))
	t.same("what remains", *first.RemainingItemCount, int64(count-300))
	t.delete("0000")
	t.delete("0500")
	t.update("0999", "new")
	seen := first.Items
	for page := first; page.Continue != ""; {
		page = t.list(limit(300), after(page.Continue))
		t.same("a page's revision", page.ResourceVersion, first.ResourceVersion)
		seen = append(seen, page.Items...)
	}
	t.same("the number of objects in pages", len(seen), count)
	for n, o := range seen {
		t.same("a name", o.Name, fmt.Sprintf("%04d", n))
		t.same("whether an object is as it was", o.Data["value"] == filler, true)
		t.same("a revision", o.ResourceVersion, whole.Items[n].ResourceVersion)
	}
	t.same("the number of objects now", len(t.list().Items), count-2)
	t.same("the number of objects then", len(t.list(exactly(first.ResourceVersion)).Items), count)
	chosen := t.list(limit(100), func(o *storage.ListOptions) { o.Predicate.Label = labels.SelectorFromSet(labels.Set{"value": "1"}) })
	t.same("the number of chosen objects", len(chosen.Items), 100)
	named := t.list(func(o *storage.ListOptions) { o.Predicate.Field = fields.OneTermEqualSelector("metadata.name", "0007") })
	t.same("the number of objects with a name", len(named.Items), 1)
	err := t.store.GetList(t.ctx, configMaps, options(exactly("1000000000")), &corev1.ConfigMapList{})
	if !storage.IsTooLargeResourceVersion(err) {
		t.fail("a revision of the future gives %v", err)
	}
	stats, err := t.direct.Stats(t.ctx)
	t.ok(err)
	t.same("the count", stats.ObjectCount, int64(count-2))
	if !feature.DefaultFeatureSupportChecker.Supports(storage.RangeStream) {
		t.fail("the server has no RangeStream")
	}
}

// listsWithoutStreams reads pages only, as kube-apiserver does up to 1.36.
func listsWithoutStreams(t *test) {
	gate := utilfeature.DefaultMutableFeatureGate
	t.ok(gate.Set(string(features.EtcdRangeStream) + "=false"))
	defer func() { t.ok(gate.Set(string(features.EtcdRangeStream) + "=true")) }()
	lists(t)
}

// compaction waits until kube-apiserver's compactor discards the revision that a client continues from.
func compaction(t *test) {
	for n := range 10 {
		t.create(fmt.Sprint(n), "")
	}
	page := t.list(limit(5))
	t.delete("7")
	then, err := strconv.ParseInt(page.ResourceVersion, 10, 64)
	t.ok(err)
	writes := 0
	t.within(4*compactEvery, "that history is dropped", func() bool {
		writes++ // Only superseded revisions are compacted.
		t.update("0", fmt.Sprint(writes))
		return t.store.CompactRevision() > then
	})
	err = t.store.GetList(t.ctx, configMaps, options(exactly(page.ResourceVersion)), &corev1.ConfigMapList{})
	if !apierrors.IsResourceExpired(err) {
		t.fail("a list of the past gives %v", err)
	}
	err = t.store.GetList(t.ctx, configMaps, options(limit(5), after(page.Continue)), &corev1.ConfigMapList{})
	if !apierrors.IsResourceExpired(err) {
		t.fail("a page of the past gives %v", err)
	}
	// The error carries a token for continuing at the latest revision.
	rest := t.list(limit(5), after(err.(apierrors.APIStatus).Status().Continue))
	t.same("the number of objects in the rest", len(rest.Items), 4)

	w, err := t.store.Watch(t.ctx, configMaps, options(func(o *storage.ListOptions) { o.ResourceVersion = page.ResourceVersion }))
	t.ok(err)
	defer w.Stop()
	e := <-w.ResultChan()
	if why := apierrors.FromObject(e.Object); e.Type != watch.Error || !apierrors.IsResourceExpired(why) {
		t.fail("a watch of the past begins with %v %v", e.Type, why)
	}
}
