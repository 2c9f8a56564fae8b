//! Tests of lease reads, and of the elections that the lease must block.

use super::*;

const NANOS_PER_MS: u64 = 1_000_000;

impl Cluster {
    /// Creates three nodes with leases enabled. Returns the cluster, the leader (which holds the
    /// lease) and the followers.
    fn with_lease() -> (Cluster, NodeId, [NodeId; 2]) {
        let mut cluster = Cluster::new(3);
        cluster.nodes.iter_mut().for_each(|node| node.options.timing.lease = true);
        cluster.run(4000);
        let leader = cluster.leader();
        let within_lease = Nanos(cluster.now.0 + 100 * NANOS_PER_MS);
        assert!(cluster.node(leader).has_lease(within_lease));
        let mut followers = other_nodes(3, leader);
        (cluster, leader, std::array::from_fn(|_| followers.next().unwrap()))
    }

    /// Whether `node_id` serves read `id` without any message from another node.
    fn serves_read_locally(&mut self, node_id: NodeId, id: u64) -> bool {
        let (node, now) = self.node_and_time(node_id);
        node.read(now, id);
        node.on_tick(Nanos(now.0 + 1));
        node.poll_effects()
            .any(|effect| matches!(effect, Effect::ReadReady { id: read_id, .. } if read_id == id))
    }
}

#[test]
fn a_leader_reads_locally_until_its_lease_expires() {
    let (mut cluster, leader, _) = Cluster::with_lease();
    cluster.isolated_nodes = vec![leader];
    assert!(cluster.serves_read_locally(leader, 1));
    cluster.now = Nanos(cluster.now.0 + 500 * NANOS_PER_MS);
    assert!(cluster.serves_read_locally(leader, 2));
    // The lease lasts for three quarters of the election timeout of 900 ms, and that time has now
    // passed.
    cluster.now = Nanos(cluster.now.0 + 200 * NANOS_PER_MS);
    assert!(!cluster.serves_read_locally(leader, 3));
}

/// Checks that the leader tests its lease against a clock reading taken after the request arrived.
/// Otherwise a leader that was paused between reading the clock and reading the socket could serve
/// reads that arrived after its lease had expired.
#[test]
fn a_read_waits_for_a_fresh_clock_reading() {
    let (mut cluster, leader, _) = Cluster::with_lease();
    let (node, now) = cluster.node_and_time(leader);
    node.read(now, 1);
    node.on_tick(now);
    let is_read_ready = |effect: &Effect| matches!(effect, Effect::ReadReady { .. });
    assert!(!node.poll_effects().any(|effect| is_read_ready(&effect)));
    assert_eq!(node.deadline(), now.plus(Nanos(1)), "the leader requests an immediate turn");
    node.on_tick(now.plus(Nanos(1)));
    assert!(node.poll_effects().any(|effect| is_read_ready(&effect)));
}

#[test]
fn a_refused_connection_does_not_release_a_follower_from_the_lease() {
    let (mut cluster, leader, _) = Cluster::with_lease();
    cluster.kill(leader);
    cluster.run(700);
    assert!(
        cluster.nodes.iter().all(|node| node.node_id() == leader || !node.is_leader()),
        "{:?}",
        cluster.now
    );
    cluster.run(1200);
    assert_ne!(cluster.leader(), leader);
}

#[test]
fn a_restarted_node_waits_before_it_votes() {
    let (mut cluster, leader, [follower_a, follower_b]) = Cluster::with_lease();
    let now = cluster.now;
    cluster.isolated_nodes = vec![leader];
    // Follower A restarts and knows no leader. Follower B requests its vote.
    cluster.node(follower_a).follower.on_lease_contact(now);
    let epoch = Epoch(cluster.node(follower_b).promised().0 + 1);
    let last_entry = cluster.node(follower_b).last_entry();
    let sender = cluster.node(follower_b).member_id();
    let request = vote_request(epoch, last_entry, false);
    cluster.node(follower_a).election.become_follower(None);
    cluster.node(follower_a).on_message(now, sender, request.clone());
    assert!(
        cluster.node(follower_a).promised() < epoch,
        "a lease from before the restart may still apply"
    );
    cluster.node(follower_a).on_tick(Nanos(now.0 + 10 * NANOS_PER_MS));
    cluster.node(follower_a).on_message(Nanos(now.0 + 1000 * NANOS_PER_MS), sender, request);
    assert_eq!(cluster.node(follower_a).promised(), epoch);
}

