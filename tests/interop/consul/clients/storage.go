package main

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
)

// transactionMax is how many operations Vault puts into one transaction.
const transactionMax = 64

// stores makes the calls of Vault's storage.
func stores(w *world) error {
	kv, path := w.client.KV(), w.scope+"/"
	self, err := w.client.Agent().Self()
	if err != nil {
		return err
	}
	if address, ok := self["Member"]["Addr"].(string); !ok || address == "" {
		return fmt.Errorf("it does not learn its own address: %v", self["Member"])
	}
	var ops api.KVTxnOps
	for n := range transactionMax {
		ops = append(ops, &api.KVTxnOp{Verb: api.KVSet, Key: fmt.Sprintf("%sleases/%02d", path, n), Value: []byte{byte(n)}})
	}
	if err := transact(kv, ops); err != nil {
		return err
	}
	for _, op := range ops[1:] {
		op.Verb, op.Value = api.KVDelete, nil
	}
	ops = append(ops[1:], &api.KVTxnOp{Verb: api.KVSet, Key: path + "core/seal", Value: []byte("sealed")})
	if err := transact(kv, ops); err != nil {
		return err
	}
	if folders, _, err := kv.Keys(path, "/", nil); err != nil || strings.Join(folders, " ") != path+"core/ "+path+"leases/" {
		return fmt.Errorf("the folders are %q: %v", folders, err)
	}
	if left, _, err := kv.Keys(path+"leases/", "/", nil); err != nil || strings.Join(left, " ") != path+"leases/00" {
		return fmt.Errorf("the keys left are %q: %v", left, err)
	}
	if err := first(comparesAndSets(kv, path+"core/seal"), refusesLarge(kv, path+"large")); err != nil {
		return err
	}
	// One failed operation rolls back the transaction.
	wrong := api.KVTxnOps{
		{Verb: api.KVSet, Key: path + "half", Value: []byte("done")},
		{Verb: api.KVCheckIndex, Key: path + "leases/00", Index: 1},
	}
	if err := transact(kv, wrong); err == nil {
		return errors.New("a transaction with a wrong index was done")
	}
	if half, _, err := kv.Get(path+"half", nil); err != nil || half != nil {
		return fmt.Errorf("half of a transaction was done: %v, %v", half, err)
	}
	_, err = kv.DeleteTree(path, nil)
	return err
}

func transact(kv *api.KV, ops api.KVTxnOps) error {
	ok, answer, _, err := kv.Txn(ops, nil)
	if err != nil {
		return err
	}
	if !ok || len(answer.Errors) > 0 {
		return fmt.Errorf("the transaction was refused: %v", answer.Errors[0].What)
	}
	return nil
}

func comparesAndSets(kv *api.KV, key string) error {
	old, _, err := kv.Get(key, &api.QueryOptions{RequireConsistent: true})
	if err != nil || old == nil {
		return fmt.Errorf("%s is not there: %v", key, err)
	}
	next := &api.KVPair{Key: key, Value: []byte("open"), ModifyIndex: old.ModifyIndex}
	for _, expected := range []bool{true, false} {
		if done, _, err := kv.CAS(next, nil); err != nil || done != expected {
			return fmt.Errorf("compared and set: %v, not %v: %v", done, expected, err)
		}
	}
	return nil
}

// refusesLarge checks the error text by which Vault recognizes an oversized value.
func refusesLarge(kv *api.KV, key string) error {
	large := bytes.Repeat([]byte("x"), 600<<10)
	_, err := kv.Put(&api.KVPair{Key: key, Value: large}, nil)
	if err == nil || !strings.Contains(err.Error(), "too large") {
		return fmt.Errorf("a large value: %v", err)
	}
	err = transact(kv, api.KVTxnOps{{Verb: api.KVSet, Key: key, Value: large}})
	if err == nil || !strings.Contains(err.Error(), "too large") {
		return fmt.Errorf("a large value in a transaction: %v", err)
	}
	return nil
}

// lock creates the leader lock of one Vault server.
func (w *world) lock(client *api.Client, value string) (*api.Lock, error) {
	return client.LockOpts(&api.LockOptions{
		Key: w.scope + "/core/lock", Value: []byte(value), SessionName: "Vault Lock", MonitorRetries: 5,
		SessionTTL: api.DefaultLockSessionTTL, LockWaitTime: api.DefaultLockWaitTime,
	})
}

// locks passes leadership between two Vault servers that use different Consul servers.
func locks(w *world) error {
	other := connect(w.hosts[len(w.hosts)-1])
	one, err := w.lock(w.client, "one")
	if err != nil {
		return err
	}
	two, err := w.lock(other, "two")
	if err != nil {
		return err
	}
	lost, err := one.Lock(nil)
	if err != nil {
		return err
	}
	held, _, err := other.KV().Get(w.scope+"/core/lock", nil)
	if err != nil || string(held.Value) != "one" || held.Session == "" {
		return fmt.Errorf("the lock is %v: %v", held, err)
	}
	leads := make(chan error, 1)
	go func() {
		_, err := two.Lock(nil)
		leads <- err
	}()
	select {
	case err := <-leads:
		return fmt.Errorf("two of them lead: %v", err)
	case <-time.After(time.Second):
	}
	// Writes guarded by the leader's session fail once the session ends.
	guarded := api.KVTxnOps{
		{Verb: api.KVCheckSession, Key: held.Key, Session: held.Session},
		{Verb: api.KVSet, Key: w.scope + "/guarded", Value: []byte("one")},
	}
	if err := transact(w.client.KV(), guarded); err != nil {
		return err
	}
	if _, err := w.client.Session().Destroy(held.Session, nil); err != nil {
		return err
	}
	select {
	case <-lost:
	case <-time.After(patience):
		return errors.New("the leader does not hear that its session is gone")
	}
	if err := transact(w.client.KV(), guarded); err == nil {
		return errors.New("a leader writes whose session is gone")
	}
	// The key cannot be taken for as long as its lock-delay lasts, 15 s.
	select {
	case err := <-leads:
		return first(err, two.Unlock(), two.Destroy())
	case <-time.After(patience):
		return errors.New("there is no leader any more")
	}
}
