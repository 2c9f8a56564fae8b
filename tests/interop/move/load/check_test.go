package load

import (
	"slices"
	"testing"
	"time"

	"quorate/tests/interop/move/rig"
)

// A story is a small correct run. Each test spoils it in one way, and the checker must notice.
type story struct {
	*Load
	revisions []revision
	stored    []rig.Version
}

func newStory() *story {
	const counter, leased = counterPrefix + "0", Prefix + "kept/c/a"
	at, by := &side{name: "quorate"}, &watcher{}
	first := event{Version: rig.Version{Key: counter, Created: 2, Modified: 2, Count: 1}, token: "a", number: 1}
	second := event{Version: rig.Version{Key: counter, Created: 2, Modified: 3, Count: 2}, token: "b", number: 2}
	third := event{Version: rig.Version{Key: leased, Created: 4, Modified: 4, Count: 1, Lease: 7}, token: "c"}
	s := &story{Load: &Load{history: &history{first: 2}, violations: map[string][]string{}}}
	for _, e := range []event{first, second, third} {
		s.revisions = append(s.revisions, revision{events: []event{e}, by: by})
		s.writes = append(s.writes, write{token: e.token, keys: []string{e.Key}, side: at, outcome: done, revision: e.Modified})
	}
	s.reads = []read{{key: counter, side: at, revision: 4, modified: 3}}
	s.leases = []*lease{{id: 7, fate: kept, ttl: 10, keys: []string{leased}}}
	s.stored = []rig.Version{second.Version, third.Version}
	return s
}

func (s *story) endLease() {
	end := event{Version: rig.Version{Key: s.leases[0].keys[0], Modified: 5}, deleted: true}
	s.revisions = append(s.revisions, revision{events: []event{end}, by: &watcher{}, seen: time.Time{}.Add(time.Second)})
	s.stored = s.stored[:1]
}

func TestTheCheckerFindsEachFault(t *testing.T) {
	correct := newStory()
	correct.check(correct.revisions, correct.stored)
	if err := correct.Violations(); err != nil {
		t.Fatal(err)
	}
	for kind, spoil := range map[string]func(*story){
		"an acknowledged write is lost":                      func(s *story) { s.writes[0].token = "z" },
		"a write happened twice":                             func(s *story) { s.revisions[1].events[0].token = "a" },
		"a write that was reported as not done has happened": func(s *story) { s.writes[1].outcome = notDone },
		"a write has another revision than was acknowledged": func(s *story) { s.writes[1].revision++ },
		"a write changed other keys, or in another order":    func(s *story) { s.writes[1].keys = []string{"other"} },
		"an event has no write":                              func(s *story) { s.writes = s.writes[1:] },
		"no watcher saw a revision":                          func(s *story) { s.revisions[0] = revision{} },
		"a read does not match the history":                  func(s *story) { s.reads[0].modified = 2 },
		"a counter did not rise by one":                      func(s *story) { s.revisions[1].events[0].number = 1 },
		"an event does not follow from the one before":       func(s *story) { s.revisions[1].events[0].Count = 1 },
		"the events do not add up to the stored keys":        func(s *story) { s.stored = s.stored[1:] },
		"a key has outlived its lease":                       func(s *story) { s.leases[0].fate = abandoned },
		"a lease ended early":                                func(s *story) { s.leases[0].fate = abandoned; s.endLease() },
		lostLease:                                            (*story).endLease,
	} {
		s := newStory()
		spoil(s)
		if s.check(s.revisions, s.stored); len(s.violations[kind]) == 0 {
			t.Errorf("not found: %s; found: %v", kind, s.Violations())
		}
	}
}

func TestWatchersAreCompared(t *testing.T) {
	s, first, second := newStory(), &watcher{}, &watcher{}
	first.last.Store(1)
	second.last.Store(1)
	events := s.revisions[0].events
	s.receive(first, 2, events)
	s.receive(first, 2, events)
	s.receive(first, 4, events)
	s.receive(second, 2, slices.Concat(events, events))
	if len(s.violations) != 3 {
		t.Errorf("a repetition, a gap and a difference were expected, not: %v", s.Violations())
	}
}
