package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var recipeChecks = []check{
	{"session", session},
	{"mutex", mutex},
	{"election", election},
	{"stm", stm},
}

func (t *test) session(options ...concurrency.SessionOption) *concurrency.Session {
	s, err := concurrency.NewSession(t.client, options...)
	t.ok(err)
	t.cleanup(func(context.Context) { s.Close() })
	return s
}

func session(t *test) {
	s := t.session(concurrency.WithTTL(5))
	t.put("a", "1", clientv3.WithLease(s.Lease()))
	t.ok(s.Close())
	select {
	case <-s.Done():
	case <-t.ctx.Done():
		t.fail("the session is not done after it was closed")
	}
	t.same("what is left", t.get("a").Count, int64(0))
	// A session ends by itself when its lease is gone.
	s = t.session(concurrency.WithTTL(3))
	_, err := t.client.Revoke(t.ctx, s.Lease())
	t.ok(err)
	select {
	case <-s.Done():
	case <-t.ctx.Done():
		t.fail("the session is not done after its lease was revoked")
	}
}

// mutex has six sessions that add to one number, which is right only if no two hold the lock at once.
func mutex(t *test) {
	const sessions, rounds = 6, 4
	var all sync.WaitGroup
	errs := make(chan error, sessions)
	counter := 0
	for range sessions {
		m := concurrency.NewMutex(t.session(), t.prefix+"lock")
		all.Go(func() {
			for range rounds {
				if err := m.Lock(t.ctx); err != nil {
					errs <- err
					return
				}
				seen := counter
				time.Sleep(time.Millisecond)
				counter = seen + 1
				if err := m.Unlock(t.ctx); err != nil {
					errs <- err
					return
				}
			}
		})
	}
	all.Wait()
	close(errs)
	t.ok(<-errs)
	t.same("the number", counter, sessions*rounds)
	first, second := concurrency.NewMutex(t.session(), t.prefix+"lock"), concurrency.NewMutex(t.session(), t.prefix+"lock")
	t.ok(first.TryLock(t.ctx))
	t.same("that the first owns the lock", t.holds(first.IsOwner()), true)
	if err := second.TryLock(t.ctx); !errors.Is(err, concurrency.ErrLocked) {
		t.fail("a second lock gave %v", err)
	}
	ctx, cancel := context.WithTimeout(t.ctx, 200*time.Millisecond)
	defer cancel()
	if err := second.Lock(ctx); !errors.Is(err, context.DeadlineExceeded) {
		t.fail("a lock that is held gave %v", err)
	}
	t.ok(first.Unlock(t.ctx))
	t.ok(second.Lock(t.ctx))
	t.same("the keys that wait or hold", t.get("lock/", clientv3.WithPrefix()).Count, int64(1))
}

func election(t *test) {
	one, two := t.session(), t.session()
	first, second := concurrency.NewElection(one, t.prefix+"post"), concurrency.NewElection(two, t.prefix+"post")
	_, err := first.Leader(t.ctx)
	t.refused("the leader of an election without candidates", err, concurrency.ErrElectionNoLeader)
	observed := second.Observe(t.ctx)
	leader := func(want string) {
		select {
		case answer, open := <-observed:
			t.same("that the observer goes on", open, true)
			t.same("the observed leader", string(answer.Kvs[0].Value), want)
		case <-t.ctx.Done():
			t.fail("the observer did not receive %s", want)
		}
	}
	t.ok(first.Campaign(t.ctx, "one"))
	leader("one")
	t.ok(first.Proclaim(t.ctx, "one, still"))
	leader("one, still")
	won := make(chan error, 1)
	go func() { won <- second.Campaign(t.ctx, "two") }()
	t.within(longest/3, "a second candidate", func() bool { return t.get("post/", clientv3.WithPrefix()).Count == 2 })
	select {
	case err := <-won:
		t.fail("two candidates won: %v", err)
	case <-time.After(100 * time.Millisecond):
	}
	t.ok(first.Resign(t.ctx))
	t.ok(<-won)
	leader("two")
	answer, err := first.Leader(t.ctx)
	t.ok(err)
	t.same("the leader's value", string(answer.Kvs[0].Value), "two")
	t.refused("to proclaim without being the leader", first.Proclaim(t.ctx, "one"), concurrency.ErrElectionNotLeader)
	// A leader whose session ends is followed by the next candidate.
	go func() { won <- first.Campaign(t.ctx, "one again") }()
	t.within(longest/3, "a candidate", func() bool { return t.get("post/", clientv3.WithPrefix()).Count == 2 })
	t.ok(two.Close())
	t.ok(<-won)
	leader("one again")
}

// stm transfers money between accounts concurrently; the total must not change. It uses one member, because the
// package reads revisions that other members may not have yet.
func stm(t *test) {
	client := t.connect(func(c *clientv3.Config) { c.Endpoints = t.endpoints[:1] })
	const accounts, each = 5, 100
	for i := range accounts {
		t.put(fmt.Sprint(i), strconv.Itoa(each))
	}
	for _, level := range []concurrency.Isolation{concurrency.SerializableSnapshot, concurrency.Serializable} {
		var all sync.WaitGroup
		errs := make(chan error, 10)
		for worker := range 10 {
			all.Go(func() {
				for round := range 5 {
					from, to := fmt.Sprint(t.prefix, worker%accounts), fmt.Sprint(t.prefix, (worker+round+1)%accounts)
					if from == to {
						continue
					}
					_, err := concurrency.NewSTM(client, func(s concurrency.STM) error {
						a, _ := strconv.Atoi(s.Get(from))
						b, _ := strconv.Atoi(s.Get(to))
						s.Put(from, strconv.Itoa(a-worker))
						s.Put(to, strconv.Itoa(b+worker))
						return nil
					}, concurrency.WithIsolation(level), concurrency.WithAbortContext(t.ctx))
					if err != nil {
						errs <- err
						return
					}
				}
			})
		}
		all.Wait()
		select {
		case err := <-errs:
			t.fail("isolation level %d: %v", level, err)
		default:
		}
		sum := 0
		for _, kv := range t.get("", clientv3.WithPrefix()).Kvs {
			value, err := strconv.Atoi(string(kv.Value))
			t.ok(err)
			sum += value
		}
		t.same(fmt.Sprintf("the sum, isolation level %d", level), sum, accounts*each)
	}
}
