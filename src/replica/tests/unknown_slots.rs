//! Tests of slots that are unreadable on several disks, through torn writes or corruption.

use quorate_base::Membership;
use quorate_journal::{Batch, BatchHeader};

use super::*;

/// The first `count` batches of epoch 1.
pub(crate) fn batch_chain(count: u64) -> Vec<Batch> {
    let mut prev = Base::default().chain;
    let seal = |index| {
        let mut body = BatchBuilder::default();
        body.push(&[index as u8; 64], 1);
        let batch = body.seal(ClusterId(7), Epoch(1), Index(index), prev, 0, 0, Nanos(index));
        prev = batch.chain();
        batch
    };
    (1..=count).map(seal).collect()
}

/// Three nodes that restart with eight batches of epoch 1; `last` is the state of the eighth batch on each.
fn cluster_after_power_loss(last: [Option<SlotState>; 3]) -> Cluster {
    let mut cluster = Cluster::new(3);
    let batches = batch_chain(8);
    cluster.nodes = (1u8..=3)
        .zip(last)
        .map(|(id, last)| {
            let mut node = cluster.new_replica(NodeId(id), Incarnation(id.into()), Membership::with_voters(3), 3);
            let hard_state = HardState { promised: Epoch(1), ..node.hard_state() };
            let mut headers: Vec<_> =
                batches[..7].iter().map(|batch| (Some(*batch.header()), SlotState::Present)).collect();
            headers.extend(last.map(|state| (Some(*batches[7].header()), state)));
            let recovered =
                RecoveredState { hard_state, headers, configs: vec![], leftover_snapshots: vec![], stateless: false };
            node = Replica::new(node.options.clone(), recovered, Nanos(0));
            (1..=3).filter(|&other| other != id).for_each(|other| node.on_link_up(Nanos(0), NodeId(other)));
            let intact_count = if last == Some(SlotState::Present) { 8 } else { 7 };
            node.on_fetched(Nanos(0), 0, &batches[..intact_count]);
            node
        })
        .collect();
    cluster
}

const TORN: Option<SlotState> = Some(SlotState::Unknown { torn: true });
const DAMAGED: Option<SlotState> = Some(SlotState::Unknown { torn: false });
const INTACT: Option<SlotState> = Some(SlotState::Present);

/// Regression: if two of three copies of a slot were torn, the third node could not prove anything, and the cluster
/// stayed down.
#[test]
fn slot_torn_on_all_nodes_is_truncated_automatically() {
    for last in [[TORN, TORN, TORN], [TORN, None, TORN], [TORN, TORN, None]] {
        let mut cluster = cluster_after_power_loss(last);
        cluster.run(20_000);
        let leader = cluster.leader();
        cluster.propose(leader);
        cluster.run(1_000);
        let log_ends: Vec<_> =
            cluster.nodes.iter().map(|node| (node.commit(), node.log().chain(node.last_index()))).collect();
        assert!(log_ends.iter().all(|end| *end == log_ends[0] && end.0 > Index(8)), "{log_ends:?}");
        assert!(cluster.nodes.iter().any(|node| node.stats.lost_slots_truncated > 0), "{last:?}");
    }
}

/// One intact copy is enough. It must never be truncated, because its node may have acknowledged it.
#[test]
fn slot_is_repaired_from_single_intact_copy() {
    for last in [[TORN, INTACT, TORN], [DAMAGED, DAMAGED, INTACT], [INTACT, TORN, DAMAGED]] {
        let mut cluster = cluster_after_power_loss(last);
        let chain = cluster.nodes.iter().find_map(|node| node.log().chain(Index(8)));
        cluster.run(20_000);
        cluster.leader();
        assert!(cluster.nodes.iter().all(|node| node.log().chain(Index(8)) == chain), "{last:?}");
        assert!(cluster.nodes.iter().all(|node| node.stats.lost_slots_truncated == 0), "{last:?}");
    }
}

/// A torn slot must stay while a voter is unreachable, because that voter may have an intact copy.
#[test]
fn nothing_is_truncated_before_every_voter_has_responded() {
    let mut cluster = cluster_after_power_loss([TORN, TORN, INTACT]);
    cluster.isolated = vec![NodeId(3)];
    cluster.run(10_000);
    assert!(cluster.nodes.iter().all(|node| node.leader_epoch().is_none() && node.stats.lost_slots_truncated == 0));
    cluster.isolated.clear();
    cluster.run(10_000);
    cluster.leader();
}

