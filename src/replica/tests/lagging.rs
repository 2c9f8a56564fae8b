//! Tests of lagging members, and of the log that is retained for them.

use super::*;

/// Returns the cluster, its leader, a follower that missed 40 batches, and the other follower. The batches are committed and
/// applied.
fn cluster_with_lagging_follower() -> (Cluster, NodeId, NodeId, NodeId) {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let leader = cluster.leader();
    let (lagging, other) = (NodeId(leader.0 % 3 + 1), NodeId((leader.0 + 1) % 3 + 1));
    cluster.isolated = vec![lagging];
    for _ in 0..40 {
        cluster.propose(leader);
    }
    cluster.run(300);
    for id in [leader, other] {
        assert_eq!(cluster.node(id).commit(), Index(41));
        cluster.node(id).applied = Index(41);
    }
    (cluster, leader, lagging, other)
}

/// Regression: batches read for a lagging follower were evicted first from a full cache, so every small message cost a 1 MB disk
/// read. After a failover, the leader had no quorum for two seconds.
#[test]
fn batches_read_for_lagging_follower_survive_full_cache() {
    let (mut cluster, leader, lagging, _) = cluster_with_lagging_follower();
    cluster.disk = (1..=41).map(|index| cluster.node(leader).batch(Index(index)).expect("in memory").clone()).collect();
    cluster.node(leader).options.cache_bytes = 0;
    cluster.node(leader).evict(Index(41));
    assert!(cluster.node(leader).batch(Index(40)).is_none());
    cluster.isolated.clear();
    cluster.run(3_000);
    assert_eq!(cluster.node(lagging).last_index(), Index(41));
    assert!(cluster.fetches <= 2, "{} reads for 40 batches", cluster.fetches);
}

/// Seed 4296: the follower's request for the snapshot was lost with its connection. The leader's own connection stayed up, so the
/// leader waited forever.
#[test]
fn a_follower_that_ignores_an_offer_is_probed_again() {
    let (mut cluster, leader, lagging, other) = cluster_with_lagging_follower();
    let now = cluster.now;
    for id in [leader, other] {
        let base = Base::from_header(cluster.node(id).log().header(Index(20)).expect("it is there"));
        cluster.node(id).on_snapshot_saved(now, base);
    }
    cluster.run(300);
    let peer_index = cluster.node(leader).peers.iter().position(|peer| peer.id == lagging).expect("a member");
    cluster.node(leader).peers[peer_index].probe_from(Index(1)); // The follower once reported that it had nothing.
    cluster.node(leader).offer_snapshot(now, peer_index);
    cluster.run(10); // The offer does not arrive.
    cluster.isolated.clear();
    cluster.run(10_000);
    assert_eq!(cluster.node(lagging).last_index(), Index(41));
}

/// Regression: a follower that requested a snapshot got no time to start the fetch. After a long silence, its next heartbeat
/// response made the leader treat the offer as lost.
#[test]
fn a_follower_has_one_timeout_to_fetch_a_requested_snapshot() {
    let (mut cluster, leader, lagging, other) = cluster_with_lagging_follower();
    for id in [leader, other] {
        let base = Base::from_header(cluster.node(id).log().header(Index(20)).expect("it is there"));
        let now = cluster.now;
        cluster.node(id).on_snapshot_saved(now, base);
    }
    cluster.run(1_000); // The nodes learn of each other's snapshots.
    let (now, from) = (cluster.now, cluster.node(lagging).member_id());
    let node = cluster.node(leader);
    let peer_index = node.peers.iter().position(|peer| peer.id == lagging).expect("a member");
    (node.peers[peer_index].progress_at, node.peers[peer_index].match_index) = (Nanos(0), Index(1));
    let epoch = node.promised();
    node.on_message(now, from, Msg::SnapshotRequest { epoch, above: Index(0) });
    assert_eq!(node.peers[peer_index].mode, crate::peer::ReplicationMode::Snapshot(Index(20)));
    let (received, durable, snapshot) = (Index(1), Index(1), Index(0));
    node.on_message(
        now,
        from,
        Msg::AppendResponse { epoch, read_round: 0, received, durable, snapshot, lease_ms: 0, capacity: 0 },
    );
    assert_eq!(node.peers[peer_index].mode, crate::peer::ReplicationMode::Snapshot(Index(20)), "it fetches that");
    // Regression: leadership was repeatedly offered to a node with a full disk, which blocked writes each time.
    assert_eq!(
        node.transfer_leadership(now, lagging),
        Err(ProposeError::MemberNotReady),
        "it is not chosen as the heir"
    );
}

#[test]
fn log_is_retained_for_lagging_member_while_space_allows() {
    let (mut cluster, leader, _, other) = cluster_with_lagging_follower();
    let now = cluster.now;
    for index in [10, 20] {
        for id in [leader, other] {
            let header = *cluster.node(id).log().header(Index(index)).expect("it is there");
            let base = Base::from_header(&header);
            cluster.node(id).on_snapshot_saved(now, base);
        }
    }
    cluster.run(300);
    for id in [leader, other] {
        let node = cluster.node(id);
        let next_base = |node: &Replica, has_space| node.next_base(0, has_space).map(|base| base.index);
        assert_eq!((next_base(node, true), next_base(node, false)), (None, Some(Index(20))), "node {id}");
        node.set_retention_floors(Index(10), Index(10)); // The disk has no space for batches up to index 10.
        assert_eq!(next_base(node, true), Some(Index(10)), "node {id}");
    }
    cluster.isolated.clear();
    cluster.run(3_000);
    for id in [leader, other] {
        assert_eq!(cluster.node(id).next_base(0, true).map(|base| base.index), Some(Index(20)), "node {id}");
    }
}

#[test]
fn the_leader_tracks_the_free_space_of_a_majority() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let leader = cluster.leader();
    let [follower, other] = [1, 2].map(|step| NodeId((leader.0 - 1 + step) % 3 + 1));
    let quorum_capacity = |cluster: &mut Cluster, sizes: [u64; 3]| {
        for (id, size) in [leader, follower, other].into_iter().zip(sizes) {
            cluster.node(id).set_capacity(size);
        }
        cluster.run(1_000);
        let now = cluster.now;
        cluster.node(leader).quorum_capacity(now)
    };
    assert_eq!(quorum_capacity(&mut cluster, [700, 0, 500]), 500, "one full disk does not limit the cluster");
    assert_eq!(quorum_capacity(&mut cluster, [0, 800, 500]), 500, "the leader's neither");
    assert_eq!(quorum_capacity(&mut cluster, [700, 0, 0]), 0);
    // An unreachable node counts as having no capacity.
    cluster.isolated = vec![other];
    assert_eq!(quorum_capacity(&mut cluster, [700, 0, 500]), 0);
}
