//! Tests the stage with lanes whose far ends the test holds.

use quorate_base::{ClusterId, Epoch, Incarnation, Membership, NodeId};
use quorate_journal::parcel::Marks;
use quorate_journal::{Builder, SlotState};
use quorate_replica::{Found, Options, Replica, Timing};

use super::*;
use crate::lane::{Rx, lane};
use crate::order::{OrderLanes, OrderLimits};

/// The order stage of one of three nodes with a decided log, and the far ends of its lanes to apply and to the store.
fn order_over(log: &[Batch]) -> (Order, Rx<ApplyIn>, Rx<StoreIn>) {
    let options = Options {
        me: NodeId(1),
        cluster: ClusterId(7),
        timing: Timing::default(),
        window_bytes: 1 << 20,
        window_count: 8,
        owed_bytes: 1 << 20,
        cache_bytes: 1 << 20,
        newest: 1,
        seed: 1,
    };
    let (config, commit) = (Membership::of_voters(3), Index(log.len() as u64));
    let marks = Marks { config, commit, incarnation: Incarnation(1), ..Marks::default() };
    let heads = log.iter().map(|batch| (Some(*batch.head()), SlotState::Present)).collect();
    let found = Found { marks, heads, configs: vec![], debris: vec![], stateless: false };
    let (to_store, store) = lane(64);
    let (to_apply, apply) = lane(16);
    let lanes = OrderLanes {
        edges: vec![],
        store: (to_store, lane(16).1),
        apply: (to_apply, lane(16).1),
        peer: (lane(16).0, lane(16).1),
        answers: lane(16).0,
        asks: lane(16).1,
    };
    let replica = Replica::new(options, found, Nanos(0));
    (Order::new(replica, OrderLimits::default(), lanes, vec![]), apply, store)
}

/// Each megabyte of the log was once read only after the one before it had arrived, and half of the time no read was in flight.
#[test]
fn the_log_is_read_ahead_of_apply_and_no_further() {
    let mut log: Vec<Batch> = Vec::new();
    for index in 1..=80 {
        let prev = log.last().map(Batch::chain).unwrap_or_default();
        let mut builder = Builder::default();
        builder.push(&[0; 400_000], 1);
        log.push(builder.seal(ClusterId(7), Epoch(1), Index(index), prev, 0, 0, Nanos(0)));
    }
    let (mut order, mut apply, mut store) = order_over(&log);
    let (mut requested, mut given, mut waited) = (Vec::new(), Vec::new(), 0);
    while given.len() < log.len() {
        order.feed_apply(Nanos(1));
        while let Some(StoreIn::Fetch { ticket: FOR_APPLY, from, bytes }) = store.take() {
            requested.push((from, bytes));
        }
        while let Some(ApplyIn::Committed(batches)) = apply.take() {
            given.extend(batches.iter().map(Batch::index));
        }
        let ahead = log[order.feed.applied.0 as usize..order.feed.requested.0 as usize].iter();
        assert!(ahead.map(|batch| batch.block().len()).sum::<usize>() < 17 << 20 && requested.len() <= 8);
        // Reads end in any order, the last one first; apply makes progress only when no read is in flight.
        match requested.pop() {
            Some((from, bytes)) => {
                let batches = &log[from.prev().0 as usize..][..bytes / 400_000];
                assert!(bytes <= 1 << 20);
                order.feed.on_fetched();
                order.replica.on_fetched(Nanos(1), FOR_APPLY, batches);
            }
            None => {
                assert!(order.feed.at_limit || given.len() == log.len());
                (order.feed.applied, waited) = (*given.last().expect("it was given some"), waited + 1);
            }
        }
    }
    assert!(waited > 0 && given.is_sorted() && given[0] == Index(1));
}

#[test]
fn batches_are_sent_again_only_if_apply_has_replaced_its_state() {
    for (is_replaced, expected) in [(false, Index(9)), (true, Index(5))] {
        let mut feed = Feed { fed: Index(9), ..Feed::new(Index(5)) };
        feed.on_loaded(Index(5), is_replaced);
        assert_eq!(feed.fed, expected);
    }
}
