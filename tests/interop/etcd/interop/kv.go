package main

import (
	"fmt"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var kvChecks = []check{
	{"put-get-delete", putGetDelete},
	{"put-options", putOptions},
	{"get-sorted", getSorted},
	{"get-filtered", getFiltered},
	{"get-ranges", getRanges},
	{"get-revision", getRevision},
	{"delete-ranges", deleteRanges},
	{"large-values", largeValues},
	{"paging", paging},
	{"compaction", compaction},
	{"get-stream", getStream},
}

func (t *test) put(key, value string, options ...clientv3.OpOption) *clientv3.PutResponse {
	answer, err := t.client.Put(t.ctx, t.prefix+key, value, options...)
	t.ok(err)
	t.newest = answer.Header.Revision
	return answer
}

func (t *test) get(key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	answer, err := t.client.Get(t.ctx, t.prefix+key, options...)
	t.ok(err)
	return answer
}

func (t *test) delete(key string, options ...clientv3.OpOption) *clientv3.DeleteResponse {
	answer, err := t.client.Delete(t.ctx, t.prefix+key, options...)
	t.ok(err)
	t.newest = answer.Header.Revision
	return answer
}

// keys joins the keys of an answer, without the check's prefix.
func (t *test) keys(kvs []*mvccpb.KeyValue) string {
	var keys []string
	for _, kv := range kvs {
		keys = append(keys, strings.TrimPrefix(string(kv.Key), t.prefix))
	}
	return strings.Join(keys, " ")
}

func putGetDelete(t *test) {
	t.same("the count of a missing key", t.get("a").Count, int64(0))
	first := t.put("a", "1").Header.Revision
	second := t.put("a", "2").Header.Revision
	t.same("the second revision", second, first+1)
	answer := t.get("a")
	t.same("the number of pairs", len(answer.Kvs), 1)
	kv := answer.Kvs[0]
	t.same("the value", string(kv.Value), "2")
	t.same("create and mod revision, version, lease", []int64{kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease}, []int64{first, second, 2, 0})
	t.same("the revision of a read", answer.Header.Revision, second)
	gone := t.delete("a")
	t.same("the revision of the delete", gone.Header.Revision, second+1)
	t.same("what was deleted", gone.Deleted, int64(1))
	again := t.delete("a")
	t.same("a second delete", []int64{again.Header.Revision, again.Deleted}, []int64{second + 1, 0})
	t.put("a", "3")
	kv = t.get("a").Kvs[0]
	t.same("create revision and version after a delete", []int64{kv.CreateRevision, kv.Version}, []int64{second + 2, 1})
}

func putOptions(t *test) {
	if answer := t.put("a", "1", clientv3.WithPrevKV()); answer.PrevKv != nil {
		t.fail("a first put brings a previous pair: %v", answer.PrevKv)
	}
	t.same("the previous value", string(t.put("a", "2", clientv3.WithPrevKV()).PrevKv.Value), "1")
	lease, err := t.client.Grant(t.ctx, 1000)
	t.ok(err)
	t.put("a", "3", clientv3.WithLease(lease.ID))
	t.put("a", "", clientv3.WithIgnoreValue(), clientv3.WithLease(lease.ID))
	t.same("the value that was ignored", string(t.get("a").Kvs[0].Value), "3")
	t.put("a", "4", clientv3.WithIgnoreLease())
	kv := t.get("a").Kvs[0]
	t.same("the value", string(kv.Value), "4")
	t.same("the lease that was ignored", kv.Lease, int64(lease.ID))
	t.put("a", "5")
	t.same("the lease after a plain put", t.get("a").Kvs[0].Lease, int64(0))
	_, err = t.client.Put(t.ctx, t.prefix+"none", "", clientv3.WithIgnoreValue())
	t.refused("ignore_value of a missing key", err, rpctypes.ErrKeyNotFound)
	_, err = t.client.Put(t.ctx, t.prefix+"none", "x", clientv3.WithIgnoreLease())
	t.refused("ignore_lease of a missing key", err, rpctypes.ErrKeyNotFound)
	_, err = t.client.Put(t.ctx, t.prefix+"a", "x", clientv3.WithLease(12345))
	t.refused("a missing lease", err, rpctypes.ErrLeaseNotFound)
	_, err = t.client.Revoke(t.ctx, lease.ID)
	t.ok(err)
}

// getSorted reads three keys whose order differs for every sort target.
func getSorted(t *test) {
	t.put("b", "3")
	t.put("a", "2")
	t.put("c", "0")
	t.put("c", "0")
	t.put("c", "1")
	t.put("b", "3")
	for _, want := range []struct {
		target clientv3.SortTarget
		up     string
	}{
		{clientv3.SortByKey, "a b c"},
		{clientv3.SortByCreateRevision, "b a c"},
		{clientv3.SortByModRevision, "a c b"},
		{clientv3.SortByVersion, "a b c"},
		{clientv3.SortByValue, "c a b"},
	} {
		down := strings.Fields(want.up)
		down[0], down[2] = down[2], down[0]
		t.same(fmt.Sprintf("sort target %d, ascending", want.target), t.keys(t.get("", clientv3.WithPrefix(), clientv3.WithSort(want.target, clientv3.SortAscend)).Kvs), want.up)
		t.same(fmt.Sprintf("sort target %d, descending", want.target), t.keys(t.get("", clientv3.WithPrefix(), clientv3.WithSort(want.target, clientv3.SortDescend)).Kvs), strings.Join(down, " "))
	}
	for _, want := range []struct {
		options []clientv3.OpOption
		key     string
	}{
		{clientv3.WithFirstCreate(), "b"}, {clientv3.WithLastCreate(), "c"}, {clientv3.WithFirstKey(), "a"},
		{clientv3.WithLastKey(), "c"}, {clientv3.WithFirstRev(), "a"}, {clientv3.WithLastRev(), "b"},
	} {
		answer := t.get("", want.options...)
		t.same("the one key", t.keys(answer.Kvs), want.key)
		t.same("more and count", []any{answer.More, answer.Count}, []any{true, int64(3)})
	}
}

func getFiltered(t *test) {
	first := t.put("a", "1").Header.Revision
	t.put("b", "1")
	t.put("c", "1")
	t.put("a", "2")
	all := clientv3.WithPrefix()
	t.same("min_mod_revision", t.keys(t.get("", all, clientv3.WithMinModRev(first+2)).Kvs), "a c")
	t.same("max_mod_revision", t.keys(t.get("", all, clientv3.WithMaxModRev(first+2)).Kvs), "b c")
	t.same("min_create_revision", t.keys(t.get("", all, clientv3.WithMinCreateRev(first+1)).Kvs), "b c")
	t.same("max_create_revision", t.keys(t.get("", all, clientv3.WithMaxCreateRev(first)).Kvs), "a")
	cut := t.get("", all, clientv3.WithMinModRev(first+1), clientv3.WithLimit(2))
	t.same("filter and limit", t.keys(cut.Kvs), "a b")
	t.same("more and count", []any{cut.More, cut.Count}, []any{true, int64(3)})
	keysOnly := t.get("", all, clientv3.WithKeysOnly())
	t.same("keys only", t.keys(keysOnly.Kvs), "a b c")
	t.same("the value of keys only", len(keysOnly.Kvs[0].Value), 0)
	t.same("the version of keys only", keysOnly.Kvs[0].Version, int64(2))
	countOnly := t.get("", all, clientv3.WithCountOnly())
	t.same("count only", []any{len(countOnly.Kvs), countOnly.Count, countOnly.More}, []any{0, int64(3), false})
	cut = t.get("", all, clientv3.WithLimit(3))
	t.same("a limit that cuts nothing", []any{len(cut.Kvs), cut.More}, []any{3, false})
	t.within(longest/3, "a serializable read of what was written", func() bool {
		return t.keys(t.get("", all, clientv3.WithSerializable()).Kvs) == "a b c"
	})
}

func getRanges(t *test) {
	for _, key := range []string{"a", "a\x00", "a/1", "a/2", "b", "b\xff", "b\xff\xff", "c"} {
		t.put(key, key)
	}
	t.same("a prefix", t.keys(t.get("a/", clientv3.WithPrefix()).Kvs), "a/1 a/2")
	t.same("a prefix that ends in 0xff", t.keys(t.get("b\xff", clientv3.WithPrefix()).Kvs), "b\xff b\xff\xff")
	t.same("a range", t.keys(t.get("a\x00", clientv3.WithRange(t.prefix+"b")).Kvs), "a\x00 a/1 a/2")
	t.same("a range that ends before it begins", len(t.get("b", clientv3.WithRange(t.prefix+"a")).Kvs), 0)
	// Other keys may follow in the store, so only the first ones are known.
	t.same("all from a key on", t.keys(t.get("b\xff", clientv3.WithFromKey(), clientv3.WithLimit(3)).Kvs), "b\xff b\xff\xff c")
	all, err := t.client.Get(t.ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly())
	t.ok(err)
	if all.Count < 8 {
		t.fail("the empty prefix has only %d keys", all.Count)
	}
}

func getRevision(t *test) {
	first := t.put("a", "1").Header.Revision
	t.put("b", "1")
	t.put("a", "2")
	last := t.delete("b").Header.Revision
	old := t.get("", clientv3.WithPrefix(), clientv3.WithRev(first+1))
	t.same("the keys at an old revision", t.keys(old.Kvs), "a b")
	t.same("the value at an old revision", string(old.Kvs[0].Value), "1")
	t.same("the revision in the header", old.Header.Revision, last)
	t.same("the keys now", t.keys(t.get("", clientv3.WithPrefix()).Kvs), "a")
	_, err := t.client.Get(t.ctx, t.prefix+"a", clientv3.WithRev(last+1000))
	t.refused("a future revision", err, rpctypes.ErrFutureRev)
}

func deleteRanges(t *test) {
	for _, key := range []string{"a", "a/1", "a/2", "b", "c"} {
		t.put(key, "value of "+key)
	}
	answer := t.delete("a/", clientv3.WithPrefix(), clientv3.WithPrevKV())
	t.same("how many were deleted", answer.Deleted, int64(2))
	t.same("the previous pairs", t.keys(answer.PrevKvs), "a/1 a/2")
	t.same("a previous value", string(answer.PrevKvs[1].Value), "value of a/2")
	t.same("a delete without prev_kv", len(t.delete("c").PrevKvs), 0)
	t.same("what is left", t.keys(t.get("", clientv3.WithPrefix()).Kvs), "a b")
	t.same("a range", t.delete("a", clientv3.WithRange(t.prefix+"b")).Deleted, int64(1))
	t.same("the rest", t.delete("", clientv3.WithPrefix()).Deleted, int64(1))
}

func largeValues(t *test) {
	value := strings.Repeat("0123456789abcdef", 1<<16)
	for _, key := range []string{"a", "b", "c"} {
		t.put(key, value+key)
	}
	answer := t.get("", clientv3.WithPrefix())
	t.same("the number of pairs", len(answer.Kvs), 3)
	for _, kv := range answer.Kvs {
		if string(kv.Value) != value+t.keys([]*mvccpb.KeyValue{kv}) {
			t.fail("a value of 1 MB came back changed: %s", shown(kv.Value))
		}
	}
	_, err := t.client.Put(t.ctx, t.prefix+"d", strings.Repeat("x", 1572864))
	t.refused("a request of more than 1.5 MB", err, rpctypes.ErrRequestTooLarge)
	t.delete("", clientv3.WithPrefix())
}

// paging lists 2,000 keys as Kubernetes does: all pages use the first page's revision.
func paging(t *test) {
	const all, page = 2000, 300
	for from := 0; from < all; from += 100 {
		var puts []clientv3.Op
		for i := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%04d", t.prefix, from+i), "value"))
		}
		_, err := t.client.Txn(t.ctx).Then(puts...).Commit()
		t.ok(err)
	}
	key, end, seen, revision := t.prefix, clientv3.GetPrefixRangeEnd(t.prefix), 0, int64(0)
	for {
		answer, err := t.client.Get(t.ctx, key, clientv3.WithRange(end), clientv3.WithLimit(page), clientv3.WithRev(revision))
		t.ok(err)
		if revision == 0 {
			revision = answer.Header.Revision
		}
		for _, kv := range answer.Kvs {
			t.same("a key", string(kv.Key), fmt.Sprintf("%s%04d", t.prefix, seen))
			seen++
		}
		t.same("the count from here on", answer.Count, int64(all-seen+len(answer.Kvs)))
		t.same("more", answer.More, seen < all)
		if !answer.More {
			break
		}
		key = string(answer.Kvs[len(answer.Kvs)-1].Key) + "\x00"
		// Concurrent changes must not appear in any page.
		t.delete(fmt.Sprintf("%04d", seen+1))
		t.put(fmt.Sprintf("%04dx", seen+1), "new")
	}
	t.same("the number of keys", seen, all)
}

