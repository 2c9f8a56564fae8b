package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/load"
	"quorate/tests/interop/move/rig"
)

// short takes each step once. It is light enough for a debug build.
func short(t *trip) {
	t.startBoth()
	t.follow(load.Options{Rate: min(*rate, 200), KeptTTL: 10, AbandonedTTL: 4})
	t.move("rehearse")
	t.expectPhase("following")
	t.hand(forth)
	time.Sleep(2 * time.Second)
	t.hand(back)
	t.load.WithoutCompactions(func() { t.expectEqual(t.load.Newest()) })
	t.say("killing quorate's leader")
	t.quorate.Nodes[must(t.quorate.Leader())].Kill()
	check(t.quorate.Revive())
	check(t.load.AwaitWrites(recovery))
	t.hand(forth)
	t.move("finish", "--yes")
	t.expectPhase("none")
	for _, member := range t.etcd.Members {
		member.Kill()
	}
	check(t.load.AwaitWrites(recovery))
	t.judge()
}

// rounds switches and goes back again and again. Abandoned leases are short, so that some expire in each phase.
// There are no proxies here: they would share a process with the load, and slow down the way back.
func rounds(t *trip) {
	t.startEtcd(nil)
	t.startQuorate(rig.Settings{"move-servers": t.etcd.URLs()})
	t.load = must(load.Start(t.etcd.Access, load.Options{Rate: *rate, KeptTTL: 10, AbandonedTTL: 3, CompactsOnEtcd: true}))
	stopWatching := must(t.load.Watch("the watcher on etcd", t.etcd.Access))
	t.start()
	t.join()
	t.refuse("watch|client", "switch", "--yes")
	t.expectPhase("following")
	stopWatching()
	began, first := time.Now(), t.load.Newest()
	for round := range *roundCount {
		for _, over := range []handover{forth, back} {
			before := t.load.Newest()
			time.Sleep(*dwell)
			t.note("dwells", map[string]any{"phase": over.from, "revisions_per_s": float64(t.load.Newest()-before) / dwell.Seconds()})
			if pause := t.hand(over); pause > *maxPause {
				t.object("%s in round %d: no writes for %v", over.command, round+1, pause)
			}
		}
	}
	reached := float64(t.load.Newest()-first) / time.Since(began).Seconds()
	t.say("the load made %.0f revisions/s", reached)
	t.figures["revisions_per_s"] = reached
	t.end()
}

// compacting moves a cluster that compacts by itself. quorate must copy that in both directions, or no proof would succeed.
func compacting(t *trip) {
	t.startEtcd(nil, "--auto-compaction-mode=periodic", "--auto-compaction-retention=3s")
	t.startQuorate(rig.Settings{})
	t.follow(load.Options{Rate: min(*rate, 200), KeptTTL: 20, AbandonedTTL: 10})
	for _, over := range []handover{forth, back, forth, back} {
		time.Sleep(7 * time.Second)
		t.hand(over)
	}
	t.judge()
	time.Sleep(8 * time.Second) // etcd's compactions end when it has no new revisions.
	status := must(t.quorate.Await("a proof", recovery, rig.Status.Proven))
	expect(status.Compacted > 1, "quorate has not copied a compaction: %s", status.Text)
}

// lagging returns after a reconnect, while etcd is behind quorate's compactions. No hashes can be compared until it has caught up.
func lagging(t *trip) {
	t.startBoth()
	t.start()
	t.hand(forth)
	client := t.connect(t.quorate.Access)
	writing, stop := context.WithCancel(context.Background())
	defer stop()
	t.links.Set(rig.Condition{Cut: true})
	ticks := time.Tick(500 * time.Microsecond)
	for range 16 {
		go func() {
			for ; writing.Err() == nil; <-ticks {
				if response, err := client.Put(writing, "key", ""); err == nil && response.Header.Revision%500 == 0 {
					client.Compact(writing, response.Header.Revision-1)
				}
			}
		}()
	}
	time.Sleep(3 * time.Second)
	t.links.Set(rig.Condition{Delay: 2 * time.Millisecond})
	t.hand(back)
	stop()
	time.Sleep(time.Second)
	t.expectEqual(must(client.Put(soon(), "last", "")).Header.Revision)
}

