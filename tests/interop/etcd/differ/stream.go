package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

const (
	// Watch streams on each side. The last one has the watches that begin in the far future.
	streams   = 3
	farStream = streams - 1
	// Every stream has this watch on the marker key, which is written to detect that earlier events have arrived.
	markerID  = int64(1) << 40
	markerKey = "marker"
	// An id for temporary watches.
	spareID = markerID + 1
)

// stream is one side's watch stream and the messages received on it.
type stream struct {
	raw     pb.Watch_WatchClient
	end     context.CancelFunc
	arrived chan *pb.WatchResponse
	why     error // the error that ended the stream
	heard   map[int64]*heard
	// The latest revision in a stream-wide progress notification, and the number of such notifications.
	progress  int64
	announced int
	// Messages to watches that started at the current revision, and those whose header was ahead of their events.
	live, ahead int
}

// heard holds the messages that one watch has received since the last comparison.
type heard struct {
	joined  *pb.WatchResponse
	last    int64 // the latest revision received
	partial bool  // more fragments will follow
	old     bool  // the watch existed at the last comparison
	live    bool  // the watch started at the current revision
	ended   bool
}

func open(s *side) (*stream, error) {
	ctx, end := context.WithCancel(context.Background())
	raw, err := s.watch.Watch(ctx)
	if err != nil {
		end()
		return nil, err
	}
	w := &stream{raw: raw, end: end, arrived: make(chan *pb.WatchResponse, 100000), heard: map[int64]*heard{}}
	go func() {
		defer close(w.arrived)
		for {
			r, err := raw.Recv()
			if err != nil {
				w.why = err
				return
			}
			w.arrived <- r
		}
	}()
	return w, nil
}

func (w *stream) create(ctx context.Context, r *pb.WatchCreateRequest) (*pb.WatchResponse, error) {
	if err := w.raw.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}); err != nil {
		return nil, err
	}
	answer, err := w.wait(ctx, func(r *pb.WatchResponse) bool { return r.Created })
	if err == nil && !answer.Canceled {
		w.heard[answer.WatchId].live = r.StartRevision == 0
	}
	return answer, err
}

func (w *stream) cancel(id int64) error {
	return w.raw.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
}

func (w *stream) askProgress() error {
	return w.raw.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

// wait processes messages until the wanted one arrives.
func (w *stream) wait(ctx context.Context, wanted func(*pb.WatchResponse) bool) (*pb.WatchResponse, error) {
	for {
		select {
		case r, open := <-w.arrived:
			if !open {
				return nil, fmt.Errorf("the watch stream has ended: %v", w.why)
			}
			if err := w.take(r); err != nil {
				return nil, err
			}
			if wanted(r) {
				return r, nil
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// take records a message, and fails if it violates the watch guarantees.
func (w *stream) take(r *pb.WatchResponse) error {
	h := w.heard[r.WatchId]
	wrong := func(what string) error { return fmt.Errorf("%s: %s", what, text(r)) }
	switch {
	case r.Created && r.Canceled:
		return nil
	case r.Created:
		if h != nil && !h.ended {
			return wrong("a watch was created that there is")
		}
		w.heard[r.WatchId] = &heard{joined: &pb.WatchResponse{}}
		return nil
	case r.WatchId == -1 && len(r.Events) == 0 && !r.Canceled:
		w.progress = r.Header.GetRevision()
		w.announced++
		for _, h := range w.heard {
			if h.old {
				h.last = max(h.last, w.progress)
			}
		}
		return nil
	case h == nil:
		return wrong("a message to no watch")
	case r.Canceled && h.ended && r.CompactRevision == 0:
		return nil // `known` explains this duplicate.
	case h.ended:
		return wrong("a message to a watch that had ended")
	case r.Canceled:
		h.ended = true
		h.joined.Canceled, h.joined.CompactRevision, h.joined.CancelReason = true, r.CompactRevision, r.CancelReason
		if r.CompactRevision != 0 {
			h.joined.Header = r.Header
		}
		return nil
	case len(r.Events) == 0:
		return nil // A periodic progress notification for one watch.
	}
	first, last := r.Events[0].Kv.GetModRevision(), r.Events[len(r.Events)-1].Kv.GetModRevision()
	if first < h.last || first == h.last && !h.partial {
		return wrong(fmt.Sprintf("events of revision %d after those of %d, or after it was announced", first, h.last))
	}
	if r.Header.GetRevision() < last {
		return wrong("events that are newer than the header says")
	}
	if h.live {
		w.live++
		if r.Header.GetRevision() > last {
			w.ahead++
		}
	}
	h.last, h.partial = last, r.Fragment
	h.joined.Events = append(h.joined.Events, r.Events...)
	return nil
}

// catchUp waits until every watch has received all events up to the marker's revision.
func (w *stream) catchUp(ctx context.Context, target int64, far bool) error {
	if marker := w.heard[markerID]; marker.last < target {
		if _, err := w.wait(ctx, func(*pb.WatchResponse) bool { return marker.last >= target }); err != nil {
			return err
		}
	}
	for !far && w.progress < target {
		if err := w.askProgress(); err != nil {
			return err
		}
		short, cancel := context.WithTimeout(ctx, 30*time.Millisecond)
		_, err := w.wait(short, func(*pb.WatchResponse) bool { return w.progress >= target })
		cancel()
		if err != nil && short.Err() == nil || ctx.Err() != nil {
			return err
		}
	}
	return nil
}

// collect returns the events that a watch has received since the last call, up to a revision.
func (w *stream) collect(id, upTo int64) *pb.WatchResponse {
	h := w.heard[id]
	if h == nil {
		return &pb.WatchResponse{}
	}
	told := h.joined
	cut := slices.IndexFunc(told.Events, func(e *mvccpb.Event) bool { return e.Kv.GetModRevision() > upTo })
	if cut < 0 {
		cut = len(told.Events)
	}
	h.joined, h.old = &pb.WatchResponse{Events: told.Events[cut:]}, true
	told.Events = told.Events[:cut:cut]
	return told
}
