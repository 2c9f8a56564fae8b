package main

import (
	"encoding/json"
	"fmt"
	"hash/fnv"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/watch"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// moment summarizes a list: its revision, and a checksum of its objects' names and revisions.
type moment struct {
	from     string
	revision int
	sum      uint64
}

func weight(name string, revision int) uint64 {
	h := fnv.New64a()
	fmt.Fprint(h, name, revision)
	return h.Sum64()
}

// readOften lists from the cache and from the server. Each list must include all writes acknowledged before it began.
func (t *test) readOften(p *progress) (lists []moment) {
	for n := 0; p.last.Load() == 0; n++ {
		from, store := "the cache", t.store
		if n%2 == 1 {
			from, store = "the server", t.direct
		}
		known := p.newest.Load()
		list := &corev1.ConfigMapList{}
		err := store.GetList(t.ctx, configMaps, options(), list)
		if err == nil {
			now := moment{from: from}
			fmt.Sscan(list.ResourceVersion, &now.revision)
			if int64(now.revision) < known {
				t.fail("a list from %s has revision %d, after revision %d was answered", from, now.revision, known)
			}
			for _, o := range list.Items {
				now.sum += weight(o.Name, revision(t, &o))
			}
			lists = append(lists, now)
		}
		time.Sleep(50 * time.Millisecond)
	}
	return lists
}

// killOne kills the leader and starts it again five seconds later.
func (t *test) killOne(after time.Duration) {
	time.Sleep(after)
	file, err := os.ReadFile(*cluster)
	t.ok(err)
	var nodes struct {
		Nodes []struct {
			ID, PID int
			Etcd    string
		}
	}
	t.ok(json.Unmarshal(file, &nodes))
	client, err := clientv3.New(clientv3.Config{Endpoints: names(*endpoints)})
	t.ok(err)
	defer client.Close()
	for _, node := range nodes.Nodes {
		status, err := client.Status(t.ctx, node.Etcd)
		t.ok(err)
		if status.Leader != status.Header.MemberId {
			continue
		}
		t.ok(syscall.Kill(node.PID, syscall.SIGKILL))
		time.Sleep(5 * time.Second)
		words := append(strings.Fields(*restart), fmt.Sprint(node.ID))
		said, err := exec.Command(words[0], words[1:]...).CombinedOutput()
		if err != nil {
			t.fail("%s: %v: %s", *restart, err, said)
		}
		return
	}
	t.fail("no node leads")
}

// judge compares each watch's events with the writes, and each list with the events up to its revision.
func (t *test) judge(done []*writer, heard map[string]*[]change, lists []moment, started, last int) {
	answered := map[int]change{}
	maybe := &writer{maybePut: map[string]bool{}, maybeDeleted: map[string]bool{}}
	for _, w := range done {
		for _, c := range w.done {
			answered[c.revision] = c
		}
		for value := range w.maybePut {
			maybe.maybePut[value] = true
		}
		for name := range w.maybeDeleted {
			maybe.maybeDeleted[name] = true
		}
		maybe.pause = max(maybe.pause, w.pause)
	}
	answered[last] = change{last, "", "last", ""}
	for name, events := range heard {
		t.judgeEvents(name, *events, answered, maybe, started)
	}
	var some []change
	for name, events := range heard {
		if some == nil {
			some = *events
		}
		t.same("the number of events through "+name, len(*events), len(some))
		for n, c := range *events {
			t.same(fmt.Sprintf("event %d through %s", n, name), c, some[n])
		}
	}
	t.judgeLists(lists, some, started)
	fmt.Printf("note: %d events, %d lists, %d writes without an answer, %.1f s without a write at most\n",
		len(some), len(lists), len(maybe.maybePut)+len(maybe.maybeDeleted), maybe.pause.Seconds())
}

// judgeEvents finds events that came late, twice, wrongly or not at all.
func (t *test) judgeEvents(through string, events []change, answered map[int]change, maybe *writer, at int) {
	there := map[string]string{"first": ""}
	found := 0
	for _, c := range events {
		if c.revision <= at {
			t.fail("through %s, event %v came after revision %d", through, c, at)
		}
		at = c.revision
		value, exists := there[c.name]
		want := change{c.revision, watch.Added, c.name, c.value}
		switch {
		case c.kind == watch.Deleted:
			want.kind, want.value = watch.Deleted, value
			delete(there, c.name)
		case exists:
			want.kind = watch.Modified
			fallthrough
		default:
			there[c.name] = c.value
		}
		if c != want || !exists && c.kind == watch.Deleted {
			t.fail("through %s came %v where %v was due", through, c, want)
		}
		known, isKnown := answered[c.revision]
		switch {
		case isKnown && known.name == c.name && known.value == c.value && (known.kind == watch.Deleted) == (c.kind == watch.Deleted):
			found++
		case isKnown:
			t.fail("through %s came %v for %v", through, c, known)
		case c.kind == watch.Deleted && !maybe.maybeDeleted[c.name] || c.kind != watch.Deleted && !maybe.maybePut[c.value]:
			t.fail("%s delivered %v, which no client wrote", through, c)
		}
	}
	if found == len(answered) {
		return
	}
	for _, c := range events {
		delete(answered, c.revision)
	}
	for _, c := range answered {
		t.fail("through %s, %d events are missing, among them %v", through, len(answered), c)
	}
}

// judgeLists goes through the events once more, and through the lists in the order of their revisions.
func (t *test) judgeLists(lists []moment, events []change, started int) {
	sums := []moment{{"", started, weight("first", started)}}
	there := map[string]int{"first": started}
	for _, c := range events {
		sum := sums[len(sums)-1].sum
		if old, exists := there[c.name]; exists {
			sum -= weight(c.name, old)
			delete(there, c.name)
		}
		if c.kind != watch.Deleted {
			sum += weight(c.name, c.revision)
			there[c.name] = c.revision
		}
		sums = append(sums, moment{"", c.revision, sum})
	}
	slices.SortFunc(lists, func(a, b moment) int { return a.revision - b.revision })
	n := 0
	for _, list := range lists {
		for n+1 < len(sums) && sums[n+1].revision <= list.revision {
			n++
		}
		if list.sum != sums[n].sum {
			t.fail("a list from %s is not the state at its revision, %d", list.from, list.revision)
		}
	}
}
