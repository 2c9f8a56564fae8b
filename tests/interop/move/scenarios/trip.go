package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/load"
	"quorate/tests/interop/move/rig"
)

// recovery is the time that the systems get to return to normal.
const recovery = 60 * time.Second

// A trip is one run of a scenario: the two systems, the links between them, and the load.
type trip struct {
	name, program string
	site          *rig.Site
	etcd          *rig.Etcd
	links         *rig.Links
	quorate       *rig.Quorate
	load          *load.Load
	figures       map[string]any
	// problems fail the scenario without ending it.
	problems []error
}

func (t *trip) say(format string, values ...any) {
	fmt.Printf("%s %s: %s\n", time.Now().UTC().Format("15:04:05.000"), t.name, fmt.Sprintf(format, values...))
}

func (t *trip) object(format string, values ...any) {
	t.say("PROBLEM: "+format, values...)
	t.problems = append(t.problems, fmt.Errorf(format, values...))
}

// note appends to a list of the figures.
func (t *trip) note(list string, entry any) {
	entries, _ := t.figures[list].([]any)
	t.figures[list] = append(entries, entry)
}

// conclude gathers all that went wrong.
func (t *trip) conclude(err error) error {
	if err != nil && t.quorate != nil {
		if status, failure := t.quorate.Status(soon()); failure == nil {
			t.say("the last status: %s", status.Text)
		}
	}
	all := append([]error{err, t.site.Crashes()}, t.problems...)
	if t.load != nil {
		t.load.Close()
		t.figures["load"], t.figures["rate"] = t.load.Summary(), t.load.Rate
		all = append(all, t.load.Violations())
	}
	return errors.Join(all...)
}

func soon() context.Context { return rig.Within(10 * time.Second) }

func milliseconds(length time.Duration) float64 { return float64(length.Microseconds()) / 1000 }

func (t *trip) connect(access rig.Access) *clientv3.Client {
	client := must(access.Connect())
	t.site.OnClose(func() { client.Close() })
	return client
}

func (t *trip) startEtcd(certificates *rig.Certificates, flags ...string) {
	t.etcd = must(rig.StartEtcd(t.site, "etcd", certificates, flags...))
	check(t.etcd.AwaitReads(recovery))
}

// startQuorate starts three nodes. Unless the settings name the servers, they reach etcd through the links.
func (t *trip) startQuorate(settings rig.Settings) {
	if settings["move-servers"] == nil {
		t.links = must(rig.NewLinks(t.site, t.etcd.Endpoints))
		settings["move-servers"] = rig.Access{Endpoints: t.links.Addresses, TLS: t.etcd.TLS}.URLs()
	}
	settings["move-from"] = "etcd"
	t.quorate = must(rig.NewQuorate(t.site, t.program, 3, settings))
	check(t.quorate.Found())
}

func (t *trip) startBoth() {
	t.startEtcd(nil)
	t.startQuorate(rig.Settings{})
}

// usualLoad has leases that outlast all faults.
func usualLoad() load.Options {
	return load.Options{Rate: *rate, KeptTTL: 20, AbandonedTTL: 10, CompactsOnEtcd: true}
}

// lightLoad runs beside scenarios that are about something else.
func lightLoad() load.Options {
	options := usualLoad()
	options.Rate = min(*rate, 200)
	return options
}

// follow starts the load on etcd, then the move, then the load on quorate.
func (t *trip) follow(options load.Options) {
	t.load = must(load.Start(t.etcd.Access, options))
	time.Sleep(500 * time.Millisecond)
	t.move("check")
	t.start()
	t.join()
}

func (t *trip) start() {
	t.move("start")
	status := t.expectPhase("following")
	expect(status.Proven(), "`move start` has returned without a good proof: %s", status.Text)
}

func (t *trip) join() {
	check(t.load.Join(t.quorate.Access))
	check(t.load.AwaitWrites(recovery))
}

