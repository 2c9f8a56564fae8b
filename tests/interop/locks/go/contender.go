package main

import (
	"context"
	"log"
	"sync/atomic"
	"time"
)

const (
	// The timeout of an attempt exceeds the checker's limit for a free lock, so that a retry cannot hide a call that hangs.
	lockTimeout = 8 * time.Second
	callTimeout = 2 * time.Second
	retryPause  = 100 * time.Millisecond
	// How long a holder may wait for the return of a member, and how long it then keeps the lock.
	lingerMax   = 40 * time.Second
	lingerAfter = 3 * time.Second
)

type member struct {
	client
	address string
	// Since when the member has served reads, in microseconds, or 0 if it does not.
	servesSince atomic.Int64
}

func newMember(address string, client client) *member {
	m := &member{client: client, address: address}
	go func() {
		for ; ; time.Sleep(500 * time.Millisecond) {
			if withTimeout(callTimeout, m.read) == nil {
				m.servesSince.CompareAndSwap(0, time.Now().UnixMicro())
			} else {
				m.servesSince.Store(0)
			}
		}
	}()
	return m
}

func (m *member) hasServedFor(duration time.Duration) bool {
	since := m.servesSince.Load()
	return since != 0 && time.Since(time.UnixMicro(since)) >= duration
}

type lease struct {
	id string
	// One TTL after the last acknowledged renewal was sent, in microseconds.
	liveUntil atomic.Int64
	isGone    atomic.Bool
	isDropped chan struct{}
}

type contender struct {
	recipe   recipe
	number   int
	name     string
	members  []*member
	ttl      time.Duration
	holdTime time.Duration
	// Whether the contender, after a retry, keeps the lock until the member that it has left is back.
	lingers bool

	lease *lease
	// The members at which attempts have failed since the last acquisition, oldest first.
	failedAt []*member
}

func (c *contender) run() {
	for {
		if err := c.attempt(); err != nil {
			log.Printf("contender %d: %v", c.number, err)
			time.Sleep(retryPause)
		}
	}
}

// attempt acquires the lock, holds it and releases it.
func (c *contender) attempt() error {
	if c.lease != nil && c.lease.isGone.Load() {
		c.dropLease()
	}
	if c.lease == nil {
		if err := c.grantLease(); err != nil {
			return err
		}
	}

	held, err := c.acquire()
	if err != nil {
		if !c.recipe.retriesWithLease {
			c.dropLease()
		}
		return err
	}

	time.Sleep(c.holdTime)
	c.linger()
	c.failedAt = nil
	report(c.number, "release", min(time.Now().UnixMicro(), c.lease.liveUntil.Load()))

	// A release that fails may still take effect, and would then end the lease's next hold.
	err = withTimeout(callTimeout, held.unlock)
	if err != nil || c.recipe.usesLeaseOnce {
		c.dropLease()
	}
	return err
}

func (c *contender) acquire() (held hold, err error) {
	var avoided *member
	if len(c.failedAt) > 0 {
		avoided = c.failedAt[len(c.failedAt)-1]
	}
	at := c.choose(avoided)

	report(c.number, "wait", c.lease.id, at.address)
	ctx, cancel := context.WithTimeout(context.Background(), lockTimeout)
	defer cancel()
	if held, err = at.lock(ctx, c.name, c.lease.id); err != nil {
		report(c.number, "idle")
		c.failedAt = append(c.failedAt, at)
		return held, err
	}
	report(c.number, "acquired", held.token)
	return held, nil
}

// linger keeps the lock while the requests that failed at other members may still take effect.
func (c *contender) linger() {
	if !c.lingers {
		return
	}
	deadline := time.Now().Add(lingerMax)
	for _, m := range c.failedAt {
		for !m.hasServedFor(lingerAfter) && time.Now().Before(deadline) {
			time.Sleep(retryPause)
		}
	}
}

// choose returns a member that serves, if there is one. Each contender prefers a different member.
func (c *contender) choose(avoided *member) *member {
	var fallback *member
	for offset := range c.members {
		m := c.members[(c.number+offset)%len(c.members)]
		if m == avoided {
			continue
		}
		if m.hasServedFor(0) {
			return m
		}
		fallback = m
	}
	return fallback
}

func (c *contender) grantLease() error {
	return withTimeout(callTimeout, func(ctx context.Context) error {
		sentAt := time.Now()
		id, err := c.choose(nil).grant(ctx, c.ttl)
		if err != nil {
			return err
		}

		c.lease = &lease{id: id, isDropped: make(chan struct{})}
		c.lease.liveUntil.Store(sentAt.Add(c.ttl).UnixMicro())
		go c.maintain(c.lease)
		return nil
	})
}

func (c *contender) dropLease() {
	close(c.lease.isDropped)
	c.lease = nil
}

// maintain renews a lease until it is dropped, and then revokes it.
func (c *contender) maintain(l *lease) {
	renew := func(ctx context.Context) error {
		sentAt := time.Now()
		exists, err := c.choose(nil).renew(ctx, l.id)
		if err == nil && exists {
			l.liveUntil.Store(sentAt.Add(c.ttl).UnixMicro())
		}
		l.isGone.CompareAndSwap(false, err == nil && !exists)
		return err
	}
	revoke := func(ctx context.Context) error { return c.choose(nil).revoke(ctx, l.id) }

	for {
		select {
		case <-time.After(c.ttl / 10):
			_ = withTimeout(callTimeout, renew)
		case <-l.isDropped:
			for withTimeout(callTimeout, revoke) != nil {
				time.Sleep(retryPause)
			}
			return
		}
	}
}

func withTimeout(timeout time.Duration, call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return call(ctx)
}
