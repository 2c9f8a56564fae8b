package main

import (
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var txnChecks = []check{
	{"txn", txn},
	{"txn-compares", txnCompares},
	{"txn-compare-ranges", txnCompareRanges},
	{"txn-nested", txnNested},
	{"txn-refused", txnRefused},
}

func (t *test) commit(txn clientv3.Txn) *clientv3.TxnResponse {
	answer, err := txn.Commit()
	t.ok(err)
	t.newest = answer.Header.Revision
	return answer
}

// holds says whether a transaction takes its first branch. Without the read, a member that is behind may answer.
func (t *test) holds(compares ...clientv3.Cmp) bool {
	return t.commit(t.client.Txn(t.ctx).If(compares...).Then(clientv3.OpGet(t.prefix))).Succeeded
}

func txn(t *test) {
	a, b := t.prefix+"a", t.prefix+"b"
	missing := clientv3.Compare(clientv3.CreateRevision(a), "=", 0)
	first := t.commit(t.client.Txn(t.ctx).If(missing).Then(clientv3.OpPut(a, "1"), clientv3.OpPut(b, "1")).Else(clientv3.OpGet(a)))
	t.same("the first branch", first.Succeeded, true)
	t.same("the number of answers", len(first.Responses), 2)
	second := t.commit(t.client.Txn(t.ctx).If(missing).Then(clientv3.OpPut(a, "2")).Else(clientv3.OpGet(a)))
	t.same("the first branch", second.Succeeded, false)
	kv := second.Responses[0].GetResponseRange().Kvs[0]
	t.same("the value in the else branch", string(kv.Value), "1")
	t.same("the revision of a transaction that only read", second.Header.Revision, first.Header.Revision)
	t.same("both keys have one revision", t.get("b").Kvs[0].ModRevision, kv.ModRevision)
	third := t.commit(t.client.Txn(t.ctx).Then(clientv3.OpPut(a, "3", clientv3.WithPrevKV()), clientv3.OpGet(a), clientv3.OpDelete(b), clientv3.OpGet(b)))
	t.same("the previous value", string(third.Responses[0].GetResponsePut().PrevKv.Value), "1")
	t.same("what the transaction wrote", string(third.Responses[1].GetResponseRange().Kvs[0].Value), "3")
	t.same("what it deleted", third.Responses[2].GetResponseDeleteRange().Deleted, int64(1))
	t.same("the deleted key", third.Responses[3].GetResponseRange().Count, int64(0))
	t.same("the revision", third.Header.Revision, first.Header.Revision+1)
}

func txnCompares(t *test) {
	lease := t.grant(1000)
	created := t.put("a", "1").Header.Revision
	t.put("a", "5", clientv3.WithLease(lease))
	a, none := t.prefix+"a", t.prefix+"none"
	for _, c := range []struct {
		what clientv3.Cmp
		// The key's actual value, a smaller one and a larger one.
		value, less, more any
	}{
		{clientv3.Value(a), "5", "4", "50"},
		{clientv3.Version(a), 2, 1, 3},
		{clientv3.CreateRevision(a), created, created - 1, created + 1},
		{clientv3.ModRevision(a), created + 1, created, created + 2},
		{clientv3.LeaseValue(a), lease, lease - 1, lease + 1},
	} {
		for _, with := range []struct {
			value any
			holds string
		}{{c.value, "="}, {c.less, ">!="}, {c.more, "<!="}} {
			for _, result := range []string{"=", "!=", "<", ">"} {
				want := with.holds == result || with.holds != "=" && (result == "!=" || result == with.holds[:1])
				t.same(fmt.Sprintf("compare target %v with %v by %s", c.what.GetCompare().Target, with.value, result), t.holds(clientv3.Compare(c.what, result, with.value)), want)
			}
		}
	}
	t.same("a missing key has version 0", t.holds(clientv3.Compare(clientv3.Version(none), "=", 0)), true)
	t.same("a missing key has no value, not even an empty one", t.holds(clientv3.Compare(clientv3.Value(none), "=", "")), false)
	t.same("nor another one", t.holds(clientv3.Compare(clientv3.Value(none), "!=", "x")), false)
	t.same("no compare at all", t.holds(), true)
}

func txnCompareRanges(t *test) {
	t.put("a", "1")
	t.put("b", "1")
	t.put("c", "2")
	equal := func(end string) bool {
		return t.holds(clientv3.Compare(clientv3.Value(t.prefix+"a").WithRange(t.prefix+end), "=", "1"))
	}
	t.same("all values up to c are 1", equal("c"), true)
	t.same("all values up to d are 1", equal("d"), false)
	t.same("all keys have version 1", t.holds(clientv3.Compare(clientv3.Version(t.prefix).WithPrefix(), "=", 1)), true)
	t.same("no key has version 0", t.holds(clientv3.Compare(clientv3.Version(t.prefix).WithPrefix(), "=", 0)), false)
	t.same("an empty range has version 0", t.holds(clientv3.Compare(clientv3.Version(t.prefix+"d").WithPrefix(), "=", 0)), true)
}

func txnNested(t *test) {
	a, b, c := t.prefix+"a", t.prefix+"b", t.prefix+"c"
	there := func(key string) []clientv3.Cmp {
		return []clientv3.Cmp{clientv3.Compare(clientv3.CreateRevision(key), ">", 0)}
	}
	inner := clientv3.OpTxn(there(a), []clientv3.Op{clientv3.OpPut(c, "yes")}, []clientv3.Op{clientv3.OpPut(c, "no")})
	middle := clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(b, "1"), inner}, nil)
	answer := t.commit(t.client.Txn(t.ctx).Then(clientv3.OpPut(a, "1"), middle, clientv3.OpGet(c)))
	// All compares are made before the first operation.
	t.same("the inner compare", answer.Responses[1].GetResponseTxn().Responses[1].GetResponseTxn().Succeeded, false)
	t.same("the value", string(answer.Responses[2].GetResponseRange().Kvs[0].Value), "no")
	for _, key := range []string{"a", "b", "c"} {
		t.same("the revision of "+key, t.get(key).Kvs[0].ModRevision, answer.Header.Revision)
	}
	answer = t.commit(t.client.Txn(t.ctx).If(there(a)...).Then(inner))
	t.same("the inner compare now", answer.Responses[0].GetResponseTxn().Succeeded, true)
}

