package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

// reaction is the time in which quorate must notice a mistake.
const reaction = 2 * time.Second

// followWithBackup starts the move, and writes twice after etcd's backup. It returns clients of etcd and of quorate.
func (t *trip) followWithBackup() (direct, through *clientv3.Client) {
	t.startBoth()
	direct, through = t.connect(t.etcd.Access), t.connect(t.quorate.Access)
	must(direct.Put(soon(), "old", ""))
	check(t.etcd.Backup(t.site.Path("backup.db")))
	t.start()
	must(through.Put(soon(), "lost/1", ""))
	must(through.Put(soon(), "lost/2", ""))
	return direct, through
}

func (t *trip) expectAlarm(pattern string) {
	began, wanted := time.Now(), regexp.MustCompile(pattern)
	status := must(t.quorate.Await("an alarm", reaction, func(status rig.Status) bool { return wanted.MatchString(status.Alarm) }))
	t.say("alarm after %v: %s", time.Since(began).Round(time.Millisecond), status.Alarm)
	t.note("alarms_after_ms", milliseconds(time.Since(began)))
}

// expectFence checks that etcd soon rejects a client's writes, while quorate serves on and refuses to go back.
func (t *trip) expectFence(client *clientv3.Client) {
	check(rig.Eventually("the fence", reaction, func(ctx context.Context) error {
		// This deletion makes no revision, so it does not help quorate to notice anything.
		if result := verdict(errorOf(client.Delete(ctx, "absent"))); result != "etcdserver: corrupt cluster" {
			return errors.New("a write to etcd: " + result)
		}
		return nil
	}))
	t.expectAlarm("etcd is fenced[.].*move finish")
	t.refuse("no longer possible", "back", "--yes")
	through := t.connect(t.quorate.Access)
	must(through.Put(soon(), "new", ""))
	expect(must(through.Get(soon(), "lost/", clientv3.WithPrefix())).Count == 2, "quorate has lost a key")
}

func restoreWhileFollowing(t *trip) {
	direct, through := t.followWithBackup()
	// Five writes take etcd beyond the copy's revision. The token gives it a new cluster id.
	for _, restore := range []struct {
		writes int
		token  string
	}{{0, ""}, {5, ""}, {0, "other"}} {
		watch := through.Watch(context.Background(), "quiet", clientv3.WithCreatedNotify())
		<-watch
		t.links.Set(rig.Condition{Cut: true})
		check(t.etcd.Restore(t.site.Path("backup.db"), restore.token))
		for write := range restore.writes {
			must(direct.Put(soon(), fmt.Sprint("restored/", write), ""))
		}
		t.links.Heal()
		time.Sleep(reaction)
		select {
		case response, isOpen := <-watch:
			expect(!isOpen || response.Canceled, "a copy that differs sends an event")
		default:
			expect(false, "a copy that differs keeps a watch open")
		}
		for node := range t.quorate.Nodes {
			client, brief := t.connect(t.quorate.Only(node)), func() context.Context { return rig.Within(200 * time.Millisecond) }
			expect(errorOf(client.Put(brief(), "old", "")) != nil, "a copy that differs acknowledges a write")
			expect(errorOf(client.Get(brief(), "old")) != nil, "a copy that differs serves a read")
			expect(errorOf(client.Get(brief(), "old", clientv3.WithSerializable())) != nil, "a copy that differs serves a local read")
		}
		t.expectAlarm("--reload")
		t.move("start", "--reload")
		t.expectEqual(must(through.Put(soon(), "lost/1", "")).Header.Revision)
	}
}

// lockedOut turns authentication on, although quorate has no user.
func lockedOut(t *trip) {
	direct, through := t.followWithBackup()
	check(rig.EnableAuth(soon(), direct, password))
	t.expectAlarm("move-user.*--reload")
	time.Sleep(100 * time.Millisecond) // The followers apply the alarm later.
	expect(errorOf(through.Get(rig.Within(time.Second), "old", clientv3.WithSerializable())) != nil, "the copy serves what etcd denies")
}

