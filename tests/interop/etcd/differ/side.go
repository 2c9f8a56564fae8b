package main

import (
	"context"
	"fmt"
	"math"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// How long an answer may take before the server counts as hanging.
const patience = 20 * time.Second

// side is one of the two servers.
type side struct {
	address     string
	kv          pb.KVClient
	lease       pb.LeaseClient
	watch       pb.WatchClient
	maintenance pb.MaintenanceClient
	lock        v3lockpb.LockClient
	election    v3electionpb.ElectionClient

	leases  []int64 // the ids that this server chose
	streams [streams]*stream
	// Totals over closed streams: messages with new events, and those whose header was ahead of their events.
	live, ahead int
}

func dial(address string) (*side, error) {
	conn, err := grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, fmt.Errorf("%s: %v", address, err)
	}
	return &side{
		address:     address,
		kv:          pb.NewKVClient(conn),
		lease:       pb.NewLeaseClient(conn),
		watch:       pb.NewWatchClient(conn),
		maintenance: pb.NewMaintenanceClient(conn),
		lock:        v3lockpb.NewLockClient(conn),
		election:    v3electionpb.NewElectionClient(conn),
	}, nil
}

// answer is a server's response: a message or an error.
type answer struct {
	message proto.Message
	err     error
}

func (a answer) String() string {
	if a.err != nil {
		return "error " + errorText(a.err)
	}
	return text(a.message)
}

// errorText formats the parts of a status that clients see.
func errorText(err error) string {
	s := status.Convert(err)
	out := fmt.Sprintf("%s %q", s.Code(), s.Message())
	if details := s.Proto().GetDetails(); len(details) > 0 {
		out += fmt.Sprintf(" with %d details", len(details))
	}
	return out
}

// operation is one step: what to send, and how.
type operation struct {
	kind    string
	request proto.Message
	call    func(context.Context, *side) (proto.Message, error)
	done    func(proto.Message) // records values from the response; may be nil
}

// both calls the two servers at the same time and waits for both.
func (d *differ) both(call func(context.Context, *side) (proto.Message, error)) [2]answer {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	right := make(chan answer, 1)
	go func() {
		message, err := call(ctx, d.sides[1])
		right <- answer{message, err}
	}()
	message, err := call(ctx, d.sides[0])
	return [2]answer{{message, err}, <-right}
}
