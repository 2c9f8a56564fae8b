package main

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// The leases of two contenders. Their keys lie before and after the deleted keys of an aged state.
const (
	earlyLease = int64(0x101)
	lateLease  = int64(0xf01)
)

// contest is a lock or an election with a holder and one waiter.
type contest struct {
	name           []byte
	holder, waiter int64
	acquire        func(ctx context.Context, s *side, lease int64) (proto.Message, error)
}

func (s *script) newContest() contest {
	leases := pick(s, [2]int64{earlyLease, lateLease}, [2]int64{lateLease, earlyLease})
	return contest{name: []byte(pick(s, agedNames...)), holder: leases[0], waiter: leases[1]}
}

func (s *script) newElection() contest {
	c := s.newContest()
	c.acquire = func(ctx context.Context, s *side, lease int64) (proto.Message, error) {
		return s.election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: c.name, Lease: lease, Value: []byte("v")})
	}
	return c
}

func (c contest) key(lease int64) []byte { return fmt.Appendf(nil, "%s/%x", c.name, lease) }

// operation calls `act` as soon as the waiter's key exists, and passes it the channel of the waiter's response.
func (c contest) operation(kind string, act func(context.Context, *side, <-chan answer) (proto.Message, error)) operation {
	request := &v3lockpb.LockRequest{Name: c.name, Lease: c.waiter}
	return operation{kind: kind, request: request, call: func(ctx context.Context, s *side) (proto.Message, error) {
		for _, lease := range []int64{c.holder, c.waiter} {
			if _, err := s.lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: lease, TTL: 1000}); err != nil {
				return nil, err
			}
			defer s.revoke(ctx, lease)
		}
		if _, err := c.acquire(ctx, s, c.holder); err != nil {
			return nil, err
		}

		granted := inBackground(func() (proto.Message, error) { return c.acquire(ctx, s, c.waiter) })
		if err := s.awaitKey(ctx, c.key(c.waiter)); err != nil {
			return nil, err
		}
		return act(ctx, s, granted)
	}}
}

// handOver deletes the holder's key, while the server may still be reading the queue, and returns the waiter's response.
func (c contest) handOver(ctx context.Context, s *side, granted <-chan answer) (proto.Message, error) {
	if _, err := s.lock.Unlock(ctx, &v3lockpb.UnlockRequest{Key: c.key(c.holder)}); err != nil {
		return nil, err
	}
	a := <-granted
	return a.message, a.err
}

func (s *script) lock() operation {
	c := s.newContest()
	c.acquire = func(ctx context.Context, s *side, lease int64) (proto.Message, error) {
		return s.lock.Lock(ctx, &v3lockpb.LockRequest{Name: c.name, Lease: lease})
	}
	return c.operation("lock", c.handOver)
}

func (s *script) campaign() operation {
	c := s.newElection()
	return c.operation("campaign", c.handOver)
}

// leader asks for the leader while first the waiter and then the holder leave. The response depends on timing, but it must not
// name the waiter, so only that is compared.
func (s *script) leader() operation {
	c := s.newElection()
	return c.operation("leader", func(ctx context.Context, s *side, _ <-chan answer) (proto.Message, error) {
		asked := inBackground(func() (proto.Message, error) {
			return s.election.Leader(ctx, &v3electionpb.LeaderRequest{Name: c.name})
		})
		if err := errors.Join(s.revoke(ctx, c.waiter), s.revoke(ctx, c.holder)); err != nil {
			return nil, err
		}

		a := <-asked
		hasNoLeader := status.Convert(a.err).Message() == "election: no leader"
		if hasNoLeader || a.err == nil && a.message.(*v3electionpb.LeaderResponse).Kv.GetLease() == c.holder {
			return &v3electionpb.LeaderResponse{}, nil
		}
		return a.message, a.err
	})
}

func inBackground(call func() (proto.Message, error)) <-chan answer {
	result := make(chan answer, 1)
	go func() {
		message, err := call()
		result <- answer{message, err}
	}()
	return result
}

func (s *side) awaitKey(ctx context.Context, key []byte) error {
	for {
		response, err := s.kv.Range(ctx, &pb.RangeRequest{Key: key})
		if err != nil || response.Count > 0 {
			return err
		}
	}
}

func (s *side) revoke(ctx context.Context, lease int64) error {
	_, err := s.lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
	return err
}
