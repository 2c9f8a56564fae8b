//! Tests of pipelined snapshot fetches, and of how long a snapshot is kept while a follower fetches
//! it.

use super::*;

fn requested_parts(node: &mut Replica) -> Vec<u64> {
    let as_part_number = |effect| match effect {
        Effect::Send { msg: Msg::FetchDelta { offset, .. }, .. } => {
            Some(offset / PART_BYTES as u64)
        }
        _ => None,
    };
    node.poll_effects().filter_map(as_part_number).collect()
}

/// Checks that a fetch keeps 16 parts in flight, and requests another part whenever one has been
/// written. One part per round trip of 10 ms would give only 25 MB/s, too little to catch up with a
/// busy log.
#[test]
fn parts_in_flight_are_limited_by_the_disk() {
    let (mut node, _) = damaged_replica(&[], &[]);
    let base = base_beyond_log();
    node.on_message(Nanos(2), NODE_1, snapshot_offer(base));
    node.on_ready_for_delta(Nanos(2), Index(0));
    assert_eq!(requested_parts(&mut node), (0..16).collect::<Vec<_>>());
    let deliver_part = |node: &mut Replica, part_number: u64| {
        let offset = part_number * PART_BYTES as u64;
        let bytes = vec![part_number as u8; 8];
        node.on_message(
            Nanos(3),
            NODE_1,
            Msg::SnapshotPart { epoch: Epoch(1), index: base.index, offset, bytes },
        );
        let as_part_number = |effect| match effect {
            Effect::DeltaPart(bytes) => Some(u64::from(bytes[0])),
            _ => None,
        };
        node.poll_effects().filter_map(as_part_number).collect::<Vec<_>>()
    };
    // The parts arrive in any order, and are written in sequence.
    assert_eq!(deliver_part(&mut node, 1), Vec::<u64>::new());
    assert_eq!(deliver_part(&mut node, 0), [0, 1]);
    assert_eq!(deliver_part(&mut node, 0), Vec::<u64>::new(), "a duplicate is ignored");
    node.on_part_written(base.index);
    assert_eq!(requested_parts(&mut node), [16], "each written part allows one more request");
    // A repeated offer requests the in-flight parts again, but not the parts that have arrived.
    assert_eq!(deliver_part(&mut node, 3), Vec::<u64>::new());
    node.on_message(Nanos(4), NODE_1, snapshot_offer(base));
    assert_eq!(requested_parts(&mut node).first_chunk(), Some(&[2, 4, 5]));
    for part_number in 2..40 {
        deliver_part(&mut node, part_number);
        node.on_part_written(base.index);
        requested_parts(&mut node);
    }
    node.on_delta_received();
    assert!(node.on_fetched_snapshot(Nanos(5), base.index, true), "all parts have arrived");
}

#[test]
fn snapshot_in_transfer_is_retained_while_space_allows() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    for _ in 0..40 {
        cluster.propose(leader);
    }
    cluster.run(300);
    cluster.nodes.iter_mut().for_each(|node| node.applied = node.commit());
    for index in [20, 30] {
        cluster.save_snapshot(&[1, 2, 3].map(NodeId), index);
    }
    cluster.run(300);
    let (node, now) = cluster.node_and_time(leader);
    node.set_retention_floors(Index(30), Index(10));
    let next_base = |node: &Replica, has_space| node.next_base(0, has_space).map(|base| base.index);
    assert_eq!(next_base(node, true), Some(Index(30)));
    node.peers[0].progress_mut().begin_snapshot(Index(20), now);
    node.track_fetches(now);
    assert_eq!(next_base(node, true), Some(Index(20)), "the snapshot in transfer is retained");
    assert_eq!(next_base(node, false), Some(Index(30)), "the log is full");
    node.set_retention_floors(Index(30), Index(30));
    assert_eq!(next_base(node, true), Some(Index(30)), "the retention limit applies");
    node.set_retention_floors(Index(30), Index(10));
    node.track_fetches(now.plus(Nanos::from_millis(60_000)));
    assert_eq!(next_base(node, true), Some(Index(30)), "the fetch has stalled");
}

/// Checks that a node stops appending again if the last part of a stalled fetch arrives late. An
/// append during the reset of the log would halt the node (simulator seed 42002030, etcd world).
#[test]
fn late_last_snapshot_part_blocks_appends() {
    let (mut node, batches) = damaged_replica(&[], &[]);
    let last_batch = &batches[7];
    let next_batch = BatchBuilder::default().seal(
        CLUSTER,
        Epoch(1),
        Index(9),
        last_batch.chain(),
        0,
        5,
        Nanos(9),
    );
    let base = base_beyond_log();
    node.on_message(Nanos(2), NODE_1, snapshot_offer(base));
    let after_timeout = Nanos(3 * node.options.timing.election_timeout.0);
    node.on_message(after_timeout, NODE_1, append_after(last_batch, &[]));
    finish_install(&mut node, after_timeout, base);
    node.on_message(after_timeout, NODE_1, append_after(last_batch, &[next_batch]));
    let is_append = |effect| matches!(effect, Effect::Wal(WalIn::Append { .. }));
    assert!(!node.poll_effects().any(is_append));
}

/// Checks that a node that becomes leader while it loads a peer's snapshot keeps the fetched file.
/// Its own snapshot is damaged, so it would otherwise have none (simulator seed 48200508).
#[test]
fn new_leader_keeps_the_snapshot_it_is_loading() {
    let (mut node, batches) = damaged_replica(&[], &[]);
    node.snapshots.on_state_lost();
    let base = Base::from_header(batches[5].header());
    node.on_message(Nanos(2), NODE_1, snapshot_offer(base));
    node.on_delta_received();
    assert!(node.on_fetched_snapshot(Nanos(4), base.index, true));
    let epoch = Epoch(node.promised().0 + 1);
    node.advance_epoch(Nanos(5), epoch);
    node.election.vote_for(Nanos(5), node.member_id());
    node.election.on_hard_state_saved(&node.hard_state());
    node.election.become_candidate(false, false);
    node.become_leader(Nanos(5));
    assert!(!node.poll_effects().any(|effect| matches!(effect, Effect::DiscardSnapshot(_))));
    node.on_snapshot_loaded(Nanos(6), base);
    assert!(!node.is_stateless() && node.snapshots().contains(&base));
}