/// A batch that a disk did hold may have been committed. If no node has it any more, the cluster reports it and stops.
#[test]
#[should_panic(expected = "no other voter has an intact copy")]
fn a_batch_that_is_damaged_everywhere_stops_the_cluster() {
    cluster_after_power_loss([DAMAGED, TORN, DAMAGED]).run(20_000);
}

/// Seed 575: a sole voter with a torn slot that recovery had not truncated got no vote responses, and campaigned forever.
#[test]
fn a_single_node_truncates_a_torn_slot_and_stops_at_a_damaged_one() {
    let restart_single_node = |state: SlotState| {
        let cluster = Cluster::new(1);
        let node = cluster.new_replica(NodeId(1), Incarnation(1), Membership::with_voters(1), 1);
        let mut body = BatchBuilder::default();
        body.push(&[1; 64], 1);
        let batch = body.seal(ClusterId(7), Epoch(1), Index(1), Base::default().chain, 0, 0, Nanos(1));
        let hard_state = HardState { promised: Epoch(1), ..node.hard_state() };
        let headers = vec![(Some(*batch.header()), state)];
        let recovered =
            RecoveredState { hard_state, headers, configs: vec![], leftover_snapshots: vec![], stateless: false };
        let mut node = Replica::new(node.options.clone(), recovered, Nanos(0));
        node.on_tick(node.deadline());
        node.poll_effects().collect::<Vec<_>>()
    };
    let torn = restart_single_node(SlotState::Unknown { torn: true });
    assert!(torn.iter().any(|e| matches!(e, Effect::Store(StoreIn::Truncate { after: Index(0), .. }))), "{torn:?}");
    let damaged = restart_single_node(SlotState::Unknown { torn: false });
    assert!(damaged.iter().any(|e| matches!(e, Effect::Halt(reason) if reason.contains("batch 1 is damaged"))));
}

/// Creates node 1 of `voters` in a resolve-only election for epoch 2. It has lost the body of the last of its eight batches.
fn candidate_without_its_last_batch(voters: u8, torn: bool) -> (Replica, Epoch) {
    candidate(voters, torn, Some(*batch_chain(8)[7].header()))
}

/// Like `candidate_without_its_last_batch`, with `header` as the surviving header of the lost batch.
fn candidate(voters: u8, torn: bool, header: Option<BatchHeader>) -> (Replica, Epoch) {
    candidate_in_epoch(2, voters, torn, header)
}

fn candidate_in_epoch(epoch: u64, voters: u8, torn: bool, header: Option<BatchHeader>) -> (Replica, Epoch) {
    let mut cluster = Cluster::new(voters);
    let batches = batch_chain(8);
    let hard_state = HardState { promised: Epoch(epoch - 1), ..cluster.node(NodeId(1)).hard_state() };
    let intact_slots = batches[..7].iter().map(|batch| (Some(*batch.header()), SlotState::Present));
    let headers = intact_slots.chain([(header, SlotState::Unknown { torn })]).collect();
    let recovered =
        RecoveredState { hard_state, headers, configs: vec![], leftover_snapshots: vec![], stateless: false };
    let mut node = Replica::new(cluster.node(NodeId(1)).options(), recovered, Nanos(0));
    (2..=voters).for_each(|id| node.on_link_up(Nanos(0), NodeId(id)));
    node.on_tick(node.deadline());
    let epoch = Epoch(epoch);
    (2..=voters / 2 + 1)
        .for_each(|id| drop(node.on_message(Nanos(1), member_id(id), Msg::PreVoteResponse { epoch, granted: true })));
    assert_eq!(node.promised(), epoch);
    (node, epoch)
}

fn member_id(id: u8) -> MemberId {
    MemberId { id: NodeId(id), incarnation: Incarnation(id.into()) }
}

fn vote_response(epoch: Epoch, last_index: u64, report: LogReport) -> Msg {
    let last_entry = LastEntry { epoch: Epoch(1), index: Index(last_index) };
    Msg::VoteResponse { epoch, granted: false, report: LogReport { last_entry, ..report } }
}

/// Regression: reports about one lost slot were applied to an earlier slot that was lost during the election. Two voters without
/// batch 8 were counted as lacking batch 6, which they had, and a third report got it truncated.
#[test]
fn reports_on_a_slot_do_not_cover_earlier_slots() {
    let (mut node, epoch) = candidate_without_its_last_batch(5, false);
    node.on_message(Nanos(2), member_id(2), vote_response(epoch, 7, LogReport::default()));
    node.on_message(Nanos(2), member_id(3), vote_response(epoch, 7, LogReport::default()));
    node.on_damage(Nanos(3), Index(6));
    node.on_message(Nanos(4), member_id(4), vote_response(epoch, 5, LogReport::default()));
    assert_eq!((node.stats.lost_slots_truncated, node.last_index()), (0, Index(8)));
}

