package main

import (
	"context"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var leaseChecks = []check{
	{"lease", lease},
	{"lease-revoke", leaseRevoke},
	{"lease-keep-alive", leaseKeepAlive},
	{"lease-keep-alive-once", leaseKeepAliveOnce},
	{"lease-expiry", leaseExpiry},
	{"lease-list", leaseList},
}

// grant makes a lease that is revoked when the check ends.
func (t *test) grant(seconds int64) clientv3.LeaseID {
	lease, err := t.client.Grant(t.ctx, seconds)
	t.ok(err)
	t.same("the granted time", lease.TTL, seconds)
	t.cleanup(func(ctx context.Context) { _, _ = t.client.Revoke(ctx, lease.ID) })
	return lease.ID
}

func lease(t *test) {
	id := t.grant(1000)
	if id <= 0 {
		t.fail("the server chose the lease id %d", id)
	}
	t.put("a", "1", clientv3.WithLease(id))
	t.put("b", "1", clientv3.WithLease(id))
	t.put("c", "1", clientv3.WithLease(id))
	t.put("c", "2")
	t.delete("b")
	left, err := t.client.TimeToLive(t.ctx, id)
	t.ok(err)
	t.same("keys that were not asked for", len(left.Keys), 0)
	left, err = t.client.TimeToLive(t.ctx, id, clientv3.WithAttachedKeys())
	t.ok(err)
	t.same("the number of keys", len(left.Keys), 1)
	t.same("the key", string(left.Keys[0]), t.prefix+"a")
	t.same("the granted time", left.GrantedTTL, int64(1000))
	if left.TTL < 990 || left.TTL > 1000 {
		t.fail("%d s of 1000 are left", left.TTL)
	}
	left, err = t.client.TimeToLive(t.ctx, 12345)
	t.ok(err)
	t.same("the time left of a missing lease", []int64{left.TTL, left.GrantedTTL}, []int64{-1, 0})
}

func leaseRevoke(t *test) {
	id := t.grant(1000)
	t.put("a", "1", clientv3.WithLease(id))
	t.put("b", "1", clientv3.WithLease(id))
	last := t.put("c", "1").Header.Revision
	events := t.watch("", clientv3.WithPrefix())
	_, err := t.client.Revoke(t.ctx, id)
	t.ok(err)
	r := t.response(events)
	t.same("the number of deletes at once", len(r.Events), 2)
	t.same("their revision", r.Events[1].Kv.ModRevision, last+1)
	t.same("what is left", t.keys(t.get("", clientv3.WithPrefix()).Kvs), "c")
	_, err = t.client.Revoke(t.ctx, id)
	t.refused("a second revoke", err, rpctypes.ErrLeaseNotFound)
	_, err = t.client.Put(t.ctx, t.prefix+"a", "1", clientv3.WithLease(id))
	t.refused("a put with the revoked lease", err, rpctypes.ErrLeaseNotFound)
}

// leaseKeepAlive keeps a lease for longer than it was granted for.
func leaseKeepAlive(t *test) {
	id := t.grant(3)
	t.put("a", "1", clientv3.WithLease(id))
	ctx, cancel := context.WithCancel(t.ctx)
	defer cancel()
	kept, err := t.client.KeepAlive(ctx, id)
	t.ok(err)
	for until := time.Now().Add(6 * time.Second); time.Now().Before(until); {
		answer, open := <-kept
		if !open {
			t.fail("the lease is no longer kept alive")
		}
		t.same("lease and time", []int64{int64(answer.ID), answer.TTL}, []int64{int64(id), 3})
	}
	t.same("the key", t.get("a").Count, int64(1))
	_, err = t.client.Revoke(t.ctx, id)
	t.ok(err)
	for range kept {
		// The client closes the channel when the server reports that the lease is gone.
	}
}

func leaseKeepAliveOnce(t *test) {
	id := t.grant(5)
	time.Sleep(2100 * time.Millisecond)
	left, err := t.client.TimeToLive(t.ctx, id)
	t.ok(err)
	if left.TTL > 2 {
		t.fail("%d s of 5 are left after 2 s", left.TTL)
	}
	answer, err := t.client.KeepAliveOnce(t.ctx, id)
	t.ok(err)
	t.same("the renewed time", answer.TTL, int64(5))
	left, err = t.client.TimeToLive(t.ctx, id)
	t.ok(err)
	if left.TTL < 4 {
		t.fail("%d s of 5 are left after a renewal", left.TTL)
	}
	_, err = t.client.KeepAliveOnce(t.ctx, 12345)
	t.refused("to renew a missing lease", err, rpctypes.ErrLeaseNotFound)
}

// leaseExpiry allows for the pauses in which servers look for expired leases, and for a new leader.
func leaseExpiry(t *test) {
	id := t.grant(2)
	began := time.Now()
	t.put("a", "1", clientv3.WithLease(id))
	t.put("b", "1", clientv3.WithLease(id))
	events := t.watch("", clientv3.WithPrefix())
	t.hear(events, "DELETE a", "DELETE b")
	if took := time.Since(began); took < 1900*time.Millisecond || took > 8*time.Second {
		t.fail("a lease of 2 s expired after %v", took)
	}
	t.same("what is left", t.get("", clientv3.WithPrefix()).Count, int64(0))
	_, err := t.client.Revoke(t.ctx, id)
	t.refused("to revoke an expired lease", err, rpctypes.ErrLeaseNotFound)
}

func leaseList(t *test) {
	ids := []clientv3.LeaseID{t.grant(1000), t.grant(2000)}
	listed := func(id clientv3.LeaseID) bool {
		all, err := t.client.Leases(t.ctx)
		t.ok(err)
		return slices.Contains(all.Leases, clientv3.LeaseStatus{ID: id})
	}
	for _, id := range ids {
		// A lagging member may respond.
		t.within(longest/3, "that a lease is listed", func() bool { return listed(id) })
	}
	_, err := t.client.Revoke(t.ctx, ids[0])
	t.ok(err)
	t.within(longest/3, "that a revoked lease is not listed", func() bool { return !listed(ids[0]) })
	t.same("whether the other one is listed", listed(ids[1]), true)
}
