//! Tests of slots that are unreadable on several disks because of torn writes or corruption.

use super::*;

/// Creates three nodes that restart with seven intact batches of epoch 1. `last_slots` gives the
/// state of the eighth batch on each node, where `None` means that the node does not have it.
fn cluster_after_power_loss(last_slots: [Option<SlotState>; 3]) -> Cluster {
    let batches = batch_chain(8);
    let restart_node = |(id, last_slot): (u8, Option<SlotState>)| {
        let mut headers = intact_slots(&batches[..7]);
        headers.extend(last_slot.map(|state| (Some(*batches[7].header()), state)));
        let mut node = restart(id, 3, recovered_state(id, 3, headers));
        let intact_count = if last_slot == INTACT { 8 } else { 7 };
        node.on_fetched(Nanos(0), 0, &batches[..intact_count]);
        node
    };
    Cluster { nodes: (1..=3).zip(last_slots).map(restart_node).collect(), ..Cluster::default() }
}

const TORN: Option<SlotState> = Some(SlotState::Unknown { torn: true });
const DAMAGED: Option<SlotState> = Some(SlotState::Unknown { torn: false });
const INTACT: Option<SlotState> = Some(SlotState::Present);

/// Checks that the cluster truncates a slot and recovers by itself if every copy of that slot is
/// torn, even if only two of the three nodes have a copy.
#[test]
fn slot_torn_on_all_nodes_is_truncated_automatically() {
    for last_slots in [[TORN, TORN, TORN], [TORN, None, TORN], [TORN, TORN, None]] {
        let mut cluster = cluster_after_power_loss(last_slots);
        cluster.run(20_000);
        let leader = cluster.leader();
        cluster.propose(leader);
        cluster.run(1_000);
        cluster.assert_converged();
        assert!(cluster.node(leader).commit() > Index(8), "{last_slots:?}");
        assert!(
            cluster.nodes.iter().any(|node| node.stats.lost_slots_truncated > 0),
            "{last_slots:?}"
        );
    }
}

/// Checks that a single intact copy of a batch repairs the other copies. It must never be
/// truncated, because its node may have acknowledged it.
#[test]
fn slot_is_repaired_from_single_intact_copy() {
    for last_slots in [[TORN, INTACT, TORN], [DAMAGED, DAMAGED, INTACT], [INTACT, TORN, DAMAGED]] {
        let mut cluster = cluster_after_power_loss(last_slots);
        let chain = cluster.nodes.iter().find_map(|node| node.log().chain(Index(8)));
        cluster.run(20_000);
        cluster.leader();
        assert!(
            cluster.nodes.iter().all(|node| node.log().chain(Index(8)) == chain),
            "{last_slots:?}"
        );
        assert!(
            cluster.nodes.iter().all(|node| node.stats.lost_slots_truncated == 0),
            "{last_slots:?}"
        );
    }
}

/// Checks that a torn slot is not truncated while a voter is unreachable, because that voter may
/// have an intact copy.
#[test]
fn nothing_is_truncated_before_every_voter_has_responded() {
    let mut cluster = cluster_after_power_loss([TORN, TORN, INTACT]);
    cluster.isolated_nodes = vec![NodeId(3)];
    cluster.run(10_000);
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| node.leader_epoch().is_none() && node.stats.lost_slots_truncated == 0)
    );
    cluster.isolated_nodes.clear();
    cluster.run(10_000);
    cluster.leader();
}

/// Checks that the cluster reports the loss and halts if no node has an intact copy of a batch that
/// was once durable. Such a batch may have been committed.
#[test]
#[should_panic(expected = "no other voter has an intact copy")]
fn a_batch_that_is_damaged_everywhere_stops_the_cluster() {
    cluster_after_power_loss([DAMAGED, TORN, DAMAGED]).run(20_000);
}

/// Checks that a sole voter resolves an unknown slot by itself, although it gets no vote responses
/// (simulator seed 575).
#[test]
fn a_single_node_truncates_a_torn_slot_and_stops_at_a_damaged_one() {
    let restart_single_node = |state: SlotState| {
        let headers = vec![(Some(*batch_chain(1)[0].header()), state)];
        let mut node = restart(1, 1, recovered_state(1, 1, headers));
        node.on_tick(node.deadline());
        node.poll_effects().collect::<Vec<_>>()
    };
    let effects = restart_single_node(SlotState::Unknown { torn: true });
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Wal(WalIn::Truncate { after: Index(0), .. })))
    );
    let effects = restart_single_node(SlotState::Unknown { torn: false });
    assert!(effects.iter().any(
        |effect| matches!(effect, Effect::Halt(reason) if reason.contains("batch 1 is damaged"))
    ));
}

/// Creates node 1 of a cluster with `voter_count` voters, in a resolve-only election for epoch 2.
/// The node has lost the body of the last of its eight batches.
fn candidate_without_its_last_batch(voter_count: u8, is_torn: bool) -> (Replica, Epoch) {
    candidate_in_epoch(2, voter_count, is_torn, Some(*batch_chain(8)[7].header()))
}

