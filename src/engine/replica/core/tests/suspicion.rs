//! Early elections, and elections during partial partitions.

use super::*;

/// Creates a cluster with the failure detector, whose leader has just proposed a batch.
fn active_cluster(count: u8) -> (Cluster, NodeId) {
    let mut cluster = Cluster { margin_min: Timing::default().margin_min, ..Cluster::default() };
    cluster.bootstrap(count, &Membership::with_voters(count));
    cluster.run(3_000);

    let leader = cluster.leader();
    cluster.propose(leader);
    cluster.run_until_idle();
    (cluster, leader)
}

#[test]
fn a_majority_replaces_a_silent_leader_early() {
    for count in [3, 5] {
        let (mut cluster, old_leader) = active_cluster(count);
        cluster.isolated_nodes = vec![old_leader];
        cluster.run(120);

        let leader = cluster.leader();
        let change = LeaderChange { previous_leader: old_leader, reason: ChangeReason::Silence };
        for id in other_nodes(count, old_leader) {
            assert_eq!(cluster.node(id).leader(), Some(leader));
            assert_eq!(cluster.node(id).leader_change(), Some(change));
            assert_eq!(cluster.node(id).margin(), Nanos::from_millis(120));
        }
    }
}

#[test]
fn a_follower_that_suspects_alone_keeps_serving() {
    let (mut cluster, leader) = active_cluster(3);
    let [follower, _] = followers_of(leader);
    let epoch = cluster.node(leader).promised();
    cluster.cut_links = vec![(leader, follower)];
    cluster.run(500);

    let (node, now) = cluster.node_and_time(follower);
    assert!(node.suspects_leader() && node.stats.suspicions > 0);
    assert!(node.is_serving(now));
    assert!(cluster.nodes.iter().all(|node| node.promised() == epoch));
}

#[test]
fn the_parts_of_a_long_message_count_as_contact() {
    let (mut cluster, leader) = active_cluster(3);
    let [follower, _] = followers_of(leader);
    cluster.isolated_nodes = vec![leader];
    for _ in 0..10 {
        cluster.run(30);
        let (node, now) = cluster.node_and_time(follower);
        node.on_partial_message(now, leader);
    }

    assert_eq!(cluster.node(follower).leader(), Some(leader));
}

/// The candidate's epoch deposes the leader, so the cluster must not wait for an election timeout.
#[test]
fn a_leader_that_resumes_during_the_election_delays_it_only_briefly() {
    let (mut cluster, leader) = active_cluster(3);
    cluster.superblock_delay = Nanos::from_millis(20);
    cluster.isolated_nodes = vec![leader];
    while cluster.nodes.iter().all(|node| node.candidate_epoch().is_none()) {
        cluster.run(10);
    }
    let epoch = cluster.node(leader).promised();

    // The voter gets a batch that the candidate lacks.
    cluster.isolated_nodes.clear();
    cluster.propose(leader);
    cluster.run(300);

    let leader = cluster.leader();
    assert!(cluster.node(leader).promised() > epoch);
}

#[test]
fn an_idle_leader_wakes_only_for_its_ticks() {
    let (mut cluster, leader) = active_cluster(3);
    cluster.run(200);

    let node = cluster.node(leader);
    let mut heartbeat_count = 0;
    let start = node.deadline();
    for tick in 0..20 {
        let now = node.deadline().plus(Nanos::from_millis(1));
        assert_eq!(node.deadline(), start.plus(Nanos::from_millis(50 * tick)));
        node.on_tick(now);
        node.flush(now);

        let messages = sent_messages(node);
        heartbeat_count += messages.len();
        for id in followers_of(leader).into_iter().filter(|_| !messages.is_empty()) {
            let response = append_response(node.promised(), 0, node.last_index());
            node.on_message(now, member_id(id.0), response);
        }
    }
    assert_eq!(heartbeat_count, 2 * 10);
}

/// Each other node has the same log and a higher id, and would prefer itself for ever.
#[test]
fn the_only_node_that_reaches_a_majority_is_elected() {
    let mut cluster = Cluster::new(5);
    cluster.cut_links =
        Vec::from_iter((2..=5).flat_map(|a| (2..=5).map(move |b| (NodeId(a), NodeId(b)))));
    cluster.run(8_000);

    assert_eq!(cluster.leader(), NodeId(1));
}

#[test]
fn a_transfer_avoids_a_silent_follower_and_passes_on_its_reason() {
    let (mut cluster, leader) = active_cluster(3);
    let mut followers = followers_of(leader);
    followers.sort();
    cluster.isolated_nodes = vec![followers[1]];
    cluster.run(400);
    assert_eq!(cluster.node(leader).best_transferee(), Some(followers[0]));

    let (node, now) = cluster.node_and_time(leader);
    node.transfer_leadership(now, followers[0], ChangeReason::SlowApply).unwrap();
    cluster.run(10);
    let change = LeaderChange { previous_leader: leader, reason: ChangeReason::SlowApply };
    assert_eq!(cluster.node(leader).leader_change(), Some(change));
}
