package main

import (
	"context"
	"crypto/sha256"
	"io"
	"regexp"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var clusterChecks = []check{
	{"member-list", memberList},
	{"status", clusterStatus},
	{"hashkv", hashKV},
	{"alarms", alarms},
	{"auth-status", authStatus},
	{"defragment", defragment},
	{"snapshot", snapshot},
	{"member-changes", memberChanges},
	{"move-leader", moveLeader},
}

func memberList(t *test) {
	list, err := t.client.MemberList(t.ctx)
	t.ok(err)
	t.same("whether the cluster has an id", list.Header.ClusterId != 0, true)
	ids := map[uint64]bool{}
	for _, m := range list.Members {
		ids[m.ID] = true
		if m.ID == 0 || m.Name == "" || len(m.ClientURLs) == 0 || m.IsLearner {
			t.fail("a member is %v", m)
		}
	}
	t.same("the number of different ids", len(ids), len(list.Members))
	if !ids[list.Header.MemberId] {
		t.fail("member %x answered, which is not in the list", list.Header.MemberId)
	}
	// The members must be reachable at their advertised addresses.
	t.ok(t.client.Sync(t.ctx))
	for range 2 * len(list.Members) {
		t.get("a")
	}
}

func clusterStatus(t *test) {
	last := t.put("a", "1").Header.Revision
	leaders := map[uint64]bool{}
	for _, endpoint := range t.endpoints {
		s, err := t.client.Status(t.ctx, endpoint)
		t.ok(err)
		if !regexp.MustCompile(`^\d+\.\d+\.\d+$`).MatchString(s.Version) {
			t.fail("the version is %q", s.Version)
		}
		if s.DbSize <= 0 || s.DbSizeInUse <= 0 || s.RaftIndex == 0 || s.RaftTerm == 0 || s.RaftAppliedIndex == 0 {
			t.fail("a number is missing: %v", s)
		}
		t.same("the errors", len(s.Errors), 0)
		t.same("whether it is a learner", s.IsLearner, false)
		leaders[s.Leader] = true
		t.within(longest/3, "that a member has the newest revision", func() bool {
			s, err = t.client.Status(t.ctx, endpoint)
			t.ok(err)
			return s.Header.Revision >= last
		})
	}
	t.same("the number of leaders", len(leaders), 1)
	t.same("whether there is a leader", leaders[0], false)
}

// hashKV compares the members' hashes. It skips the compaction revision, whose hash depends on timing.
func hashKV(t *test) {
	hashes := map[uint32]bool{}
	for round := range 2 {
		last := t.put("a", "1").Header.Revision
		for _, endpoint := range t.endpoints {
			t.within(longest/3, "that a member has the newest revision", func() bool {
				h, err := t.client.HashKV(t.ctx, endpoint, last)
				if err == nil {
					t.same("the revision of the hash", h.HashRevision, last)
					hashes[h.Hash] = true
				}
				return err == nil
			})
		}
		t.same("the number of different hashes", len(hashes), round+1)
	}
}

func alarms(t *test) {
	list, err := t.client.AlarmList(t.ctx)
	t.ok(err)
	t.same("the number of alarms", len(list.Alarms), 0)
	_, err = t.client.AlarmDisarm(t.ctx, &clientv3.AlarmMember{})
	t.ok(err)
}

func authStatus(t *test) {
	s, err := t.client.AuthStatus(t.ctx)
	t.ok(err)
	t.same("whether authentication is on", s.Enabled, false)
	t.same("whether there is a revision", s.AuthRevision > 0, true)
	_, err = t.client.AuthDisable(t.ctx)
	t.ok(err)
}

func defragment(t *test) {
	t.put("a", "1")
	for _, endpoint := range t.endpoints {
		_, err := t.client.Defragment(t.ctx, endpoint)
		t.ok(err)
	}
	t.same("the value", string(t.get("a").Kvs[0].Value), "1")
}

// snapshot reads a whole snapshot, which ends with its checksum.
func snapshot(t *test) {
	t.put("a", "1")
	s, err := t.client.SnapshotWithVersion(t.ctx)
	t.ok(err)
	defer s.Snapshot.Close()
	whole, err := io.ReadAll(s.Snapshot)
	t.ok(err)
	t.same("the size modulo 512", len(whole)%512, sha256.Size)
	content, sum := whole[:len(whole)-sha256.Size], whole[len(whole)-sha256.Size:]
	t.same("the checksum", [sha256.Size]byte(sum), sha256.Sum256(content))
	t.same("whether there is a version", s.Version != "", true)
}

// memberChanges adds a learner that never starts, changes its address and removes it.
func memberChanges(t *test) {
	before, err := t.client.MemberList(t.ctx)
	t.ok(err)
	_, err = t.client.MemberAdd(t.ctx, []string{"no address"})
	if err == nil {
		t.fail("a member without a proper address was added")
	}
	// Membership changes are refused for the first seconds after the members connect.
	var added *clientv3.MemberAddResponse
	t.within(longest/3, "that a learner is accepted", func() bool {
		added, err = t.client.MemberAddAsLearner(t.ctx, []string{"http://127.0.0.1:1"})
		return err == nil
	})
	id := added.Member.ID
	t.cleanup(func(ctx context.Context) { _, _ = t.client.MemberRemove(ctx, id) })
	t.same("the number of members", len(added.Members), len(before.Members)+1)
	t.same("name and kind", []any{added.Member.Name, added.Member.IsLearner}, []any{"", true})
	_, err = t.client.MemberAddAsLearner(t.ctx, before.Members[0].PeerURLs)
	t.refused("an address that is taken", err, rpctypes.ErrPeerURLExist)
	_, err = t.client.MemberAddAsLearner(t.ctx, []string{"http://127.0.0.1:2"})
	t.refused("a second learner", err, rpctypes.ErrTooManyLearners)
	_, err = t.client.MemberPromote(t.ctx, id)
	t.refused("to promote a learner that never came", err, rpctypes.ErrMemberLearnerNotReady)
	_, err = t.client.MemberPromote(t.ctx, before.Members[0].ID)
	t.refused("to promote a member", err, rpctypes.ErrMemberNotLearner)
	_, err = t.client.MemberUpdate(t.ctx, id, []string{"http://127.0.0.1:3"})
	t.ok(err)
	removed, err := t.client.MemberRemove(t.ctx, id)
	t.ok(err)
	t.same("the number of members", len(removed.Members), len(before.Members))
	_, err = t.client.MemberRemove(t.ctx, id)
	t.refused("to remove it again", err, rpctypes.ErrMemberNotFound)
}

func moveLeader(t *test) {
	if len(t.endpoints) < 2 {
		t.leaveOut("name the endpoints of a cluster")
	}
	var leader, other uint64
	var at string
	for _, endpoint := range t.endpoints {
		s, err := t.client.Status(t.ctx, endpoint)
		t.ok(err)
		if s.Leader == s.Header.MemberId {
			leader, at = s.Leader, endpoint
		} else {
			other = s.Header.MemberId
		}
	}
	there := t.connect(func(c *clientv3.Config) { c.Endpoints = []string{at} })
	_, err := there.MoveLeader(t.ctx, 12345)
	t.refused("to move to a missing member", err, rpctypes.ErrBadLeaderTransferee)
	_, err = there.MoveLeader(t.ctx, other)
	t.ok(err)
	t.within(5*time.Second, "a new leader", func() bool {
		s, err := there.Status(t.ctx, at)
		return err == nil && s.Leader != leader && s.Leader != 0
	})
	t.put("a", "1")
}
