// Trials asks a real etcd the questions that the live move depends on, and prints the answers. It does not need quorate.
//
//	PEER_ETCD=3.5.33 go run ./trials
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

// Member ids that no cluster has.
const (
	fenceID      = 0x71756f72617465
	otherFenceID = fenceID + 1
)

// A cluster has a client for each member. None of them has logged in.
type cluster struct {
	*rig.Etcd
	at []*clientv3.Client
}

func main() {
	time.AfterFunc(5*time.Minute, func() { panic("the trials take too long") })
	fmt.Printf("# etcd %s\n", rig.EtcdVersion())
	for _, trial := range []struct {
		title string
		run   func(*rig.Site)
	}{
		{"The alarm under load", finalRevision},
		{"What works under the alarm", underAlarm},
		{"Authentication as the second fence", authentication},
		{"A read of a future revision as a guard", futureRevision},
		{"The same revisions by other requests", repetition},
	} {
		fmt.Printf("\n## %s\n", trial.title)
		func() {
			site := must(rig.NewSite("", "trials"))
			defer os.RemoveAll(site.Dir)
			defer site.Close()
			trial.run(site)
			check(site.Crashes())
		}()
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func soon() context.Context { return rig.Within(3 * time.Second) }

func answer(question, format string, values ...any) {
	fmt.Printf("- %s: %s\n", question, fmt.Sprintf(format, values...))
}

func outcome(request string, err error) {
	if err != nil {
		answer(request, "FAILS (%v)", err)
	} else {
		answer(request, "works")
	}
}

func start(site *rig.Site, name string, flags ...string) cluster {
	c := cluster{Etcd: must(rig.StartEtcd(site, name, nil, flags...))}
	check(c.AwaitReads(20 * time.Second))
	for member := range c.Members {
		client := must(c.Only(member).Connect())
		site.OnClose(func() { client.Close() })
		c.at = append(c.at, client)
	}
	return c
}

func alarm(client *clientv3.Client, action pb.AlarmRequest_AlarmAction, id uint64) (*pb.AlarmResponse, error) {
	request := &pb.AlarmRequest{Action: action, MemberID: id, Alarm: pb.AlarmType_CORRUPT}
	return pb.NewMaintenanceClient(client.ActiveConnection()).Alarm(soon(), request)
}

func raise(client *clientv3.Client, id uint64) (*pb.AlarmResponse, error) {
	return alarm(client, pb.AlarmRequest_ACTIVATE, id)
}

func disarm(client *clientv3.Client, id uint64) error {
	return errorOf(alarm(client, pb.AlarmRequest_DEACTIVATE, id))
}

func revision(client *clientv3.Client) int64 {
	return must(client.Get(soon(), "absent")).Header.Revision
}

func put(client *clientv3.Client) error { return errorOf(client.Put(soon(), "key", "value")) }

func hash(client *clientv3.Client) error {
	return errorOf(pb.NewMaintenanceClient(client.ActiveConnection()).HashKV(soon(), &pb.HashKVRequest{}))
}

// firstEvent waits for an event on a watch.
func firstEvent(watch clientv3.WatchChan) error {
	select {
	case response := <-watch:
		if len(response.Events) == 0 {
			return fmt.Errorf("the watch has ended: %v", response.Err())
		}
		return nil
	case <-time.After(2 * time.Second):
		return fmt.Errorf("no event")
	}
}

// leaseWithKey grants a lease and attaches a key to it.
func leaseWithKey(client *clientv3.Client, ttl int64, key string) clientv3.LeaseID {
	id := must(client.Grant(soon(), ttl)).ID
	must(client.Put(soon(), key, "", clientv3.WithLease(id)))
	return id
}