/// Seed 236: after a power failure the last batch was torn on two of three nodes, and one of them had also lost an old
/// batch. It reported only the old one, so the other never learnt that no node had the last batch, and no node could lead.
#[test]
fn a_voter_reports_on_the_requested_slot() {
    let (mut node, epoch) = candidate_without_its_last_batch(3, true);
    node.on_message(Nanos(2), member_id(3), vote_response(epoch, 5, LogReport::default()));
    let report = LogReport { first_unknown: Some(Index(3)), ..LogReport::default() };
    node.on_message(Nanos(2), member_id(2), vote_response(epoch, 8, report));
    assert_eq!(
        (node.stats.lost_slots_truncated, node.last_index()),
        (0, Index(8)),
        "an older build's report does not cover batch 8"
    );
    node.on_message(
        Nanos(2),
        member_id(2),
        vote_response(epoch, 8, LogReport { slot: Some((Index(8), SlotReport::Torn)), ..report }),
    );
    assert_eq!((node.stats.lost_slots_truncated, node.last_index()), (1, Index(7)));
}

/// Seed 387 (Consul): a cluster lost power during bootstrap, when elections need all voters. One disk lost its last batch
/// including the header, so the node could neither verify nor rule out the other voters' copies.
#[test]
fn an_unidentified_lost_batch_is_taken_from_the_best_log() {
    let batches = batch_chain(8);
    let present_response = |last_epoch, last| Msg::VoteResponse {
        epoch: Epoch(5),
        granted: false,
        report: LogReport {
            last_entry: LastEntry { epoch: Epoch(last_epoch), index: Index(last) },
            slot: Some((Index(8), SlotReport::Present)),
            ..LogReport::default()
        },
    };
    let last = &batches[7];
    let mut body = BatchBuilder::default();
    body.push(&[9; 64], 1);
    let stale_batch = body.seal(ClusterId(7), Epoch(2), Index(8), batches[6].chain(), 0, 0, Nanos(8));

    // The third voter has the same batch, a stale batch of epoch 2, or nothing. In each case the leader of epoch 3 has committed
    // the batch of epoch 1, followed by a batch of its own.
    for other in [Some(last), Some(&stale_batch), None] {
        let (mut node, epoch) = candidate_in_epoch(5, 3, false, None);
        assert_eq!(epoch, Epoch(5));
        node.on_message(Nanos(2), member_id(2), present_response(3, 9));
        node.on_message(Nanos(3), member_id(2), Msg::BatchResponse { batch: last.clone() });
        assert!(node.log().is_unknown(Index(8)), "one voter's copy alone may be one that was never committed");
        match other {
            Some(batch) => {
                node.on_message(Nanos(4), member_id(3), present_response(2, 8));
                node.on_message(Nanos(5), member_id(3), Msg::BatchResponse { batch: batch.clone() });
            }
            None => drop(node.on_message(Nanos(4), member_id(3), vote_response(epoch, 7, LogReport::default()))),
        }
        assert_eq!((node.stats.lost_slots_replaced, node.stats.lost_slots_truncated), (1, 0));
        assert_eq!(node.log().chain(Index(8)), Some(last.chain()));
    }
}

/// Node 1 must not adopt node 2's copy while node 3 reports its own as damaged. Nodes 1 and 3 may have committed a different
/// batch.
#[test]
fn unverified_copy_is_rejected_if_a_voter_reports_damage() {
    let (mut node, epoch) = candidate(3, true, None);
    let report = |slot_report| LogReport { slot: Some((Index(8), slot_report)), ..LogReport::default() };
    node.on_message(Nanos(2), member_id(2), vote_response(epoch, 8, report(SlotReport::Present)));
    node.on_message(Nanos(3), member_id(2), Msg::BatchResponse { batch: batch_chain(8).remove(7) });
    node.on_message(Nanos(4), member_id(3), vote_response(epoch, 8, report(SlotReport::Damaged)));
    assert!(node.log().is_unknown(Index(8)));
    node.on_message(Nanos(5), member_id(3), vote_response(epoch, 8, report(SlotReport::Torn)));
    assert!(!node.log().is_unknown(Index(8)), "torn, it was never whole on that disk");
}
