package main

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/load"
	"quorate/tests/interop/move/rig"
)

// leaders are looked up before a fault, so that it can strike at once.
type leaders struct{ etcd, quorate *rig.Process }

// A fault strikes and lasts for a while. The function `suffer` knows how to undo each.
type fault struct {
	name   string
	lasts  time.Duration
	strike func(*trip, leaders)
}

func onLinks(condition rig.Condition) func(*trip, leaders) {
	return func(t *trip, _ leaders) { t.links.Set(condition) }
}

// Links are away for two seconds only: if leases expire on etcd while quorate leads, the way back closes by design.
var faults = []fault{
	{"kill-etcd", 2 * time.Second, func(_ *trip, l leaders) { l.etcd.Kill() }},
	{"kill-quorate", 2 * time.Second, func(_ *trip, l leaders) { l.quorate.Kill() }},
	{"kill-both", 2 * time.Second, func(_ *trip, l leaders) { l.quorate.Kill(); l.etcd.Kill() }},
	{"cut", 2 * time.Second, onLinks(rig.Condition{Cut: true})},
	{"silence", 2 * time.Second, onLinks(rig.Condition{Silent: true})},
	{"delay", 4 * time.Second, onLinks(rig.Condition{Delay: 200 * time.Millisecond})},
	{"pause-quorate", 3 * time.Second, func(_ *trip, l leaders) { l.quorate.Signal(syscall.SIGSTOP) }},
}

func namesOfFaults() (names []string) {
	for _, f := range faults {
		names = append(names, f.name)
	}
	return names
}

func chosenFaults() (chosen []fault) {
	if *faultNames == "" {
		return faults
	}
	for name := range strings.SplitSeq(*faultNames, ",") {
		index := slices.Index(namesOfFaults(), name)
		expect(index >= 0, "there is no fault %q", name)
		chosen = append(chosen, faults[index])
	}
	return chosen
}

func (t *trip) leaders() leaders {
	return leaders{t.etcd.Members[must(t.etcd.Leader())], t.quorate.Nodes[must(t.quorate.Leader())]}
}

// suffer lets a fault strike, last and heal.
func (t *trip) suffer(f fault, l leaders) {
	f.strike(t, l)
	t.say("%s (the leaders were %s and %s)", f.name, l.etcd.Name, l.quorate.Name)
	time.Sleep(f.lasts)
	t.links.Heal()
	l.quorate.Signal(syscall.SIGCONT)
	check(t.site.Crashes())
	check(l.etcd.Start())
	check(t.quorate.Revive())
	check(t.etcd.Revive())
}

// An order is a command that runs in the background.
type order struct {
	ended chan struct{}
	err   error
}

func (t *trip) order(words ...string) *order {
	o := &order{ended: make(chan struct{})}
	go func() {
		defer close(o.ended)
		o.err = errorOf(t.quorate.Move(words...))
	}()
	return o
}

func (o *order) running() bool {
	select {
	case <-o.ended:
		return false
	default:
		return true
	}
}

// awaitLeaving returns as soon as the phase is another than the given one, or the order has ended.
func (t *trip) awaitLeaving(phase string, o *order) string {
	for o.running() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		status, err := t.quorate.Status(ctx)
		cancel()
		if err == nil && status.Phase != phase {
			return status.Phase
		}
		time.Sleep(5 * time.Millisecond)
	}
	return "over"
}

// killsWhileLoading gives each fault a new quorate cluster. Slow links make the load last long enough.
func killsWhileLoading(t *trip) {
	t.startBoth()
	check(rig.Fill(t.connect(t.etcd.Access), "/filling/", 10_000, 1000))
	t.load = must(load.Start(t.etcd.Access, usualLoad()))
	for number, f := range chosenFaults() {
		if number > 0 {
			check(t.quorate.Found())
		}
		leaders := t.leaders()
		t.links.Set(rig.Condition{BytesPerSecond: 5 << 20})
		start := t.order("start")
		phase := t.awaitLeaving("none", start)
		if phase == "over" {
			check(start.err)
		}
		expect(phase == "loading", "the phase loading was missed: it is %s", phase)
		time.Sleep(300*time.Millisecond + rand.N(time.Second))
		began := time.Now()
		t.suffer(f, leaders)
		<-start.ended
		if start.err != nil {
			t.say("%v", start.err)
		}
		following := func(status rig.Status) bool { return status.Phase == "following" && status.Proven() }
		must(t.quorate.Await("quorate to follow by itself after "+f.name, recovery, following))
		t.note("faults", map[string]any{"fault": f.name, "struck_in": phase, "recovered_ms": milliseconds(time.Since(began))})
		t.expectEqual(t.load.Newest())
	}
	t.join()
	time.Sleep(3 * time.Second)
	t.end()
}

func killsWhileFollowing(t *trip) {
	t.startBoth()
	t.follow(usualLoad())
	t.faultsIn("following")
	t.hand(forth)
	t.hand(back)
	t.end()
}

func killsWhileLeading(t *trip) {
	t.startBoth()
	t.follow(usualLoad())
	t.hand(forth)
	t.faultsIn("leading")
	// etcd may be too far behind for one order, which gives up after 30 s.
	for range 3 {
		printed, err := t.quorate.Move("back", "--yes")
		if err == nil {
			break
		}
		expect(strings.Contains(printed, "lower the load"), "`move back` has failed: %s", printed)
		t.note("backs_given_up", true)
	}
	t.expectPhase("following")
	check(t.load.AwaitWrites(recovery))
	t.end()
}

