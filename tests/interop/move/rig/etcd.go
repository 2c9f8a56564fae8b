package rig

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// An Access is all that a client needs to reach a cluster.
type Access struct {
	Endpoints      []string
	TLS            *tls.Config
	User, Password string
}

// As returns the same access for another user.
func (a Access) As(user, password string) Access {
	a.User, a.Password = user, password
	return a
}

// Only returns the access to one member.
func (a Access) Only(member int) Access {
	a.Endpoints = a.Endpoints[member : member+1]
	return a
}

// URLs returns the endpoints with their scheme.
func (a Access) URLs() []string {
	var urls []string
	for _, endpoint := range a.Endpoints {
		urls = append(urls, a.scheme()+endpoint)
	}
	return urls
}

func (a Access) scheme() string {
	if a.TLS != nil {
		return "https://"
	}
	return "http://"
}

// Connect returns etcd's own client. It reconnects sooner than by default, so that restarted servers get their share of the load.
func (a Access) Connect() (*clientv3.Client, error) {
	pauses := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.5, Jitter: 0.2, MaxDelay: 500 * time.Millisecond}
	return clientv3.New(clientv3.Config{
		Endpoints:          a.URLs(),
		TLS:                a.TLS,
		Username:           a.User,
		Password:           a.Password,
		DialTimeout:        10 * time.Second,
		MaxCallSendMsgSize: 16 << 20,
		Logger:             zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: 5 * time.Second}),
		},
	})
}

// With calls a function with a new client, and closes the client afterwards.
func (a Access) With(use func(*clientv3.Client) error) error {
	client, err := a.Connect()
	if err != nil {
		return err
	}
	defer client.Close()
	return use(client)
}

// AwaitReads waits until each member answers a linearizable read.
func (a Access) AwaitReads(patience time.Duration) error {
	for member, endpoint := range a.Endpoints {
		err := Eventually("a read at "+endpoint, patience, func(ctx context.Context) error {
			return a.Only(member).With(func(client *clientv3.Client) error {
				_, err := client.Get(ctx, "absent")
				return err
			})
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// EtcdVersion is the release that PEER_ETCD names. The default is that of scripts/peers.
func EtcdVersion() string { return cmp.Or(os.Getenv("PEER_ETCD"), "3.7.3") }

func etcdProgram() string {
	cache, _ := os.UserCacheDir()
	peers := cmp.Or(os.Getenv("QUORATE_PEERS"), filepath.Join(cache, "quorate-peers"))
	return filepath.Join(peers, "etcd-"+EtcdVersion(), "etcd")
}

// Etcd is a cluster of three members.
type Etcd struct {
	Access
	Members []*Process
}

// StartEtcd founds a cluster and waits until it serves. With certificates, it demands one from each client.
func StartEtcd(site *Site, name string, certificates *Certificates, flags ...string) (*Etcd, error) {
	if _, err := os.Stat(etcdProgram()); err != nil {
		return nil, fmt.Errorf("etcd is not installed; run PEER_ETCD=%s scripts/peers install etcd", EtcdVersion())
	}
	etcd := &Etcd{}
	if certificates != nil {
		etcd.TLS = certificates.Client
		flags = append(flags, "--client-cert-auth", "--trusted-ca-file", certificates.Authority,
			"--cert-file", certificates.ServerCert, "--key-file", certificates.ServerKey)
	}
	var founders []string
	for member := range 3 {
		etcd.Endpoints = append(etcd.Endpoints, site.Address())
		founders = append(founders, fmt.Sprintf("%s-%d=http://%s", name, member+1, site.Address()))
	}
	for member, url := range etcd.URLs() {
		own, peer, _ := strings.Cut(founders[member], "=")
		command := []string{
			etcdProgram(), "--name", own, "--data-dir", site.Path(own),
			"--listen-client-urls", url, "--advertise-client-urls", url,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--initial-cluster", strings.Join(founders, ","), "--initial-cluster-token", site.Path(name),
			"--quota-backend-bytes", "8589934592", "--log-level", "error",
		}
		etcd.Members = append(etcd.Members, site.Process(own, append(command, flags...)...))
	}
	return etcd, etcd.Revive()
}

// Revive starts the members that are not running, and waits until all know a leader. It needs no login.
func (e *Etcd) Revive() error {
	for _, member := range e.Members {
		if err := member.Start(); err != nil {
			return err
		}
	}
	return Eventually("etcd's members", 60*time.Second, func(ctx context.Context) error {
		for member := range e.Members {
			if known, err := e.gauge(ctx, member, "etcd_server_has_leader"); err != nil || known != 1 {
				return cmp.Or(err, fmt.Errorf("member %d knows no leader", member+1))
			}
		}
		return nil
	})
}

// Leader returns the index of the leading member.
func (e *Etcd) Leader() (leader int, err error) {
	err = Eventually("etcd's leader", 20*time.Second, func(ctx context.Context) error {
		for leader = range e.Members {
			if leads, _ := e.gauge(ctx, leader, "etcd_server_is_leader"); leads == 1 {
				return nil
			}
		}
		return errors.New("no member leads")
	})
	return leader, err
}

// gauge reads a metric, for which no login is needed.
func (e *Etcd) gauge(ctx context.Context, member int, name string) (value float64, err error) {
	page, err := fetch(ctx, e.URLs()[member]+"/metrics", e.TLS)
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(page), "\n"+name+" ")
	_, err = fmt.Sscan(rest, &value)
	return value, err
}

// EnableAuth adds the user root and turns authentication on.
func EnableAuth(ctx context.Context, client *clientv3.Client, password string) error {
	if _, err := client.UserAdd(ctx, "root", password); err != nil {
		return err
	}
	if _, err := client.UserGrantRole(ctx, "root", "root"); err != nil {
		return err
	}
	_, err := client.AuthEnable(ctx)
	return err
}

// Backup saves a snapshot of a cluster without authentication.
func (e *Etcd) Backup(file string) error {
	return etcdTool("etcdctl", "--endpoints", e.URLs()[0], "snapshot", "save", file)
}

// Restore replaces the data of all members. A token other than the empty one gives the cluster a new id.
func (e *Etcd) Restore(file, token string) error {
	for _, member := range e.Members {
		member.Kill()
	}
	for _, member := range e.Members {
		value := func(flag string) string { return member.Command[slices.Index(member.Command, flag)+1] }
		words := []string{"snapshot", "restore", file, "--initial-cluster-token", cmp.Or(token, value("--initial-cluster-token"))}
		for _, flag := range []string{"--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"} {
			words = append(words, flag, value(flag))
		}
		if err := errors.Join(os.RemoveAll(value("--data-dir")), etcdTool("etcdutl", words...)); err != nil {
			return err
		}
	}
	return e.Revive()
}

func etcdTool(name string, words ...string) error {
	if printed, err := exec.Command(filepath.Join(filepath.Dir(etcdProgram()), name), words...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", name, err, printed)
	}
	return nil
}
