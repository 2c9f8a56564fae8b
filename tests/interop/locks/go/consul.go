package main

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/hashicorp/consul/api"
)

type consulClient struct{ *api.Client }

func connectConsul(address string) (client, error) {
	transport := &http.Transport{
		DialContext:         func(ctx context.Context, _, address string) (net.Conn, error) { return dial(ctx, address) },
		MaxIdleConnsPerHost: 32,
	}
	c, err := api.NewClient(&api.Config{Address: address, HttpClient: &http.Client{Transport: transport, Timeout: lockTimeout}})
	return consulClient{c}, err
}

func queryOptions(ctx context.Context) *api.QueryOptions {
	return new(api.QueryOptions).WithContext(ctx)
}

func writeOptions(ctx context.Context) *api.WriteOptions {
	return new(api.WriteOptions).WithContext(ctx)
}

func (c consulClient) read(ctx context.Context) error {
	_, _, err := c.KV().Get("none", queryOptions(ctx))
	return err
}

// grant creates a session without health checks, so that only its TTL can end it.
func (c consulClient) grant(ctx context.Context, ttl time.Duration) (string, error) {
	id, _, err := c.Session().CreateNoChecks(&api.SessionEntry{TTL: ttl.String(), LockDelay: time.Millisecond}, writeOptions(ctx))
	return id, err
}

func (c consulClient) renew(ctx context.Context, session string) (bool, error) {
	entry, _, err := c.Session().Renew(session, writeOptions(ctx))
	return entry != nil, err
}

func (c consulClient) revoke(ctx context.Context, session string) error {
	_, err := c.Session().Destroy(session, writeOptions(ctx))
	return err
}

// lock uses api.Lock. The token is the key's LockIndex.
func (c consulClient) lock(ctx context.Context, name, session string) (hold, error) {
	lock, err := c.LockOpts(&api.LockOptions{Key: name, Session: session, LockWaitTime: lockTimeout - time.Second})
	if err != nil {
		return hold{}, err
	}
	if err := waitForLock(ctx, lock); err != nil {
		return hold{}, err
	}

	held := hold{unlock: func(context.Context) error { return lock.Unlock() }}
	err = withTimeout(callTimeout, func(ctx context.Context) error {
		pair, _, err := c.KV().Get(name, queryOptions(ctx))
		if pair != nil && pair.Session == session {
			held.token = int64(pair.LockIndex)
		}
		return err
	})
	return held, err
}

// waitForLock calls Lock again each second. If Lock loses a race and then finds the key free, it assumes a lock delay and sleeps
// for five seconds. The stop channel ends that sleep, but does not interrupt a blocking query.
func waitForLock(ctx context.Context, lock *api.Lock) error {
	for ctx.Err() == nil {
		stop, cancel := context.WithTimeout(ctx, time.Second)
		lost, err := lock.Lock(stop.Done())
		cancel()
		if lost != nil || err != nil {
			return err
		}
	}
	return ctx.Err()
}
