package main

import (
	"bytes"
	"fmt"
	"os"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
)

type differ struct {
	sides  [2]*side
	script *script

	seed int64
	ops  int
	aged int
	skip string
	most int
	bend int
	show int

	watching    bool // watches are enabled
	sinceEvents int  // operations since events were compared

	step    int
	answers int
	events  int
	found   int
	// How often each kind of operation had which outcome.
	outcomes map[string]int
}

// next draws an operation, sends it to both and compares the answers.
func (d *differ) next() {
	kind := kinds[d.script.kind()]
	// An aged state keeps its deleted keys for the first half of the run.
	for kind.name == "compact" && d.aged > 0 && d.step < d.ops/2 {
		kind = kinds[d.script.kind()]
	}
	if d.sinceEvents++; d.watching && (kind.quiet || d.sinceEvents >= batch) {
		d.settleEvents()
		d.sinceEvents = 0
	}
	d.run(kind.draw(d.script))
}

func (d *differ) run(op operation) {
	pair := d.both(op.call)
	if d.step == d.show {
		fmt.Printf("differ: operation %d: %s %s\n  %s\n  %s\n", d.step, op.kind, text(op.request), pair[0], pair[1])
	}
	d.compare(op.kind, op.request, pair)
	d.script.learn(op, pair[0])
}

// compare counts a pair of responses and reports any difference.
func (d *differ) compare(what string, request proto.Message, pair [2]answer) {
	d.answers++
	if d.answers == d.bend {
		pair[1] = bent(pair[1], d.seed)
	}
	for i, a := range pair {
		// A transport error or timeout ends the run, even if both sides have it.
		said, isAnswer := status.FromError(a.err)
		if !isAnswer || said.Code() == codes.Unavailable || said.Code() == codes.DeadlineExceeded {
			fmt.Printf("differ: FAILED, seed %d, operation %d: %s: %v\n  request: %s %s\n",
				d.seed, d.step, d.sides[i].address, a.err, what, text(request))
			os.Exit(1)
		}
		if a.err == nil {
			settle(request, a.message)
			d.sides[i].settleLease(request, a.message)
		}
	}
	sameSecond(pair)
	kind, _, _ := strings.Cut(what, " of ")
	d.outcomes[kind+": "+outcome(pair[0])]++
	if where := difference(pair[0], pair[1]); where != "" {
		d.report(what, text(request), where, [2]string{pair[0].String(), pair[1].String()})
	}
}

// outcome summarizes a response for the statistics.
func outcome(a answer) string {
	if a.err != nil {
		return errorText(a.err)
	}
	switch m := a.message.(type) {
	case *pb.TxnResponse:
		if !m.Succeeded {
			return "ok, else branch"
		}
	case *pb.WatchResponse:
		switch {
		case m.CancelReason != "":
			return "refused, " + m.CancelReason
		case m.Created:
			return "created"
		case m.CompactRevision != 0:
			return "ended by a compaction"
		case m.Canceled:
			return "cancelled"
		case m.WatchId == -1:
			return "progress"
		case len(m.Events) == 0:
			return "nothing"
		}
	}
	return "ok"
}

// difference names the first field in which two responses differ, or is empty.
func difference(left, right answer) string {
	if left.err != nil || right.err != nil {
		l, r := left.String(), right.String()
		if left.err != nil && right.err != nil && l == r {
			return ""
		}
		return "the error"
	}
	if proto.Equal(left.message, right.message) {
		return ""
	}
	l, r := lines("", left.message.ProtoReflect(), nil), lines("", right.message.ProtoReflect(), nil)
	for i := 0; i < len(l) || i < len(r); i++ {
		a, b := "nothing", "nothing"
		if i < len(l) {
			a = l[i]
		}
		if i < len(r) {
			b = r[i]
		}
		if a == b {
			continue
		}
		// A field that only one side has shifts all later lines.
		switch {
		case i < len(l) && !named(r, a):
			b = "nothing"
		case i < len(r) && !named(l, b):
			a = "nothing"
		}
		return short(a) + " / " + short(b)
	}
	return "something that has no name"
}

