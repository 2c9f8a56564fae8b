package load

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"
	"time"

	"quorate/tests/interop/move/rig"
)

// A Summary has the totals of a load.
type Summary struct {
	Counts     map[string]int `json:"counts"`
	Errors     map[string]int `json:"errors"`
	Violations map[string]int `json:"violations"`
}

// Summary returns the totals so far.
func (l *Load) Summary() Summary {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	summary := Summary{maps.Clone(l.counts), maps.Clone(l.failures), map[string]int{}}
	for _, w := range l.writes {
		summary.Counts[fmt.Sprintf("writes on %s, %s", w.side.name, w.outcome)]++
	}
	for _, r := range l.reads {
		summary.Counts["reads on "+r.side.name]++
	}
	for _, lease := range l.leases {
		summary.Counts[fmt.Sprint("leases ", lease.fate)]++
	}
	for kind, all := range l.violations {
		summary.Violations[kind] = len(all)
	}
	return summary
}

// Violations returns an error with some examples of each promise that was broken so far, or nil.
func (l *Load) Violations() error {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	var all []error
	for _, kind := range slices.Sorted(maps.Keys(l.violations)) {
		found := l.violations[kind]
		examples := strings.Join(found[:min(len(found), 4)], "\n    ")
		all = append(all, fmt.Errorf("%s (%d times)\n    %s", kind, len(found), examples))
	}
	return errors.Join(all...)
}

// Finish stops the writers, waits for the leases that must end, and checks all that the clients have seen. It returns the last
// revision that it has checked. Its error says why it could not check; broken promises are reported by Violations.
func (l *Load) Finish() (last int64, err error) {
	l.stopWorking()
	l.workers.Wait()
	if err := l.awaitLeases(); err != nil {
		l.violate("a lease did not end", "%v", err)
	}
	err = rig.Eventually("a last write", 20*time.Second, func(context.Context) error {
		token, keys := l.token(), []string{Prefix + "end"}
		marker := l.send(l.quorate, token, keys, transaction(nil, puts(token, keys)...))
		last = marker.revision
		return marker.err
	})
	if err != nil {
		return 0, err
	}
	if err := l.awaitWatchers(last, 30*time.Second); err != nil {
		return 0, err
	}
	stored, err := rig.Contents(l.quorate.any(), Prefix, last)
	if err != nil {
		return 0, err
	}
	l.check(l.history.upTo(last), stored)
	for _, what := range []string{"locks by Mutex", "locks by the service", "renewals"} {
		if l.Summary().Counts[what] == 0 {
			l.violate("a part of the load never succeeded", "%s", what)
		}
	}
	return last, nil
}

// awaitLeases waits until only the leases that are kept alive are left.
func (l *Load) awaitLeases() error {
	within := time.Duration(max(l.AbandonedTTL, l.KeptTTL))*time.Second + 15*time.Second
	return rig.Eventually("the end of the abandoned leases", within, func(ctx context.Context) error {
		alive, err := rig.Leases(ctx, l.quorate.any())
		if err != nil {
			return err
		}
		for _, lease := range l.leases {
			_, listed := slices.BinarySearch(alive, lease.id)
			if listed != (lease.fate == kept) {
				return fmt.Errorf("lease %x is %s, but listed = %v", lease.id, lease.fate, listed)
			}
		}
		return nil
	})
}

// An index finds events by their key and by their write.
type index struct {
	first     int64
	revisions []revision
	byKey     map[string][]*event
	byToken   map[string][]*event
}

func (l *Load) check(revisions []revision, stored []rig.Version) {
	all := index{l.history.first, revisions, map[string][]*event{}, map[string][]*event{}}
	for offset, revision := range revisions {
		if revision.by == nil {
			l.violate("no watcher saw a revision", "%d", all.first+int64(offset))
		}
		for place := range revision.events {
			e := &revision.events[place]
			if strings.HasPrefix(e.Key, Prefix) {
				all.byKey[e.Key] = append(all.byKey[e.Key], e)
			}
			if e.token != "" {
				all.byToken[e.token] = append(all.byToken[e.token], e)
			}
		}
	}
	l.checkWrites(all)
	l.checkReads(all)
	l.checkLeases(all)
	l.checkKeys(all, stored)
}

