package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func (s *script) put() operation {
	r := strange(s, s.putRequest())
	return operation{kind: "put", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.Put(ctx, r)
	}}
}

func (s *script) putRequest() *pb.PutRequest {
	r := &pb.PutRequest{Key: s.key(), Value: s.value(), Lease: s.attached(), PrevKv: s.chance(400)}
	if s.chance(80) {
		r.IgnoreValue = true
		if s.chance(900) {
			r.Value = nil
		}
	}
	if s.chance(80) {
		r.IgnoreLease = true
		if s.chance(900) {
			r.Lease = 0
		}
	}
	return r
}

func (s *script) rangeKeys() operation {
	r := strange(s, s.rangeRequest())
	return operation{kind: "range", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.Range(ctx, r)
	}}
}

func (s *script) rangeRequest() *pb.RangeRequest {
	key := s.key()
	r := &pb.RangeRequest{
		Key: key, RangeEnd: s.end(key), Revision: s.revision(), Serializable: s.chance(300),
		KeysOnly: s.chance(100), CountOnly: s.chance(100),
	}
	if s.chance(400) {
		r.Limit = pick(s, int64(1), 1, 2, 3, 5, 10, 30, -1, math.MinInt64, math.MaxInt64)
	}
	if s.chance(300) {
		r.SortOrder = pb.RangeRequest_SortOrder(s.rng.Intn(3))
		r.SortTarget = pb.RangeRequest_SortTarget(s.rng.Intn(5))
	}
	if s.chance(5) {
		r.SortOrder = pick(s, pb.RangeRequest_SortOrder(3), -1, math.MaxInt32)
	}
	if s.chance(5) {
		r.SortTarget = pick(s, pb.RangeRequest_SortTarget(5), -1, math.MinInt32)
	}
	r.MinModRevision, r.MaxModRevision = s.bound(), s.bound()
	r.MinCreateRevision, r.MaxCreateRevision = s.bound(), s.bound()
	return r
}

// rangeStream requests a range in chunks. Their boundaries are unspecified, so they are joined.
func (s *script) rangeStream() operation {
	r := s.rangeRequest()
	if s.chance(800) {
		r.SortOrder, r.SortTarget = 0, 0
		r.MinModRevision, r.MaxModRevision, r.MinCreateRevision, r.MaxCreateRevision = 0, 0, 0, 0
	}
	if r.SortOrder == 0 && r.SortTarget > 0 && r.SortTarget < 5 {
		r.SortTarget = 0 // `known` says why.
	}
	return operation{kind: "rangestream", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		stream, err := s.kv.RangeStream(ctx, r)
		if err != nil {
			return nil, err
		}
		whole := &pb.RangeResponse{}
		for {
			part, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return whole, nil
			}
			if err != nil {
				return nil, err
			}
			proto.Merge(whole, part.RangeResponse)
		}
	}}
}

func (s *script) deleteRange() operation {
	r := strange(s, s.deleteRequest())
	return operation{kind: "delete", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.DeleteRange(ctx, r)
	}}
}

// deleteRequest draws mostly single keys and narrow ranges, so that the store does not run empty.
func (s *script) deleteRequest() *pb.DeleteRangeRequest {
	r := &pb.DeleteRangeRequest{Key: s.key(), PrevKv: s.chance(400)}
	switch {
	case s.chance(30):
		r.RangeEnd = s.end(r.Key)
	case s.chance(250) && len(r.Key) > 1:
		r.RangeEnd = prefixEnd(r.Key)
	case s.chance(50):
		r.RangeEnd = pick(s, r.Key, []byte("a"), []byte{0, 0})
	}
	return r
}

func (s *script) compact() operation {
	r := &pb.CompactionRequest{Physical: s.chance(500)}
	switch {
	case s.chance(800):
		r.Revision = s.now - int64(s.rng.Intn(300))
	case s.chance(500):
		r.Revision = s.compacted + pick(s, int64(-1), 0, 1)
	default:
		r.Revision = pick(s, 0, s.now, s.now+1, -1, math.MinInt64, math.MaxInt64)
	}
	if r.Revision == 0 && s.compacted < 0 {
		r.Revision = 1 // `known` says why, also for the next ones.
	}
	for s.replaced[r.Revision] {
		r.Revision--
	}
	return operation{kind: "compact", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.Compact(ctx, r)
	}}
}

// hash compares the servers' entire contents, including history.
func (s *script) hash() operation {
	r := &pb.HashKVRequest{}
	if above := s.now - s.compacted; above > 0 && s.chance(500) {
		r.Revision = pick(s, s.now-s.rng.Int63n(above), s.now+1, math.MaxInt64)
	}
	return operation{kind: "hash", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.maintenance.HashKV(ctx, r)
	}}
}

