package rig

import (
	"context"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A Version is a key at one revision. A checksum stands for its value.
type Version struct {
	Key                             string
	Created, Modified, Count, Lease int64
	Checksum                        uint32
}

// VersionOf summarises a key.
func VersionOf(kv *mvccpb.KeyValue) Version {
	return Version{string(kv.Key), kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease, crc32.ChecksumIEEE(kv.Value)}
}

// Contents lists all keys with a prefix at a revision.
func Contents(client *clientv3.Client, prefix string, revision int64) ([]Version, error) {
	var all []Version
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	for from := max(prefix, "\x00"); ; {
		page, err := client.Get(Within(time.Minute), from, end, clientv3.WithRev(revision), clientv3.WithLimit(2000))
		if err != nil {
			return nil, fmt.Errorf("listing the keys at revision %d: %w", revision, err)
		}
		for _, kv := range page.Kvs {
			all = append(all, VersionOf(kv))
		}
		if !page.More {
			return all, nil
		}
		from = all[len(all)-1].Key + "\x00"
	}
}

// Difference describes the first difference between two sorted lists, or returns nil.
func Difference(first, second []Version) error {
	for index := range min(len(first), len(second)) {
		if first[index] != second[index] {
			return fmt.Errorf("%+v against %+v", first[index], second[index])
		}
	}
	if len(first) != len(second) {
		return fmt.Errorf("%d keys against %d", len(first), len(second))
	}
	return nil
}

// A Hash is one member's answer to HashKV.
type Hash struct {
	Sum       uint32
	Compacted int64
}

// Hashes asks each member for its hash. It waits for members that have not reached the revision yet.
func (a Access) Hashes(revision int64) ([]Hash, error) {
	hashes := make([]Hash, len(a.Endpoints))
	for member, endpoint := range a.Endpoints {
		err := Eventually("HashKV at "+endpoint, 60*time.Second, func(context.Context) error {
			return a.Only(member).With(func(client *clientv3.Client) error {
				request := &pb.HashKVRequest{Revision: revision}
				answer, err := pb.NewMaintenanceClient(client.ActiveConnection()).HashKV(Within(time.Minute), request)
				hashes[member] = Hash{answer.GetHash(), answer.GetCompactRevision()}
				return err
			})
		})
		if err != nil {
			return nil, err
		}
	}
	return hashes, nil
}

// EqualHashes compares HashKV of all members of both systems. Nobody may compact meanwhile.
func EqualHashes(etcd, quorate Access, revision int64) error {
	var all []Hash
	// Hashes can only be compared after the same compaction, and quorate may need a minute to notice one on etcd.
	err := Eventually("the same compaction on all members", 75*time.Second, func(context.Context) error {
		all = nil
		for _, system := range []Access{etcd, quorate} {
			hashes, err := system.Hashes(revision)
			if err != nil {
				return err
			}
			all = append(all, hashes...)
		}
		if slices.ContainsFunc(all, func(hash Hash) bool { return hash.Compacted != all[0].Compacted }) {
			time.Sleep(500 * time.Millisecond)
			return fmt.Errorf("etcd's members and then quorate's have %+v", all)
		}
		return nil
	})
	if err == nil && len(slices.Compact(slices.Clone(all))) > 1 {
		return fmt.Errorf("HashKV differs at revision %d: etcd's members and then quorate's have %+v", revision, all)
	}
	return err
}

// EqualContents compares all keys of both systems at a revision.
func EqualContents(etcd, quorate Access, revision int64) error {
	var lists [2][]Version
	for index, system := range []Access{etcd, quorate} {
		err := system.With(func(client *clientv3.Client) (err error) {
			lists[index], err = Contents(client, "", revision)
			return err
		})
		if err != nil {
			return err
		}
	}
	if err := Difference(lists[0], lists[1]); err != nil {
		return fmt.Errorf("etcd's keys differ from quorate's at revision %d: %w", revision, err)
	}
	return nil
}

// Leases returns the sorted ids of all leases.
func Leases(ctx context.Context, client *clientv3.Client) ([]clientv3.LeaseID, error) {
	answer, err := client.Leases(ctx)
	if err != nil {
		return nil, err
	}
	var ids []clientv3.LeaseID
	for _, lease := range answer.Leases {
		ids = append(ids, lease.ID)
	}
	slices.Sort(ids)
	return ids, nil
}

// EqualLeases waits until both systems have the same leases.
func EqualLeases(etcd, quorate Access) error {
	return Eventually("the same leases in both systems", 10*time.Second, func(ctx context.Context) error {
		var lists [2][]clientv3.LeaseID
		for index, system := range []Access{etcd, quorate} {
			err := system.With(func(client *clientv3.Client) (err error) {
				lists[index], err = Leases(ctx, client)
				return err
			})
			if err != nil {
				return err
			}
		}
		if !slices.Equal(lists[0], lists[1]) {
			return fmt.Errorf("etcd has %x, quorate has %x", lists[0], lists[1])
		}
		return nil
	})
}

// Fill writes keys with a prefix, in transactions of a hundred.
func Fill(client *clientv3.Client, prefix string, keys, valueBytes int, options ...clientv3.OpOption) error {
	const batch, writers = 100, 4
	var all sync.WaitGroup
	failures := make(chan error, writers)
	for writer := range writers {
		all.Go(func() {
			for first := writer * batch; first < keys; first += writers * batch {
				var puts []clientv3.Op
				for key := first; key < min(first+batch, keys); key++ {
					puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%08d", prefix, key), Noise(key, valueBytes), options...))
				}
				if _, err := client.Txn(Within(time.Minute)).Then(puts...).Commit(); err != nil {
					failures <- fmt.Errorf("filling %s: %w", prefix, err)
					return
				}
			}
		})
	}
	all.Wait()
	close(failures)
	return <-failures
}

// Noise returns letters that depend on a seed and hardly compress.
func Noise(seed, length int) string {
	var text strings.Builder
	text.Grow(length)
	state := uint64(seed)
	for range length {
		state = state*6364136223846793005 + 1442695040888963407
		text.WriteByte('0' + byte(state>>58))
	}
	return text.String()
}
