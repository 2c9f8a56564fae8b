package load

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
)

// A fate is what a client plans for a lease.
type fate string

const (
	kept      fate = "kept"
	revoked   fate = "revoked"
	abandoned fate = "abandoned"
)

const lostLease = "a lease that was kept alive has ended"

type lease struct {
	id    clientv3.LeaseID
	fate  fate
	ttl   int64
	asked time.Time // Before the grant was sent.
	keys  []string
	// ended is the revision in the answer to its revocation.
	ended atomic.Int64
}

// grant makes a lease with two keys. It returns nil if no lease was granted.
func (l *Load) grant(at *side, fate fate, ttl int64) *lease {
	ctx, cancel := l.request()
	defer cancel()
	asked := time.Now()
	answer, err := at.any().Grant(ctx, ttl)
	if err != nil {
		l.failed(at, err)
		return nil
	}
	token := l.token()
	prefix := fmt.Sprintf("%s%s/%s/", Prefix, fate, token)
	granted := &lease{id: answer.ID, fate: fate, ttl: ttl, asked: asked, keys: []string{prefix + "b", prefix + "a"}}
	written := l.send(at, token, granted.keys, transaction(nil, puts(token, granted.keys, clientv3.WithLease(answer.ID))...))
	if errors.Is(written.err, rpctypes.ErrLeaseNotFound) && time.Since(asked) < time.Duration(ttl)*time.Second {
		l.violate("a new lease was not found", "%x on %s", answer.ID, at.name)
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.leases = append(l.leases, granted)
	return granted
}

func (l *Load) startLeases() {
	// New leases that are kept alive come all the time, so that some are granted in each phase.
	l.repeat(2*time.Second, 1, func() {
		if lease := l.grant(l.quorate, kept, l.KeptTTL); lease != nil {
			go l.keep(lease)
		}
	})
	// A light load has fewer of the others, too.
	interval := max(250*time.Millisecond, 100*time.Second/time.Duration(l.Rate))
	l.repeat(interval, 1, func() { l.grant(l.quorate, abandoned, l.AbandonedTTL) })
	l.repeat(2*interval, 3, func() {
		if lease := l.grant(l.quorate, revoked, l.KeptTTL); lease != nil {
			pause(l.working, 300*time.Millisecond)
			lease.ended.Store(l.revoke(lease.id))
		}
	})
}

// revoke tries until the lease is gone. It returns the revision of the answer, or 0 if there was none.
func (l *Load) revoke(id clientv3.LeaseID) int64 {
	for range 20 {
		ctx, cancel := l.request()
		answer, err := l.quorate.any().Revoke(ctx, id)
		cancel()
		if err == nil {
			l.observe(answer.Header.Revision)
			return answer.Header.Revision
		}
		if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			break
		}
		l.failed(l.quorate, err)
		if !pause(l.living, 200*time.Millisecond) {
			break
		}
	}
	return 0
}

// keep renews a lease through quorate at a third of its time, and sooner after a failure.
func (l *Load) keep(lease *lease) {
	for wait := time.Duration(0); pause(l.living, wait); {
		ctx, cancel := context.WithTimeout(l.living, 2*time.Second)
		_, err := l.quorate.any().KeepAliveOnce(ctx, lease.id)
		cancel()
		switch {
		case err == nil:
			l.count("renewals")
			wait = time.Duration(lease.ttl) * time.Second / 3
		case errors.Is(err, rpctypes.ErrLeaseNotFound):
			l.violate(lostLease, "%x was not found at a renewal, %v after its grant", lease.id, time.Since(lease.asked))
			return
		default:
			l.failed(l.quorate, err)
			wait = 100 * time.Millisecond
		}
	}
}

// renewOnEtcd keeps the first leases alive until the clients on quorate take them over.
func (l *Load) renewOnEtcd() {
	l.mutex.Lock()
	joined, leases := l.quorate != nil, slices.Clone(l.leases)
	l.mutex.Unlock()
	for _, lease := range leases {
		if !joined && lease.fate == kept {
			ctx, cancel := l.request()
			l.etcd.any().KeepAliveOnce(ctx, lease.id)
			cancel()
		}
	}
}