func compaction(t *test) {
	first := t.put("a", "1").Header.Revision
	t.put("a", "2")
	gone := t.put("b", "1").Header.Revision
	last := t.delete("b").Header.Revision
	at := func(revision int64) error {
		_, err := t.client.Get(t.ctx, t.prefix+"a", clientv3.WithRev(revision))
		return err
	}
	t.ok(at(first))
	answer, err := t.client.Compact(t.ctx, gone, clientv3.WithCompactPhysical())
	t.ok(err)
	t.same("the revision of a compaction", answer.Header.Revision, last)
	t.refused("a compacted revision", at(gone-1), rpctypes.ErrCompacted)
	old := t.get("", clientv3.WithPrefix(), clientv3.WithRev(gone))
	t.same("the keys at the compacted revision", t.keys(old.Kvs), "a b")
	t.same("the value at the compacted revision", string(old.Kvs[0].Value), "2")
	_, err = t.client.Compact(t.ctx, gone)
	t.refused("the same compaction again", err, rpctypes.ErrCompacted)
	_, err = t.client.Compact(t.ctx, last+1000)
	t.refused("a compaction of the future", err, rpctypes.ErrFutureRev)
	_, err = t.client.Txn(t.ctx).Then(clientv3.OpGet(t.prefix+"a", clientv3.WithRev(first))).Commit()
	t.refused("a compacted revision in a transaction", err, rpctypes.ErrCompacted)
	t.same("the value now", string(t.get("a").Kvs[0].Value), "2")
	_, err = t.client.Compact(t.ctx, last)
	t.ok(err)
	t.same("the keys now", t.keys(t.get("", clientv3.WithPrefix()).Kvs), "a")
}

