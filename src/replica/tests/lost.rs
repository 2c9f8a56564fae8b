//! Data that nodes must get from others while there is no leader, and what they report if no node has it. Also full logs in
//! which a needed batch comes after one that does not fit.

use quorate_base::{Member, Membership, Role};

use super::*;
use crate::{Refusal, install};

fn base_at(node: &Replica, index: u64) -> Base {
    let head = node.log().head(Index(index)).unwrap();
    Base::of(head)
}

fn sends(node: &mut Replica) -> Vec<Msg> {
    let sent = |effect| match effect {
        Effect::Send { msg, .. } => Some(msg),
        _ => None,
    };
    node.poll_effects().filter_map(sent).collect()
}

/// Seed 9132: two nodes had lost different slots, and each had the batch that the other lacked, above its own lost slot.
#[test]
fn a_batch_above_a_lost_slot_is_sent_on_request() {
    let (mut node, batches) = damaged(&[], &[3]);
    node.on_message(Nanos(1), FIRST, Msg::Ask { index: Index(3) });
    assert!(sends(&mut node).is_empty(), "that one it has not got");
    node.on_message(Nanos(1), FIRST, Msg::Ask { index: Index(5) });
    node.on_fetched(Nanos(2), 1, &batches[4..5]);
    assert!(
        sends(&mut node).iter().any(|msg| matches!(msg, Msg::Have { batch } if batch.index() == Index(5)))
    );
}

/// Seed 9780: the only node whose log allowed it to lead had lost its snapshot, and only leaders offered snapshots.
#[test]
fn without_a_leader_any_node_offers_a_snapshot() {
    let (mut giver, _) = damaged(&[], &[]);
    let base = base_at(&giver, 6);
    giver.on_snapshot(Nanos(1), base);
    giver.retention.on_leader_report(base.index, Index(0));
    sends(&mut giver);
    giver.on_message(Nanos(1), FIRST, Msg::Need { epoch: Epoch(1), above: Index(0) });
    let offers = sends(&mut giver);
    let mut offer = offers.into_iter().find(|msg| matches!(msg, Msg::Offer { leads: false, .. })).unwrap();
    if let Msg::Offer { length, .. } = &mut offer {
        *length = 2 * install::PART as u64; // The order stage knows the file.
    }

    let (mut taker, _) = damaged(&[], &[]);
    taker.on_load_failed(Nanos(1), Index(0), "it is damaged");
    sends(&mut taker);
    taker.on_message(Nanos(2), FIRST, offer);
    assert!(sends(&mut taker).iter().any(|msg| matches!(msg, Msg::Want { index: Index(6), .. })));
    assert_eq!(taker.leader(), None, "an offer does not make its sender the leader");
    let bytes = vec![0; install::PART];
    taker.on_message(Nanos(3), FIRST, Msg::Part { epoch: Epoch(0), index: base.index, offset: 0, bytes });
}

/// Seed 52003770: the lost batch had added a member, and the node went on without it.
#[test]
fn a_lost_batch_that_may_have_changed_the_members_is_not_skipped_without_a_peer() {
    let with_snapshot = |heads_lost: &[u64], bodies_lost: &[u64]| {
        let (mut node, _) = damaged(heads_lost, bodies_lost);
        let base = base_at(&node, 6);
        node.on_snapshot(Nanos(1), base);
        node.retention.on_leader_report(base.index, base.index);
        node.applied = base.index;
        (node, base)
    };
    let (node, base) = with_snapshot(&[], &[3]);
    assert_eq!(node.next_base(0, false), Some(base), "the head shows that it was an ordinary batch");
    let (mut node, base) = with_snapshot(&[3], &[]);
    assert_eq!(node.next_base(0, false), None);
    assert!(!node.rebase_over_lost(Nanos(1)), "not even if no node can be elected");

    let (epoch, config) = (Epoch(1), Membership::of_voters(4));
    let offer =
        Msg::Offer { epoch, leads: true, base, length: 8, config: config.clone(), config_at: Index(3) };
    node.on_message(Nanos(2), FIRST, offer);
    node.on_message(Nanos(3), FIRST, Msg::Part { epoch, index: base.index, offset: 0, bytes: vec![0; 8] });
    assert!(node.on_fetched_snapshot(Nanos(4), base.index, true));
    node.on_loaded(Nanos(5), base);
    assert_eq!((node.log().base(), node.config()), (base, &config));
}