// A locker takes a lock for a session. It returns the lock's key, and a function that releases it.
type locker func(context.Context, *concurrency.Session, string) (key string, unlock func(context.Context) error, err error)

func byMutex(ctx context.Context, session *concurrency.Session, name string) (string, func(context.Context) error, error) {
	mutex := concurrency.NewMutex(session, name)
	err := mutex.Lock(ctx)
	return mutex.Key(), mutex.Unlock, err
}

// byService calls the lock service. Its messages are part of etcd's server module, which is a heavy dependency. Messages of the
// client that have the same fields on the wire stand in for them.
func byService(ctx context.Context, session *concurrency.Session, name string) (string, func(context.Context) error, error) {
	connection := session.Client().ActiveConnection()
	request := &mvccpb.KeyValue{Key: []byte(name), CreateRevision: int64(session.Lease())}
	var answer etcdserverpb.AuthenticateResponse
	err := connection.Invoke(ctx, "/v3lockpb.Lock/Lock", request, &answer, grpc.WaitForReady(true))
	unlock := func(ctx context.Context) error {
		request, header := &mvccpb.KeyValue{Key: []byte(answer.Token)}, &etcdserverpb.AuthDisableResponse{}
		return connection.Invoke(ctx, "/v3lockpb.Lock/Unlock", request, header, grpc.WaitForReady(true))
	}
	return answer.Token, unlock, err
}

// startLocks has both kinds of client compete for each lock.
func (l *Load) startLocks() {
	for number := range 2 {
		name, holders := fmt.Sprint(Prefix, "lock/", number), new(atomic.Int32)
		l.repeat(200*time.Millisecond, 2, func() { l.compete(name, holders, "locks by Mutex", byMutex) })
		l.repeat(200*time.Millisecond, 1, func() { l.compete(name, holders, "locks by the service", byService) })
	}
}

// compete takes a lock again and again. After an error it gives up its session: a request whose outcome is unknown might
// otherwise release the lock later, when the session holds it again.
func (l *Load) compete(name string, holders *atomic.Int32, kind string, lock locker) {
	client := l.quorate.any()
	ctx, cancel := l.request()
	defer cancel()
	granted, err := client.Grant(ctx, l.KeptTTL)
	if err != nil {
		l.failed(l.quorate, err)
		return
	}
	defer l.revoke(granted.ID)
	session, err := concurrency.NewSession(client, concurrency.WithLease(granted.ID))
	if err != nil {
		l.failed(l.quorate, err)
		return
	}
	defer session.Orphan()
	for err == nil && pause(l.working, 100*time.Second/time.Duration(l.Rate)) {
		if err = l.hold(session, name, holders, lock); err == nil {
			l.count(kind)
		}
	}
	if errors.Is(err, concurrency.ErrSessionExpired) || errors.Is(rpctypes.Error(err), rpctypes.ErrLeaseNotFound) {
		l.violate(lostLease, "%x, the session of a lock: %v", granted.ID, err)
	} else if err != nil {
		l.failed(l.quorate, err)
	}
}

func (l *Load) hold(session *concurrency.Session, name string, holders *atomic.Int32, lock locker) error {
	ctx, cancel := l.request()
	defer cancel()
	key, unlock, err := lock(ctx, session, name)
	if err != nil {
		return err
	}
	if holders.Add(1) > 1 {
		l.violate("two clients held a lock", "%s came second", key)
	}
	token, keys := l.token(), []string{name + "-guarded"}
	held := clientv3.Compare(clientv3.CreateRevision(key), ">", 0)
	guarded := l.send(l.quorate, token, keys, transaction([]clientv3.Cmp{held}, puts(token, keys)...))
	if guarded.outcome == notDone && guarded.err == nil {
		l.violate("the key of a held lock was gone", "%s at revision %d", key, guarded.revision)
	}
	holders.Add(-1)
	ctx, cancel = l.request()
	defer cancel()
	return unlock(ctx)
}
