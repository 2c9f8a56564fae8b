package main

import (
	"context"
	"errors"
	"strconv"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

type lockFunc func(ctx context.Context, c *clientv3.Client, name string, lease clientv3.LeaseID) (hold, error)

type etcdClient struct {
	*clientv3.Client
	lockFunc lockFunc
}

func connectEtcd(lock lockFunc) func(string) (client, error) {
	reconnect := grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: retryPause, Multiplier: 1, MaxDelay: retryPause},
		MinConnectTimeout: callTimeout,
	}
	return func(address string) (client, error) {
		c, err := clientv3.New(clientv3.Config{
			Endpoints:   []string{address},
			Logger:      zap.NewNop(),
			DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial), grpc.WithConnectParams(reconnect)},
		})
		return etcdClient{Client: c, lockFunc: lock}, err
	}
}

func leaseID(lease string) clientv3.LeaseID {
	id, _ := strconv.ParseInt(lease, 16, 64)
	return clientv3.LeaseID(id)
}

func (c etcdClient) read(ctx context.Context) error {
	_, err := c.Get(ctx, "none")
	return err
}

func (c etcdClient) grant(ctx context.Context, ttl time.Duration) (string, error) {
	response, err := c.Grant(ctx, int64(ttl.Seconds()))
	if err != nil {
		return "", err
	}
	return strconv.FormatInt(int64(response.ID), 16), nil
}

func (c etcdClient) renew(ctx context.Context, lease string) (bool, error) {
	_, err := c.KeepAliveOnce(ctx, leaseID(lease))
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return false, nil
	}
	return true, err
}

func (c etcdClient) revoke(ctx context.Context, lease string) error {
	_, err := c.Revoke(ctx, leaseID(lease))
	if errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return nil
	}
	return err
}

func (c etcdClient) lock(ctx context.Context, name, lease string) (hold, error) {
	return c.lockFunc(ctx, c.Client, name, leaseID(lease))
}

// lockWithMutex runs the recipe in the client. The token is the revision at which the mutex was found free.
func lockWithMutex(ctx context.Context, c *clientv3.Client, name string, lease clientv3.LeaseID) (hold, error) {
	session, err := concurrency.NewSession(c, concurrency.WithLease(lease))
	if err != nil {
		return hold{}, err
	}
	defer session.Orphan() // The contender renews the lease.
	mutex := concurrency.NewMutex(session, name)

	// After its timeout, Lock deletes its key, and waits for that without a timeout.
	result := make(chan error, 1)
	go func() { result <- mutex.Lock(ctx) }()
	select {
	case err = <-result:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		return hold{}, err
	}
	return hold{token: mutex.Header().Revision, unlock: mutex.Unlock}, nil
}

// lockWithService calls the Lock service. The token is the revision at which the lock was found free.
func lockWithService(ctx context.Context, c *clientv3.Client, name string, lease clientv3.LeaseID) (hold, error) {
	service := v3lockpb.NewLockClient(c.ActiveConnection())
	response, err := service.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(lease)})
	if err != nil {
		return hold{}, err
	}

	unlock := func(ctx context.Context) error {
		_, err := service.Unlock(ctx, &v3lockpb.UnlockRequest{Key: response.Key})
		return err
	}
	return hold{token: response.Header.Revision, unlock: unlock}, nil
}

// campaign calls the Election service. The token is the create revision of the leader's key.
func campaign(ctx context.Context, c *clientv3.Client, name string, lease clientv3.LeaseID) (hold, error) {
	service := v3electionpb.NewElectionClient(c.ActiveConnection())
	response, err := service.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(name), Lease: int64(lease)})
	if err != nil {
		return hold{}, err
	}

	resign := func(ctx context.Context) error {
		_, err := service.Resign(ctx, &v3electionpb.ResignRequest{Leader: response.Leader})
		return err
	}
	return hold{token: response.Leader.Rev, unlock: resign}, nil
}