// getStream reads a range in pieces, as Kubernetes does from 1.37 on.
func getStream(t *test) {
	var puts []clientv3.Op
	for i := range 100 {
		puts = append(puts, clientv3.OpPut(t.prefix+string(rune('0'+i)), "value"))
	}
	t.commit(t.client.Txn(t.ctx).Then(puts...))
	for _, options := range [][]clientv3.OpOption{
		{clientv3.WithPrefix()},
		{clientv3.WithPrefix(), clientv3.WithLimit(55)},
		{clientv3.WithPrefix(), clientv3.WithCountOnly()},
		{clientv3.WithPrefix(), clientv3.WithKeysOnly()},
		{},
	} {
		stream, err := t.client.GetStream(t.ctx, t.prefix, options...)
		t.ok(err)
		joined, err := clientv3.GetStreamToGetResponse(stream)
		t.ok(err)
		whole := t.get("", options...)
		t.same("the keys", t.keys(joined.Kvs), t.keys(whole.Kvs))
		t.same("count, more and revision", []any{joined.Count, joined.More, joined.Header.Revision}, []any{whole.Count, whole.More, whole.Header.Revision})
	}
	stream, err := t.client.GetStream(t.ctx, t.prefix, clientv3.WithRev(1<<60))
	t.ok(err)
	_, err = clientv3.GetStreamToGetResponse(stream)
	t.refused("a future revision", err, rpctypes.ErrFutureRev)
}
