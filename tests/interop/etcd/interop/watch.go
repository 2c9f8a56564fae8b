package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var watchChecks = []check{
	{"watch", watch},
	{"watch-many", watchMany},
	{"watch-past", watchPast},
	{"watch-future", watchFuture},
	{"watch-prev-kv", watchPrevKV},
	{"watch-filters", watchFilters},
	{"watch-large", watchLarge},
	{"watch-fragment", watchFragment},
	{"watch-compacted", watchCompacted},
	{"watch-cancel", watchCancel},
	{"watch-progress", watchProgress},
	{"watch-progress-notify", watchProgressNotify},
}

// watch starts a watch, by default after the last write, and returns when the server has confirmed it.
// Without a revision the watch would start at the responding member's revision, which may lag.
func (t *test) watch(key string, options ...clientv3.OpOption) clientv3.WatchChan {
	if t.newest > 0 {
		options = append([]clientv3.OpOption{clientv3.WithRev(t.newest + 1)}, options...)
	}
	options = append(options, clientv3.WithCreatedNotify())
	events := t.client.Watch(clientv3.WithRequireLeader(t.ctx), t.prefix+key, options...)
	if created := t.response(events); !created.Created {
		t.fail("the first message of a watch is not that it was created: %v", created)
	}
	return events
}

func (t *test) response(events clientv3.WatchChan) clientv3.WatchResponse {
	select {
	case r, open := <-events:
		if !open {
			t.fail("a watch ended")
		}
		return r
	case <-time.After(longest / 3):
		t.fail("a watch received nothing for %v", longest/3)
	}
	panic("not reached")
}

// hear compares the next events, which are written as "PUT a=1", "PUT a=2(1)" with the previous value, or "DELETE a".
func (t *test) hear(events clientv3.WatchChan, want ...string) {
	var heard []string
	for len(heard) < len(want) {
		r := t.response(events)
		t.ok(r.Err())
		for _, e := range r.Events {
			key, value := strings.TrimPrefix(string(e.Kv.Key), t.prefix), ""
			if e.Type == clientv3.EventTypePut {
				value = "=" + string(e.Kv.Value)
			}
			if e.PrevKv != nil {
				value += "(" + string(e.PrevKv.Value) + ")"
			}
			heard = append(heard, fmt.Sprintf("%s %s%s", e.Type, key, value))
			if r.Header.Revision < e.Kv.ModRevision {
				t.fail("the header of an event of revision %d has revision %d", e.Kv.ModRevision, r.Header.Revision)
			}
		}
	}
	t.same("the events of a watch", strings.Join(heard, ", "), strings.Join(want, ", "))
}

func watch(t *test) {
	one, all := t.watch("a"), t.watch("", clientv3.WithPrefix())
	t.put("a", "1")
	t.put("b", "1")
	t.put("a", "1")
	t.delete("a")
	t.delete("a")
	t.commit(t.client.Txn(t.ctx).Then(clientv3.OpPut(t.prefix+"c", "1"), clientv3.OpPut(t.prefix+"a", "2"), clientv3.OpDelete(t.prefix+"b")))
	t.hear(one, "PUT a=1", "PUT a=1", "DELETE a", "PUT a=2")
	t.hear(all, "PUT a=1", "PUT b=1", "PUT a=1", "DELETE a", "PUT c=1", "PUT a=2", "DELETE b")
	t.put("a", "3")
	r := t.response(one)
	t.same("create and modify", []bool{r.Events[0].IsCreate(), r.Events[0].IsModify()}, []bool{false, true})
	t.delete("a")
	kv := t.response(one).Events[0].Kv
	t.same("a delete brings only key and revision", []any{kv.ModRevision > 0, kv.CreateRevision, kv.Version, len(kv.Value)}, []any{true, int64(0), int64(0), 0})
}

// watchMany has 300 watches on one client, and so on one stream.
func watchMany(t *test) {
	var watches []clientv3.WatchChan
	for i := range 300 {
		watches = append(watches, t.watch(fmt.Sprint(i)))
	}
	for round := range 3 {
		for from := 0; from < len(watches); from += 100 {
			var puts []clientv3.Op
			for i := range 100 {
				puts = append(puts, clientv3.OpPut(fmt.Sprint(t.prefix, from+i), fmt.Sprint(round)))
			}
			t.commit(t.client.Txn(t.ctx).Then(puts...))
		}
	}
	for i, events := range watches {
		t.hear(events, fmt.Sprintf("PUT %d=0", i), fmt.Sprintf("PUT %d=1", i), fmt.Sprintf("PUT %d=2", i))
	}
}

func watchPast(t *test) {
	first := t.put("a", "1").Header.Revision
	t.put("a", "2")
	t.delete("a")
	old := t.watch("a", clientv3.WithRev(first+1))
	t.hear(old, "PUT a=2", "DELETE a")
	t.put("a", "3")
	t.hear(old, "PUT a=3")
	// Write more revisions than fit in one catch-up message.
	const writers, each = 30, 50
	errs := make(chan error, writers)
	for range writers {
		go func() {
			var err error
			for i := 0; i < each && err == nil; i++ {
				_, err = t.client.Put(t.ctx, t.prefix+"b", "1")
			}
			errs <- err
		}()
	}
	for range writers {
		t.ok(<-errs)
	}
	long := t.watch("b", clientv3.WithRev(first))
	for version := int64(1); version <= writers*each; {
		for _, e := range t.response(long).Events {
			t.same("the version of the next event", e.Kv.Version, version)
			version++
		}
	}
}

