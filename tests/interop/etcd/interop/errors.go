package main

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var errorChecks = []check{
	{"errors", errorTexts},
	{"deadline", deadline},
	{"metadata", requestMetadata},
}

// errorTexts sends invalid requests over raw gRPC, because the client would replace the server's error codes.
func errorTexts(t *test) {
	conn := t.client.ActiveConnection()
	kv, lease, cluster, auth := pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewClusterClient(conn), pb.NewAuthClient(conn)
	key := []byte(t.prefix + "a")
	wrong := func(what string, err, want error) {
		got, expected := status.Convert(err), status.Convert(want)
		t.same("the code of "+what, got.Code().String(), expected.Code().String())
		t.same("the text of "+what, got.Message(), expected.Message())
	}
	_, err := kv.Range(t.ctx, &pb.RangeRequest{})
	wrong("a range without key", err, rpctypes.ErrGRPCEmptyKey)
	_, err = kv.Range(t.ctx, &pb.RangeRequest{Key: key, SortOrder: 9})
	wrong("an unknown sort order", err, rpctypes.ErrGRPCInvalidSortOption)
	_, err = kv.Range(t.ctx, &pb.RangeRequest{Key: key, Revision: 1 << 60})
	wrong("a future revision", err, rpctypes.ErrGRPCFutureRev)
	_, err = kv.Put(t.ctx, &pb.PutRequest{Value: key})
	wrong("a put without key", err, rpctypes.ErrGRPCEmptyKey)
	_, err = kv.Put(t.ctx, &pb.PutRequest{Key: key, Value: key, IgnoreValue: true})
	wrong("a value that is to be ignored", err, rpctypes.ErrGRPCValueProvided)
	_, err = kv.Put(t.ctx, &pb.PutRequest{Key: key, Lease: 1, IgnoreLease: true})
	wrong("a lease that is to be ignored", err, rpctypes.ErrGRPCLeaseProvided)
	_, err = kv.Put(t.ctx, &pb.PutRequest{Key: key, IgnoreValue: true})
	wrong("an old value that is missing", err, rpctypes.ErrGRPCKeyNotFound)
	_, err = kv.Put(t.ctx, &pb.PutRequest{Key: key, Lease: 12345})
	wrong("a put with a missing lease", err, rpctypes.ErrGRPCLeaseNotFound)
	_, err = kv.Put(t.ctx, &pb.PutRequest{Key: key, Value: make([]byte, 1600000)})
	wrong("a request that is too large", err, rpctypes.ErrGRPCRequestTooLarge)
	large := &pb.PutRequest{Key: key, Value: make([]byte, 2200000)}
	_, err = kv.Put(t.ctx, large)
	wrong("a message that is too large", err, status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. 2097152)", proto.Size(large)))
	_, err = kv.DeleteRange(t.ctx, &pb.DeleteRangeRequest{})
	wrong("a delete without key", err, rpctypes.ErrGRPCEmptyKey)
	_, err = kv.Txn(t.ctx, &pb.TxnRequest{Success: []*pb.RequestOp{{}}})
	wrong("an operation that is none", err, rpctypes.ErrGRPCKeyNotFound)
	_, err = kv.Compact(t.ctx, &pb.CompactionRequest{Revision: 1 << 60})
	wrong("a compaction of the future", err, rpctypes.ErrGRPCFutureRev)
	_, err = lease.LeaseGrant(t.ctx, &pb.LeaseGrantRequest{TTL: 9000000001})
	wrong("a lease that is too long", err, rpctypes.ErrGRPCLeaseTTLTooLarge)
	id := t.grant(1000)
	_, err = lease.LeaseGrant(t.ctx, &pb.LeaseGrantRequest{TTL: 1000, ID: int64(id)})
	wrong("a lease that is there", err, rpctypes.ErrGRPCLeaseExist)
	_, err = lease.LeaseRevoke(t.ctx, &pb.LeaseRevokeRequest{ID: 12345})
	wrong("to revoke a missing lease", err, rpctypes.ErrGRPCLeaseNotFound)
	_, err = cluster.MemberRemove(t.ctx, &pb.MemberRemoveRequest{ID: 12345})
	wrong("to remove a missing member", err, rpctypes.ErrGRPCMemberNotFound)
	_, err = auth.Authenticate(t.ctx, &pb.AuthenticateRequest{Name: "nobody", Password: "x"})
	wrong("to log in while authentication is off", err, rpctypes.ErrGRPCAuthNotEnabled)
}

// deadline cancels requests early. Abandoned requests must not affect later ones.
func deadline(t *test) {
	ctx, cancel := context.WithTimeout(t.ctx, time.Nanosecond)
	defer cancel()
	if _, err := t.client.Get(ctx, t.prefix+"a"); err == nil {
		t.fail("a request without time was answered")
	}
	for range 50 {
		ctx, cancel := context.WithTimeout(t.ctx, 300*time.Microsecond)
		_, _ = t.client.Put(ctx, t.prefix+"late", strings.Repeat("x", 10000))
		cancel()
	}
	t.put("a", "1")
	t.same("the value", string(t.get("a").Kvs[0].Value), "1")
}

// requestMetadata sends the gRPC metadata that clients attach to requests.
func requestMetadata(t *test) {
	kv := pb.NewKVClient(t.client.ActiveConnection())
	request := &pb.RangeRequest{Key: []byte(t.prefix)}
	for _, pairs := range [][]string{
		{rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader},
		{rpctypes.MetadataClientAPIVersionKey, "3.7"},
		{rpctypes.TokenFieldNameGRPC, "an unknown token"},
	} {
		_, err := kv.Range(metadata.AppendToOutgoingContext(t.ctx, pairs...), request)
		t.ok(err)
	}
	_, err := t.client.Get(clientv3.WithRequireLeader(t.ctx), t.prefix)
	t.ok(err)
}
