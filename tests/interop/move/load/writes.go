package load

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	plainPrefix   = Prefix + "plain/"
	counterPrefix = Prefix + "counter/"
	rangePrefix   = Prefix + "range/"

	plainKeys = 2000
	counters  = 16
)

type outcome string

const (
	done    outcome = "acknowledged"
	notDone outcome = "not done"
	unknown outcome = "unknown"
)

// A write is one request that may make a revision. Its token is unique, and leads from the events back to it: values begin with
// it, and keys that are deleted as a range contain it.
type write struct {
	token    string
	keys     []string // The keys that it puts, or deletes as a range, in order.
	side     *side
	outcome  outcome
	revision int64
	err      error
}

// A read is the answer to a linearizable read of one key.
type read struct {
	key                string
	side               *side
	revision, modified int64
}

// fenceErrors are those by which etcd turns clients away while quorate leads.
var fenceErrors = []error{rpctypes.ErrCorrupt, rpctypes.ErrUserEmpty, rpctypes.ErrPermissionDenied}

// refusals are the other errors that promise that nothing has happened.
var refusals = []error{rpctypes.ErrNoLeader, rpctypes.ErrLeaseNotFound, rpctypes.ErrTooManyRequests, rpctypes.ErrInvalidAuthToken}

func isAny(err error, known []error) bool {
	for _, one := range known {
		if errors.Is(rpctypes.Error(err), one) {
			return true
		}
	}
	return false
}

// failed counts an error, and says what it means for a write.
func (l *Load) failed(at *side, err error) outcome {
	if l.living.Err() != nil {
		return unknown
	}
	// What follows the third colon names addresses, and would make each error a kind of its own.
	parts := strings.SplitN(rpctypes.ErrorDesc(err), ":", 4)
	l.mutex.Lock()
	l.failures[at.name+": "+strings.Join(parts[:min(len(parts), 2)], ":")]++
	l.mutex.Unlock()
	fenced := isAny(err, fenceErrors)
	if at != l.etcd && (fenced || status.Code(err) == codes.Unimplemented) {
		l.violate("a client on quorate got an error that it cannot expect", "%v", err)
	}
	if fenced || isAny(err, refusals) {
		return notDone
	}
	return unknown
}

func (l *Load) token() string { return "w" + strconv.FormatInt(l.tokens.Add(1), 36) }

func value(token string, number int64) string {
	return fmt.Sprintf("%s|%d|%s", token, number, strings.Repeat("x", 100))
}

// parse is the inverse of value. It returns no token for the values of others.
func parse(value []byte) (token string, number int64) {
	parts := strings.SplitN(string(value[:min(len(value), 40)]), "|", 3)
	if len(parts) < 3 {
		return "", 0
	}
	number, _ = strconv.ParseInt(parts[1], 10, 64)
	return parts[0], number
}

// A sender sends a write. It returns the revision of the answer, and whether the write's conditions held.
type sender func(context.Context, *clientv3.Client) (revision int64, succeeded bool, err error)

// send sends a write once and records its outcome.
func (l *Load) send(at *side, token string, keys []string, sender sender) write {
	ctx, cancel := l.request()
	defer cancel()
	floor := l.newest.Load()
	revision, succeeded, err := sender(ctx, at.any())
	w := write{token: token, keys: keys, side: at, outcome: done, revision: revision, err: err}
	switch {
	case err != nil:
		w.outcome = l.failed(at, err)
	case revision < floor || succeeded && revision == floor:
		l.violate("a revision went backwards", "%s on %s got %d after %d had been seen", token, at.name, revision, floor)
	}
	if err == nil && !succeeded {
		w.outcome = notDone
	}
	l.observe(revision)
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.writes = append(l.writes, w)
	if w.outcome == done && at == l.quorate {
		l.acknowledged = append(l.acknowledged, time.Now())
	}
	return w
}

func transaction(conditions []clientv3.Cmp, ops ...clientv3.Op) sender {
	return func(ctx context.Context, client *clientv3.Client) (int64, bool, error) {
		answer, err := client.Txn(ctx).If(conditions...).Then(ops...).Commit()
		if err != nil {
			return 0, false, err
		}
		return answer.Header.Revision, answer.Succeeded, nil
	}
}

