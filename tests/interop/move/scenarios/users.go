package main

import (
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"quorate/tests/interop/move/rig"
)

const password = "secret"

// users moves a cluster that has authentication on. In each phase, quorate must judge requests as etcd did.
func users(t *trip) {
	t.startEtcd(nil, "--bcrypt-cost", "4")
	anonymous := t.connect(t.etcd.Access)
	for _, key := range []string{"/own/key", "/shown/key", "/hidden/key"} {
		must(anonymous.Put(soon(), key, "value"))
	}
	foreign := must(anonymous.Grant(soon(), 3600)).ID
	must(anonymous.Put(soon(), "/hidden/leased", "", clientv3.WithLease(foreign)))
	addUser(anonymous, "alice", "/own/")
	must(anonymous.RoleGrantPermission(soon(), "alice", "/shown/", "/shown0", clientv3.PermissionType(clientv3.PermRead)))
	check(rig.EnableAuth(soon(), anonymous, password))
	t.etcd.Access = t.etcd.As("root", password)
	check(t.etcd.AwaitReads(recovery))
	wanted := verdicts(t.etcd.Only(0), foreign)
	t.figures["verdicts"] = wanted

	check(os.WriteFile(t.site.Path("root.user"), []byte("root:"+password+"\n"), 0o600))
	t.startQuorate(rig.Settings{"move-user": t.site.Path("root.user")})
	t.quorate.Access = t.quorate.As("root", password)
	options := lightLoad()
	options.NoneOnEtcd, options.CompactsOnEtcd = true, false
	t.follow(options)
	sameVerdicts := func(where string, access rig.Access) {
		// One member at a time: on etcd, a new token is not valid at once at the others.
		for member := range access.Endpoints {
			given := verdicts(access.Only(member), foreign)
			for _, request := range slices.Sorted(maps.Keys(wanted)) {
				if given[request] != wanted[request] {
					t.object("%s, member %d, %s: %q instead of %q", where, member+1, request, given[request], wanted[request])
				}
			}
		}
		t.say("compared %d verdicts %s", len(wanted), where)
	}
	sameVerdicts("on quorate while it follows", t.quorate.Access)

	rootOnEtcd, rootOnQuorate := t.connect(t.etcd.Access), t.connect(t.quorate.Access)
	addUser(rootOnEtcd, "bob", "/bob/")
	t.figures["new_user_ms"] = t.awaitRight("a user who was added on etcd", t.quorate.Access, "bob", true)
	must(rootOnEtcd.UserRevokeRole(soon(), "bob", "bob"))
	t.figures["revoked_role_ms"] = t.awaitRight("a role that was revoked on etcd", t.quorate.Access, "bob", false)
	// Quorate may refuse to change users during a move. What it acknowledges must reach etcd.
	refusals := map[string]error{"carol": errorOf(rootOnQuorate.UserAdd(soon(), "carol", password))}

	// This client keeps its token, and has to log in again by itself where that is not valid.
	alice := t.connect(t.quorate.As("alice", password))
	t.refuse("port-closed", "switch", "--yes")
	t.hand(forth, "--port-closed")
	must(alice.Put(soon(), "/own/key", "value"))
	sameVerdicts("on quorate while it leads", t.quorate.Access)
	refusals["dave"] = errorOf(rootOnQuorate.UserAdd(soon(), "dave", password))

	t.hand(back)
	must(alice.Put(soon(), "/own/key", "value"))
	sameVerdicts("on quorate after the way back", t.quorate.Access)
	sameVerdicts("on etcd after the way back", t.etcd.Access)
	names := must(rootOnEtcd.UserList(soon())).Users
	for name, refusal := range refusals {
		expect(slices.Contains(names, name) == (refusal == nil), "etcd has %v; adding %s gave: %v", names, name, refusal)
	}
	t.end()
}

// addUser adds a user with a role of the same name that may read and write under a prefix.
func addUser(root *clientv3.Client, name, prefix string) {
	must(root.RoleAdd(soon(), name))
	both := clientv3.PermissionType(clientv3.PermReadWrite)
	must(root.RoleGrantPermission(soon(), name, prefix, clientv3.GetPrefixRangeEnd(prefix), both))
	must(root.UserAdd(soon(), name, password))
	must(root.UserGrantRole(soon(), name, name))
}