// withTLS moves a cluster that demands client certificates.
func withTLS(t *trip) {
	files := must(rig.NewCertificates(t.site))
	t.startEtcd(files)
	t.startQuorate(rig.Settings{
		"move-tls-ca": files.Authority, "move-tls-cert": files.ClientCert, "move-tls-key": files.ClientKey,
	})
	t.follow(lightLoad())
	t.refuse("common name `root`.*no-root-cert", "switch", "--yes")
	t.hand(forth, "--no-root-cert")
	time.Sleep(2 * time.Second)
	t.hand(back)
	t.end()
}

// large makes revisions that do not fit into one request to etcd, or into one response.
func large(t *trip) {
	t.startBoth()
	direct, client := t.connect(t.etcd.Access), t.connect(t.quorate.Access)
	t.makeLarge(direct, "/before/")
	options := lightLoad()
	options.KeptTTL, options.AbandonedTTL = 60, 20
	t.follow(options)
	t.deleteLarge(client, "/before/", t.makeLeased(client, "/before/"))
	t.makeLarge(client, "/following/")
	granted := t.makeLeased(client, "/following/")
	t.hand(forth)
	t.deleteLarge(client, "/following/", granted)
	t.makeLarge(client, "/leading/")
	t.deleteLarge(client, "/leading/", t.makeLeased(client, "/leading/"))
	t.hand(back)
	t.end()
}

const rangeKeys, leasedKeys = 50_000, 5_000

func (t *trip) makeLarge(client *clientv3.Client, prefix string) {
	for number := range 8 {
		must(client.Put(soon(), fmt.Sprint(prefix, "value/", number), rig.Noise(number, 1<<20)))
	}
	check(rig.Fill(client, prefix+"range/", rangeKeys, 20))
	t.say("wrote values of 1 MB and %d keys under %s", rangeKeys, prefix)
}

func (t *trip) makeLeased(client *clientv3.Client, prefix string) clientv3.LeaseID {
	id := must(client.Grant(soon(), 600)).ID
	check(rig.Fill(client, prefix+"leased/", leasedKeys, 20, clientv3.WithLease(id)))
	return id
}

