//! Tests of recovering lost data without a leader, of reporting unrecoverable losses, and of
//! progress with a full log.

use super::*;

/// Checks that a node sends a requested batch that lies above its own lost slot. Otherwise two
/// nodes that have lost different batches could not repair each other (simulator seed 9132).
#[test]
fn a_batch_above_a_lost_slot_is_sent_on_request() {
    let (mut node, batches) = damaged_replica(&[], &[3]);
    node.on_message(Nanos(1), NODE_1, Msg::BatchRequest { index: Index(3) });
    assert!(sent_messages(&mut node).is_empty(), "the node has lost batch 3");
    node.on_message(Nanos(1), NODE_1, Msg::BatchRequest { index: Index(5) });
    node.on_fetched(Nanos(2), 1, &batches[4..5]);
    let messages = sent_messages(&mut node);
    assert!(
        messages
            .iter()
            .any(|msg| matches!(msg, Msg::BatchResponse { batch } if batch.index() == Index(5)))
    );
}

/// Checks that a follower offers its snapshot while there is no leader. The only node whose log is
/// long enough to lead may have lost its own snapshot (simulator seed 9780).
#[test]
fn without_a_leader_any_node_offers_a_snapshot() {
    let (mut sender, _) = damaged_replica(&[], &[]);
    let base = base_at(&sender, 6);
    sender.on_snapshot_saved(Nanos(1), base);
    sender.follower.on_leader_report(base.index, Index(0));
    sent_messages(&mut sender);
    sender.on_message(
        Nanos(1),
        NODE_1,
        Msg::SnapshotRequest { epoch: Epoch(1), newer_than: Index(0) },
    );
    let offers = sent_messages(&mut sender);
    let offer = offers
        .into_iter()
        .find(|msg| matches!(msg, Msg::SnapshotOffer { is_leader: false, .. }))
        .unwrap();

    let (mut receiver, _) = damaged_replica(&[], &[]);
    receiver.on_load_failed(Nanos(1), Index(0), "it is damaged");
    sent_messages(&mut receiver);
    receiver.on_message(Nanos(2), NODE_1, offer);
    receiver.on_ready_for_delta(Nanos(2), Index(0));
    assert!(
        sent_messages(&mut receiver)
            .iter()
            .any(|msg| matches!(msg, Msg::FetchDelta { index: Index(6), .. }))
    );
    assert_eq!(receiver.leader(), None, "an offer does not make its sender the leader");
    let bytes = vec![0; PART_BYTES];
    receiver.on_message(
        Nanos(3),
        NODE_1,
        Msg::SnapshotPart { epoch: Epoch(0), index: base.index, offset: 0, bytes },
    );
}

/// Checks that a node does not move its base past a lost batch that may have changed the
/// membership, because it would never learn of that change (simulator seed 52003770).
#[test]
fn possible_lost_config_change_blocks_rebase() {
    let replica_with_snapshot = |lost_headers: &[u64], lost_bodies: &[u64]| {
        let (mut node, _) = damaged_replica(lost_headers, lost_bodies);
        let base = base_at(&node, 6);
        node.on_snapshot_saved(Nanos(1), base);
        node.follower.on_leader_report(base.index, base.index);
        node.applied = base.index;
        (node, base)
    };
    let (node, base) = replica_with_snapshot(&[], &[3]);
    assert_eq!(
        node.next_base(0, false),
        Some(base),
        "the header shows that it was an ordinary batch"
    );
    let (mut node, base) = replica_with_snapshot(&[3], &[]);
    assert_eq!(node.next_base(0, false), None);
    assert!(!node.rebase_past_lost_slot(Nanos(1)), "not even if no node can be elected");

    let config = Membership::with_voters(4);
    let config_index = Index(3);
    let offer = Msg::SnapshotOffer {
        epoch: Epoch(1),
        is_leader: true,
        base,
        length: DELTA_LENGTH,
        config,
        config_index,
    };
    node.on_message(Nanos(2), NODE_1, offer);
    finish_install(&mut node, Nanos(5), base);
    assert_eq!((node.log().base(), node.config()), (base, &Membership::with_voters(4)));
}

#[test]
#[should_panic(expected = "no other member has an intact copy")]
fn the_loss_of_every_snapshot_is_reported() {
    let mut cluster = Cluster::new(3);
    cluster.nodes.iter_mut().for_each(|node| node.snapshots.on_state_lost());
    cluster.run(20_000);
}

/// Checks that a sole voter halts if it has lost its snapshot, although no vote response triggers
/// that check (simulator seed 39).
#[test]
fn a_single_node_reports_a_lost_snapshot() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].snapshots.on_state_lost();
    let deadline = cluster.nodes[0].deadline();
    cluster.nodes[0].on_tick(deadline);
    assert!(cluster.nodes[0].poll_effects().any(|effect| matches!(effect, Effect::Halt(_))));
}