/// Like `candidate_without_its_last_batch`, but campaigns for `epoch`. `header` is the header of
/// the lost batch, if it has survived.
fn candidate_in_epoch(
    epoch: u64,
    voter_count: u8,
    is_torn: bool,
    header: Option<BatchHeader>,
) -> (Replica, Epoch) {
    let mut recovered = recovered_state(1, voter_count, intact_slots(&batch_chain(7)));
    recovered.hard_state.promised = Epoch(epoch - 1);
    recovered.headers.push((header, SlotState::Unknown { torn: is_torn }));
    let mut node = restart(1, voter_count, recovered);
    node.on_tick(node.deadline());
    let epoch = Epoch(epoch);
    for id in 2..=voter_count / 2 + 1 {
        node.on_message(Nanos(1), member_id(id), Msg::PreVoteResponse { epoch, granted: true });
    }
    assert_eq!(node.promised(), epoch);
    (node, epoch)
}

fn vote_response(epoch: Epoch, last_index: u64, report: LogReport) -> Msg {
    let last_entry = LastEntry { epoch: Epoch(1), index: Index(last_index) };
    Msg::VoteResponse { epoch, granted: false, report: LogReport { last_entry, ..report } }
}

/// Checks that reports about one lost slot are not applied to an earlier slot that is lost during
/// the election. The two voters that lack batch 8 do have batch 6, so the candidate must not
/// truncate batch 6.
#[test]
fn reports_on_a_slot_do_not_cover_earlier_slots() {
    let (mut node, epoch) = candidate_without_its_last_batch(5, false);
    node.on_message(Nanos(2), member_id(2), vote_response(epoch, 7, LogReport::default()));
    node.on_message(Nanos(2), member_id(3), vote_response(epoch, 7, LogReport::default()));
    node.on_damage(Nanos(3), Index(6));
    node.on_message(Nanos(4), member_id(4), vote_response(epoch, 5, LogReport::default()));
    assert_eq!((node.stats.lost_slots_truncated, node.last_index()), (0, Index(8)));
}

/// Checks that a voter's report on the requested slot counts even if that voter has also lost an
/// older batch. Otherwise the candidate would never learn that no node has the torn last batch, and
/// no node could lead (simulator seed 236).
#[test]
fn a_voter_reports_on_the_requested_slot() {
    let (mut node, epoch) = candidate_without_its_last_batch(3, true);
    node.on_message(Nanos(2), member_id(3), vote_response(epoch, 5, LogReport::default()));
    let report = LogReport { first_unknown: Some(Index(3)), ..LogReport::default() };
    node.on_message(Nanos(2), member_id(2), vote_response(epoch, 8, report));
    // The report above omits the requested slot, as an older build would, so it says nothing about
    // batch 8.
    assert_eq!((node.stats.lost_slots_truncated, node.last_index()), (0, Index(8)));
    let report = LogReport { slot: Some((Index(8), SlotReport::Torn)), ..report };
    node.on_message(Nanos(2), member_id(2), vote_response(epoch, 8, report));
    assert_eq!((node.stats.lost_slots_truncated, node.last_index()), (1, Index(7)));
}

/// Checks that a node that has lost its last batch, including the header, takes the copy of the
/// voter with the most up-to-date log. It can neither verify nor rule out any copy by itself
/// (simulator seed 387, Consul world).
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
    let last_batch = &batches[7];
    let stale_batch =
        batch_body(9).seal(CLUSTER, Epoch(2), Index(8), batches[6].chain(), 0, 0, Nanos(8));

    // The third voter has the same batch, a stale batch of epoch 2, or nothing. In each case the
    // leader of epoch 3 has committed the batch of epoch 1, followed by a batch of its own.
    for third_voter_batch in [Some(last_batch), Some(&stale_batch), None] {
        let (mut node, epoch) = candidate_in_epoch(5, 3, false, None);
        node.on_message(Nanos(2), member_id(2), present_response(3, 9));
        node.on_message(Nanos(3), member_id(2), Msg::BatchResponse { batch: last_batch.clone() });
        assert!(node.log().is_unknown(Index(8)), "a single copy may never have been committed");
        match third_voter_batch {
            Some(batch) => {
                node.on_message(Nanos(4), member_id(3), present_response(2, 8));
                node.on_message(
                    Nanos(5),
                    member_id(3),
                    Msg::BatchResponse { batch: batch.clone() },
                );
            }
            None => drop(node.on_message(
                Nanos(4),
                member_id(3),
                vote_response(epoch, 7, LogReport::default()),
            )),
        }
        assert_eq!((node.stats.lost_slots_replaced, node.stats.lost_slots_truncated), (1, 0));
        assert_eq!(node.log().chain(Index(8)), Some(last_batch.chain()));
    }
}

/// Checks that node 1 does not adopt node 2's unverifiable copy while node 3 reports its own copy
/// as damaged. Nodes 1 and 3 may have committed a different batch.
#[test]
fn unverified_copy_is_rejected_if_a_voter_reports_damage() {
    let (mut node, epoch) = candidate_in_epoch(2, 3, true, None);
    let report =
        |slot_report| LogReport { slot: Some((Index(8), slot_report)), ..LogReport::default() };
    node.on_message(Nanos(2), member_id(2), vote_response(epoch, 8, report(SlotReport::Present)));
    node.on_message(Nanos(3), member_id(2), Msg::BatchResponse { batch: batch_chain(8).remove(7) });
    node.on_message(Nanos(4), member_id(3), vote_response(epoch, 8, report(SlotReport::Damaged)));
    assert!(node.log().is_unknown(Index(8)));
    node.on_message(Nanos(5), member_id(3), vote_response(epoch, 8, report(SlotReport::Torn)));
    assert!(!node.log().is_unknown(Index(8)), "a torn copy was never acknowledged");
}