// The default limit of operations on one level of a transaction.
const mostOperations = 128

func (s *script) txn() operation {
	r := strange(s, s.txnRequest(1))
	if s.chance(10) {
		s.crowd(r)
	}
	if deletesToTheEnd(r) {
		mindValues(r)
	}
	return txnOperation(r)
}

func txnOperation(r *pb.TxnRequest) operation {
	return operation{kind: "txn", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.kv.Txn(ctx, r)
	}}
}

func (s *script) txnRequest(level int) *pb.TxnRequest {
	r := &pb.TxnRequest{}
	for range pick(s, 0, 1, 1, 1, 2, 3) {
		r.Compare = append(r.Compare, s.comparison())
	}
	r.Success, r.Failure = s.branch(level), s.branch(level)
	return r
}

func (s *script) branch(level int) []*pb.RequestOp {
	var ops []*pb.RequestOp
	readOnly := s.chance(200)
	for range pick(s, 0, 1, 1, 2, 2, 3, 4) {
		switch dice := s.rng.Intn(1000); {
		case dice < 350 || readOnly:
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: s.rangeRequest()}})
		case dice < 700:
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: s.putRequest()}})
		case dice < 850:
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: s.deleteRequest()}})
		case dice < 997 && level < 3:
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: s.txnRequest(level + 1)}})
		case dice < 997:
			ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: s.putRequest()}})
		default:
			ops = append(ops, strange(s, &pb.RequestOp{}))
		}
	}
	return ops
}

// comparison draws a compare, also with an arm that does not fit its target, or without one.
func (s *script) comparison() *pb.Compare {
	c := &pb.Compare{Key: s.key(), Result: pb.Compare_CompareResult(s.rng.Intn(4)), Target: pb.Compare_CompareTarget(s.rng.Intn(5))}
	if s.chance(200) {
		c.RangeEnd = s.end(c.Key)
	}
	arm := c.Target
	if s.chance(20) {
		arm = pb.Compare_CompareTarget(s.rng.Intn(6))
	}
	revision := func() int64 {
		return pick(s, 0, 0, s.now, s.now-int64(s.rng.Intn(60)), s.now-int64(s.rng.Intn(60)), 1, -1, math.MinInt64, math.MaxInt64)
	}
	switch arm {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: pick(s, int64(0), 0, 0, 1, 1, 2, 3, -1, math.MaxInt64)}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: revision()}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: revision()}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: s.value()}
		if v := c.GetValue(); len(v) > 1000 {
			c.TargetUnion = &pb.Compare_Value{Value: v[:1000]}
		}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: pick(s, 0, 0, s.attached(), 1, -1)}
	}
	if s.chance(5) {
		c.Target = pick(s, pb.Compare_CompareTarget(5), -1, math.MaxInt32)
	}
	if s.chance(5) {
		c.Result = pick(s, pb.Compare_CompareResult(4), -1, math.MinInt32)
	}
	return c
}

// crowd fills a transaction with ranges and compares up to the allowed number, or beyond.
func (s *script) crowd(r *pb.TxnRequest) {
	many := mostOperations + s.rng.Intn(3) - 1
	inner := &pb.TxnRequest{}
	if s.chance(500) {
		// A nested transaction gets the remainder of the outer one's limit.
		outer := 1 + s.rng.Intn(mostOperations)
		for range many - outer {
			inner.Success = append(inner.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("a"), CountOnly: true}}})
		}
		many = outer
	}
	ops := []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: inner}}}
	for len(ops) < many {
		ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("b")}}})
	}
	switch s.rng.Intn(3) {
	case 0:
		r.Success = ops
	case 1:
		r.Failure = ops
	default:
		r.Compare = nil
		for range many {
			r.Compare = append(r.Compare, &pb.Compare{Key: []byte("a"), Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{Version: -1}})
		}
	}
}

// operations calls a function for every operation of a transaction, the nested ones included.
func operations(r *pb.TxnRequest, call func(*pb.RequestOp)) {
	for _, ops := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			call(op)
			if nested := op.GetRequestTxn(); nested != nil {
				operations(nested, call)
			}
		}
	}
}

func deletesToTheEnd(r *pb.TxnRequest) (found bool) {
	operations(r, func(op *pb.RequestOp) {
		found = found || bytes.Equal(op.GetRequestDeleteRange().GetRangeEnd(), []byte{0})
	})
	return found
}

// mindValues clears IgnoreValue and IgnoreLease in every put; `known` gives the reason.
func mindValues(r *pb.TxnRequest) {
	operations(r, func(op *pb.RequestOp) {
		if put := op.GetRequestPut(); put != nil {
			put.IgnoreValue, put.IgnoreLease = false, false
		}
	})
}