/// Checks that the lease blocks a vote even if the voter has already promised the candidate's
/// epoch. Otherwise the candidate could be elected while the previous leader still serves reads
/// under its lease.
#[test]
fn lease_blocks_vote_even_in_promised_epoch() {
    let (mut cluster, leader, [follower_a, follower_b]) = Cluster::with_lease();
    let now = cluster.now;
    cluster.isolated_nodes = vec![leader];
    let epoch = Epoch(cluster.node(follower_b).promised().0 + 1);
    let last_entry = cluster.node(follower_b).last_entry();
    let sender = cluster.node(follower_b).member_id();
    let report = Msg::VoteResponse {
        epoch,
        granted: false,
        report: LogReport { last_entry, ..LogReport::default() },
    };
    cluster.node(follower_a).on_message(now, sender, report);
    assert_eq!(cluster.node(follower_a).promised(), epoch);
    cluster.node(follower_a).on_message(now, sender, vote_request(epoch, last_entry, false));
    assert_eq!(cluster.node(follower_a).vote(), None);
    cluster.node(follower_a).on_message(now, sender, vote_request(epoch, last_entry, true));
    assert_eq!(
        cluster.node(follower_a).vote(),
        Some(sender),
        "a leadership transfer overrides the lease"
    );
}

#[test]
fn a_transfer_ends_the_lease() {
    let (mut cluster, leader, [transferee, _]) = Cluster::with_lease();
    let (node, now) = cluster.node_and_time(leader);
    node.transfer_leadership(now, transferee, ChangeReason::Requested).unwrap();
    node.flush(now);
    assert!(
        node.poll_effects()
            .any(|effect| matches!(effect, Effect::Send { msg: Msg::TimeoutNow { .. }, .. }))
    );
    // Once `TimeoutNow` is sent, the transferee may be elected at any later time, regardless of the
    // lease.
    assert!(!cluster.serves_read_locally(leader, 1));
    cluster.run(100);
    assert!(
        !cluster.node(leader).has_lease(Nanos(now.0 + 100 * NANOS_PER_MS)),
        "the lease is not renewed"
    );
}

#[test]
fn a_node_with_the_lease_off_is_not_bound() {
    let (mut cluster, leader, [follower_a, follower_b]) = Cluster::with_lease();
    for follower in [follower_a, follower_b] {
        cluster.node(follower).options.timing.lease = false;
    }
    cluster.run(1000);
    assert!(!cluster.serves_read_locally(leader, 1));
    // The followers still confirm the read through a read round.
    cluster.run(10);
    assert!(
        cluster
            .reads
            .iter()
            .any(|&(node_id, id, index)| (node_id, id) == (leader, 1) && index.is_some())
    );
}

/// Checks that a read that arrives under the lease, but is processed after its expiry, does not
/// schedule immediate turns in an endless loop (simulator seed 352).
#[test]
fn read_needs_quorum_after_lease_expires() {
    let (mut cluster, leader, _) = Cluster::with_lease();
    cluster.isolated_nodes = vec![leader];
    let after_expiry = Nanos(cluster.now.0 + 800 * NANOS_PER_MS);
    let (node, now) = cluster.node_and_time(leader);
    node.read(now, 1);
    node.on_tick(after_expiry);
    node.flush(after_expiry);
    assert!(node.deadline() > after_expiry, "{:?}", node.deadline());
}
