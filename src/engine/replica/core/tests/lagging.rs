//! Tests of lagging members, and of the log that is retained for them.

use super::*;
use crate::parts::ReplicationMode;

/// Returns the cluster, its leader, a follower that has missed 40 batches, and the other follower.
/// The leader and the other follower have committed and applied those batches.
fn cluster_with_lagging_follower() -> (Cluster, NodeId, NodeId, NodeId) {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let [lagging_follower, other_follower] = followers_of(leader);
    cluster.isolated_nodes = vec![lagging_follower];
    for _ in 0..40 {
        cluster.propose(leader);
    }
    cluster.run(300);
    for id in [leader, other_follower] {
        assert_eq!(cluster.node(id).commit(), Index(41));
        cluster.node(id).applied = Index(41);
    }
    (cluster, leader, lagging_follower, other_follower)
}

/// Checks that batches that are read from disk for a lagging follower are kept although the cache
/// is full. Otherwise every small message to that follower would cost a disk read of 1 MB.
#[test]
fn batches_read_for_lagging_follower_survive_full_cache() {
    let (mut cluster, leader, lagging_follower, _) = cluster_with_lagging_follower();
    cluster.disk = (1..=41)
        .map(|index| cluster.node(leader).batch(Index(index)).expect("in memory").clone())
        .collect();
    cluster.node(leader).options.cache_bytes = 0;
    cluster.node(leader).evict(Index(41));
    assert!(cluster.node(leader).batch(Index(40)).is_none());
    cluster.isolated_nodes.clear();
    cluster.run(3_000);
    assert_eq!(cluster.node(lagging_follower).last_index(), Index(41));
    assert!(cluster.fetch_count <= 2, "{} reads for 40 batches", cluster.fetch_count);
}

/// Checks that the leader probes a follower again if a snapshot offer leads to no fetch. The
/// follower's request may be lost with its connection while the leader's own connection stays up
/// (simulator seed 4296).
#[test]
fn a_follower_that_ignores_an_offer_is_probed_again() {
    let (mut cluster, leader, lagging_follower, other_follower) = cluster_with_lagging_follower();
    let now = cluster.now;
    cluster.save_snapshot(&[leader, other_follower], 20);
    cluster.run(300);
    let peer_index = cluster
        .node(leader)
        .peers
        .iter()
        .position(|peer| peer.id() == lagging_follower)
        .expect("a member");
    // Pretend that the follower has reported an empty log.
    cluster.node(leader).peers[peer_index].progress_mut().probe_from(Index(1));
    cluster.node(leader).offer_snapshot(now, peer_index);
    cluster.run(10); // The offer does not arrive.
    cluster.isolated_nodes.clear();
    cluster.run(10_000);
    assert_eq!(cluster.node(lagging_follower).last_index(), Index(41));
}

/// Checks that a follower that requests a snapshot after a long silence gets time to start the
/// fetch. Its next response must not make the leader treat the offer as lost.
#[test]
fn a_follower_has_one_timeout_to_fetch_a_requested_snapshot() {
    let (mut cluster, leader, lagging_follower, other_follower) = cluster_with_lagging_follower();
    cluster.save_snapshot(&[leader, other_follower], 20);
    cluster.run(1_000); // The nodes learn of each other's snapshots.
    let now = cluster.now;
    let from = cluster.node(lagging_follower).member_id();
    let node = cluster.node(leader);
    let peer_index =
        node.peers.iter().position(|peer| peer.id() == lagging_follower).expect("a member");
    // The follower last made progress at time zero, when it acknowledged the first batch.
    let progress = node.peers[peer_index].progress_mut();
    progress.reset(Index(2), Nanos(0));
    progress.on_ack(Nanos(0), Index(1), Index(1));
    let epoch = node.promised();
    node.on_message(now, from, Msg::SnapshotRequest { epoch, newer_than: Index(0) });
    assert_eq!(node.peers[peer_index].progress().mode(), ReplicationMode::Snapshot(Index(20)));
    node.on_message(now, from, append_response(epoch, 0, Index(1)));
    assert_eq!(
        node.peers[peer_index].progress().mode(),
        ReplicationMode::Snapshot(Index(20)),
        "the offer stands"
    );
    // A node that needs a snapshot cannot take over as leader, and each attempted transfer would
    // block writes.
    assert_eq!(
        node.transfer_leadership(now, lagging_follower, ChangeReason::Requested),
        Err(ProposeError::MemberNotReady)
    );
}

#[test]
fn log_is_retained_for_lagging_member_while_space_allows() {
    let (mut cluster, leader, _, other_follower) = cluster_with_lagging_follower();
    for index in [10, 20] {
        cluster.save_snapshot(&[leader, other_follower], index);
    }
    cluster.run(300);
    for id in [leader, other_follower] {
        let node = cluster.node(id);
        let next_base =
            |node: &Replica, has_space| node.next_base(0, has_space).map(|base| base.index);
        assert_eq!(
            (next_base(node, true), next_base(node, false)),
            (None, Some(Index(20))),
            "node {id}"
        );
        // The disk has no space for batches up to index 10.
        node.set_retention_floors(Index(10), Index(10));
        assert_eq!(next_base(node, true), Some(Index(10)), "node {id}");
    }
    cluster.isolated_nodes.clear();
    cluster.run(3_000);
    for id in [leader, other_follower] {
        assert_eq!(
            cluster.node(id).next_base(0, true).map(|base| base.index),
            Some(Index(20)),
            "node {id}"
        );
    }
}

#[test]
fn the_leader_tracks_the_free_space_of_a_majority() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let [follower, other_follower] = followers_of(leader);
    let quorum_capacity = |cluster: &mut Cluster, sizes: [u64; 3]| {
        for (id, size) in [leader, follower, other_follower].into_iter().zip(sizes) {
            cluster.node(id).set_capacity(size);
        }
        cluster.run(1_000);
        let now = cluster.now;
        cluster.node(leader).quorum_capacity(now)
    };
    assert_eq!(
        quorum_capacity(&mut cluster, [700, 0, 500]),
        500,
        "one full disk does not limit the cluster"
    );
    assert_eq!(
        quorum_capacity(&mut cluster, [0, 800, 500]),
        500,
        "the same holds for the leader's disk"
    );
    assert_eq!(quorum_capacity(&mut cluster, [700, 0, 0]), 0);
    // An unreachable node counts as having no capacity.
    cluster.isolated_nodes = vec![other_follower];
    assert_eq!(quorum_capacity(&mut cluster, [700, 0, 500]), 0);
}
