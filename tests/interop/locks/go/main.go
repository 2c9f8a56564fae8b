// Contender acquires and releases locks with etcd's or Consul's Go client. ../README.md describes its arguments and its output.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const usage = "usage: contender RECIPE ENDPOINTS TTL_SECONDS HOLD_MS LOCK..."

// recipes are the ways to get a lock.
var recipes = map[string]recipe{
	"mutex":              {connect: connectEtcd(lockWithMutex)},
	"lock":               {connect: connectEtcd(lockWithService), retriesWithLease: true},
	"election":           {connect: connectEtcd(campaign), retriesWithLease: true},
	"lock-new-lease":     {connect: connectEtcd(lockWithService), usesLeaseOnce: true},
	"election-new-lease": {connect: connectEtcd(campaign), usesLeaseOnce: true},
	"consul":             {connect: connectConsul, retriesWithLease: true},
}

type recipe struct {
	connect func(address string) (client, error)
	// A failed attempt is repeated at another member with the same lease.
	retriesWithLease bool
	// Each acquisition has a new lease, and so a new key.
	usesLeaseOnce bool
}

// A client talks to one member. A lease is an etcd lease or a Consul session.
type client interface {
	// read succeeds only at a member that has a quorum.
	read(ctx context.Context) error
	grant(ctx context.Context, ttl time.Duration) (lease string, err error)
	renew(ctx context.Context, lease string) (exists bool, err error)
	revoke(ctx context.Context, lease string) error
	lock(ctx context.Context, name, lease string) (hold, error)
}

type hold struct {
	// The fencing token, or 0 if it is unknown.
	token  int64
	unlock func(context.Context) error
}

func main() {
	if len(os.Args) < 6 {
		log.Fatal(usage)
	}
	recipe, isKnown := recipes[os.Args[1]]
	if !isKnown {
		log.Fatal(usage)
	}

	var members []*member
	for _, address := range strings.Split(os.Args[2], ",") {
		client, err := recipe.connect(address)
		if err != nil {
			log.Fatal(err)
		}
		members = append(members, newMember(address, client))
	}

	locks := os.Args[5:]
	for number, name := range locks {
		c := &contender{
			recipe:   recipe,
			number:   number,
			name:     name,
			members:  members,
			ttl:      parseDuration(os.Args[3], time.Second),
			holdTime: parseDuration(os.Args[4], time.Millisecond),
			lingers:  name == locks[0],
		}
		go c.run()
	}
	select {}
}

func parseDuration(text string, unit time.Duration) time.Duration {
	count, err := strconv.Atoi(text)
	if err != nil {
		log.Fatal(usage)
	}
	return time.Duration(count) * unit
}

func report(contender int, event ...any) {
	fmt.Println(append([]any{time.Now().UnixMicro(), contender}, event...)...)
}

// dial opens a connection that fails after two seconds without an acknowledgement. Otherwise TCP's growing pauses between
// retransmissions would delay calls long after a partition has ended.
func dial(ctx context.Context, address string) (net.Conn, error) {
	dialer := net.Dialer{
		Timeout:         time.Second,
		KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: time.Second, Interval: time.Second},
		Control: func(_, _ string, conn syscall.RawConn) error {
			var err error
			setTimeout := func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, 2000) }
			if controlErr := conn.Control(setTimeout); controlErr != nil {
				return controlErr
			}
			return err
		},
	}
	return dialer.DialContext(ctx, "tcp", address)
}
