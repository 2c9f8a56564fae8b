//! Tests of nodes with full or damaged disks, and of their requests to other nodes.

use super::*;

/// Checks that a batch that is read from disk for a peer is sent as soon as the read completes. A
/// full cache would evict it before the peer retries, and the peer would wait forever (simulator
/// seed 137).
#[test]
fn requested_batch_is_sent_after_disk_read() {
    let (mut node, batches) = damaged_replica(&[], &[]);
    node.on_message(Nanos(1), NODE_1, Msg::BatchRequest { index: Index(5) });
    let starts_fetch =
        |effect: &Effect| matches!(effect, Effect::Wal(WalIn::Fetch { from: Index(5), .. }));
    assert!(node.poll_effects().any(|effect| starts_fetch(&effect)));
    node.on_fetched(Nanos(2), 1, &batches[4..5]);
    node.evict(Index(9));
    let is_batch_response = |effect: &Effect| match effect {
        Effect::Send { to: NodeId(1), msg: Msg::BatchResponse { batch } } => {
            batch.index() == Index(5)
        }
        _ => false,
    };
    assert!(node.poll_effects().any(|effect| is_batch_response(&effect)));
    node.on_fetched(Nanos(3), 1, &batches[4..5]);
    assert!(
        !node.poll_effects().any(|effect| is_batch_response(&effect)),
        "the batch is sent only once"
    );
}

/// Checks that a follower whose log is full asks the leader for a snapshot. Its own next snapshot
/// would come after batches that no longer fit (simulator seeds 232 and 257).
#[test]
fn follower_with_full_log_requests_snapshot() {
    let mut cluster = Cluster::new(3);
    cluster.run(4000);
    let leader = cluster.leader();
    let [follower, _] = followers_of(leader);
    let now = cluster.now;
    cluster.node(follower).on_log_full(now, true);
    let rejected_index = cluster.propose(leader);
    cluster.run(2000);
    assert!(cluster.node(follower).last_index() < rejected_index);
    assert!(!cluster.node(leader).is_snapshot_requested());
    cluster.run(4000);
    assert!(
        cluster.node(leader).is_snapshot_requested(),
        "no existing snapshot is new enough for the follower"
    );
}

/// Checks that a candidate does not become leader if it finds during the election that its snapshot
/// is damaged.
#[test]
fn a_candidate_that_loses_its_state_does_not_lead() {
    let (mut cluster, old_leader) = Cluster::with_leader(3);
    cluster.kill(old_leader);
    let now = cluster.now;
    let find_candidate = |cluster: &Cluster| {
        cluster.nodes.iter().find(|node| node.candidate_epoch().is_some()).map(Replica::node_id)
    };
    while find_candidate(&cluster).is_none() {
        assert!(cluster.step());
    }
    let candidate = find_candidate(&cluster).expect("checked above");
    cluster.node(candidate).on_load_failed(now, Index(0), "it is damaged");
    cluster.run(1_000);
    assert!(!cluster.node(candidate).is_leader());
}

/// Checks that a node does not start an election if the last part of a snapshot arrives during its
/// pre-vote, because its log is about to be replaced.
#[test]
fn a_node_whose_log_is_about_to_be_replaced_does_not_campaign() {
    let (mut node, batches) = damaged_replica(&[], &[]);
    append_from_leader(&mut node, &batches[7..]);
    let base = Base::from_header(batches[5].header());
    node.on_message(Nanos(2), NODE_1, snapshot_offer(base));
    let deadline = node.deadline();
    node.on_tick(deadline);
    assert!(node.is_campaigning());
    node.on_delta_received();
    node.on_message(deadline, NODE_1, Msg::PreVoteResponse { epoch: Epoch(2), granted: true });
    assert_eq!((node.promised(), node.candidate_epoch()), (Epoch(1), None));
}

/// Checks that every response after a snapshot installation acknowledges at least the snapshot's
/// index. The first such response may be lost with a connection, and the leader would then wait
/// forever (simulator seed 141).
#[test]
fn batches_in_a_fetched_snapshot_count_as_received() {
    let (mut node, batches) = damaged_replica(&[], &[]);
    append_from_leader(&mut node, &batches[7..]);
    let base = base_beyond_log();
    node.on_message(Nanos(2), NODE_1, snapshot_offer(base));
    finish_install(&mut node, Nanos(5), base);
    node.on_log_reset(Nanos(6));
    node.poll_effects().for_each(drop); // The connection breaks.
    let acks_snapshot = |effect: &Effect| match effect {
        Effect::Send { msg: Msg::AppendResponse { received, .. }, .. } => *received == base.index,
        _ => false,
    };
    assert!(append_from_leader(&mut node, &batches[3..4]).iter().any(acks_snapshot));
}

/// Checks that a node waits for an election timeout before it fetches a snapshot again that it
/// could not write. With a full disk, it would otherwise retry over a hundred times per second.
#[test]
fn a_snapshot_that_cannot_be_written_is_not_fetched_again_at_once() {
    let (mut node, batches) = damaged_replica(&[6], &[]);
    let base = Base::from_header(batches[5].header());
    let starts_fetch = |node: &mut Replica, now: Nanos| {
        node.on_message(now, NODE_1, snapshot_offer(base));
        let is_fetch = |effect| matches!(effect, Effect::ReceiveDelta(_));
        node.poll_effects().any(is_fetch)
    };
    append_from_leader(&mut node, &batches[7..]);
    assert!(starts_fetch(&mut node, Nanos(2)));
    assert!(node.on_fetched_snapshot(Nanos(3), base.index, false));
    assert!(!starts_fetch(&mut node, Nanos(4)));
    let after_backoff = Nanos(3).plus(node.options.timing.election_timeout);
    assert!(starts_fetch(&mut node, after_backoff));
}

