package main

import (
	"context"
	"fmt"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// watcher is a watch that both sides have.
type watcher struct {
	stream  int
	id      int64
	request *pb.WatchCreateRequest
	// The watch starts at a compacted revision, so it will end soon.
	compacted bool
	// The watch was cancelled while events may have been in flight.
	cut bool
}

func (s *script) watch() operation {
	key, on := s.key(), s.rng.Intn(streams)
	r := &pb.WatchCreateRequest{Key: key, RangeEnd: s.end(key), ProgressNotify: s.chance(200), PrevKv: s.chance(500), Fragment: s.chance(200)}
	switch {
	case s.chance(500):
	case s.chance(30):
		r.StartRevision = pick(s, int64(-1), math.MinInt64)
	case on == farStream:
		r.StartRevision = s.now + pick(s, int64(1), 2, 5, 30, 100, 1000000)
	default:
		r.StartRevision = max(1, pick(s, s.now-int64(s.rng.Intn(200)), s.now-int64(s.rng.Intn(30)), s.now, s.now+1, s.now+5, s.compacted, s.compacted-1, s.compacted+1))
	}
	for s.chance(200) {
		r.Filters = append(r.Filters, pb.WatchCreateRequest_FilterType(s.rng.Intn(3)))
	}
	if s.chance(300) {
		r.WatchId = pick(s, int64(1), 2, 3, 4, 5, 20, -5, math.MinInt64, math.MaxInt64)
		if s.spoilt[on][r.WatchId] {
			r.WatchId = 0
		}
	}
	return operation{kind: "watch", request: strange(s, r), call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.streams[on].create(ctx, r)
	}, done: func(m proto.Message) {
		if m := m.(*pb.WatchResponse); !m.Canceled {
			w := &watcher{stream: on, id: m.WatchId, request: r, compacted: r.StartRevision > 0 && r.StartRevision < s.compacted}
			if w.compacted {
				s.spoil(w)
			}
			s.watchers = append(s.watchers, w)
		}
	}}
}

// spoil prevents a watch's id from being reused on its stream.
func (s *script) spoil(w *watcher) {
	if s.spoilt[w.stream] == nil {
		s.spoilt[w.stream] = map[int64]bool{}
	}
	s.spoilt[w.stream][w.id] = true
}

// cancelQuiet cancels a watch, rarely a nonexistent one, after all events have arrived.
func (s *script) cancelQuiet() operation {
	if len(s.watchers) == 0 || s.chance(50) {
		return s.cancelNone()
	}
	at := s.rng.Intn(len(s.watchers))
	w := s.watchers[at]
	s.watchers = slices.Delete(s.watchers, at, at+1)
	if w.stream == farStream {
		s.spoil(w) // The second marker may still be in flight.
	}
	return cancelling(w)
}

// cancelBusy cancels a watch that may have events in flight. Any number of them may arrive. etcd
// gives the rest to the next watch with the same id, so only ids that the server chose are cancelled here.
func (s *script) cancelBusy() operation {
	for _, w := range s.watchers {
		if w.request.WatchId == 0 && !w.compacted && !w.cut {
			w.cut = true
			s.spoil(w)
			return cancelling(w)
		}
	}
	return s.cancelNone()
}

func cancelling(w *watcher) operation {
	r := &pb.WatchCancelRequest{WatchId: w.id}
	return operation{kind: "watch", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		on := s.streams[w.stream]
		if err := on.cancel(w.id); err != nil {
			return nil, err
		}
		return on.wait(ctx, func(r *pb.WatchResponse) bool { return r.Canceled && !r.Created && r.WatchId == w.id })
	}}
}

// cancelNone cancels a nonexistent watch, or sends an empty request. Neither may get a response.
func (s *script) cancelNone() operation {
	on, id, empty := s.rng.Intn(streams), spareID+1, s.chance(300)
	r := &pb.WatchCancelRequest{WatchId: id}
	return operation{kind: "watch", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		if empty {
			return &pb.WatchResponse{}, s.streams[on].raw.Send(&pb.WatchRequest{})
		}
		return &pb.WatchResponse{}, s.streams[on].cancel(id)
	}}
}

// progress requests a progress notification after all events have arrived. A stream need not respond if one of its watches
// starts in the future. Creating a watch afterwards detects that no response will come.
func (s *script) progress() operation {
	on := s.rng.Intn(streams)
	return operation{kind: "watch", request: &pb.WatchProgressRequest{}, call: func(ctx context.Context, s *side) (proto.Message, error) {
		w := s.streams[on]
		before := w.announced
		if err := w.askProgress(); err != nil {
			return nil, err
		}
		if _, err := w.create(ctx, &pb.WatchCreateRequest{Key: []byte(markerKey), WatchId: spareID}); err != nil {
			return nil, err
		}
		if _, err := s.kv.Put(ctx, &pb.PutRequest{Key: []byte(markerKey)}); err != nil {
			return nil, err
		}
		if _, err := w.wait(ctx, func(r *pb.WatchResponse) bool { return r.WatchId == spareID && len(r.Events) > 0 }); err != nil {
			return nil, err
		}
		if err := w.cancel(spareID); err != nil {
			return nil, err
		}
		if _, err := w.wait(ctx, func(r *pb.WatchResponse) bool { return r.WatchId == spareID && r.Canceled }); err != nil {
			return nil, err
		}
		answer := &pb.WatchResponse{Header: &pb.ResponseHeader{}}
		if w.announced > before {
			answer.WatchId, answer.Header.Revision = -1, w.progress
		}
		return answer, nil
	}}
}