#[test]
#[should_panic(expected = "no other member has an intact copy")]
fn the_loss_of_every_snapshot_is_reported() {
    let mut world = Cluster::new(3);
    world.nodes.iter_mut().for_each(|node| node.snapshots.on_state_lost());
    world.run(20_000);
}

/// Seed 39.
#[test]
fn a_single_node_reports_a_lost_snapshot() {
    let mut world = Cluster::new(1);
    world.nodes[0].snapshots.on_state_lost();
    let deadline = world.nodes[0].deadline();
    world.nodes[0].on_tick(deadline);
    assert!(world.nodes[0].poll_effects().any(|effect| matches!(effect, Effect::Halt(_))));
}

/// Seed 1191.
#[test]
fn no_change_of_members_goes_into_a_full_log() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let now = world.now;
    let node = world.node(leader);
    let four = node.config().with(Member::new(NodeId(4), Incarnation(4), Role::Learner, ""));
    node.on_full(now, true);
    assert_eq!(node.propose_config(now, 0, &four), Err(Refusal::Full));
    node.on_full(now, false);
    assert!(node.propose_config(now, 0, &four).is_ok());
}

/// Seed 7028: a batch that the leader cannot commit without this node is taken in the end; others are not.
#[test]
fn a_full_log_eventually_accepts_uncommitted_batches() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let others: Vec<NodeId> = [1, 2, 3].map(NodeId).into_iter().filter(|&id| id != leader).collect();
    let now = world.now;
    others.iter().for_each(|&id| world.node(id).on_full(now, true));
    let index = world.propose(leader);
    world.run(900);
    assert!(others.iter().all(|&id| world.node(id).last() < index));
    world.run(4_000);
    let leader = world.leader();
    assert!(world.node(leader).commit() >= index, "both had to take it, or it could not commit");
}

/// Regression: a node waited forever for a slot that it had lost below a snapshot up to which all others had
/// recycled their logs.
#[test]
fn a_slot_lost_below_the_own_snapshot_is_not_waited_for() {
    let (mut node, batches) = damaged(&[], &[3]);
    let head = batches[5].head();
    let base = Base::of(head);
    node.on_snapshot(Nanos(1), base);
    assert!(node.next_base(0, true).is_none(), "nothing says yet that it is committed");
    let config = Membership::of_voters(3);
    let offer = Msg::Offer { epoch: Epoch(1), leads: true, base, length: 8, config, config_at: Index(0) };
    node.on_message(Nanos(2), FIRST, offer);
    let bytes = vec![0; 8];
    node.on_message(Nanos(3), FIRST, Msg::Part { epoch: Epoch(1), index: base.index, offset: 0, bytes });
    assert!(node.on_fetched_snapshot(Nanos(4), base.index, true));
    node.on_loaded(Nanos(5), base);
    assert_eq!((node.durable(), node.log().first_missing()), (Index(8), None));
    node.on_durable(Nanos(7), Index(8));
    assert_eq!(node.durable(), Index(8));
}

/// Found by seeds 76 and 119: a snapshot that failed to load stopped the node, though others had it.
#[test]
fn a_snapshot_that_cannot_be_loaded_is_asked_for_again() {
    let (mut node, _) = damaged(&[], &[]);
    let append = |node: &mut Replica| {
        let chain = node.log().chain(node.last()).unwrap();
        let prev = LogPoint { index: node.last(), epoch: Epoch(1), chain };
        let msg = Msg::Append(Append { epoch: Epoch(1), probe: 2, prev, answer: true, ..Append::default() });
        node.on_message(Nanos(1), FIRST, msg);
        let effects: Vec<Effect> = node.poll_effects().collect();
        effects.iter().any(|e| matches!(e, Effect::Send { msg: Msg::Need { .. }, .. }))
    };
    assert!(!append(&mut node));
    node.on_load_failed(Nanos(1), Index(0), "it is damaged");
    assert!(node.is_stateless());
    assert!(append(&mut node), "a node without a state says so");
}

/// A voter of three whose log begins after `base`, with the snapshot at `base` lost.
fn with_losses(world: &Cluster, id: u8, base: usize, slots: &[SlotState]) -> Replica {
    let batches = unknown::chain_of(8);
    let fresh = world.formatted(NodeId(id), Incarnation(id.into()), Membership::of_voters(3), 3);
    let mut marks = Marks { promised: Epoch(1), ..fresh.marks() };
    if base > 0 {
        marks.base = Base::of(batches[base - 1].head());
    }
    let heads = batches[base..].iter().map(|batch| Some(*batch.head())).zip(slots.iter().copied()).collect();
    let found = Found { marks, heads, configs: vec![], debris: vec![], stateless: base > 0 };
    let mut node = Replica::new(fresh.options(), found, Nanos(0));
    (1..=3).filter(|&other| other != id).for_each(|other| node.on_link_up(Nanos(0), NodeId(other)));
    node
}

