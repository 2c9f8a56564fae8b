package main

import (
	"context"
	"strings"
	"time"

	"go.uber.org/zap"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var authChecks = []check{
	{"auth-admin", authAdmin},
	{"auth", authOn},
}

// authAdmin manages users and roles while authentication is off.
func authAdmin(t *test) {
	user, role := t.prefix+"user", t.prefix+"role"
	ok := func(_ any, err error) { t.ok(err) }
	t.cleanup(func(ctx context.Context) {
		_, _ = t.client.UserDelete(ctx, user)
		_, _ = t.client.RoleDelete(ctx, role)
	})
	ok(t.client.UserAdd(t.ctx, user, "secret"))
	_, err := t.client.UserAdd(t.ctx, user, "secret")
	t.refused("a user that is there", err, rpctypes.ErrUserAlreadyExist)
	_, err = t.client.UserGrantRole(t.ctx, user, role)
	t.refused("a missing role", err, rpctypes.ErrRoleNotFound)
	ok(t.client.RoleAdd(t.ctx, role))
	ok(t.client.RoleGrantPermission(t.ctx, role, "a", "b", clientv3.PermissionType(clientv3.PermRead)))
	ok(t.client.RoleGrantPermission(t.ctx, role, "a", "b", clientv3.PermissionType(clientv3.PermReadWrite)))
	ok(t.client.UserGrantRole(t.ctx, user, role))
	got, err := t.client.UserGet(t.ctx, user)
	t.ok(err)
	t.same("the user's roles", got.Roles, []string{role})
	held, err := t.client.RoleGet(t.ctx, role)
	t.ok(err)
	t.same("the number of permissions", len(held.Perm), 1)
	t.same("the permission", []any{string(held.Perm[0].Key), string(held.Perm[0].RangeEnd), held.Perm[0].PermType}, []any{"a", "b", clientv3.PermReadWrite})
	_, err = t.client.RoleRevokePermission(t.ctx, role, "c", "")
	t.refused("a permission that was not granted", err, rpctypes.ErrPermissionNotGranted)
	ok(t.client.RoleRevokePermission(t.ctx, role, "a", "b"))
	ok(t.client.UserRevokeRole(t.ctx, user, role))
	_, err = t.client.UserRevokeRole(t.ctx, user, role)
	t.refused("a role that is not held", err, rpctypes.ErrRoleNotGranted)
	ok(t.client.UserChangePassword(t.ctx, user, "other"))
	ok(t.client.UserDelete(t.ctx, user))
	ok(t.client.RoleDelete(t.ctx, role))
	_, err = t.client.UserGet(t.ctx, user)
	t.refused("a deleted user", err, rpctypes.ErrUserNotFound)
}

// authOn enables authentication, tests a user's permissions, and disables it again.
func authOn(t *test) {
	ok := func(_ any, err error) { t.ok(err) }
	forget := func(ctx context.Context) {
		_, _ = t.client.UserDelete(ctx, "root")
		_, _ = t.client.UserDelete(ctx, "alice")
		_, _ = t.client.RoleDelete(ctx, "reader")
	}
	forget(t.ctx)
	t.cleanup(forget)
	_, err := t.client.AuthEnable(t.ctx)
	t.refused("to turn it on without root", err, rpctypes.ErrRootUserNotExist)
	ok(t.client.UserAdd(t.ctx, "root", "secret"))
	_, err = t.client.RoleAdd(t.ctx, "root")
	if err != nil {
		t.refused("the role root", err, rpctypes.ErrRoleAlreadyExist)
	}
	ok(t.client.UserGrantRole(t.ctx, "root", "root"))
	ok(t.client.UserAdd(t.ctx, "alice", "hers"))
	ok(t.client.RoleAdd(t.ctx, "reader"))
	ok(t.client.RoleGrantPermission(t.ctx, "reader", t.prefix, clientv3.GetPrefixRangeEnd(t.prefix), clientv3.PermissionType(clientv3.PermRead)))
	ok(t.client.UserGrantRole(t.ctx, "alice", "reader"))
	t.put("a", "1")
	ok(t.client.AuthEnable(t.ctx))
	as := func(name, password string) func(*clientv3.Config) {
		return func(c *clientv3.Config) { c.Username, c.Password = name, password }
	}
	root := t.connect(as("root", "secret"))
	t.cleanup(func(ctx context.Context) {
		_, _ = root.AuthDisable(ctx)
	})

	_, err = t.client.Get(t.ctx, t.prefix+"a")
	t.refused("a request without a user", err, rpctypes.ErrUserEmpty)
	_, err = clientv3.New(clientv3.Config{Endpoints: t.endpoints, Username: "alice", Password: "wrong", DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
	t.refused("a wrong password", err, rpctypes.ErrAuthFailed)
	// A member that does not know a token yet refuses a watch, and the client does not retry. So alice
	// talks to one member only.
	alice := t.connect(as("alice", "hers"), func(c *clientv3.Config) { c.Endpoints = t.endpoints[:1] })
	answer, err := alice.Get(t.ctx, t.prefix, clientv3.WithPrefix())
	t.ok(err)
	t.same("what alice reads", t.keys(answer.Kvs), "a")
	_, err = alice.Get(t.ctx, "other")
	t.refused("a key that alice may not read", err, rpctypes.ErrPermissionDenied)
	_, err = alice.Put(t.ctx, t.prefix+"a", "2")
	t.refused("a key that alice may not write", err, rpctypes.ErrPermissionDenied)
	_, err = alice.Txn(t.ctx).Then(clientv3.OpGet(t.prefix + "a")).Else(clientv3.OpPut(t.prefix+"a", "2")).Commit()
	t.refused("a transaction with a branch that alice may not write", err, rpctypes.ErrPermissionDenied)
	_, err = alice.UserAdd(t.ctx, "bob", "his")
	t.refused("alice as administrator", err, rpctypes.ErrPermissionDenied)
	events := alice.Watch(t.ctx, t.prefix+"a", clientv3.WithCreatedNotify())
	created := t.response(events)
	t.ok(created.Err())
	refused := t.response(alice.Watch(t.ctx, "other"))
	if err := refused.Err(); err == nil || !strings.Contains(err.Error(), "etcdserver: permission denied") {
		t.fail("a watch that alice may not have was answered with %v", err)
	}
	_, err = root.Put(t.ctx, t.prefix+"a", "3")
	t.ok(err)
	t.hear(events, "PUT a=3")
	// A role change invalidates existing tokens. The client fetches a new one automatically.
	ok(root.RoleGrantPermission(t.ctx, "reader", t.prefix, clientv3.GetPrefixRangeEnd(t.prefix), clientv3.PermissionType(clientv3.PermReadWrite)))
	_, err = alice.Put(t.ctx, t.prefix+"a", "4")
	t.ok(err)
	_, err = root.UserRevokeRole(t.ctx, "root", "root")
	t.refused("root without its role", err, rpctypes.ErrInvalidAuthMgmt)
	ok(root.AuthDisable(t.ctx))
	t.same("the value", string(t.get("a").Kvs[0].Value), "4")
}
