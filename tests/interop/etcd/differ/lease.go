package main

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// Generated ids differ between servers, so the nth is mapped to chosen+n. Such a lease is never attached to keys:
	// the hash of all pairs includes their leases.
	chosen = int64(1) << 40
	// The id of leases that are revoked as soon as they were granted.
	shortLived = int64(555)
)

// real maps a common lease id to this server's id.
func (s *side) real(id int64) int64 {
	if n := id - chosen; n >= 0 && n < int64(len(s.leases)) {
		return s.leases[n]
	}
	return id
}

// common maps this server's lease id to the common id.
func (s *side) common(id int64) int64 {
	if n := slices.Index(s.leases, id); n >= 0 {
		return chosen + int64(n)
	}
	return id
}

// leaseID usually draws an existing lease, and otherwise an arbitrary id.
func (s *script) leaseID() int64 {
	if len(s.held) > 0 && s.chance(850) {
		ids := make([]int64, 0, len(s.held))
		for id := range s.held {
			ids = append(ids, id)
		}
		slices.Sort(ids)
		return pick(s, ids...)
	}
	return s.givenID()
}

func (s *script) givenID() int64 {
	return pick(s, int64(1), 2, 3, 77, 7587, -1, -9, math.MinInt64, math.MaxInt64)
}

// attached draws the lease of a put: mostly none.
func (s *script) attached() int64 {
	if s.chance(850) {
		return 0
	}
	if id := s.leaseID(); id < chosen || id == math.MaxInt64 {
		return id
	}
	return 0
}

// grant draws times that are far apart and longer than any run, so that the order of expiry is known.
func (s *script) grant() operation {
	r := &pb.LeaseGrantRequest{TTL: pick(s, int64(20000), 20000, 100000, 1000000, 9000000000)}
	if s.chance(50) {
		r.TTL = pick(s, int64(9000000001), math.MaxInt64)
	}
	if s.chance(700) {
		r.ID = s.givenID()
	}
	return operation{kind: "lease", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.lease.LeaseGrant(ctx, r)
	}}
}

// grantShort requests less than the minimum TTL, and revokes the lease before it expires.
func (s *script) grantShort() operation {
	r := &pb.LeaseGrantRequest{ID: shortLived, TTL: pick(s, int64(0), 1, -1, math.MinInt64, 2)}
	return operation{kind: "lease", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		answer, err := s.lease.LeaseGrant(ctx, r)
		if err != nil {
			return nil, err
		}
		// A machine that was busy for seconds may have let it expire.
		if _, err := s.lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: shortLived}); err != nil && status.Code(err) != codes.NotFound {
			return nil, err
		}
		return answer, nil
	}}
}

func (s *script) revoke() operation {
	r := &pb.LeaseRevokeRequest{ID: s.leaseID()}
	return operation{kind: "lease", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: s.real(r.ID)})
	}}
}

func (s *script) timeToLive() operation {
	r := &pb.LeaseTimeToLiveRequest{ID: s.leaseID(), Keys: s.chance(700)}
	return operation{kind: "lease", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		return s.lease.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: s.real(r.ID), Keys: r.Keys})
	}}
}

func (s *script) keepAlive() operation {
	r := &pb.LeaseKeepAliveRequest{ID: s.leaseID()}
	return operation{kind: "lease", request: r, call: func(ctx context.Context, s *side) (proto.Message, error) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, err := s.lease.LeaseKeepAlive(ctx)
		if err != nil {
			return nil, err
		}
		if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: s.real(r.ID)}); err != nil {
			return nil, err
		}
		return stream.Recv()
	}}
}

// leases compares the list in the order of ids; `known` says why.
func (s *script) leases() operation {
	return operation{kind: "lease", request: &pb.LeaseLeasesRequest{}, call: func(ctx context.Context, s *side) (proto.Message, error) {
		answer, err := s.lease.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
		if err != nil {
			return nil, err
		}
		for _, l := range answer.Leases {
			l.ID = s.common(l.ID)
		}
		slices.SortFunc(answer.Leases, func(a, b *pb.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) })
		return answer, nil
	}}
}

// settleLease gives leases the ids that both sides have in common, and sorts keys, which come in any order.
func (s *side) settleLease(request, message proto.Message) {
	switch m := message.(type) {
	case *pb.LeaseGrantResponse:
		if r, ok := request.(*pb.LeaseGrantRequest); ok && r.ID == 0 && m.ID > 0 {
			s.leases = append(s.leases, m.ID)
			m.ID = s.common(m.ID)
		}
	case *pb.LeaseTimeToLiveResponse:
		m.ID = s.common(m.ID)
		slices.SortFunc(m.Keys, bytes.Compare)
	case *pb.LeaseKeepAliveResponse:
		m.ID = s.common(m.ID)
	}
}

// sameSecond treats remaining TTLs that differ by one second as equal, since each server has its own clock.
func sameSecond(pair [2]answer) {
	left, isLeft := pair[0].message.(*pb.LeaseTimeToLiveResponse)
	right, isRight := pair[1].message.(*pb.LeaseTimeToLiveResponse)
	if isLeft && isRight && left.TTL > 0 && right.TTL > 0 && (left.TTL-right.TTL == 1 || right.TTL-left.TTL == 1) {
		right.TTL = left.TTL
	}
}