// settle normalizes the parts of a response that are server-specific or unspecified:
// the ids and the term in headers (only their presence is compared), and the order of pairs
// with equal sort values.
func settle(request, message proto.Message) {
	if m, ok := message.(interface{ GetHeader() *pb.ResponseHeader }); ok {
		settleHeader(m.GetHeader())
	}
	switch m := message.(type) {
	case *pb.RangeResponse:
		if r, ok := request.(*pb.RangeRequest); ok {
			settleTies(r, m)
		}
	case *pb.TxnResponse:
		if r, ok := request.(*pb.TxnRequest); ok {
			settleTxn(r, m)
		}
	case *v3electionpb.CampaignResponse:
		if m.Header.GetRevision() > m.Leader.GetRev() {
			m.Header.Revision = m.Leader.GetRev() // `known` says why.
		}
	}
}

func settleHeader(h *pb.ResponseHeader) {
	if h == nil {
		return
	}
	for _, number := range []*uint64{&h.ClusterId, &h.MemberId, &h.RaftTerm} {
		*number = min(*number, 1)
	}
}

func settleTxn(request *pb.TxnRequest, m *pb.TxnResponse) {
	ops := request.Failure
	if m.Succeeded {
		ops = request.Success
	}
	for i, r := range m.Responses {
		if i >= len(ops) {
			break
		}
		switch r := r.Response.(type) {
		case *pb.ResponseOp_ResponseRange:
			settle(ops[i].GetRequestRange(), r.ResponseRange)
		case *pb.ResponseOp_ResponsePut:
			settle(nil, r.ResponsePut)
		case *pb.ResponseOp_ResponseDeleteRange:
			settle(nil, r.ResponseDeleteRange)
		case *pb.ResponseOp_ResponseTxn:
			settle(ops[i].GetRequestTxn(), r.ResponseTxn)
		}
	}
}

// settleTies orders pairs with equal sort values by key.
// If a limit truncated the response, the last group may lack any of its members, so only its
// sort value is compared.
func settleTies(request *pb.RangeRequest, m *pb.RangeResponse) {
	if request == nil || request.SortTarget == pb.RangeRequest_KEY || len(m.Kvs) == 0 {
		return
	}
	if request.SortTarget == pb.RangeRequest_VALUE && request.KeysOnly {
		// The response omits the sort values, so all pairs count as one group.
		if m.More {
			m.Kvs = make([]*mvccpb.KeyValue, len(m.Kvs))
			for i := range m.Kvs {
				m.Kvs[i] = &mvccpb.KeyValue{}
			}
		}
		sortByKey(m.Kvs)
		return
	}
	for from := 0; from < len(m.Kvs); {
		to := from + 1
		for to < len(m.Kvs) && tied(request.SortTarget, m.Kvs[from], m.Kvs[to]) {
			to++
		}
		if to == len(m.Kvs) && m.More {
			for i := from; i < to; i++ {
				m.Kvs[i] = sortedBy(request.SortTarget, m.Kvs[i])
			}
		}
		sortByKey(m.Kvs[from:to])
		from = to
	}
}

func sortByKey(kvs []*mvccpb.KeyValue) {
	slices.SortStableFunc(kvs, func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.GetKey(), b.GetKey()) })
}

func tied(target pb.RangeRequest_SortTarget, a, b *mvccpb.KeyValue) bool {
	x, y := sortedBy(target, a), sortedBy(target, b)
	return x.Version == y.Version && x.CreateRevision == y.CreateRevision && x.ModRevision == y.ModRevision &&
		bytes.Equal(x.Value, y.Value)
}

// sortedBy reduces a pair to its sort value.
func sortedBy(target pb.RangeRequest_SortTarget, kv *mvccpb.KeyValue) *mvccpb.KeyValue {
	switch target {
	case pb.RangeRequest_VERSION:
		return &mvccpb.KeyValue{Version: kv.GetVersion()}
	case pb.RangeRequest_CREATE:
		return &mvccpb.KeyValue{CreateRevision: kv.GetCreateRevision()}
	case pb.RangeRequest_MOD:
		return &mvccpb.KeyValue{ModRevision: kv.GetModRevision()}
	default:
		return &mvccpb.KeyValue{Value: kv.GetValue()}
	}
}