/// Seed 5100002789 of the worlds with sessions: two nodes had lost the snapshots under their logs and could not lead; the
/// third had its state and a shorter log. Together they had everything, but they held elections forever.
#[test]
fn a_stateless_node_leads_until_a_node_with_a_state_has_the_log() {
    let here = SlotState::Present;
    let mut world = Cluster::new(3);
    world.nodes = vec![
        with_losses(&world, 1, 4, &[here; 4]),
        with_losses(&world, 2, 0, &[here; 5]),
        with_losses(&world, 3, 3, &[here; 4]),
    ];
    world.disk = unknown::chain_of(8);
    world.run(10_000);
    assert_eq!(world.leader(), NodeId(2), "the only one that has a state");
    let index = world.propose(NodeId(2));
    world.run(1_000);
    assert!(index > Index(8) && world.nodes.iter().all(|node| node.commit() >= index));
}

/// Regression: a node that could not lead refused the one that could, because its log was as good and its id higher.
#[test]
fn a_node_that_cannot_lead_yields() {
    let here = SlotState::Present;
    let mut world = Cluster::new(3);
    world.nodes[0] = with_losses(&world, 1, 0, &[here; 8]);
    world.nodes[2] = with_losses(&world, 3, 4, &[here; 4]);
    world.cut = vec![NodeId(2)];
    world.run(20_000);
    assert_eq!(world.leader(), NodeId(1));
}

/// Regression: if a disk took longer for a promise than its node's patience, the promise was never completed.
#[test]
fn slow_disks_elect_a_leader() {
    for ms in [1_000, 3_000, 9_000] {
        let mut world = Cluster::new(3);
        world.slow = Nanos::from_millis(ms);
        world.run(ms * 12);
        world.leader();
    }
}

/// Each node has a loss that another could have repaired, but none can lead: one has lost a batch, another the snapshot
/// that covers it, and the third had neither yet. All waited, and none reported why.
#[test]
fn an_impasse_is_reported_once() {
    let (here, lost) = (SlotState::Present, SlotState::Unknown { torn: false });
    let mut world = Cluster::new(3);
    world.nodes = vec![
        with_losses(&world, 1, 0, &[here, here, here, here, lost, here, here, here]),
        with_losses(&world, 2, 6, &[here, here]),
        with_losses(&world, 3, 0, &[here, here, here]),
    ];
    world.run(20_000);
    assert_eq!(world.logged.len(), world.nodes.iter().filter(|node| node.impasse().is_some()).count());
    assert!(!world.logged.is_empty(), "a node reports the impasse");
    for logged in &world.logged {
        for text in
            ["node 1 has lost batch 5", "node 2 has lost the snapshot", "node 3 ends at batch 3", "restore"]
        {
            assert!(logged.contains(text), "{logged}");
        }
    }
    // The situation has changed, and still no node can lead: that is reported again.
    let before = world.logged.len();
    world.cut = vec![NodeId(3)];
    world.run(20_000);
    assert!(
        world.logged.len() > before && world.logged[before].contains("node 3 does not answer"),
        "{:?}",
        world.logged
    );
    // The disk works again.
    world.cut.clear();
    world.nodes[1].snapshots.on_state_installed();
    world.run(20_000);
    assert!(world.nodes[1].is_leader());
    assert!(world.nodes.iter().all(|node| node.impasse().is_none()));
}

/// Nodes that wait for a majority to return know no more than that: they report nothing about logs.
#[test]
fn a_minority_does_not_report_an_impasse() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    world.cut = vec![leader, NodeId(leader.0 % 3 + 1)];
    world.run(20_000);
    assert!(world.logged.is_empty(), "{:?}", world.logged);
}

/// Regression: a node that had lost the snapshot under its log asked for any snapshot. It was offered one below the
/// start of its log, could not use it, and no newer one was made.
#[test]
fn a_replacement_snapshot_must_reach_the_start_of_the_log() {
    let world = Cluster::new(3);
    let mut node = with_losses(&world, 1, 4, &[SlotState::Present; 4]);
    let deadline = node.deadline();
    node.on_tick(deadline);
    let above = |msg: &Msg| if let Msg::Need { above, .. } = msg { Some(*above) } else { None };
    assert_eq!(sends(&mut node).iter().find_map(above), Some(Index(3)));
}
