package main

import (
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

// futureRevision tries a Range at revision N as the condition "the store has reached N". In 3.5, the members that need not
// answer drop the Ranges at the top level of a transaction, and so apply what the answering member refuses.
func futureRevision(site *rig.Site) {
	write := clientv3.OpPut("guarded", "")
	guard := func(at int64) clientv3.Op {
		return clientv3.OpGet("absent", clientv3.WithRev(at), clientv3.WithCountOnly())
	}
	var c cluster
	clusters, sound := 0, false
	try := func(question string, ops func(now int64) []clientv3.Op) {
		if !sound {
			clusters++
			c = start(site, fmt.Sprint("etcd", clusters))
			for range 5 {
				check(put(c.at[0]))
			}
		}
		before := revision(c.at[0])
		must(c.at[0].Compact(soon(), before))
		_, err := c.at[0].Txn(soon()).Then(ops(before)...).Commit()
		made := []int64{revision(c.at[0]) - before, revision(c.at[1]) - before, revision(c.at[2]) - before}
		answer(question, "error %v, new revisions on the members %v", err, made)
		if sound = slices.Min(made) == slices.Max(made); sound {
			check(put(c.at[0]))
			return
		}
		fmt.Println("  THE MEMBERS HAVE DIVERGED")
		for _, member := range c.Members {
			member.Kill()
		}
	}
	for _, at := range []struct {
		name   string
		offset int64
	}{{"the current revision, which is compacted", 0}, {"the next revision", 1}, {"a revision that is gone", -1}} {
		try("Range at "+at.name+", then Put", func(now int64) []clientv3.Op {
			return []clientv3.Op{guard(now + at.offset), write}
		})
		try("Put, then that Range", func(now int64) []clientv3.Op { return []clientv3.Op{write, guard(now + at.offset)} })
		try("that Range in a nested Txn, then Put", func(now int64) []clientv3.Op {
			return []clientv3.Op{nested(guard(now + at.offset)), write}
		})
		try("Put, then that Range in a nested Txn", func(now int64) []clientv3.Op {
			return []clientv3.Op{write, nested(guard(now + at.offset))}
		})
	}
}

func nested(ops ...clientv3.Op) clientv3.Op { return clientv3.OpTxn(nil, ops, nil) }

// grouped nests operations until no transaction has more than the given number.
func grouped(ops []clientv3.Op, width int) []clientv3.Op {
	for len(ops) > width {
		var groups []clientv3.Op
		for group := range slices.Chunk(ops, width) {
			groups = append(groups, nested(group...))
		}
		ops = groups
	}
	return ops
}

func each(count int, op func(key string) clientv3.Op) []clientv3.Op {
	var ops []clientv3.Op
	for index := range count {
		ops = append(ops, op(fmt.Sprintf("%05d", index)))
	}
	return ops
}

// repetition makes each revision on two clusters by different requests. The second has the default limit of 128 operations.
func repetition(site *rig.Site) {
	first, second := start(site, "first", "--max-txn-ops", "100000"), start(site, "second")
	a, b := first.at[0], second.at[0]
	commit := func(client *clientv3.Client, ops ...clientv3.Op) error {
		return errorOf(client.Txn(rig.Within(time.Minute)).Then(ops...).Commit())
	}
	compare := func(question string, errA, errB error) {
		check(errA)
		check(errB)
		hashes := append(must(first.Hashes(revision(a))), must(second.Hashes(revision(b)))...)
		answer(question, "same revision %v, same HashKV %v", revision(a) == revision(b), len(slices.Compact(hashes)) == 1)
	}
	puts := func(prefix string, count int, options ...clientv3.OpOption) []clientv3.Op {
		ops := each(count, func(key string) clientv3.Op { return clientv3.OpPut(prefix+key, key, options...) })
		slices.Reverse(ops)
		return ops
	}
	deletions := func(prefix string, count int) []clientv3.Op {
		return each(count, func(key string) clientv3.Op { return clientv3.OpDelete(prefix + key) })
	}

	outcome("129 puts in a flat Txn", commit(b, puts("a/", 129)...))
	outcome("65 nested Txns of 65 puts", commit(b, grouped(puts("a/", 65*65), 65)...))
	wide := puts("a/", 64*64)
	compare("4,096 puts, flat and as 64 Txns of 64", commit(a, wide...), commit(b, grouped(wide, 64)...))
	deep := puts("b/", 10_000)
	compare("10,000 puts, flat and in three levels of 40", commit(a, deep...), commit(b, grouped(deep, 40)...))
	compare("one range deletion, and nested deletions of its keys in order",
		commit(a, clientv3.OpDelete("a/", clientv3.WithPrefix())), commit(b, grouped(deletions("a/", 64*64), 64)...))
	mixed := slices.Concat(puts("c/", 100), deletions("b/", 100), puts("d/", 100))
	compare("puts and deletions mixed, flat and nested", commit(a, mixed...), commit(b, grouped(mixed, 40)...))

	leased := func(prefix string) clientv3.LeaseID {
		id := must(a.Grant(soon(), 600)).ID
		must(pb.NewLeaseClient(b.ActiveConnection()).LeaseGrant(soon(), &pb.LeaseGrantRequest{ID: int64(id), TTL: 600}))
		ops := puts(prefix, 500, clientv3.WithLease(id))
		compare("500 puts with a lease that has the same id on both", commit(a, ops...), commit(b, grouped(ops, 40)...))
		return id
	}
	id := leased("e/")
	compare("LeaseRevoke on both", errorOf(a.Revoke(soon(), id)), errorOf(b.Revoke(soon(), id)))
	id = leased("f/")
	compare("LeaseRevoke, and deletions of its keys in order", errorOf(a.Revoke(soon(), id)),
		commit(b, grouped(deletions("f/", 500), 40)...))
	compare("then LeaseRevoke of the emptied lease on the second", nil, errorOf(b.Revoke(soon(), id)))
	at := revision(a) - 2
	compare("the same compaction, awaited on the first only",
		errorOf(a.Compact(rig.Within(time.Minute), at, clientv3.WithCompactPhysical())), errorOf(b.Compact(soon(), at)))

	write, remove := clientv3.OpPut("g", ""), clientv3.OpDelete("g")
	outcome("a Put and a deletion of the same key in one Txn", commit(b, write, remove))
	outcome("the same in two nested Txns", commit(b, nested(write), nested(remove)))
	outcome("two Puts of the same key in two nested Txns", commit(b, nested(write), nested(write)))
}
