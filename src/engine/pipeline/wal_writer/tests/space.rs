//! Tests the log's accounting of used and free space.

use super::*;

#[test]
fn log_space_is_counted_in_slots_and_pages() {
    let params = Params::tiny(); // Each 64 KiB segment holds four slots or ten pages.
    let mut harness = Harness::format(params);
    let space =
        |harness: &Harness| (harness.wal.log().used_bytes(), harness.wal.log().free_bytes(true));
    let (used_bytes, free_bytes) = space(&harness);
    harness.append_durably(1, 100);
    let slot_bytes = 16 << 10;
    assert_eq!(
        space(&harness),
        (used_bytes + slot_bytes, free_bytes - slot_bytes),
        "a small batch takes a slot"
    );
    harness.append_durably(1, 24 << 10);
    let page_bytes = (64 << 10) * 8 / 10;
    assert_eq!(
        space(&harness),
        (used_bytes + page_bytes, free_bytes - page_bytes),
        "seven pages and one"
    );
    assert!(harness.wal.log().free_bytes(false) < harness.wal.log().free_bytes(true));
}

/// The log that is kept below the base for lagging members must not count as growth after a
/// restart. Otherwise a restarted leader would request another snapshot immediately.
#[test]
fn log_below_the_base_does_not_trigger_a_snapshot() {
    let params = Params::tiny();
    let mut harness = Harness::format(params);
    let batches = harness.append_many(20, 100);
    harness.settle();
    let used_before = harness.wal.log().used_bytes();
    harness.execute(save_base(&harness, &batches[17]));
    let reopened = harness.reopen().0;
    assert_eq!(used_before, 5 * params.segment_bytes);
    assert_eq!(reopened.wal.log().used_bytes(), params.segment_bytes);
}

/// Checks that appends are slowed down enough for the log not to fill up while a checkpoint is
/// written, but never stall for long.
#[test]
fn the_log_lasts_until_the_checkpoint_is_finished() {
    append_during_checkpoint(0);
    // Repeat the test with a log of which much is recycled right after the checkpoint has begun.
    append_during_checkpoint(100);
}

/// Appends batches while a checkpoint is written, and asserts that appends never stall for long.
/// The log starts with `initial_batches` batches, which are recycled soon after the checkpoint
/// begins.
fn append_during_checkpoint(initial_batches: usize) {
    const EXTENT_COUNT: u64 = 32;
    let params = Params::tiny();
    let mut harness = Harness::format(params);
    let batches = harness.append_durably(initial_batches, 100);
    harness.settle();
    let mut is_full = false;
    let mut stalled_rounds = 0;
    let mut longest_stall = 0;
    let total_bytes = EXTENT_COUNT * params.extent_bytes();
    harness.tx.send(WalIn::Pacing(CheckpointPacing::Begin {
        attempt_id: 1,
        total_bytes,
        log_allowance_bytes: None,
    }));
    for round in 0..2 * EXTENT_COUNT {
        // A leader has a few batches in flight, and none while the log is full.
        while !is_full && harness.next_index.0 - harness.durable.0 <= 4 {
            harness.append(1, 100);
        }
        // The checkpoint needs two rounds for each extent.
        harness
            .tx
            .send(WalIn::Pacing(CheckpointPacing::Written(round / 2 * params.extent_bytes())));
        if let Some(last) = batches.last().filter(|_| round == 2) {
            harness.tx.send(save_base(&harness, last));
            harness.tx.send(WalIn::Recycle { below: last.index().next() });
        }
        harness.turn();
        let durable = harness.durable;
        while !harness.disk.in_flight.is_empty() {
            harness.complete(0);
        }
        stalled_rounds = if harness.durable > durable { 0 } else { stalled_rounds + 1 };
        longest_stall = longest_stall.max(stalled_rounds);
        is_full = is_log_full(&harness) == Some(true);
    }
    assert!(!is_full);
    assert!(
        harness
            .outputs
            .iter()
            .any(|out| matches!(out, WalOut::CheckpointDue { bytes, .. } if *bytes >= total_bytes))
    );
    assert!(longest_stall <= 8, "no batch was written for {longest_stall} rounds");
    assert!(harness.durable.0 > 80, "the log's free space is used: {}", harness.durable);
}

#[test]
fn a_lost_header_below_the_base_does_not_stop_recycling() {
    let mut harness = Harness::format(Params::tiny());
    let batches = harness.append_durably(14, 100);
    harness.wal.log.entries[3].slot.header = None; // This is the last batch of the first segment.
    harness.execute(save_base(&harness, &batches[12]));
    harness.execute(WalIn::Recycle { below: Index(14) });
    assert_eq!(harness.wal.log().first_index(), Index(13));
}
