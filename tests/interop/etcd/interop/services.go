package main

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// serviceChecks test the server-side lock and election services, which clients without such recipes use.
var serviceChecks = []check{
	{"lock-service", lockService},
	{"election-service", electionService},
}

func (t *test) call(ctx context.Context, method string, request []byte) ([]byte, error) {
	var answer []byte
	err := t.client.ActiveConnection().Invoke(ctx, method, &request, &answer, grpc.ForceCodec(asBytes{}))
	return answer, err
}

func lockService(t *test) {
	const lock, unlock = "/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"
	name, one, two := t.prefix+"lock", int64(t.grant(1000)), int64(t.grant(1000))
	held, err := t.call(t.ctx, lock, record(name, one))
	t.ok(err)
	key := text(held, 2)
	t.same("the pair of the lock's key", t.keys(t.get("lock/", clientv3.WithPrefix()).Kvs), key[len(t.prefix):])
	again, err := t.call(t.ctx, lock, record(name, one))
	t.ok(err)
	t.same("the key when the same lease locks again", text(again, 2), key)
	ctx, cancel := context.WithTimeout(t.ctx, 300*time.Millisecond)
	defer cancel()
	if _, err := t.call(ctx, lock, record(name, two)); err == nil {
		t.fail("two leases hold the lock")
	}
	t.within(longest/3, "that who gave up no longer waits", func() bool { return t.get("lock/", clientv3.WithPrefix()).Count == 1 })
	got := make(chan error, 1)
	go func() {
		_, err := t.call(t.ctx, lock, record(name, two))
		got <- err
	}()
	t.within(longest/3, "that the second waits", func() bool { return t.get("lock/", clientv3.WithPrefix()).Count == 2 })
	_, err = t.call(t.ctx, unlock, record(key))
	t.ok(err)
	t.ok(<-got)
	_, err = t.call(t.ctx, unlock, record(key))
	t.ok(err)
}

func electionService(t *test) {
	const service = "/v3electionpb.Election/"
	name, one, two := t.prefix+"post", int64(t.grant(1000)), int64(t.grant(1000))
	refused := func(what, method string, request []byte, want string) {
		_, err := t.call(t.ctx, service+method, request)
		t.same(what, status.Convert(err).Code().String()+" "+status.Convert(err).Message(), "Unknown "+want)
	}
	refused("a post without candidates", "Leader", record(name), "election: no leader")
	refused("to proclaim without a leader", "Proclaim", nil, `"leader" field must be provided`)
	won, err := t.call(t.ctx, service+"Campaign", record(name, one, "one"))
	t.ok(err)
	first := []byte(text(won, 2))
	t.same("the leader's name", text(first, 1), name)
	leader := func(want string) {
		answer, err := t.call(t.ctx, service+"Leader", record(name))
		t.ok(err)
		t.same("the leader's key and value", text(answer, 2, 1)+" "+text(answer, 2, 5), want)
	}
	leader(text(first, 2) + " one")
	observed, err := t.client.ActiveConnection().NewStream(t.ctx, &grpc.StreamDesc{ServerStreams: true}, service+"Observe", grpc.ForceCodec(asBytes{}))
	t.ok(err)
	request := record(name)
	t.ok(observed.SendMsg(&request))
	t.ok(observed.CloseSend())
	next := func(want string) {
		var answer []byte
		t.ok(observed.RecvMsg(&answer))
		t.same("the observed value", text(answer, 2, 5), want)
	}
	next("one")
	_, err = t.call(t.ctx, service+"Proclaim", record(first, "one, still"))
	t.ok(err)
	next("one, still")
	elected := make(chan []byte, 1)
	go func() {
		answer, _ := t.call(t.ctx, service+"Campaign", record(name, two, "two"))
		elected <- answer
	}()
	t.within(longest/3, "a second candidate", func() bool { return t.get("post/", clientv3.WithPrefix()).Count == 2 })
	_, err = t.call(t.ctx, service+"Resign", record(first))
	t.ok(err)
	second := text(<-elected, 2)
	next("two")
	leader(text([]byte(second), 2) + " two")
	refused("to proclaim after resigning", "Proclaim", record(first, "one"), "election: not leader")
	_, err = t.call(t.ctx, service+"Resign", record(first))
	t.ok(err)
}

// The client has no messages for the lock and election services, and the server's packages would bring all of
// etcd along. So these few are written by hand.

// record writes a message whose fields are numbered from 1 on: text, other records or numbers.
func record(fields ...any) []byte {
	var out []byte
	for i, field := range fields {
		number := protowire.Number(i + 1)
		switch value := field.(type) {
		case string:
			out = protowire.AppendString(protowire.AppendTag(out, number, protowire.BytesType), value)
		case []byte:
			out = protowire.AppendBytes(protowire.AppendTag(out, number, protowire.BytesType), value)
		case int64:
			out = protowire.AppendVarint(protowire.AppendTag(out, number, protowire.VarintType), uint64(value))
		}
	}
	return out
}

// text reads a field of a message, by its number and those of the messages around it.
func text(message []byte, path ...protowire.Number) string {
	for _, wanted := range path {
		rest := message
		message = nil
		for len(rest) > 0 {
			number, kind, size := protowire.ConsumeTag(rest)
			if size < 0 {
				return ""
			}
			rest = rest[size:]
			if number == wanted && kind == protowire.BytesType {
				message, _ = protowire.ConsumeBytes(rest)
			}
			if size = protowire.ConsumeFieldValue(number, kind, rest); size < 0 {
				return ""
			}
			rest = rest[size:]
		}
	}
	return string(message)
}

// asBytes is a codec that passes messages through unchanged.
type asBytes struct{}

func (asBytes) Name() string { return "proto" }

func (asBytes) Marshal(message any) ([]byte, error) { return *message.(*[]byte), nil }

func (asBytes) Unmarshal(data []byte, message any) error {
	to, ok := message.(*[]byte)
	if !ok {
		return fmt.Errorf("an answer for a %T", message)
	}
	*to = append([]byte(nil), data...)
	return nil
}
