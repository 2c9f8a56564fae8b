//! Slots that every disk has lost: torn by a loss of power under load, or damaged for good.

use quorate_base::Membership;
use quorate_journal::{Batch, BatchHead};

use super::*;

/// The first `count` batches of epoch 1.
pub(crate) fn chain_of(count: u64) -> Vec<Batch> {
    let mut prev = Base::default().chain;
    let seal = |index| {
        let mut body = Builder::default();
        body.push(&[index as u8; 64], 1);
        let batch = body.seal(ClusterId(7), Epoch(1), Index(index), prev, 0, 0, Nanos(index));
        prev = batch.chain();
        batch
    };
    (1..=count).map(seal).collect()
}

/// Three nodes that restart with eight batches of epoch 1; `last` is the state of the eighth batch on each.
fn after_power_loss(last: [Option<SlotState>; 3]) -> Cluster {
    let mut world = Cluster::new(3);
    let batches = chain_of(8);
    world.nodes = (1u8..=3)
        .zip(last)
        .map(|(id, last)| {
            let mut node = world.formatted(NodeId(id), Incarnation(id.into()), Membership::of_voters(3), 3);
            let marks = Marks { promised: Epoch(1), ..node.marks() };
            let mut heads: Vec<_> =
                batches[..7].iter().map(|batch| (Some(*batch.head()), SlotState::Present)).collect();
            heads.extend(last.map(|state| (Some(*batches[7].head()), state)));
            let found = Found { marks, heads, configs: vec![], debris: vec![], stateless: false };
            node = Replica::new(node.options.clone(), found, Nanos(0));
            (1..=3).filter(|&other| other != id).for_each(|other| node.on_link_up(Nanos(0), NodeId(other)));
            let whole = if last == Some(SlotState::Present) { 8 } else { 7 };
            node.on_fetched(Nanos(0), 0, &batches[..whole]);
            node
        })
        .collect();
    world
}

const TORN: Option<SlotState> = Some(SlotState::Unknown { torn: true });
const SPOILT: Option<SlotState> = Some(SlotState::Unknown { torn: false });
const WHOLE: Option<SlotState> = Some(SlotState::Present);

/// Regression: if two of three copies of a slot were torn, the third node could not prove anything, and the cluster
/// stayed down.
#[test]
fn a_slot_that_power_loss_tore_everywhere_is_cut_without_an_operator() {
    for last in [[TORN, TORN, TORN], [TORN, None, TORN], [TORN, TORN, None]] {
        let mut world = after_power_loss(last);
        world.run(20_000);
        let leader = world.leader();
        world.propose(leader);
        world.run(1_000);
        let ends: Vec<_> =
            world.nodes.iter().map(|node| (node.commit(), node.log().chain(node.last()))).collect();
        assert!(ends.iter().all(|end| *end == ends[0] && end.0 > Index(8)), "{ends:?}");
        assert!(world.nodes.iter().any(|node| node.counts.absences > 0), "{last:?}");
    }
}

/// One intact copy is enough, and is never cut: its node may have acknowledged it.
#[test]
fn a_slot_of_which_one_whole_copy_is_left_is_brought_back() {
    for last in [[TORN, WHOLE, TORN], [SPOILT, SPOILT, WHOLE], [WHOLE, TORN, SPOILT]] {
        let mut world = after_power_loss(last);
        let chain = world.nodes.iter().find_map(|node| node.log().chain(Index(8)));
        world.run(20_000);
        world.leader();
        assert!(world.nodes.iter().all(|node| node.log().chain(Index(8)) == chain), "{last:?}");
        assert!(world.nodes.iter().all(|node| node.counts.absences == 0), "{last:?}");
    }
}

/// While a voter is missing, nothing is certain: it may have the copy.
#[test]
fn nothing_is_truncated_before_every_voter_has_responded() {
    let mut world = after_power_loss([TORN, TORN, WHOLE]);
    world.cut = vec![NodeId(3)];
    world.run(10_000);
    assert!(world.nodes.iter().all(|node| node.leads().is_none() && node.counts.absences == 0));
    world.cut.clear();
    world.run(10_000);
    world.leader();
}

