package main

import (
	"context"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

// finalRevision raises the alarm at each member in turn while all of them take writes.
func finalRevision(site *rig.Site) {
	const rounds = 21
	c := start(site, "etcd")
	ctx, stop := context.WithCancel(context.Background())
	var writers sync.WaitGroup
	var mutex sync.Mutex
	var acknowledged int64
	var watched atomic.Int64
	for writer := range 24 {
		writers.Go(func() {
			for ctx.Err() == nil {
				if done, err := c.at[writer%3].Put(ctx, fmt.Sprint("key-", writer), "value"); err == nil {
					mutex.Lock()
					acknowledged = max(acknowledged, done.Header.Revision)
					mutex.Unlock()
				}
				time.Sleep(2 * time.Millisecond)
			}
		})
	}
	go func() {
		for response := range c.at[0].Watch(ctx, "", clientv3.WithPrefix()) {
			for _, event := range response.Events {
				watched.Store(event.Kv.ModRevision)
			}
		}
	}()
	var final, complete int
	var took []time.Duration
	for round := range rounds {
		time.Sleep(200 * time.Millisecond)
		began := time.Now()
		fence := must(raise(c.at[round%3], fenceID)).Header.Revision
		took = append(took, time.Since(began).Round(100*time.Microsecond))
		time.Sleep(300 * time.Millisecond)
		stored := []int64{revision(c.at[0]), revision(c.at[1]), revision(c.at[2])}
		mutex.Lock()
		if acknowledged == fence && slices.Min(stored) == fence && slices.Max(stored) == fence {
			final++
		}
		mutex.Unlock()
		if watched.Load() == fence {
			complete++
		}
		check(disarm(c.at[0], fenceID))
	}
	stop()
	writers.Wait()
	slices.Sort(took)
	answer("header.revision is the last acknowledged one, and that of all members", "in %d of %d rounds", final, rounds)
	answer("an open watch delivers all up to it", "in %d of %d rounds (%d revisions)", complete, rounds, watched.Load())
	answer("raising it takes", "%v in the median, %v at most", took[rounds/2], took[rounds-1])
}

func underAlarm(site *rig.Site) {
	c := start(site, "etcd")
	client := c.at[1]
	long, kept, abandoned := leaseWithKey(client, 600, "long"), leaseWithKey(client, 3, "kept"), leaseWithKey(client, 2, "left")
	renewals := must(client.KeepAlive(client.Ctx(), kept))
	go func() {
		for range renewals {
		}
	}()
	fence := must(raise(c.at[0], fenceID)).Header.Revision
	outcome("Put", put(client))
	outcome("DeleteRange", errorOf(client.Delete(soon(), "long")))
	outcome("Txn that writes", errorOf(client.Txn(soon()).Then(clientv3.OpPut("key", "")).Commit()))
	outcome("Compact", errorOf(client.Compact(soon(), 2)))
	outcome("LeaseGrant", errorOf(client.Grant(soon(), 60)))
	outcome("LeaseRevoke", errorOf(client.Revoke(soon(), long)))
	outcome("linearizable Range", errorOf(client.Get(soon(), "long")))
	outcome("Txn that only reads", errorOf(client.Txn(soon()).Then(clientv3.OpGet("long")).Commit()))
	outcome("a new watch", firstEvent(client.Watch(soon(), "long", clientv3.WithRev(1))))
	outcome("HashKV", hash(client))
	outcome("Status", errorOf(client.Status(soon(), c.Endpoints[1])))
	outcome("Snapshot", snapshot(client))
	for member, client := range c.at {
		outcome(fmt.Sprint("LeaseLeases, LeaseTimeToLive and a keep-alive at member ", member+1), leaseCalls(client, long))
	}

	time.Sleep(4 * time.Second)
	answer("revisions made while a lease was due", "%d", revision(client)-fence)
	answer("the expired lease is listed", "%v", slices.Contains(must(rig.Leases(soon(), client)), abandoned))
	answer("its TTL", "%d", must(client.TimeToLive(soon(), abandoned)).TTL)
	outcome("a keep-alive for it, within 3 s", errorOf(client.KeepAliveOnce(soon(), abandoned)))

	must(raise(client, otherFenceID))
	check(disarm(client, fenceID))
	outcome("Put after one of two alarms was disarmed", put(client))
	check(disarm(client, fenceID))
	outcome("Put after the same one was disarmed again", put(client))
	follower := (must(c.Leader()) + 1) % 3
	c.Members[follower].Kill()
	check(c.Revive())
	check(c.AwaitReads(20 * time.Second))
	outcome("Put at a member that was killed and restarted", put(c.at[follower]))
	check(disarm(client, otherFenceID))
	outcome("Put after both were disarmed", put(client))
	began := time.Now()
	err := rig.Eventually("its end", 10*time.Second, func(ctx context.Context) error {
		if must(client.Get(ctx, "left")).Count > 0 {
			return fmt.Errorf("its key is still there")
		}
		return nil
	})
	answer("the expired lease ends", "%v later (error: %v)", time.Since(began).Round(100*time.Millisecond), err)
	answer("the lease that was kept alive has its key", "%v", must(client.Get(soon(), "kept")).Count == 1)
}

func snapshot(client *clientv3.Client) error {
	stream, err := client.Snapshot(soon())
	if err != nil {
		return err
	}
	defer stream.Close()
	return errorOf(io.Copy(io.Discard, stream))
}

func leaseCalls(client *clientv3.Client, id clientv3.LeaseID) error {
	if _, err := client.Leases(soon()); err != nil {
		return err
	}
	if _, err := client.TimeToLive(soon(), id, clientv3.WithAttachedKeys()); err != nil {
		return err
	}
	return errorOf(client.KeepAliveOnce(soon(), id))
}

// authentication turns it on under the alarm, and finds out what clients without a login can still do.
func authentication(site *rig.Site) {
	c := start(site, "etcd")
	stranger := c.at[1]
	full, empty := leaseWithKey(stranger, 600, "long"), must(stranger.Grant(soon(), 600)).ID
	watch := stranger.Watch(stranger.Ctx(), "key", clientv3.WithCreatedNotify())
	<-watch
	fence := must(raise(c.at[0], fenceID)).Header.Revision
	timed := func(request string, call func() error) {
		began := time.Now()
		err := call()
		outcome(fmt.Sprintf("%s under the alarm (%v)", request, time.Since(began).Round(time.Millisecond)), err)
	}
	var root *clientv3.Client
	timed("UserAdd", func() error { return errorOf(c.at[0].UserAdd(soon(), "root", "secret")) })
	timed("UserGrantRole without RoleAdd", func() error { return errorOf(c.at[0].UserGrantRole(soon(), "root", "root")) })
	timed("AuthEnable", func() error { return errorOf(c.at[0].AuthEnable(soon())) })
	timed("Authenticate", func() (err error) {
		root, err = c.Only(0).As("root", "secret").Connect()
		return err
	})
	defer root.Close()
	answer("revisions that these made", "%d", revision(root)-fence)
	outcome("anonymous Range under the alarm", errorOf(stranger.Get(soon(), "long")))
	outcome("anonymous UserAdd under the alarm", errorOf(stranger.UserAdd(soon(), "intruder", "secret")))
	outcome("anonymous disarming", disarm(stranger, fenceID))
	outcome("disarming as root", disarm(root, fenceID))
	for member, client := range c.at {
		outcome(fmt.Sprint("then anonymous Put at member ", member+1), put(client))
	}
	outcome("anonymous DeleteRange", errorOf(stranger.Delete(soon(), "long")))
	outcome("anonymous Txn", errorOf(stranger.Txn(soon()).Then(clientv3.OpPut("key", "")).Commit()))
	outcome("anonymous Range", errorOf(stranger.Get(soon(), "long")))
	outcome("anonymous LeaseGrant", errorOf(stranger.Grant(soon(), 60)))
	outcome("anonymous keep-alive of a lease with a key", errorOf(stranger.KeepAliveOnce(soon(), full)))
	outcome("anonymous keep-alive of a lease without keys", errorOf(stranger.KeepAliveOnce(soon(), empty)))
	outcome("anonymous LeaseRevoke of a lease with a key", errorOf(stranger.Revoke(soon(), full)))
	outcome("anonymous LeaseRevoke of a lease without keys", errorOf(stranger.Revoke(soon(), empty)))
	outcome("anonymous LeaseLeases", errorOf(stranger.Leases(soon())))
	outcome("anonymous Compact", errorOf(stranger.Compact(soon(), 2)))
	outcome("anonymous HashKV", hash(stranger))
	outcome("anonymous Status", errorOf(pb.NewMaintenanceClient(stranger.ActiveConnection()).Status(soon(), &pb.StatusRequest{})))
	outcome("Put as root", put(root))
	outcome("its event on an anonymous watch from before", firstEvent(watch))

	must(raise(root, fenceID))
	timed("AuthDisable", func() error { return errorOf(root.AuthDisable(soon())) })
	timed("UserDelete of root", func() error { return errorOf(stranger.UserDelete(soon(), "root")) })
	outcome("anonymous Put under the alarm", put(stranger))
	check(disarm(stranger, fenceID))
	outcome("anonymous Put after disarming", put(stranger))
}