func puts(token string, keys []string, options ...clientv3.OpOption) []clientv3.Op {
	var ops []clientv3.Op
	for _, key := range keys {
		ops = append(ops, clientv3.OpPut(key, value(token, 0), options...))
	}
	return ops
}

func (l *Load) startWriters(at *side, rate int) {
	workers := min(max(rate/24, 4), 128)
	l.repeat(time.Duration(workers)*time.Second/time.Duration(max(rate, 1)), workers, func() {
		switch draw := rand.IntN(100); {
		case draw < 75:
			l.putOne(at)
		case draw < 85:
			l.putSeveral(at)
		case draw < 95:
			l.increment(at)
		default:
			l.deleteRange(at)
		}
	})
}

func plainKey(number int) string { return fmt.Sprintf("%s%04d", plainPrefix, number%plainKeys) }

func (l *Load) putOne(at *side) {
	token, key := l.token(), plainKey(rand.IntN(plainKeys))
	l.send(at, token, []string{key}, func(ctx context.Context, client *clientv3.Client) (int64, bool, error) {
		answer, err := client.Put(ctx, key, value(token, 0))
		if err != nil {
			return 0, false, err
		}
		return answer.Header.Revision, true, nil
	})
}

// putSeveral puts keys out of order, with the deletion of another key between them.
func (l *Load) putSeveral(at *side) {
	token, first := l.token(), rand.IntN(plainKeys)
	keys := []string{plainKey(first + 700), plainKey(first), plainKey(first + 300)}
	ops := puts(token, keys)
	l.send(at, token, keys, transaction(nil, ops[0], clientv3.OpDelete(plainKey(first+1)), ops[1], ops[2]))
}

// increment raises a counter by compare-and-swap.
func (l *Load) increment(at *side) {
	key := fmt.Sprint(counterPrefix, rand.IntN(counters))
	modified, number, ok := l.get(at, key)
	if !ok {
		return
	}
	token, unchanged := l.token(), clientv3.Compare(clientv3.ModRevision(key), "=", modified)
	l.send(at, token, []string{key}, transaction([]clientv3.Cmp{unchanged}, clientv3.OpPut(key, value(token, number+1))))
}

// deleteRange makes some keys and deletes them by their prefix.
func (l *Load) deleteRange(at *side) {
	making, deleting := l.token(), l.token()
	prefix := rangePrefix + deleting + "/"
	keys := []string{prefix + "a", prefix + "b", prefix + "c", prefix + "d"}
	if l.send(at, making, keys, transaction(nil, puts(making, keys)...)).outcome != done {
		return
	}
	l.send(at, deleting, keys, func(ctx context.Context, client *clientv3.Client) (int64, bool, error) {
		answer, err := client.Delete(ctx, prefix, clientv3.WithPrefix())
		if err != nil {
			return 0, false, err
		}
		if answer.Deleted != int64(len(keys)) {
			l.violate("a deletion has a wrong count", "%s on %s: %d", prefix, at.name, answer.Deleted)
		}
		return answer.Header.Revision, true, nil
	})
}

func (l *Load) readOne(at *side) { l.get(at, plainKey(rand.IntN(plainKeys))) }

// get reads a key linearizably.
func (l *Load) get(at *side, key string) (modified, number int64, ok bool) {
	ctx, cancel := l.request()
	defer cancel()
	floor := l.newest.Load()
	answer, err := at.any().Get(ctx, key)
	if err != nil {
		l.failed(at, err)
		return 0, 0, false
	}
	revision := answer.Header.Revision
	if revision < floor {
		l.violate("a linearizable read on "+at.name+" was stale", "it got revision %d after %d had been seen", revision, floor)
	}
	l.observe(revision)
	if len(answer.Kvs) > 0 {
		modified = answer.Kvs[0].ModRevision
		_, number = parse(answer.Kvs[0].Value)
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.reads = append(l.reads, read{key, at, revision, modified})
	return modified, number, true
}