/// A batch that a disk did hold may have been committed. If no node has it any more, the cluster reports it and stops.
#[test]
#[should_panic(expected = "no other voter has an intact copy")]
fn a_batch_that_is_damaged_everywhere_stops_the_cluster() {
    after_power_loss([SPOILT, TORN, SPOILT]).run(20_000);
}

/// Seed 575: a single voter whose disk could not cut a torn slot by itself had no other node to ask, and campaigned for
/// ever.
#[test]
fn a_single_node_truncates_a_torn_slot_and_stops_at_a_damaged_one() {
    let alone = |state: SlotState| {
        let world = Cluster::new(1);
        let node = world.formatted(NodeId(1), Incarnation(1), Membership::of_voters(1), 1);
        let mut body = Builder::default();
        body.push(&[1; 64], 1);
        let batch = body.seal(ClusterId(7), Epoch(1), Index(1), Base::default().chain, 0, 0, Nanos(1));
        let marks = Marks { promised: Epoch(1), ..node.marks() };
        let heads = vec![(Some(*batch.head()), state)];
        let found = Found { marks, heads, configs: vec![], debris: vec![], stateless: false };
        let mut node = Replica::new(node.options.clone(), found, Nanos(0));
        node.on_tick(node.deadline());
        node.poll_effects().collect::<Vec<_>>()
    };
    let torn = alone(SlotState::Unknown { torn: true });
    assert!(
        torn.iter().any(|e| matches!(e, Effect::Store(StoreIn::Cut { after: Index(0), .. }))),
        "{torn:?}"
    );
    let spoilt = alone(SlotState::Unknown { torn: false });
    assert!(spoilt.iter().any(|e| matches!(e, Effect::Halt(why) if why.contains("batch 1 is damaged"))));
}

/// Node 1 of `voters`, with a log of eight batches of which the last is lost, asks for promises of epoch 2.
fn candidate_without_its_last_batch(voters: u8, torn: bool) -> (Replica, Epoch) {
    candidate(voters, torn, Some(*chain_of(8)[7].head()))
}

/// The same; `head` is what is left of the lost batch.
fn candidate(voters: u8, torn: bool, head: Option<BatchHead>) -> (Replica, Epoch) {
    candidate_of(2, voters, torn, head)
}

fn candidate_of(epoch: u64, voters: u8, torn: bool, head: Option<BatchHead>) -> (Replica, Epoch) {
    let mut world = Cluster::new(voters);
    let batches = chain_of(8);
    let marks = Marks { promised: Epoch(epoch - 1), ..world.node(NodeId(1)).marks() };
    let whole = batches[..7].iter().map(|batch| (Some(*batch.head()), SlotState::Present));
    let heads = whole.chain([(head, SlotState::Unknown { torn })]).collect();
    let found = Found { marks, heads, configs: vec![], debris: vec![], stateless: false };
    let mut node = Replica::new(world.node(NodeId(1)).options(), found, Nanos(0));
    (2..=voters).for_each(|id| node.on_link_up(Nanos(0), NodeId(id)));
    node.on_tick(node.deadline());
    let epoch = Epoch(epoch);
    (2..=voters / 2 + 1).for_each(|id| {
        drop(node.on_message(Nanos(1), member_id(id), Msg::PreVoted { epoch, granted: true }))
    });
    assert_eq!(node.promised(), epoch);
    (node, epoch)
}

fn member_id(id: u8) -> MemberId {
    MemberId { id: NodeId(id), incarnation: Incarnation(id.into()) }
}

fn voted(epoch: Epoch, last: u64, report: LogReport) -> Msg {
    let last_entry = LastEntry { history: Epoch(1), last: Index(last) };
    Msg::Voted { epoch, granted: false, report: LogReport { last_entry, ..report } }
}

/// Regression: the voters' answers about one lost slot were counted for an earlier one that was lost meanwhile. Two
/// voters that lacked batch 8 counted as lacking batch 6, which they had, and with a third it was cut.
#[test]
fn reports_on_a_slot_do_not_cover_earlier_slots() {
    let (mut node, epoch) = candidate_without_its_last_batch(5, false);
    node.on_message(Nanos(2), member_id(2), voted(epoch, 7, LogReport::default()));
    node.on_message(Nanos(2), member_id(3), voted(epoch, 7, LogReport::default()));
    node.on_damage(Nanos(3), Index(6));
    node.on_message(Nanos(4), member_id(4), voted(epoch, 5, LogReport::default()));
    assert_eq!((node.counts.absences, node.last()), (0, Index(8)));
}