/// Checks that a full table of incarnations evicts non-members, and not the member with the lowest
/// id. Otherwise a rollback of that member's disk would go undetected.
#[test]
fn non_members_do_not_displace_a_member() {
    let (mut cluster, _) = Cluster::with_leader(3);
    let node = cluster.node(NodeId(3));
    let boot = quorate_base::BootCount(9);
    let last_index = Index(1_000);
    let peer_state =
        |promised| PeerState { boot, promised: Epoch(promised), last_index, max_level: 1 };
    assert!(node.on_hello(NODE_1, peer_state(90), None).is_ok());
    for incarnation in 1..200 {
        let sender = MemberId { id: NodeId(9), incarnation: Incarnation(incarnation) };
        assert!(node.on_hello(sender, peer_state(1), None).is_ok());
    }
    assert!(node.on_hello(NODE_1, peer_state(80), None).is_err(), "the rollback must be detected");
}

/// Checks that a follower halts instead of truncating acknowledged batches if a second leader
/// appears in its epoch. That can happen if a disk that was restored from an old copy votes again.
#[test]
fn a_node_halts_on_two_leaders_of_one_epoch() {
    let halt_reason = |effects: Vec<Effect>| {
        let as_halt = |effect| match effect {
            Effect::Halt(reason) => Some(reason),
            Effect::Wal(WalIn::Truncate { after, .. }) => {
                panic!("the log is truncated after {after}")
            }
            _ => None,
        };
        effects.into_iter().find_map(as_halt)
    };
    let (mut node, batches) = damaged_replica(&[], &[]);
    node.on_message(Nanos(1), NODE_1, append_after(&batches[7], &[]));
    assert_eq!(halt_reason(node.poll_effects().collect()), None);
    let second_leader = member_id(3);
    node.on_message(Nanos(2), second_leader, append_after(&batches[7], &[]));
    let reason = halt_reason(node.poll_effects().collect()).unwrap();
    assert!(
        reason.contains("node 1 and node 3 both lead epoch 1") && reason.contains("replace"),
        "{reason}"
    );

    // After a restart the node does not know which leader it followed. But a conflicting batch of
    // the same epoch shows that this epoch has had another leader.
    let (mut node, _) = damaged_replica(&[], &[]);
    let conflicting_batch = BatchBuilder::default().seal(
        CLUSTER,
        Epoch(1),
        Index(8),
        batches[6].chain(),
        0,
        5,
        Nanos(9),
    );
    node.on_message(Nanos(1), second_leader, append_after(&batches[6], &[conflicting_batch]));
    assert!(
        halt_reason(node.poll_effects().collect()).unwrap().contains("another node and node 3")
    );
}

/// Checks that the followers elect a new leader without waiting for the election timeout if the
/// leader announces its shutdown.
#[test]
fn a_leader_that_announces_its_shutdown_is_replaced_at_once() {
    let (mut cluster, old_leader) = Cluster::with_leader(3);
    let now = cluster.now;
    let sender = cluster.node(old_leader).member_id();
    cluster.isolated_nodes = vec![old_leader];
    for id in other_nodes(3, old_leader) {
        cluster.node(id).on_message(now, sender, Msg::ShuttingDown);
    }
    cluster.run(20);
    assert_ne!(cluster.leader(), old_leader);
}

/// Checks that a follower receives and commits batches faster than its disk writes them, so that
/// its clients are not slowed down. Its unwritten batches must still be bounded, and must not count
/// towards a quorum.
#[test]
fn a_follower_with_a_slow_disk_receives_new_batches() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let [slow_follower, _] = followers_of(leader);
    cluster.stalled_disk = Some(slow_follower);
    for _ in 0..100 {
        cluster.propose(leader);
        cluster.run_until_idle();
    }
    cluster.run(300);
    let node = cluster.node(slow_follower);
    assert_eq!(
        (node.commit(), node.last_index(), node.durable()),
        (Index(101), Index(101), Index(1))
    );
    let match_index = cluster.node(leader).peers.find(slow_follower).unwrap().match_index();
    assert_eq!(match_index, Index(1), "only durable batches count");
    for _ in 0..400 {
        cluster.propose(leader);
        cluster.run_until_idle();
    }
    cluster.run(5_000);
    let (node, now) = cluster.node_and_time(slow_follower);
    let unwritten_bytes = node.unwritten_bytes();
    let limit_bytes = node.options.unwritten_bytes_max;
    assert!(
        unwritten_bytes <= limit_bytes && unwritten_bytes > limit_bytes - 2 * 4096,
        "{unwritten_bytes} bytes are not written"
    );
    // The disk works again.
    node.on_durable(now, node.last_index());
    cluster.stalled_disk = None;
    cluster.run(3_000);
    assert_eq!(cluster.node(slow_follower).durable(), Index(501));
}