// Events are compared after at most this many operations.
const batch = 60

// reopen gives both sides a new watch stream that has only the marker's watch.
func (d *differ) reopen(at int) {
	pair := d.both(func(ctx context.Context, s *side) (proto.Message, error) {
		if old := s.streams[at]; old != nil {
			old.end()
			s.live, s.ahead = s.live+old.live, s.ahead+old.ahead
		}
		w, err := open(s)
		if err != nil {
			return nil, err
		}
		s.streams[at] = w
		return w.create(ctx, &pb.WatchCreateRequest{Key: []byte(markerKey), WatchId: markerID})
	})
	d.compare("open a watch stream", &pb.WatchCreateRequest{WatchId: markerID}, pair)
	kept := d.script.watchers[:0]
	for _, w := range d.script.watchers {
		if w.stream != at {
			kept = append(kept, w)
		}
	}
	d.script.watchers, d.script.spoilt[at] = kept, nil
}

// mark writes the marker and returns its revision.
func (d *differ) mark() int64 {
	r := &pb.PutRequest{Key: []byte(markerKey)}
	pair := d.both(func(ctx context.Context, s *side) (proto.Message, error) { return s.kv.Put(ctx, r) })
	d.compare("put the marker", r, pair)
	d.script.learn(operation{request: r}, pair[0])
	return d.script.now
}

// settleEvents waits until every watch has received all events up to a marker, and compares them. This takes a second
// marker, because watches receive one revision's events in unspecified order.
func (d *differ) settleEvents() {
	upTo := d.mark()
	target := d.mark()
	for _, w := range d.script.watchers {
		for w.stream != farStream && !w.cut && w.request.StartRevision > target {
			target = d.mark()
		}
	}
	pair := d.both(func(ctx context.Context, s *side) (proto.Message, error) {
		if err := s.endCompacted(ctx, d.script.watchers); err != nil {
			return nil, err
		}
		for i, w := range s.streams {
			if err := w.catchUp(ctx, target, i == farStream); err != nil {
				return nil, fmt.Errorf("watch stream %d: %w", i, err)
			}
			w.collect(markerID, target)
		}
		return &pb.WatchResponse{}, nil
	})
	d.compare("wait for events", &pb.WatchProgressRequest{}, pair)
	kept := d.script.watchers[:0]
	for _, w := range d.script.watchers {
		var told [2]*pb.WatchResponse
		for i, s := range d.sides {
			told[i] = s.streams[w.stream].collect(w.id, upTo)
		}
		if w.cut {
			shorter := min(len(told[0].Events), len(told[1].Events))
			told[0].Events, told[1].Events = told[0].Events[:shorter], told[1].Events[:shorter]
		}
		d.events += len(told[0].Events)
		d.compare(fmt.Sprintf("events of watch %d on stream %d", w.id, w.stream), w.request, [2]answer{{told[0], nil}, {told[1], nil}})
		if !w.cut && !w.compacted {
			kept = append(kept, w)
		}
	}
	d.script.watchers = kept
	if d.script.chance(20) {
		d.reopen(d.script.rng.Intn(streams))
	}
}

// endCompacted waits until the watches that began too early were ended, and cancels them as well: until then the
// reference announces no progress on their stream.
func (s *side) endCompacted(ctx context.Context, watchers []*watcher) error {
	for _, w := range watchers {
		if !w.compacted {
			continue
		}
		on := s.streams[w.stream]
		if h := on.heard[w.id]; !h.ended {
			if _, err := on.wait(ctx, func(*pb.WatchResponse) bool { return h.ended }); err != nil {
				return fmt.Errorf("watch %d on stream %d began with a compacted revision and did not end: %w", w.id, w.stream, err)
			}
		}
		if err := on.cancel(w.id); err != nil {
			return err
		}
	}
	return nil
}

// checkHeaders checks the header revisions of all new events in the run. They must equal the events' revision. Only
// a lagging watch may get a later one, which happens occasionally on a busy machine.
func (d *differ) checkHeaders() {
	for i := range streams {
		d.reopen(i)
	}
	for _, s := range d.sides {
		if s.ahead > s.live/20 {
			fmt.Printf("differ: DIFFERENCE: in %d of %d messages with new events, the header of %s has a later revision than the events\n",
				s.ahead, s.live, s.address)
			d.found++
		}
	}
}