// move runs a command that must succeed.
func (t *trip) move(words ...string) string {
	began := time.Now()
	printed := must(t.quorate.Move(words...))
	lines := strings.Split(strings.TrimSpace(printed), "\n")
	t.say("move %s (%.1f s): %s", strings.Join(words, " "), time.Since(began).Seconds(), lines[len(lines)-1])
	return printed
}

// refuse runs a command that must fail and give a reason.
func (t *trip) refuse(reason string, words ...string) {
	printed, err := t.quorate.Move(words...)
	expect(err != nil, "`move %s` was not refused: %s", strings.Join(words, " "), printed)
	if !regexp.MustCompile(reason).MatchString(printed) {
		t.object("the refusal of `move %s` does not mention %q: %s", strings.Join(words, " "), reason, printed)
	}
	t.say("move %s is refused, as it should be", strings.Join(words, " "))
}

// expectPhase allows for a moment's delay, since the node that answers may not be the leader.
func (t *trip) expectPhase(phase string) rig.Status {
	return must(t.quorate.Await("the phase "+phase, 3*time.Second, func(status rig.Status) bool { return status.Phase == phase }))
}

// A handover is a switch or a way back.
type handover struct {
	command, from, to string
}

var (
	forth = handover{"switch", "following", "leading"}
	back  = handover{"back", "leading", "following"}
)

var printedPause = regexp.MustCompile(`no writes for ([\d,]+) ms`)

// hand orders a handover, and returns the longest time without writes that the clients on quorate saw.
func (t *trip) hand(over handover, flags ...string) time.Duration {
	began := time.Now()
	printed := t.move(append([]string{over.command, "--yes"}, flags...)...)
	entry := map[string]any{"command": over.command, "took_ms": milliseconds(time.Since(began))}
	if found := printedPause.FindStringSubmatch(printed); found != nil {
		entry["printed_ms"] = must(strconv.Atoi(strings.ReplaceAll(found[1], ",", "")))
	} else {
		t.object("`move %s` did not print its pause: %s", over.command, printed)
	}
	t.expectPhase(over.to)
	var pause time.Duration
	if t.load != nil {
		// What the command has left to do may hold up writes, too.
		time.Sleep(500 * time.Millisecond)
		check(t.load.AwaitWrites(recovery))
		pause = t.load.LongestPause(began)
		entry["pause_ms"] = milliseconds(pause)
		t.say("the clients saw no writes for %v", pause.Round(time.Millisecond))
	}
	t.note("handovers", entry)
	return pause
}

// expectEqual compares both systems at a revision, while etcd leads.
func (t *trip) expectEqual(revision int64) {
	check(rig.EqualHashes(t.etcd.Access, t.quorate.Access, revision))
	check(rig.EqualContents(t.etcd.Access, t.quorate.Access, revision))
	t.say("both systems are equal at revision %d", revision)
}

// judge ends the load and checks its history. It returns the last revision.
func (t *trip) judge() int64 {
	last := must(t.load.Finish())
	summary := t.load.Summary()
	t.say("checked up to revision %d: %v; errors: %v", last, summary.Counts, summary.Errors)
	return last
}

// end judges the load and compares the systems, while etcd leads. It also makes sure that etcd is open to its clients again.
func (t *trip) end() {
	t.expectEqual(t.judge())
	check(rig.EqualLeases(t.etcd.Access, t.quorate.Access))
	direct := t.connect(t.etcd.Access)
	alarms := must(direct.AlarmList(soon())).Alarms
	expect(len(alarms) == 0, "etcd is left with alarms: %v", alarms)
	must(direct.Put(soon(), "open", "again"))
	if t.etcd.User == "" {
		names := must(direct.UserList(soon())).Users
		expect(len(names) == 0, "etcd is left with users: %v", names)
	}
	status := t.expectPhase("following")
	expect(status.Verification == nil || status.Verification.Equal, "quorate's own proof has failed: %s", status.Text)
}
