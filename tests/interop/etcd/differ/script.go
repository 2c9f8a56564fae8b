package main

import (
	"bytes"
	"fmt"
	"math"
	"math/rand"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// kinds lists the kinds of operations with their relative weights. Quiet ones need all events to have
// arrived. Several kinds may share the name that --skip uses.
var kinds = []struct {
	name   string
	weight int
	quiet  bool
	draw   func(*script) operation
}{
	{"put", 3000, false, (*script).put},
	{"range", 2500, false, (*script).rangeKeys},
	{"rangestream", 300, false, (*script).rangeStream},
	{"delete", 1200, false, (*script).deleteRange},
	{"txn", 2500, false, (*script).txn},
	{"compact", 40, true, (*script).compact},
	{"hash", 10, false, (*script).hash},
	{"lease", 60, false, (*script).grant},
	{"lease", 5, false, (*script).grantShort},
	{"lease", 50, false, (*script).revoke},
	{"lease", 50, false, (*script).timeToLive},
	{"lease", 20, false, (*script).keepAlive},
	{"lease", 20, false, (*script).leases},
	{"watch", 150, false, (*script).watch},
	{"watch", 30, false, (*script).cancelBusy},
	{"watch", 40, true, (*script).cancelQuiet},
	{"watch", 10, true, (*script).progress},
	{"lock", 40, false, (*script).lock},
	{"election", 40, false, (*script).campaign},
	{"election", 40, false, (*script).leader},
}

const kindNames = "put, range, rangestream, delete, txn, compact, hash, lease, watch, lock, election"

// without returns the weight of each kind, with 0 for the named ones.
func without(names string) ([]int, error) {
	skipped := strings.FieldsFunc(names, func(r rune) bool { return r == ',' })
	for _, name := range skipped {
		if !slices.Contains(strings.Split(kindNames, ", "), name) {
			return nil, fmt.Errorf("--skip %s: there are %s", name, kindNames)
		}
	}
	weights := make([]int, len(kinds))
	for i, kind := range kinds {
		if !slices.Contains(skipped, kind.name) {
			weights[i] = kind.weight
		}
	}
	return weights, nil
}

// script generates operations. They depend on the seed and on the revisions that the left server
// returned, so that requests can name relevant revisions.
type script struct {
	rng     *rand.Rand
	weights []int
	total   int

	now       int64 // the current revision
	compacted int64 // the newest revision that was compacted to
	// Revisions in which a key may have been deleted and put again.
	replaced map[int64]bool

	held     map[int64]int64 // the seconds that each lease was granted for
	watchers []*watcher
	spoilt   [streams]map[int64]bool // ids of watchers that are not to be used again
}

func newScript(seed int64, weights []int) *script {
	s := &script{rng: rand.New(rand.NewSource(seed)), weights: weights, compacted: -1, replaced: map[int64]bool{}, held: map[int64]int64{}}
	for _, weight := range weights {
		s.total += weight
	}
	return s
}

// kind draws the kind of the next operation, as an index into `kinds`.
func (s *script) kind() int {
	at, kind := s.rng.Intn(s.total), 0
	for at >= s.weights[kind] {
		at -= s.weights[kind]
		kind++
	}
	return kind
}

// learn records the values of a response that later requests refer to.
func (s *script) learn(op operation, a answer) {
	if a.err != nil {
		return
	}
	if m, ok := a.message.(interface{ GetHeader() *pb.ResponseHeader }); ok {
		s.now = max(s.now, m.GetHeader().GetRevision())
	}
	switch r := op.request.(type) {
	case *pb.CompactionRequest:
		s.compacted = r.Revision
	case *pb.TxnRequest:
		if deletesToTheEnd(r) {
			s.replaced[s.now] = true
		}
	case *pb.LeaseGrantRequest:
		if m := a.message.(*pb.LeaseGrantResponse); m.ID != shortLived {
			s.held[m.ID] = m.TTL
		}
	case *pb.LeaseRevokeRequest:
		delete(s.held, r.ID)
	}
	if op.done != nil {
		op.done(a.message)
	}
}

// chance returns true with probability perMille/1000.
func (s *script) chance(perMille int) bool { return s.rng.Intn(1000) < perMille }

func pick[T any](s *script, from ...T) T { return from[s.rng.Intn(len(from))] }

// key draws one of 39 keys of one to three letters, seldom an odd one.
func (s *script) key() []byte {
	if s.chance(25) {
		return pick(s, []byte{}, []byte{0}, []byte{0, 0}, []byte("a\x00"), []byte("a\xff"), []byte{0xff}, []byte{0xff, 0xff},
			[]byte("ab\x00c"), []byte("\xc3\xa4"), bytes.Repeat([]byte("a"), 300))
	}
	key := make([]byte, pick(s, 1, 2, 2, 3, 3, 3))
	for i := range key {
		key[i] = pick(s, byte('a'), 'b', 'c')
	}
	return key
}

// end draws the end of a range that begins at key, now and then one that lies before it.
func (s *script) end(key []byte) []byte {
	switch dice := s.rng.Intn(20); {
	case dice < 9:
		return nil
	case dice < 13:
		return prefixEnd(key)
	case dice < 15:
		return []byte{0}
	case dice < 18:
		return s.key()
	case dice < 19:
		return append(bytes.Clone(key), 0)
	default:
		return pick(s, key, []byte{0, 0}, []byte{0xff}, []byte{})
	}
}

func prefixEnd(key []byte) []byte {
	end := bytes.Clone(key)
	for i := len(end) - 1; i >= 0; i-- {
		if end[i] < 0xff {
			end[i]++
			return end[:i+1]
		}
	}
	return []byte{0}
}

// value draws short values that are often equal, some long ones, and rarely an oversized one.
func (s *script) value() []byte {
	switch dice := s.rng.Intn(10000); {
	case dice < 7500:
		return pick(s, nil, []byte("x"), []byte("y"), []byte("some"), []byte{0}, []byte{0xff, 0})
	case dice < 9500:
		value := make([]byte, 1+s.rng.Intn(12))
		s.rng.Read(value)
		return value
	case dice < 9990:
		return bytes.Repeat([]byte("long "), s.rng.Intn(400))
	case dice < 9998:
		return bytes.Repeat([]byte("longer "), s.rng.Intn(20000))
	default:
		return make([]byte, pick(s, 1572864, 1572900, 2200000))
	}
}

// revision draws 0, which means the current one, or another that matters.
func (s *script) revision() int64 {
	switch dice := s.rng.Intn(20); {
	case dice < 13:
		return 0
	case dice < 17:
		return s.now - int64(s.rng.Intn(60))
	case dice < 18:
		return s.compacted + pick(s, int64(-1), 0, 0, 1)
	default:
		return pick(s, s.now+1, s.now+100, s.now, -1, 1, 2, math.MinInt64, math.MaxInt64)
	}
}

// bound draws a limit for revisions: mostly none.
func (s *script) bound() int64 {
	if s.chance(920) {
		return 0
	}
	return pick(s, s.now, s.now-int64(s.rng.Intn(100)), s.now-int64(s.rng.Intn(100)), s.now+1, -1, 1, math.MinInt64, math.MaxInt64)
}

// strange occasionally adds an unknown field to a request. Servers must ignore it.
func strange[M proto.Message](s *script, message M) M {
	if s.chance(10) {
		unknown := protowire.AppendTag(nil, 999, protowire.BytesType)
		message.ProtoReflect().SetUnknown(protowire.AppendString(unknown, "unknown"))
	}
	return message
}