func txnRefused(t *test) {
	a, b := t.prefix+"a", t.prefix+"b"
	refused := func(what string, want error, ops ...clientv3.Op) {
		_, err := t.client.Txn(t.ctx).Then(ops...).Commit()
		t.refused(what, err, want)
	}
	refused("a key put twice", rpctypes.ErrDuplicateKey, clientv3.OpPut(a, "1"), clientv3.OpPut(a, "2"))
	refused("a key put and deleted", rpctypes.ErrDuplicateKey, clientv3.OpPut(b, "1"), clientv3.OpDelete(t.prefix, clientv3.WithPrefix()))
	refused("a key put twice, once nested", rpctypes.ErrDuplicateKey, clientv3.OpPut(a, "1"), clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(a, "2")}, nil))
	refused("an empty key", rpctypes.ErrEmptyKey, clientv3.OpPut("", "1"))
	refused("a missing lease", rpctypes.ErrLeaseNotFound, clientv3.OpPut(a, "1"), clientv3.OpPut(b, "1", clientv3.WithLease(12345)))
	refused("a future revision", rpctypes.ErrFutureRev, clientv3.OpPut(a, "1"), clientv3.OpGet(b, clientv3.WithRev(1<<60)))
	t.same("what the refused ones wrote", t.get("", clientv3.WithPrefix()).Count, int64(0))
	var puts []clientv3.Op
	for i := range 128 {
		puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%d", t.prefix, i), "1"))
	}
	t.commit(t.client.Txn(t.ctx).Then(puts...))
	t.same("the number of keys", t.get("", clientv3.WithPrefix(), clientv3.WithCountOnly()).Count, int64(128))
	refused("129 operations", rpctypes.ErrTooManyOps, append(puts, clientv3.OpPut(a, "1"))...)
	t.commit(t.client.Txn(t.ctx).Then(clientv3.OpDelete(a), clientv3.OpDelete(t.prefix, clientv3.WithPrefix())))
}