func (t *trip) deleteLarge(client *clientv3.Client, prefix string, lease clientv3.LeaseID) {
	// Some keys stay, so that neither deletion is one plain range.
	must(client.Put(soon(), prefix+"leased/00002500-stays", ""))
	deleted := must(client.Delete(rig.Within(recovery), prefix+"range/", clientv3.WithPrefix())).Deleted
	expect(deleted == rangeKeys, "%d keys were deleted instead of %d", deleted, rangeKeys)
	must(client.Revoke(rig.Within(recovery), lease))
	left := must(client.Get(soon(), prefix+"leased/", clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
	expect(left == 1, "%d keys are left after the revocation instead of one", left)
	// quorate returns only the first MiB of a deletion's records.
	old := must(client.Delete(soon(), prefix+"value/0", clientv3.WithRange(prefix+"value/4"), clientv3.WithPrevKV())).PrevKvs
	if len(old) == 0 || string(old[0].Value) != rig.Noise(0, 1<<20) {
		t.object("the deletion of four large values under %s has not returned the first one", prefix)
	}
	t.say("deleted the range and revoked the lease under %s", prefix)
	check(t.load.AwaitWrites(recovery))
}

// longKeys revokes a lease whose keys take 10 MB, before and after the switch. Other clients must keep writing.
func longKeys(t *trip) {
	t.startBoth()
	client := t.connect(t.quorate.Access)
	t.follow(lightLoad())
	t.revokeLongKeys(client)

	t.hand(forth)
	t.revokeLongKeys(client)

	t.hand(back)
	t.end()
}

func (t *trip) revokeLongKeys(client *clientv3.Client) {
	const keys, prefixBytes = 640, 15_000
	lease := must(client.Grant(soon(), 600)).ID
	prefix := "/long/" + strings.Repeat("k", prefixBytes)
	for number := range keys {
		must(client.Put(soon(), fmt.Sprint(prefix, number), "", clientv3.WithLease(lease)))
	}
	check(t.load.AwaitWrites(recovery))

	began := time.Now()
	must(client.Revoke(rig.Within(recovery), lease))
	check(t.load.AwaitWrites(recovery))

	pause := t.load.LongestPause(began)
	t.note("revocation_pauses_ms", milliseconds(pause))
	t.say("the revocation stopped other writes for %v", pause.Round(time.Millisecond))
	if pause > *maxPause {
		t.object("the pause exceeds %v", *maxPause)
	}
}

// compare has quorate send a sample of its clients' reads to etcd as well.
func compare(t *trip) {
	t.startBoth()
	t.follow(lightLoad())
	t.move("compare", "--one-in", "2")
	// The load compacts meanwhile, which must not count as a difference.
	time.Sleep(8 * time.Second)
	enough := func(status rig.Status) bool { return status.Compare.Reads >= 100 }
	status := must(t.quorate.Await("compared reads", recovery, enough))
	t.figures["compared_reads"] = status.Compare.Reads
	expect(status.Compare.OneIn == 2 && status.Compare.Differences == 0, "the comparison shows %+v", status.Compare)
	t.move("compare", "--stop")
	time.Sleep(3 * time.Second)
	stopped := must(t.quorate.Status(soon())).Compare
	time.Sleep(2 * time.Second)
	later := must(t.quorate.Status(soon())).Compare
	expect(later.OneIn == 0 && later.Reads <= stopped.Reads, "the comparison goes on: %+v, then %+v", stopped, later)
	t.end()
}

// detach keeps the copy as a cluster of its own. From then on neither system sees the other's writes.
func detach(t *trip) {
	t.startBoth()
	direct, client := t.connect(t.etcd.Access), t.connect(t.quorate.Access)
	check(rig.Fill(direct, "/both/", 1000, 100))
	t.start()
	leased := must(client.Put(soon(), "leased", "", clientv3.WithLease(must(client.Grant(soon(), 5)).ID)))
	t.expectEqual(leased.Header.Revision)
	t.refuse("", "finish", "--yes")
	t.move("finish", "--yes", "--detach")
	t.expectPhase("none")
	must(direct.Put(soon(), "on etcd", ""))
	must(client.Put(soon(), "on quorate", ""))
	for _, system := range []*clientv3.Client{direct, client} {
		check(rig.Eventually("the end of the lease in both systems", 20*time.Second, func(ctx context.Context) error {
			if answer, err := system.Get(ctx, "leased"); err != nil || answer.Count > 0 {
				return errors.Join(err, errors.New("its key is there"))
			}
			return nil
		}))
	}
	expect(must(client.Get(soon(), "on etcd")).Count == 0, "quorate still follows etcd")
	expect(must(direct.Get(soon(), "on quorate")).Count == 0, "quorate still writes to etcd")
}

// importRunning makes the data directory of one node from a running cluster that has history, a compaction and leases.
func importRunning(t *trip) {
	t.startEtcd(nil)
	direct := t.connect(t.etcd.Access)
	check(rig.Fill(direct, "/a/", 5000, 1000))
	check(rig.Fill(direct, "/a/", 2000, 10, clientv3.WithLease(must(direct.Grant(soon(), 600)).ID)))
	must(direct.Grant(soon(), 600))
	must(direct.Compact(soon(), must(direct.Delete(soon(), "/a/00001", clientv3.WithPrefix())).Header.Revision-5))
	last := must(direct.Put(soon(), "large", rig.Noise(0, 1<<20))).Header.Revision
	// Each member must have applied the last write, since any of them may send the snapshot.
	check(t.etcd.AwaitReads(recovery))
	copied := must(rig.NewQuorate(t.site, t.program, 1, nil))
	urls := t.etcd.URLs()
	must(copied.Run("import", "etcd", "--from", urls[0]+","+urls[1]+","+urls[2], "--data", t.site.Path(copied.Nodes[0].Name)))
	check(copied.Revive())
	t.quorate = copied
	t.expectEqual(last)
	check(rig.EqualLeases(t.etcd.Access, copied.Access))
	next := must(t.connect(copied.Access).Put(soon(), "next", "")).Header.Revision
	expect(next == last+1, "the first write got revision %d after %d", next, last)
}

// etcdAlone tests the load and the checker: etcd stands in for quorate, and loses its leader once.
func etcdAlone(t *trip) {
	t.startEtcd(nil)
	t.load = must(load.Start(t.etcd.Access, usualLoad()))
	check(t.load.Join(t.etcd.Access))
	time.Sleep(5 * time.Second)
	began := time.Now()
	t.etcd.Members[must(t.etcd.Leader())].Kill()
	check(t.etcd.Revive())
	check(t.load.AwaitWrites(recovery))
	t.say("no writes for %v after the leader's death", t.load.LongestPause(began))
	time.Sleep(2 * time.Second)
	last := t.judge()
	check(rig.EqualHashes(t.etcd.Access, t.etcd.Access, last))
}