/// Checks that a full log rejects membership changes, because its remaining space is reserved for
/// the batch that triggers a snapshot (simulator seed 1191).
#[test]
fn full_log_rejects_membership_change() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let (node, now) = cluster.node_and_time(leader);
    let config_with_learner = node.config().with_member(member(4, Role::Learner));
    node.on_log_full(now, true);
    assert_eq!(node.propose_config(now, 0, &config_with_learner), Err(ProposeError::LogFull));
    node.on_log_full(now, false);
    assert!(node.propose_config(now, 0, &config_with_learner).is_ok());
}

/// Checks that a follower with a full log eventually accepts a batch if the leader cannot commit
/// without it (simulator seed 7028).
#[test]
fn a_full_log_eventually_accepts_uncommitted_batches() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let followers = followers_of(leader);
    let now = cluster.now;
    followers.iter().for_each(|&id| cluster.node(id).on_log_full(now, true));
    let index = cluster.propose(leader);
    cluster.run(900);
    assert!(followers.iter().all(|&id| cluster.node(id).last_index() < index));
    cluster.run(4_000);
    let leader = cluster.leader();
    assert!(cluster.node(leader).commit() >= index, "a follower must have accepted the batch");
}

/// Checks that a node stops waiting for a lost batch once it has installed a snapshot that covers
/// the batch. All other nodes may already have dropped that batch from their logs.
#[test]
fn lost_slot_below_snapshot_does_not_block_progress() {
    let (mut node, batches) = damaged_replica(&[], &[3]);
    let base = Base::from_header(batches[5].header());
    node.on_snapshot_saved(Nanos(1), base);
    assert!(node.next_base(0, true).is_none(), "the snapshot is not known to be committed");
    node.on_message(Nanos(2), NODE_1, snapshot_offer(base));
    finish_install(&mut node, Nanos(5), base);
    assert_eq!((node.durable(), node.log().first_missing()), (Index(8), None));
    node.on_durable(Nanos(7), Index(8));
    assert_eq!(node.durable(), Index(8));
}

/// Checks that a node whose snapshot fails to load requests a copy from the leader instead of
/// halting (simulator seeds 76 and 119).
#[test]
fn unloadable_snapshot_is_requested_again() {
    let (mut node, batches) = damaged_replica(&[], &[]);
    let requests_snapshot = |node: &mut Replica| {
        node.on_message(Nanos(1), NODE_1, append_after(&batches[7], &[]));
        sent_messages(node).iter().any(|msg| matches!(msg, Msg::SnapshotRequest { .. }))
    };
    assert!(!requests_snapshot(&mut node));
    node.on_load_failed(Nanos(1), Index(0), "it is damaged");
    assert!(node.is_stateless());
    assert!(requests_snapshot(&mut node));
}

/// Creates one replica of a cluster with three voters. `slots` has the state of each log slot after
/// `base`. If `base` is not 0, the snapshot at `base` is lost. A torn slot has lost its header too.
fn replica_with_losses(id: u8, base: usize, slots: &[SlotState]) -> Replica {
    let batches = batch_chain(8);
    let recover = |(batch, &slot): (&Batch, &SlotState)| {
        let has_header = slot != SlotState::Unknown { torn: true };
        (has_header.then(|| *batch.header()), slot)
    };
    let headers = batches[base..].iter().zip(slots).map(recover).collect();
    let mut recovered = recovered_state(id, 3, headers);
    if base > 0 {
        recovered.hard_state.base = Base::from_header(batches[base - 1].header());
        recovered.stateless = true;
    }
    restart(id, 3, recovered)
}

/// Checks that a leader is elected if two nodes have lost their base snapshots, and the third has
/// its state but a shorter log. Together they still have all data (simulator seed 5100002789,
/// sessions world).
#[test]
fn a_stateless_node_leads_until_a_node_with_a_state_has_the_log() {
    let present = SlotState::Present;
    let mut cluster = Cluster::new(3);
    cluster.nodes = vec![
        replica_with_losses(1, 4, &[present; 4]),
        replica_with_losses(2, 0, &[present; 5]),
        replica_with_losses(3, 3, &[present; 4]),
    ];
    cluster.disk = batch_chain(8);
    cluster.run(10_000);
    assert_eq!(cluster.leader(), NodeId(2), "the only one that has a state");
    let index = cluster.propose(NodeId(2));
    cluster.run(1_000);
    assert!(index > Index(8) && cluster.nodes.iter().all(|node| node.commit() >= index));
}

