//! Snapshots are fetched fast, and kept while a follower fetches them.

use quorate_base::Membership;

use super::*;
use crate::install::PART;

fn wants(node: &mut Replica) -> Vec<u64> {
    let wanted = |effect| match effect {
        Effect::Send { msg: Msg::Want { offset, .. }, .. } => Some(offset / PART as u64),
        _ => None,
    };
    node.poll_effects().filter_map(wanted).collect()
}

/// A single part per round trip gave 25 MB/s at 10 ms: if the log grew faster, the fetch started again forever.
#[test]
fn parts_in_flight_are_limited_by_the_disk() {
    let (mut node, batches) = damaged(&[], &[]);
    let base = Base { index: Index(12), ..Base::of(batches[7].head()) };
    let (config, length) = (Membership::of_voters(3), 40 * PART as u64 - 5);
    let offer = Msg::Offer { epoch: Epoch(1), leads: true, base, length, config, config_at: Index(0) };
    node.on_message(Nanos(2), FIRST, offer.clone());
    assert_eq!(wants(&mut node), (0..16).collect::<Vec<_>>());
    let part = |node: &mut Replica, nth: u64| {
        let offset = nth * PART as u64;
        let bytes = vec![nth as u8; PART.min((length - offset) as usize)];
        node.on_message(Nanos(3), FIRST, Msg::Part { epoch: Epoch(1), index: base.index, offset, bytes });
        let chunk = |effect| match effect {
            Effect::Store(StoreIn::SnapshotChunk { offset, .. }) => Some(offset / PART as u64),
            _ => None,
        };
        node.poll_effects().filter_map(chunk).collect::<Vec<_>>()
    };
    // The parts arrive in any order, and are written in sequence.
    assert_eq!(part(&mut node, 1), Vec::<u64>::new());
    assert_eq!(part(&mut node, 0), [0, 1]);
    assert_eq!(part(&mut node, 0), Vec::<u64>::new(), "it came twice");
    node.on_part_written(base.index);
    assert_eq!(wants(&mut node), [16], "one is written, so there is room for one");
    // Another node offers the same snapshot: the parts in flight are requested again, those that have arrived are not.
    assert_eq!(part(&mut node, 3), Vec::<u64>::new());
    node.on_message(Nanos(4), FIRST, offer);
    assert_eq!(wants(&mut node).first_chunk(), Some(&[2, 4, 5]));
    for nth in 2..40 {
        part(&mut node, nth);
        node.on_part_written(base.index);
        wants(&mut node);
    }
    assert!(node.on_fetched_snapshot(Nanos(5), base.index, true), "all of it is here");
}

#[test]
fn a_snapshot_being_fetched_is_kept_while_there_is_room() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    for _ in 0..40 {
        world.propose(leader);
    }
    world.run(300);
    let now = world.now;
    for id in [1, 2, 3].map(NodeId) {
        let node = world.node(id);
        node.applied = node.commit();
        for index in [20, 30].map(Index) {
            let base = Base::of(node.log().head(index).expect("it is there"));
            node.on_snapshot(now, base);
        }
    }
    world.run(300);
    let now = world.now;
    let node = world.node(leader);
    node.set_floor(Index(30), Index(10));
    let next = |node: &Replica, room| node.next_base(0, room).map(|base| base.index);
    assert_eq!(next(node, true), Some(Index(30)));
    node.peers[0].fetch(Index(20), now);
    node.track_fetches(now);
    assert_eq!(next(node, true), Some(Index(20)), "it and the log above it stay");
    assert_eq!(next(node, false), Some(Index(30)), "the log is full");
    node.set_floor(Index(30), Index(30));
    assert_eq!(next(node, true), Some(Index(30)), "the retention limit applies");
    node.set_floor(Index(30), Index(10));
    node.track_fetches(now.plus(Nanos::from_millis(60_000)));
    assert_eq!(next(node, true), Some(Index(30)), "the fetch has stalled");
}

/// Seed etcd/42002030: a fetch had stalled, so appends were accepted again. Then its last part arrived, and appends were still
/// accepted while the disk started a new log: the node stopped.
#[test]
fn a_fetch_whose_last_part_comes_late_holds_appends_up() {
    let (mut node, batches) = damaged(&[], &[]);
    let last = &batches[7];
    let next = Builder::default().seal(ClusterId(7), Epoch(1), Index(9), last.chain(), 0, 5, Nanos(9));
    let prev = LogPoint { index: last.index(), epoch: Epoch(1), chain: last.chain() };
    let append = |batches| {
        Msg::Append(Append { epoch: Epoch(1), probe: 1, prev, answer: true, batches, ..Append::default() })
    };
    let base = Base { index: Index(12), ..Base::of(last.head()) };
    let config = Membership::of_voters(3);
    let offer = Msg::Offer { epoch: Epoch(1), leads: true, base, length: 8, config, config_at: Index(0) };
    node.on_message(Nanos(2), FIRST, offer);
    let late = Nanos(3 * node.options.timing.patience.0);
    node.on_message(late, FIRST, append(vec![]));
    let part = Msg::Part { epoch: Epoch(1), index: base.index, offset: 0, bytes: vec![0; 8] };
    node.on_message(late, FIRST, part);
    assert!(node.on_fetched_snapshot(late, base.index, true));
    node.on_loaded(late, base);
    node.on_message(late, FIRST, append(vec![next]));
    let is_written = |effect| matches!(effect, Effect::Store(StoreIn::Append { .. }));
    assert!(!node.poll_effects().any(is_written));
}

/// Seed 48200508: a node with a damaged snapshot became leader while it loaded a peer's snapshot. It discarded the fetched file,
/// and after loading the state it deleted its own snapshot too.
#[test]
fn a_leader_keeps_the_snapshot_that_its_state_comes_from() {
    let (mut node, batches) = damaged(&[], &[]);
    node.snapshots.on_state_lost();
    let (base, config) = (Base::of(batches[5].head()), Membership::of_voters(3));
    let offer = Msg::Offer { epoch: Epoch(1), leads: true, base, length: 8, config, config_at: Index(0) };
    node.on_message(Nanos(2), FIRST, offer);
    let part = Msg::Part { epoch: Epoch(1), index: base.index, offset: 0, bytes: vec![0; 8] };
    node.on_message(Nanos(3), FIRST, part);
    assert!(node.on_fetched_snapshot(Nanos(4), base.index, true));
    node.promise.on_marked(&Marks { vote: Some(node.member_id()), ..node.marks() });
    node.become_leader(Nanos(5));
    assert!(!node.poll_effects().any(|effect| matches!(effect, Effect::Discard(_))));
    node.on_loaded(Nanos(6), base);
    assert!(!node.is_stateless() && node.snapshots().contains(&base));
}
