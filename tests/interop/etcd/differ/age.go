package main

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// agedNames are prefixes of the random keys, and the names of locks and elections. Deleted keys lie below each of them.
var agedNames = []string{"a", "bb", "ca"}

const (
	keysPerTxn = 100
	smallRange = 20
)

// agedKey sorts between the keys of the contenders earlyLease and lateLease.
func agedKey(name string, number int) []byte { return fmt.Appendf(nil, "%s/8%07d", name, number) }

func deleteOp(key, end []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key, RangeEnd: end}}}
}

// age writes and deletes this many keys: two fifths one by one, and the others in small ranges and in one large range.
func (d *differ) age(count int) {
	single, small, large := agedNames[0], agedNames[1], agedNames[2]
	rangeCount := count * 3 / 10
	singleCount := count - 2*rangeCount

	d.fill(single, singleCount)
	d.inTxns(singleCount, 1, func(number int) *pb.RequestOp { return deleteOp(agedKey(single, number), nil) })

	d.fill(small, rangeCount)
	d.inTxns(rangeCount, smallRange, func(number int) *pb.RequestOp {
		return deleteOp(agedKey(small, number), agedKey(small, number+smallRange))
	})

	d.fill(large, rangeCount)
	d.run(txnOperation(&pb.TxnRequest{Success: []*pb.RequestOp{deleteOp(agedKey(large, 0), agedKey(large, rangeCount))}}))

	for _, name := range agedNames {
		d.compareRange(agedKey(name, 0), agedKey(name, count))
	}
}

// compareRange sends a transaction that asks whether all keys in a range exist.
func (d *differ) compareRange(key, end []byte) {
	d.run(txnOperation(&pb.TxnRequest{Compare: []*pb.Compare{{Key: key, RangeEnd: end, Result: pb.Compare_GREATER}}}))
}

func (d *differ) fill(name string, count int) {
	d.inTxns(count, 1, func(number int) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: agedKey(name, number)}}}
	})
}

// inTxns sends one operation for every `step` keys, in transactions of `keysPerTxn` keys.
func (d *differ) inTxns(count, step int, op func(number int) *pb.RequestOp) {
	for first := 0; first < count; first += keysPerTxn {
		r := &pb.TxnRequest{}
		for number := first; number < min(first+keysPerTxn, count); number += step {
			r.Success = append(r.Success, op(number))
		}
		d.run(txnOperation(r))
	}
}

// purge writes this many keys and compares their range. It then deletes them and compacts at once, while a watch is up to date.
func (d *differ) purge(count int) {
	name := agedNames[0]
	first, end := agedKey(name, 0), agedKey(name, count)

	// The random watches end first. The reference may cancel those that so many events have left behind.
	d.closeWatches()
	d.fill(name, count)
	d.compareRange(first, end)

	r := &pb.WatchCreateRequest{Key: first, RangeEnd: end}
	d.script.compacted = d.script.now + 2 // The deletion and the put take one revision each.
	d.run(operation{kind: "watch during a purge", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.watchPurge(ctx, r)
	}})
}

// watchPurge deletes the watched range, puts one key, compacts, and returns all that the watch has received.
func (s *side) watchPurge(ctx context.Context, r *pb.WatchCreateRequest) (proto.Message, error) {
	w, err := open(s)
	if err != nil {
		return nil, err
	}
	defer w.end()
	created, err := w.create(ctx, r)
	if err != nil {
		return nil, err
	}

	if _, err := s.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: r.Key, RangeEnd: r.RangeEnd}); err != nil {
		return nil, err
	}
	put, err := s.kv.Put(ctx, &pb.PutRequest{Key: r.Key})
	if err != nil {
		return nil, err
	}
	if _, err := s.kv.Compact(ctx, &pb.CompactionRequest{Revision: put.Header.Revision}); err != nil {
		return nil, err
	}

	h := w.heard[created.WatchId]
	if _, err := w.wait(ctx, func(*pb.WatchResponse) bool { return h.ended || h.last >= put.Header.Revision }); err != nil {
		return nil, err
	}

	// A key that remained would be first in the queue of a lock.
	_, err = s.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: r.Key})
	return h.joined, err
}

// closeWatches compares the events so far, and replaces the watch streams with empty ones.
func (d *differ) closeWatches() {
	if !d.watching {
		return
	}
	d.settleEvents()
	for i := range streams {
		d.reopen(i)
	}
}