/// Tries each length of that third log, with each damaged batch that another log still has.
#[test]
fn a_stateless_node_repairs_the_log_of_the_only_node_with_a_state() {
    let present = SlotState::Present;
    for (len, lost_index) in (4..=8).flat_map(|len| (4..=len).map(move |index| (len, index))) {
        for torn in [false, true] {
            let mut slots = vec![present; len];
            slots[lost_index - 1] = SlotState::Unknown { torn };

            let mut cluster = Cluster::new(3);
            cluster.nodes = vec![
                replica_with_losses(1, 4, &[present; 4]),
                replica_with_losses(2, 0, &slots),
                replica_with_losses(3, 3, &[present; 5]),
            ];
            cluster.disk = batch_chain(8);
            cluster.run(20_000);

            let has_leader = cluster.node(NodeId(2)).is_leader();
            assert!(has_leader, "batch {lost_index} of {len} is lost, torn: {torn}");
        }
    }
}

/// Checks that a node that cannot lead grants the pre-vote of an electable node, even if their logs
/// are equal and its own id is higher.
#[test]
fn a_node_that_cannot_lead_yields() {
    let present = SlotState::Present;
    let mut cluster = Cluster::new(3);
    cluster.nodes[0] = replica_with_losses(1, 0, &[present; 8]);
    cluster.nodes[2] = replica_with_losses(3, 4, &[present; 4]);
    cluster.isolated_nodes = vec![NodeId(2)];
    cluster.run(20_000);
    assert_eq!(cluster.leader(), NodeId(1));
}

/// Checks that an election completes even if persisting a promise takes longer than the election
/// timeout.
#[test]
fn slow_disks_elect_a_leader() {
    for delay_ms in [1_000, 3_000, 9_000] {
        let mut cluster = Cluster::new(3);
        cluster.superblock_delay = Nanos::from_millis(delay_ms);
        cluster.run(delay_ms * 12);
        cluster.leader();
    }
}

/// Checks that a node logs why no voter can be elected, once per reason. Node 1 has lost a batch,
/// node 2 has lost the snapshot that covers that batch, and node 3 never had either.
#[test]
fn election_deadlock_is_reported_once() {
    let present = SlotState::Present;
    let unknown = SlotState::Unknown { torn: false };
    let mut cluster = Cluster::new(3);
    cluster.nodes = vec![
        replica_with_losses(
            1,
            0,
            &[present, present, present, present, unknown, present, present, present],
        ),
        replica_with_losses(2, 6, &[present, present]),
        replica_with_losses(3, 0, &[present, present, present]),
    ];
    cluster.run(20_000);
    assert_eq!(
        cluster.log_lines.len(),
        cluster.nodes.iter().filter(|node| node.election_deadlock().is_some()).count()
    );
    assert!(!cluster.log_lines.is_empty(), "a node reports the deadlock");
    for line in &cluster.log_lines {
        for text in [
            "node 1 has lost batch 5",
            "node 2 has lost the checkpoint",
            "node 3 ends at batch 3",
            "restore",
        ] {
            assert!(line.contains(text), "{line}");
        }
    }
    // A deadlock with a different reason is reported again.
    let lines_before = cluster.log_lines.len();
    cluster.isolated_nodes = vec![NodeId(3)];
    cluster.run(20_000);
    assert!(
        cluster.log_lines[lines_before].contains("node 3 does not respond"),
        "{:?}",
        cluster.log_lines
    );
    // Reconnect node 3 and give node 2 its state back, which ends the deadlock.
    cluster.isolated_nodes.clear();
    cluster.nodes[1].snapshots.on_state_installed();
    cluster.run(20_000);
    assert!(cluster.nodes[1].is_leader());
    assert!(cluster.nodes.iter().all(|node| node.election_deadlock().is_none()));
}

/// Checks that a missing quorum is not reported as an election deadlock, because no data is lost.
#[test]
fn minority_does_not_report_election_deadlock() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    cluster.isolated_nodes = vec![leader, NodeId(leader.0 % 3 + 1)];
    cluster.run(20_000);
    assert!(cluster.log_lines.is_empty(), "{:?}", cluster.log_lines);
}

/// Checks that a node that has lost its base snapshot requests one at or above that base. An older
/// snapshot would leave a gap before the node's log.
#[test]
fn a_replacement_snapshot_must_reach_the_start_of_the_log() {
    let mut node = replica_with_losses(1, 4, &[SlotState::Present; 4]);
    node.on_tick(node.deadline());
    let requested_index = |msg: &Msg| {
        if let Msg::SnapshotRequest { newer_than, .. } = msg { Some(*newer_than) } else { None }
    };
    assert_eq!(sent_messages(&mut node).iter().find_map(requested_index), Some(Index(3)));
}
