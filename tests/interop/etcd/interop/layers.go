package main

import (
	"context"
	"fmt"

	"go.uber.org/zap"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/ordering"
)

// layerChecks test the packages that wrap the client.
var layerChecks = []check{
	{"namespace", inNamespace},
	{"mirror", mirrored},
	{"leasing", leased},
	{"ordering", ordered},
	{"kubernetes", asKubernetes},
}

func inNamespace(t *test) {
	kv := namespace.NewKV(t.client.KV, t.prefix)
	watcher := namespace.NewWatcher(t.client.Watcher, t.prefix)
	events := watcher.Watch(t.ctx, "", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	t.response(events)
	_, err := kv.Put(t.ctx, "a", "1")
	t.ok(err)
	t.same("the key outside", string(t.get("a").Kvs[0].Value), "1")
	all, err := kv.Get(t.ctx, "", clientv3.WithFromKey())
	t.ok(err)
	t.same("the keys inside", []any{len(all.Kvs), string(all.Kvs[0].Key)}, []any{1, "a"})
	t.same("the key of an event", string(t.response(events).Events[0].Kv.Key), "a")
	answer, err := kv.Txn(t.ctx).If(clientv3.Compare(clientv3.Version("a"), "=", 1)).Then(clientv3.OpDelete("a", clientv3.WithPrevKV())).Commit()
	t.ok(err)
	t.same("the deleted key", string(answer.Responses[0].GetResponseDeleteRange().PrevKvs[0].Key), "a")
	lease := namespace.NewLease(t.client.Lease, t.prefix)
	id := t.grant(1000)
	_, err = kv.Put(t.ctx, "b", "1", clientv3.WithLease(id))
	t.ok(err)
	left, err := lease.TimeToLive(t.ctx, id, clientv3.WithAttachedKeys())
	t.ok(err)
	t.same("the lease's key", string(left.Keys[0]), "b")
}

// mirrored copies 1,500 keys and their later changes. The syncer requests 1,000 at a time.
func mirrored(t *test) {
	for from := 0; from < 1500; from += 100 {
		var puts []clientv3.Op
		for i := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%04d", t.prefix, from+i), "1"))
		}
		t.commit(t.client.Txn(t.ctx).Then(puts...))
	}
	syncer, copied := mirror.NewSyncer(t.client, t.prefix, 0), map[string]string{}
	base, errs := syncer.SyncBase(t.ctx)
	for part := range base {
		for _, kv := range part.Kvs {
			copied[string(kv.Key)] = string(kv.Value)
		}
	}
	t.ok(<-errs)
	t.same("the number of keys", len(copied), 1500)
	updates := syncer.SyncUpdates(t.ctx)
	t.put("0000", "2")
	t.delete("0001")
	t.hear(updates, "PUT 0000=2", "DELETE 0001")
}

// leased has two clients that each cache keys until the other writes them.
func leased(t *test) {
	open := func() clientv3.KV {
		kv, end, err := leasing.NewKV(t.connect(), t.prefix+"leases/")
		t.ok(err)
		t.cleanup(func(context.Context) { end() })
		return kv
	}
	one, two, key := open(), open(), t.prefix+"a"
	_, err := one.Put(t.ctx, key, "1")
	t.ok(err)
	for round := range 5 {
		for _, kv := range []clientv3.KV{one, one, two, two} {
			answer, err := kv.Get(t.ctx, key)
			t.ok(err)
			t.same("the value", string(answer.Kvs[0].Value), fmt.Sprint(round+1))
		}
		writer := []clientv3.KV{one, two}[round%2]
		_, err = writer.Put(t.ctx, key, fmt.Sprint(round+2))
		t.ok(err)
	}
	answer, err := two.Txn(t.ctx).If(clientv3.Compare(clientv3.Value(key), "=", "6")).Then(clientv3.OpDelete(key)).Commit()
	t.ok(err)
	t.same("the compare", answer.Succeeded, true)
	gone, err := one.Get(t.ctx, key)
	t.ok(err)
	t.same("the count after the delete", len(gone.Kvs), 0)
}

// ordered fails if revisions ever go back from one answer to the next.
func ordered(t *test) {
	kv := ordering.NewKV(t.client.KV, func(op clientv3.Op, answer clientv3.OpResponse, previous int64) error {
		return fmt.Errorf("an answer is older than revision %d", previous)
	})
	for i := range 50 {
		_, err := kv.Put(t.ctx, t.prefix+"a", fmt.Sprint(i))
		t.ok(err)
		answer, err := kv.Get(t.ctx, t.prefix+"a")
		t.ok(err)
		t.same("the value", string(answer.Kvs[0].Value), fmt.Sprint(i))
	}
}

// asKubernetes makes the requests that an API server makes.
func asKubernetes(t *test) {
	client, err := kubernetes.New(clientv3.Config{Endpoints: t.endpoints, Logger: zap.NewNop()})
	t.ok(err)
	t.cleanup(func(context.Context) { client.Close() })
	store, key := client.Kubernetes, t.prefix+"pods/one"
	created, err := store.OptimisticPut(t.ctx, key, []byte("1"), 0, kubernetes.PutOptions{LeaseID: t.grant(1000)})
	t.ok(err)
	t.same("that it was created", created.Succeeded, true)
	again, err := store.OptimisticPut(t.ctx, key, []byte("2"), 0, kubernetes.PutOptions{GetOnFailure: true})
	t.ok(err)
	t.same("a second create", []any{again.Succeeded, string(again.KV.Value)}, []any{false, "1"})
	updated, err := store.OptimisticPut(t.ctx, key, []byte("2"), created.Revision, kubernetes.PutOptions{})
	t.ok(err)
	t.same("that it was updated", updated.Succeeded, true)
	_, err = store.OptimisticPut(t.ctx, t.prefix+"pods/two", []byte("1"), 0, kubernetes.PutOptions{})
	t.ok(err)
	count, err := store.Count(t.ctx, t.prefix+"pods/", kubernetes.CountOptions{})
	t.ok(err)
	t.same("the count", count, int64(2))
	page, err := store.List(t.ctx, t.prefix+"pods/", kubernetes.ListOptions{Limit: 1})
	t.ok(err)
	t.same("the first page", []any{t.keys(page.Kvs), page.Count}, []any{"pods/one", int64(2)})
	page, err = store.List(t.ctx, t.prefix+"pods/", kubernetes.ListOptions{Limit: 1, Revision: page.Revision, Continue: key + "\x00"})
	t.ok(err)
	t.same("the second page", []any{t.keys(page.Kvs), page.Count}, []any{"pods/two", int64(1)})
	gone, err := store.OptimisticDelete(t.ctx, key, created.Revision, kubernetes.DeleteOptions{GetOnFailure: true})
	t.ok(err)
	t.same("a delete of an old revision", []any{gone.Succeeded, string(gone.KV.Value)}, []any{false, "2"})
	gone, err = store.OptimisticDelete(t.ctx, key, updated.Revision, kubernetes.DeleteOptions{})
	t.ok(err)
	t.same("a delete of the newest revision", gone.Succeeded, true)
	one, err := store.Get(t.ctx, key, kubernetes.GetOptions{})
	t.ok(err)
	t.same("the deleted key", one.KV == nil, true)
	old, err := store.Get(t.ctx, key, kubernetes.GetOptions{Revision: created.Revision})
	t.ok(err)
	t.same("the value of old", string(old.KV.Value), "1")
}