// awaitRight waits until each member lets a user read and write under the user's prefix, or denies both. It returns milliseconds.
func (t *trip) awaitRight(what string, access rig.Access, name string, allowed bool) float64 {
	began, wanted := time.Now(), verdict(rpctypes.ErrPermissionDenied)
	if allowed {
		wanted = verdict(nil)
	}
	for member := range access.Endpoints {
		check(rig.Eventually(what, 10*time.Second, func(ctx context.Context) error {
			return access.Only(member).As(name, password).With(func(client *clientv3.Client) error {
				read, write := errorOf(client.Get(ctx, "/"+name+"/key")), errorOf(client.Put(ctx, "/"+name+"/key", ""))
				if verdict(read) != wanted || verdict(write) != wanted {
					return fmt.Errorf("reading: %s, writing: %s", verdict(read), verdict(write))
				}
				return nil
			})
		}))
	}
	t.say("%s took effect after %v", what, time.Since(began).Round(time.Millisecond))
	return milliseconds(time.Since(began))
}

func verdict(err error) string {
	if err == nil {
		return "allowed"
	}
	return rpctypes.ErrorDesc(err)
}

// verdicts sends requests as a restricted user and without a login. The lease has a key that the user may not touch.
func verdicts(access rig.Access, foreign clientv3.LeaseID) map[string]string {
	all := map[string]string{}
	note := func(request string, err error) { all[request] = verdict(err) }
	nothing := func(*clientv3.Client) error { return nil }
	note("a wrong password", access.As("alice", "wrong").With(nothing))
	note("an unknown user", access.As("nobody", password).With(nothing))
	check(access.As("", "").With(func(client *clientv3.Client) error {
		note("an anonymous read", errorOf(client.Get(soon(), "/own/key")))
		note("an anonymous put", errorOf(client.Put(soon(), "/own/key", "value")))
		note("an anonymous deletion", errorOf(client.Delete(soon(), "/own/absent")))
		note("an anonymous revocation", errorOf(client.Revoke(soon(), foreign)))
		return nil
	}))
	check(access.As("alice", password).With(func(client *clientv3.Client) error {
		for _, prefix := range []string{"/own/", "/shown/", "/hidden/"} {
			key := prefix + "key"
			exists := clientv3.Compare(clientv3.Version(key), ">", 0)
			note("a read under "+prefix, errorOf(client.Get(soon(), key)))
			note("a serializable read under "+prefix, errorOf(client.Get(soon(), key, clientv3.WithSerializable())))
			note("a put under "+prefix, errorOf(client.Put(soon(), key, "value")))
			note("a deletion under "+prefix, errorOf(client.Delete(soon(), prefix+"absent")))
			note("a comparison under "+prefix, errorOf(client.Txn(soon()).If(exists).Then(clientv3.OpPut("/own/b", "")).Commit()))
			note("a put that is not taken under "+prefix, errorOf(client.Txn(soon()).Else(clientv3.OpPut(key, "value")).Commit()))
			note("a watch under "+prefix, watchOnce(client, key))
		}
		note("a read of all keys", errorOf(client.Get(soon(), "/", clientv3.WithPrefix())))
		own := must(client.Grant(soon(), 60)).ID
		note("a put with a lease", errorOf(client.Put(soon(), "/own/leased", "", clientv3.WithLease(own))))
		note("a renewal", errorOf(client.KeepAliveOnce(soon(), own)))
		note("a revocation", errorOf(client.Revoke(soon(), own)))
		note("a put with a foreign lease", errorOf(client.Put(soon(), "/own/leased", "", clientv3.WithLease(foreign))))
		note("the keys of a foreign lease", errorOf(client.TimeToLive(soon(), foreign, clientv3.WithAttachedKeys())))
		note("the revocation of a foreign lease", errorOf(client.Revoke(soon(), foreign)))
		note("the user's own record", errorOf(client.UserGet(soon(), "alice")))
		note("the list of users", errorOf(client.UserList(soon())))
		note("a new role", errorOf(client.RoleAdd(soon(), "mine")))
		note("the role root", errorOf(client.UserGrantRole(soon(), "alice", "root")))
		note("the end of authentication", errorOf(client.AuthDisable(soon())))
		return nil
	}))
	return all
}

func watchOnce(client *clientv3.Client, key string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	response, open := <-client.Watch(ctx, key, clientv3.WithCreatedNotify())
	if !open {
		return fmt.Errorf("the watch was not answered")
	}
	return response.Err()
}