func (t *trip) faultsIn(phase string) {
	for _, f := range chosenFaults() {
		time.Sleep(time.Second)
		began := time.Now()
		t.suffer(f, t.leaders())
		status := t.recover(f, phase, began)
		expect(status.Phase == phase, "%s has changed the phase: %s", f.name, status.Text)
	}
}

// recover waits until one system leads and the load works again.
func (t *trip) recover(f fault, struckIn string, began time.Time) rig.Status {
	settled := func(status rig.Status) bool { return status.Phase == "following" || status.Phase == "leading" }
	must(t.quorate.Await("a leading system after "+f.name, recovery, settled))
	check(t.load.AwaitWrites(recovery))
	status := must(t.quorate.Await("a leading system after "+f.name, recovery, settled))
	pause := t.load.LongestPause(began)
	t.say("%s again; the clients saw no writes for %v", status.Phase, pause.Round(time.Millisecond))
	t.note("faults", map[string]any{
		"fault": f.name, "struck_in": struckIn, "ended_in": status.Phase,
		"pause_ms": milliseconds(pause), "recovered_ms": milliseconds(time.Since(began)),
	})
	expect(status.Verification == nil || status.Verification.Equal, "the proof has failed after %s: %s", f.name, status.Text)
	closed := status.Phase == "leading" && status.Rollback != nil && !status.Rollback.Possible
	if closed {
		open := func(status rig.Status) bool { return status.Rollback != nil && status.Rollback.Possible }
		must(t.quorate.Await("the way back after "+f.name, 20*time.Second, open))
	}
	return status
}

func killsDuringSwitch(t *trip) {
	t.startBoth()
	t.follow(usualLoad())
	for _, f := range chosenFaults() {
		t.interrupt(forth, f)
		t.hand(back)
	}
	t.end()
}

func killsDuringBack(t *trip) {
	t.startBoth()
	t.follow(usualLoad())
	for _, f := range chosenFaults() {
		t.hand(forth)
		t.interrupt(back, f)
	}
	t.end()
}

// interrupt lets a fault strike during a handover, and orders the handover again if it was undone. A small delay on the links
// stretches the handover, and a random wait spreads the faults over its steps.
func (t *trip) interrupt(over handover, f fault) {
	time.Sleep(time.Second)
	leaders := t.leaders()
	t.links.Set(rig.Condition{Delay: 20 * time.Millisecond})
	first := t.order(over.command, "--yes")
	phase := t.awaitLeaving(over.from, first)
	if phase == "over" {
		check(first.err)
	}
	wait := rand.N(120 * time.Millisecond)
	time.Sleep(wait)
	began := time.Now()
	t.suffer(f, leaders)
	<-first.ended
	t.say("the fault came %v after the phase was %s; the command's error: %v", wait.Round(time.Millisecond), phase, first.err)
	status := t.recover(f, phase, began)
	expect(first.err != nil || status.Phase == over.to, "the command has succeeded, but the status is %s", status.Text)
	if status.Phase != over.to {
		t.hand(over)
	}
}

// behind cuts the links while etcd drops the history that quorate needs. A watcher on etcd supplies the revisions that those on
// quorate must skip.
func behind(t *trip) {
	t.startBoth()
	options := usualLoad()
	options.KeptTTL = 40
	t.load = must(load.Start(t.etcd.Access, options))
	stopWatching := must(t.load.Watch("the watcher on etcd", t.etcd.Access))
	t.start()
	t.join()
	direct := t.connect(t.etcd.Access)
	time.Sleep(2 * time.Second)
	t.load.WithoutCompactions(func() {
		t.links.Set(rig.Condition{Cut: true})
		time.Sleep(time.Second)
		// Only a new load can tell quorate about these changes: the events are compacted away.
		check(rig.Fill(direct, "/unseen/", 1000, 100))
		gone := must(direct.Delete(soon(), "/unseen/000001", clientv3.WithPrefix())).Header.Revision + 1
		must(direct.Put(soon(), "/unseen/last", ""))
		time.Sleep(time.Second)
		stuck := must(t.quorate.Status(soon())).Revision
		expect(stuck < gone-1, "quorate is at revision %d although the links are cut", stuck)
		t.load.ExpectCompaction(gone)
		must(direct.Compact(soon(), gone, clientv3.WithCompactPhysical()))
		t.say("quorate is at revision %d, and etcd is compacted to %d", stuck, gone)
		began := time.Now()
		t.links.Heal()
		caughtUp := func(status rig.Status) bool { return status.Phase == "following" && status.Revision >= gone }
		must(t.quorate.Await("a new load", recovery, caughtUp))
		check(t.load.AwaitWrites(recovery))
		t.figures["recovered_ms"] = milliseconds(time.Since(began))
		t.expectEqual(t.load.Newest())
	})
	expect(t.load.Summary().Counts["watches cancelled as compacted"] > 0, "no watcher on quorate was cancelled")
	stopWatching()
	t.hand(forth)
	t.hand(back)
	t.end()
}
