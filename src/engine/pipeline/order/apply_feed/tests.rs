//! Tests how the order stage feeds batches to the apply stage. The tests hold the other end of each
//! channel.

use quorate_base::channel::{Rx, channel};
use quorate_base::{ClusterId, Epoch, Incarnation, Membership, Nanos, NodeId};
use quorate_replica::{Options, RecoveredState, Timing};
use quorate_wal::message::HardState;
use quorate_wal::{BatchBuilder, SlotState};

use super::*;
use crate::order::{ChannelPair, Order, OrderChannels};

fn unconnected<Out, In>() -> ChannelPair<Out, In> {
    ChannelPair { tx: channel(16).0, rx: channel(16).1 }
}

/// Creates the order stage of a node in a three-node cluster, with `log` committed. Also returns
/// the receivers of the apply and WAL stages.
fn order_with_log(log: &[Batch]) -> (Order, Rx<ApplyIn>, Rx<WalIn>) {
    let options = Options {
        node_id: NodeId(1),
        cluster: ClusterId(7),
        timing: Timing::default(),
        window_bytes: 1 << 20,
        window_count: 8,
        unwritten_bytes_max: 1 << 20,
        cache_bytes: 1 << 20,
        max_level: 1,
        seed: 1,
    };
    let config = Membership::with_voters(3);
    let commit = Index(log.len() as u64);
    let hard_state =
        HardState { config, commit, incarnation: Incarnation(1), ..HardState::default() };
    let headers = log.iter().map(|batch| (Some(*batch.header()), SlotState::Present)).collect();
    let recovered = RecoveredState {
        hard_state,
        headers,
        configs: vec![],
        leftover_snapshots: vec![],
        stateless: false,
    };
    let (to_wal, wal) = channel(64);
    let (to_apply, apply) = channel(16);
    let channels = OrderChannels {
        edges: vec![],
        wal: ChannelPair { tx: to_wal, ..unconnected() },
        apply: ChannelPair { tx: to_apply, ..unconnected() },
        checkpoint: unconnected(),
        peer: unconnected(),
        admin: unconnected(),
    };
    let replica = Replica::new(options, recovered, Nanos(0));
    (Order::new(replica, &Default::default(), OrderLimits::default(), channels, vec![]), apply, wal)
}

/// Checks that the log is read ahead with a bounded number of reads and bytes, and that the batches
/// reach the apply stage in order even if the reads complete out of order.
#[test]
fn log_read_ahead_is_bounded() {
    let mut log: Vec<Batch> = Vec::new();
    for index in 1..=80 {
        let prev = log.last().map(Batch::chain).unwrap_or_default();
        let mut builder = BatchBuilder::default();
        builder.push(&[0; 400_000], 1);
        log.push(builder.seal(ClusterId(7), Epoch(1), Index(index), prev, 0, 0, Nanos(0)));
    }
    let (mut order, mut apply, mut wal) = order_with_log(&log);
    let mut fetches = Vec::new();
    let mut delivered = Vec::new();
    let mut stall_count = 0;
    while delivered.len() < log.len() {
        order.send_committed_batches(Nanos(1));
        while let Some(WalIn::Fetch { request_id: APPLY_REQUEST_ID, from, bytes }) = wal.try_recv()
        {
            fetches.push((from, bytes));
        }
        while let Some(ApplyIn::Committed(batches)) = apply.try_recv() {
            delivered.extend(batches.iter().map(Batch::index));
        }
        let prefetched = log
            [order.apply_feed.applied.0 as usize..order.apply_feed.last_requested.0 as usize]
            .iter();
        assert!(
            prefetched.map(|batch| batch.block().len()).sum::<usize>() < 17 << 20
                && fetches.len() <= 8
        );
        // Complete the reads in reverse order. The applied index advances only when no read is in
        // flight.
        match fetches.pop() {
            Some((from, bytes)) => {
                let batches = &log[from.prev().0 as usize..][..bytes / 400_000];
                assert!(bytes <= 1 << 20);
                order.apply_feed.on_fetched();
                order.replica.on_fetched(Nanos(1), APPLY_REQUEST_ID, batches);
            }
            None => {
                assert!(order.apply_feed.is_at_limit || delivered.len() == log.len());
                order.apply_feed.on_applied(*delivered.last().unwrap());
                stall_count += 1;
            }
        }
    }
    assert!(stall_count > 0 && delivered.is_sorted() && delivered[0] == Index(1));
}

#[test]
fn batches_are_sent_again_only_if_the_state_was_replaced() {
    for (is_replaced, expected) in [(false, Index(9)), (true, Index(5))] {
        let mut feed = ApplyFeed { last_sent: Index(9), ..ApplyFeed::new(Index(5)) };
        feed.on_loaded(Index(5), is_replaced);
        assert_eq!(feed.last_sent, expected);
    }
}