// demotedUser leaves quorate's user the right to read all keys, but not the right to copy the users.
func demotedUser(t *trip) {
	t.startEtcd(nil, "--bcrypt-cost", "4")
	direct := t.connect(t.etcd.Access)
	addUser(direct, "mover", "a")
	must(direct.RoleGrantPermission(soon(), "mover", "\x00", "\x00", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(direct.UserGrantRole(soon(), "mover", "root"))
	check(rig.EnableAuth(soon(), direct, password))
	check(os.WriteFile(t.site.Path("mover.user"), []byte("mover:"+password), 0o600))
	t.startQuorate(rig.Settings{"move-user": t.site.Path("mover.user")})
	t.start()
	must(t.connect(t.etcd.As("root", password).Only(0)).UserRevokeRole(soon(), "mover", "root"))
	time.Sleep(time.Second) // The mover compares the users once a second.
	t.expectAlarm("move-user.*--reload")
}

func overlongKey(t *trip) {
	direct, through := t.followWithBackup()
	key := string(bytes.Repeat([]byte("k"), 17000))
	must(direct.Put(soon(), key, ""))
	t.expectAlarm("17000 bytes.*--reload")
	must(direct.Delete(soon(), key))
	must(direct.Compact(soon(), must(direct.Put(soon(), "later", "")).Header.Revision, clientv3.WithCompactPhysical()))
	time.Sleep(time.Second) // Only one member is known to have finished.
	t.move("start", "--reload")
	t.expectEqual(must(through.Put(soon(), "last", "")).Header.Revision)
}

func forgottenUser(t *trip) {
	direct, _ := t.followWithBackup()
	addUser(direct, "alice", "a")
	t.refuse("alice.*port-closed", "switch", "--yes")
	t.hand(forth, "--port-closed")
	t.writeBehindClosedPort(t.etcd.As("alice", password))
}

func openPort(t *trip) {
	t.startEtcd(nil, "--bcrypt-cost", "4")
	check(rig.EnableAuth(soon(), t.connect(t.etcd.Access), password))
	check(os.WriteFile(t.site.Path("root.user"), []byte("root:"+password), 0o600))
	t.startQuorate(rig.Settings{"move-user": t.site.Path("root.user")})
	t.quorate.Access = t.quorate.As("root", password)
	t.start()
	check(rig.Fill(t.connect(t.quorate.Access), "lost/", 2, 1))
	t.hand(forth, "--port-closed")
	t.writeBehindClosedPort(t.etcd.As("root", password))
}

func (t *trip) writeBehindClosedPort(access rig.Access) {
	time.Sleep(4 * time.Second) // The switch's own fence is lifted meanwhile.
	client := t.connect(access.Only(0))
	must(client.Put(soon(), "alien", ""))
	t.expectFence(client)
}

func removedSeal(t *trip) {
	direct, _ := t.followWithBackup()
	seal := regexp.MustCompile(`quorate-move:(\w+)`).FindStringSubmatch(t.move("switch", "--yes"))
	time.Sleep(time.Second)
	must(t.connect(t.etcd.As("quorate-move", seal[1]).Only(0)).AuthDisable(soon()))
	t.expectFence(direct)
	must(direct.AlarmDisarm(soon(), &clientv3.AlarmMember{}))
	t.expectFence(direct)
}

func restoreWhileLeading(t *trip) {
	direct, _ := t.followWithBackup()
	t.hand(forth)
	time.Sleep(time.Second)
	for _, token := range []string{"", "other"} {
		check(t.etcd.Restore(t.site.Path("backup.db"), token))
		t.expectFence(direct)
	}
}

func forgottenLockHolder(t *trip) {
	direct, through := t.followWithBackup()
	for _, client := range []*clientv3.Client{direct, through} {
		<-must(client.KeepAlive(context.Background(), must(client.Grant(soon(), 3)).ID))
	}
	t.refuse("1 keep-alive streams", "switch", "--yes")
	t.hand(forth, "--ignore-clients")
	t.hand(back)
	direct.Close()
	t.hand(forth)
}

func wrongServers(t *trip) {
	t.startBoth()
	redirect := func(from, to []string) {
		t.quorate.Kill()
		for _, node := range t.quorate.Nodes {
			file := t.site.Path(node.Name + ".toml")
			text := must(os.ReadFile(file))
			for member := range from {
				text = bytes.ReplaceAll(text, []byte("//"+from[member]), []byte("//"+to[member]))
			}
			check(os.WriteFile(file, text, 0o644))
		}
		check(t.quorate.Revive())
		time.Sleep(500 * time.Millisecond)
	}
	redirect(t.links.Addresses, t.quorate.Endpoints)
	t.refuse("this cluster itself", "check")
	t.refuse("this cluster itself", "start")
	redirect(t.quorate.Endpoints, t.etcd.Endpoints)
	t.start()
	t.hand(forth)
	other := must(rig.StartEtcd(t.site, "other", nil))
	redirect(t.etcd.Endpoints, other.Endpoints)
	t.refuse("the move began with", "check")
	t.expectAlarm("the move began with")
	time.Sleep(reaction)
	must(t.connect(other.Access).Put(soon(), "not fenced", ""))
}

// twoClusters lets two clusters switch from one etcd at the same time.
func twoClusters(t *trip) {
	t.startEtcd(nil, "--bcrypt-cost", "4")
	var clusters [2]*rig.Quorate
	for index := range clusters {
		site := must(rig.NewSite(t.site.Dir, fmt.Sprint("cluster-", index)))
		t.site.OnClose(site.Close)
		t.quorate = must(rig.NewQuorate(site, t.program, 1, rig.Settings{"move-from": "etcd", "move-servers": t.etcd.URLs()}))
		check(t.quorate.Found())
		t.start()
		clusters[index] = t.quorate
	}
	switches := 0
	for round := range 12 {
		var group sync.WaitGroup
		var errs [2]error
		for index, cluster := range clusters {
			group.Go(func() { _, errs[index] = cluster.Move("switch", "--yes", "--ignore-clients") })
			time.Sleep(time.Duration(round) * 2 * time.Millisecond)
		}
		group.Wait()
		expect(errs[0] != nil || errs[1] != nil, "both clusters lead")
		if winner := slices.Index(errs[:], nil); winner >= 0 {
			switches++
			t.quorate = clusters[winner]
			must(t.connect(t.quorate.Access).Put(soon(), fmt.Sprint("won/", round), ""))
			t.hand(back)
		}
		time.Sleep(1500 * time.Millisecond) // The seal is removed meanwhile.
		count := must(t.connect(t.etcd.Access).Get(soon(), "won/", clientv3.WithPrefix())).Count
		expect(int(count) == switches, "etcd has %d of %d writes", count, switches)
		for _, t.quorate = range clusters {
			t.move("start", "--reload")
		}
	}
	expect(switches > 0, "no cluster has ever switched")
}

// pingFlood names a server that sends HTTP/2 pings and never reads the responses.
func pingFlood(t *trip) {
	listener := must(net.Listen("tcp", t.site.Address()))
	defer listener.Close()
	t.startQuorate(rig.Settings{"move-servers": []string{"http://" + listener.Addr().String()}})
	go t.quorate.Move("check")
	connection := must(listener.Accept())
	defer connection.Close()
	const settings, ping = "\x00\x00\x00\x04\x00\x00\x00\x00\x00", "\x00\x00\x08\x06\x00\x00\x00\x00\x0012345678"
	pings := bytes.Repeat([]byte(ping), 50000)
	total, err := connection.Write([]byte(settings))
	for ; err == nil; total += len(pings) {
		expect(total < 100<<20, "quorate keeps the responses to 100 MiB of pings")
		check(connection.SetWriteDeadline(time.Now().Add(reaction)))
		_, err = connection.Write(pings)
	}
	t.say("quorate stopped reading after %d MiB: %v", total>>20, err)
}