/// Seed 236: after a power failure the last batch was torn on two of three nodes, and one of them had also lost an old
/// batch. It reported only the old one, so the other never learnt that no node had the last batch, and no node could lead.
#[test]
fn a_voter_reports_on_the_requested_slot() {
    let (mut node, epoch) = candidate_without_its_last_batch(3, true);
    node.on_message(Nanos(2), member_id(3), voted(epoch, 5, LogReport::default()));
    let lost = LogReport { first_unknown: Some(Index(3)), ..LogReport::default() };
    node.on_message(Nanos(2), member_id(2), voted(epoch, 8, lost));
    assert_eq!(
        (node.counts.absences, node.last()),
        (0, Index(8)),
        "an older build's report does not cover batch 8"
    );
    node.on_message(
        Nanos(2),
        member_id(2),
        voted(epoch, 8, LogReport { slot: Some((Index(8), SlotReport::Torn)), ..lost }),
    );
    assert_eq!((node.counts.absences, node.last()), (1, Index(7)));
}

/// Seed 387 of the worlds with Consul's clients: a cluster that was being founded, where an election takes all voters, lost
/// power, and one disk lost its last batch with its head. The others' batches in that slot neither fitted nor contradicted
/// the rest of its log.
#[test]
fn an_unidentified_lost_batch_is_taken_from_the_best_log() {
    let batches = chain_of(8);
    let held = |history, last| Msg::Voted {
        epoch: Epoch(5),
        granted: false,
        report: LogReport {
            last_entry: LastEntry { history: Epoch(history), last: Index(last) },
            slot: Some((Index(8), SlotReport::Held)),
            ..LogReport::default()
        },
    };
    let last = &batches[7];
    let mut body = Builder::default();
    body.push(&[9; 64], 1);
    let stray = body.seal(ClusterId(7), Epoch(2), Index(8), batches[6].chain(), 0, 0, Nanos(8));

    // Another voter has the same batch, nothing, or a batch that a leader of epoch 2 left behind there. The leader of epoch
    // 3 committed the older batch nevertheless, with a batch of its own after it.
    for other in [Some(last), Some(&stray), None] {
        let (mut node, epoch) = candidate_of(5, 3, false, None);
        assert_eq!(epoch, Epoch(5));
        node.on_message(Nanos(2), member_id(2), held(3, 9));
        node.on_message(Nanos(3), member_id(2), Msg::Have { batch: last.clone() });
        assert!(
            node.log().is_unknown(Index(8)),
            "one voter's copy alone may be one that was never committed"
        );
        match other {
            Some(batch) => {
                node.on_message(Nanos(4), member_id(3), held(2, 8));
                node.on_message(Nanos(5), member_id(3), Msg::Have { batch: batch.clone() });
            }
            None => drop(node.on_message(Nanos(4), member_id(3), voted(epoch, 7, LogReport::default()))),
        }
        assert_eq!((node.counts.settled, node.counts.absences), (1, 0));
        assert_eq!(node.log().chain(Index(8)), Some(last.chain()));
    }
}

/// The lost batch may be one that this voter and the third had committed, and not the one that the second voter has.
#[test]
fn a_copy_is_not_taken_where_another_disk_did_hold_a_batch() {
    let (mut node, epoch) = candidate(3, true, None);
    let sent = |copied| LogReport { slot: Some((Index(8), copied)), ..LogReport::default() };
    node.on_message(Nanos(2), member_id(2), voted(epoch, 8, sent(SlotReport::Held)));
    node.on_message(Nanos(3), member_id(2), Msg::Have { batch: chain_of(8).remove(7) });
    node.on_message(Nanos(4), member_id(3), voted(epoch, 8, sent(SlotReport::Damaged)));
    assert!(node.log().is_unknown(Index(8)));
    node.on_message(Nanos(5), member_id(3), voted(epoch, 8, sent(SlotReport::Torn)));
    assert!(!node.log().is_unknown(Index(8)), "torn, it was never whole on that disk");
}
