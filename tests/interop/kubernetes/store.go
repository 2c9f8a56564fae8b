package main

import (
	"context"
	"errors"
	"fmt"
	"path"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	kruntime "k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/feature"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
	"k8s.io/client-go/kubernetes/scheme"
)

const (
	// The timeout for any expected event.
	patience = 30 * time.Second
	// History is compacted after one to two of these intervals. Real clusters use five minutes.
	compactEvery = 10 * time.Second

	configMaps = "/configmaps"
	events     = "/events"
)

// test holds a check's stores and its private key prefix.
type test struct {
	ctx    context.Context
	prefix string
	// store is the store under test. direct bypasses the cache.
	store, direct storage.Interface
	// cache is the watch cache in front of the store, or nil.
	cache    *cacher.Cacher
	cleanups []func()
}

// wrong is the panic value that fails a check.
type wrong string

// run gives a check its stores and returns why it failed.
func run(c check, kind kinds) (why string) {
	ctx, cancel := context.WithTimeout(context.Background(), *churning+5*patience)
	t := &test{ctx: ctx, prefix: fmt.Sprintf("/interop-%x", time.Now().UnixNano())}
	defer func() {
		why = said(recover())
		cancel()
		for _, f := range t.cleanups {
			f()
		}
	}()
	t.direct = t.open(configMaps)
	t.store = t.direct
	if kind == cached {
		t.store = t.withCache()
	}
	c.run(t)
	return ""
}

func said(panicked any) string {
	switch why := panicked.(type) {
	case nil:
		return ""
	case wrong:
		return string(why)
	default:
		panic(why)
	}
}

// open makes a client and a store of one resource, as kube-apiserver does at its start.
func (t *test) open(resource string) storage.Interface {
	return t.openAt(resource, names(*endpoints)...)
}

func (t *test) openAt(resource string, endpoints ...string) storage.Interface {
	config := storagebackend.NewDefaultConfig(t.prefix, codec())
	for _, endpoint := range endpoints {
		config.Transport.ServerList = append(config.Transport.ServerList, "http://"+endpoint)
	}
	config.CompactionInterval = compactEvery
	group := schema.GroupResource{Resource: strings.TrimPrefix(resource, "/")}
	newObject, newList := newConfigMap, newConfigMapList
	if resource == events {
		newObject = func() kruntime.Object { return &corev1.Event{} }
		newList = func() kruntime.Object { return &corev1.EventList{} }
	}
	store, destroy, err := factory.Create(*config.ForResource(group), newObject, newList, parseKey, resource)
	t.ok(err)
	t.cleanups = append(t.cleanups, destroy)
	return store
}

// withCache opens another store, with a watch cache in front.
func (t *test) withCache() storage.Interface {
	store := t.open(configMaps)
	cache, err := cacher.NewCacherFromConfig(cacher.Config{
		Storage:             store,
		Versioner:           storage.APIObjectVersioner{},
		GroupResource:       schema.GroupResource{Resource: strings.TrimPrefix(configMaps, "/")},
		EventsHistoryWindow: storagebackend.DefaultEventsHistoryWindow,
		ResourcePrefix:      configMaps,
		KeyFunc:             func(o kruntime.Object) (string, error) { return key(o.(*corev1.ConfigMap).Name), nil },
		GetAttrsFunc:        storage.DefaultNamespaceScopedAttr,
		NewFunc:             newConfigMap,
		NewListFunc:         newConfigMapList,
		Codec:               codec(),
	})
	t.ok(err)
	delegator := cacher.NewCacheDelegator(cache, store)
	t.cleanups = append([]func(){delegator.Stop, cache.Stop}, t.cleanups...)
	t.cache = cache
	t.within(patience, "that the cache is ready", cache.Ready)
	t.within(patience, "that the server's release is known to report progress", func() bool {
		return feature.DefaultFeatureSupportChecker.Supports(storage.RequestWatchProgress)
	})
	return delegator
}

// codec returns the codec that kube-apiserver's storage uses.
func codec() kruntime.Codec {
	binary := protobuf.NewSerializer(scheme.Scheme, scheme.Scheme)
	version := corev1.SchemeGroupVersion
	return scheme.Codecs.CodecForVersions(binary, scheme.Codecs.UniversalDeserializer(), version, version)
}

func newConfigMap() kruntime.Object     { return &corev1.ConfigMap{} }
func newConfigMapList() kruntime.Object { return &corev1.ConfigMapList{} }

func key(name string) string { return configMaps + "/default/" + name }

// parseKey returns the name and the namespace in a key. The watch cache needs them for deletions.
func parseKey(key string) (name, namespace string, err error) {
	return path.Base(key), path.Base(path.Dir(key)), nil
}

func configMap(name, value string) *corev1.ConfigMap {
	return &corev1.ConfigMap{
		ObjectMeta: metav1.ObjectMeta{Name: name, Namespace: "default", Labels: map[string]string{"value": value}},
		Data:       map[string]string{"value": value},
	}
}

// The following helpers fail the check if their call fails.

func (t *test) create(name, value string) *corev1.ConfigMap {
	made := &corev1.ConfigMap{}
	t.ok(t.store.Create(t.ctx, key(name), configMap(name, value), made, 0))
	return made
}

func (t *test) update(name, value string) *corev1.ConfigMap {
	now := &corev1.ConfigMap{}
	t.ok(update(t.ctx, t.store, name, value, now))
	return now
}

func (t *test) delete(name string) *corev1.ConfigMap {
	was := &corev1.ConfigMap{}
	t.ok(remove(t.ctx, t.store, name, was))
	return was
}

func update(ctx context.Context, store storage.Interface, name, value string, now *corev1.ConfigMap) error {
	change := func(o kruntime.Object, _ storage.ResponseMeta) (kruntime.Object, *uint64, error) {
		o.(*corev1.ConfigMap).Data = map[string]string{"value": value}
		return o, nil, nil
	}
	return store.GuaranteedUpdate(ctx, key(name), now, false, nil, change, nil)
}

func remove(ctx context.Context, store storage.Interface, name string, was *corev1.ConfigMap) error {
	return store.Delete(ctx, key(name), was, nil, storage.ValidateAllObjectFunc, nil, storage.DeleteOptions{})
}

func (t *test) ok(err error) {
	if err != nil {
		t.fail("%v", err)
	}
}

func (t *test) fail(format string, values ...any) {
	place := ""
	for skip := 1; ; skip++ {
		_, file, line, known := runtime.Caller(skip)
		if !known || filepath.Base(file) != "store.go" {
			place = fmt.Sprintf("%s:%d: ", filepath.Base(file), line)
			break
		}
	}
	panic(wrong(place + fmt.Sprintf(format, values...)))
}

// same fails unless got == want.
func (t *test) same(what string, got, want any) {
	if got != want {
		t.fail("%s is %v, not %v", what, got, want)
	}
}

func (t *test) within(span time.Duration, what string, holds func() bool) {
	for until := time.Now().Add(span); !holds(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(until) {
			t.fail("it did not come about in %v %s", span, what)
		}
	}
}

// together runs all at once and fails with the first that failed.
func (t *test) together(runs ...func()) {
	done := make(chan string, len(runs))
	for _, f := range runs {
		go func() {
			defer func() { done <- said(recover()) }()
			f()
		}()
	}
	var failure error
	for range runs {
		if why := <-done; why != "" {
			failure = errors.Join(failure, errors.New(why))
		}
	}
	t.ok(failure)
}