func (l *Load) checkWrites(all index) {
	unclaimed := maps.Clone(all.byToken)
	for _, w := range l.writes {
		delete(unclaimed, w.token)
		var keys []string
		var revisions []int64
		for _, e := range all.byToken[w.token] {
			keys, revisions = append(keys, e.Key), append(revisions, e.Modified)
		}
		revisions = slices.Compact(revisions)
		kind := ""
		switch {
		case len(revisions) > 1:
			kind = "a write happened twice"
		case len(revisions) == 0 && w.outcome == done:
			kind = "an acknowledged write is lost"
		case len(revisions) == 0:
		case w.outcome == notDone:
			kind = "a write that was reported as not done has happened"
		case w.outcome == done && revisions[0] != w.revision:
			kind = "a write has another revision than was acknowledged"
		case !slices.Equal(keys, w.keys):
			kind = "a write changed other keys, or in another order"
		}
		if kind != "" {
			l.violate(kind, "%s of %v on %s was answered with revision %d, error %v; its events are %v at %v",
				w.token, w.keys, w.side.name, w.revision, w.err, keys, revisions)
		}
	}
	for token, events := range unclaimed {
		l.violate("an event has no write", "%s: %+v", token, *events[0])
	}
}

func (l *Load) checkReads(all index) {
	for _, r := range l.reads {
		events := all.byKey[r.key]
		known := sort.Search(len(events), func(place int) bool { return events[place].Modified > r.revision })
		var wanted int64
		if known > 0 && !events[known-1].deleted {
			wanted = events[known-1].Modified
		}
		if r.modified != wanted {
			l.violate("a read does not match the history", "%s at revision %d on %s was from %d instead of %d",
				r.key, r.revision, r.side.name, r.modified, wanted)
		}
	}
}

func (l *Load) checkLeases(all index) {
	for _, lease := range l.leases {
		for _, key := range lease.keys {
			events := all.byKey[key]
			if len(events) == 0 {
				continue
			}
			if events[0].Lease != int64(lease.id) {
				l.violate("a key has the wrong lease", "%s has %x instead of %x", key, events[0].Lease, lease.id)
			}
			end := events[len(events)-1]
			lived := all.revisions[end.Modified-all.first].seen.Sub(lease.asked)
			switch revocation := lease.ended.Load(); {
			case lease.fate == kept && end.deleted:
				l.violate(lostLease, "%x lost %s at revision %d, %v after its grant", lease.id, key, end.Modified, lived)
			case lease.fate != kept && !end.deleted:
				l.violate("a key has outlived its lease", "%s of %x", key, lease.id)
			case lease.fate == abandoned && lived < time.Duration(lease.ttl)*time.Second:
				l.violate("a lease ended early", "%x of %d s at %d, after %v", lease.id, lease.ttl, end.Modified, lived)
			case revocation != 0 && end.Modified > revocation:
				l.violate("a key was deleted after its revocation", "%s at %d, the answer had %d", key, end.Modified, revocation)
			}
		}
	}
}

// checkKeys replays the events of each key, and compares the result with what is stored.
func (l *Load) checkKeys(all index, stored []rig.Version) {
	var replayed []rig.Version
	for _, key := range slices.Sorted(maps.Keys(all.byKey)) {
		before := &event{deleted: true}
		for _, e := range all.byKey[key] {
			created, count := before.Created, before.Count+1
			if before.deleted {
				created, count = e.Modified, 1
			}
			if e.deleted && before.deleted || !e.deleted && (e.Created != created || e.Count != count) {
				l.violate("an event does not follow from the one before", "%+v after %+v", *e, *before)
			}
			if strings.HasPrefix(key, counterPrefix) && e.number != before.number+1 {
				l.violate("a counter did not rise by one", "%s: %d, then %d at %d", key, before.number, e.number, e.Modified)
			}
			before = e
		}
		if !before.deleted {
			replayed = append(replayed, before.Version)
		}
	}
	if err := rig.Difference(replayed, stored); err != nil {
		l.violate("the events do not add up to the stored keys", "%v", err)
	}
}