func watchFuture(t *test) {
	now := t.put("a", "1").Header.Revision
	events := t.watch("a", clientv3.WithRev(now+3))
	t.put("a", "2")
	t.put("a", "3")
	t.put("a", "4")
	t.hear(events, "PUT a=4")
}

func watchPrevKV(t *test) {
	t.put("a", "1")
	with, without := t.watch("a", clientv3.WithPrevKV()), t.watch("a")
	t.put("a", "2")
	t.delete("a")
	t.put("a", "3")
	t.hear(with, "PUT a=2(1)", "DELETE a(2)", "PUT a=3")
	t.hear(without, "PUT a=2", "DELETE a", "PUT a=3")
}

func watchFilters(t *test) {
	puts, deletes := t.watch("a", clientv3.WithFilterDelete()), t.watch("a", clientv3.WithFilterPut())
	t.put("a", "1")
	t.delete("a")
	t.put("a", "2")
	t.delete("a")
	t.put("a", "3")
	t.hear(puts, "PUT a=1", "PUT a=2", "PUT a=3")
	t.hear(deletes, "DELETE a", "DELETE a")
}

// large writes four values of 1 MB and returns the revision of the first.
func (t *test) large() int64 {
	value := strings.Repeat("x", 1<<20)
	first := t.put("0", value).Header.Revision
	for i := 1; i < 4; i++ {
		t.put(fmt.Sprint(i), value)
	}
	t.cleanup(func(ctx context.Context) { _, _ = t.client.Delete(ctx, t.prefix, clientv3.WithPrefix()) })
	return first
}

// watchLarge catches up with more than the 4 MB that gRPC clients of other languages take at once.
func watchLarge(t *test) {
	events := t.watch("", clientv3.WithPrefix(), clientv3.WithRev(t.large()))
	for heard := 0; heard < 4; {
		heard += len(t.response(events).Events)
	}
}

// watchFragment deletes 4 MB at once. With the previous pairs, that is more than a server sends in one message when
// it was asked for fragments.
func watchFragment(t *test) {
	t.large()
	stream, err := pb.NewWatchClient(t.client.ActiveConnection()).Watch(t.ctx)
	t.ok(err)
	create := &pb.WatchCreateRequest{Key: []byte(t.prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(t.prefix)), StartRevision: t.newest + 1, PrevKv: true, Fragment: true}
	t.ok(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	_, err = stream.Recv()
	t.ok(err)
	t.delete("", clientv3.WithPrefix())
	for heard := 0; heard < 4; {
		r, err := stream.Recv()
		t.ok(err)
		heard += len(r.Events)
		t.same("whether a fragment is to follow", r.Fragment, heard < 4)
	}
	// The client joins them.
	t.large()
	events := t.watch("", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithFragment())
	t.delete("", clientv3.WithPrefix())
	t.same("the number of events", len(t.response(events).Events), 4)
}

func watchCompacted(t *test) {
	first := t.put("a", "1").Header.Revision
	t.put("a", "2")
	last := t.put("a", "3").Header.Revision
	_, err := t.client.Compact(t.ctx, last)
	t.ok(err)
	// The watch may go to any member. A linearizable read makes each member apply the compaction first.
	for _, endpoint := range t.endpoints {
		member := t.connect(func(config *clientv3.Config) { config.Endpoints = []string{endpoint} })
		_, err = member.Get(t.ctx, t.prefix+"a")
		t.ok(err)
	}
	events := t.client.Watch(t.ctx, t.prefix+"a", clientv3.WithRev(first))
	r := t.response(events)
	t.refused("a watch from a compacted revision", r.Err(), rpctypes.ErrCompacted)
	t.same("the revision that it names", r.CompactRevision, last)
	if _, open := <-events; open {
		t.fail("the watch goes on after that")
	}
	t.hear(t.watch("a", clientv3.WithRev(last)), "PUT a=3")
}

func watchCancel(t *test) {
	ctx, cancel := context.WithCancel(t.ctx)
	gone := t.client.Watch(ctx, t.prefix+"a", clientv3.WithCreatedNotify())
	t.response(gone)
	stays := t.watch("a")
	cancel()
	for range gone {
	}
	t.put("a", "1")
	t.hear(stays, "PUT a=1")
	again := t.watch("a")
	t.put("a", "2")
	t.hear(again, "PUT a=2")
	t.hear(stays, "PUT a=2")
	_, err := t.client.Get(t.ctx, t.prefix+"a")
	t.ok(err)
	t.ok(t.client.Watcher.Close())
	for range stays {
	}
}

func watchProgress(t *test) {
	last := t.put("a", "1").Header.Revision
	// A server does not respond while one of the stream's watches is catching up or starts in the future.
	events := t.watch("b", clientv3.WithRev(0))
	for {
		t.ok(t.client.RequestProgress(clientv3.WithRequireLeader(t.ctx)))
		select {
		case r := <-events:
			t.same("a message about progress", r.IsProgressNotify(), true)
			if r.Header.Revision >= last {
				return
			}
		case <-time.After(200 * time.Millisecond):
			t.ok(t.ctx.Err())
		}
	}
}

// watchProgressNotify needs to know the server's notification interval.
func watchProgressNotify(t *test) {
	if *notifyInterval == 0 {
		t.leaveOut("say --notify-interval, as the server has it in --watch-progress-notify-interval")
	}
	last := t.put("a", "1").Header.Revision
	events := t.watch("b", clientv3.WithProgressNotify(), clientv3.WithRev(0))
	quiet := t.watch("b")
	for reached := int64(0); reached < last; {
		r := t.response(events)
		t.same("a message about progress", r.IsProgressNotify(), true)
		reached = r.Header.Revision
	}
	t.put("b", "1")
	t.hear(quiet, "PUT b=1")
}
