//! Tests the queue of batches that wait for the disk.

use super::*;
use crate::wal_writer::appender::SEPARATE_WRITES_MAX;

/// When the disk falls behind, queued batches are submitted together, and saving an election
/// promise does not wait for any of them.
#[test]
fn batches_queued_for_a_slow_disk_are_written_together() {
    let params = Params { header_slots: 100, segment_bytes: 1 << 20, ..Params::tiny() };
    let mut harness =
        Harness::format(Params { window_batches: 64, window_bytes: 1 << 20, ..params });
    let append = |harness: &mut Harness, count| {
        for _ in 0..count {
            harness.append(1, 100);
            harness.turn();
        }
    };
    append(&mut harness, SEPARATE_WRITES_MAX);
    let in_flight = harness.disk.in_flight.len();
    append(&mut harness, 40);
    assert_eq!(harness.disk.in_flight.len(), in_flight);
    harness
        .tx
        .send(WalIn::SaveHardState(HardState { promised: Epoch(2), ..harness.hard_state.clone() }));
    harness.turn();
    let is_superblock_write = |request: &DiskRequest| {
        matches!(request, DiskRequest::Write { file: File::Superblock, .. })
    };
    assert_eq!(
        harness.disk.in_flight.iter().filter(|(_, request)| is_superblock_write(request)).count(),
        1
    );
    while harness.durable == Index(0) {
        harness.complete(0);
    }
    assert!(
        harness.disk.in_flight.len() >= 2 * 40,
        "{} writes under way",
        harness.disk.in_flight.len()
    );
    harness.settle();
    assert_eq!(harness.durable, Index(56));
}

/// Checks that the stage requests a turn only when both writes of a batch, its body and its frame,
/// have completed.
#[test]
fn a_partly_written_batch_does_not_wake_the_wal() {
    let params = Params { segments: 3, ..Params::tiny() };
    let mut harness = Harness::format(params);
    harness.append_durably(1, 100);
    harness.append(1, 100);
    assert!(harness.wal.has_work());
    harness.turn();
    assert!(!harness.wal.has_work());
    for is_last_write in [false, true] {
        let event = harness.disk.complete(0);
        harness.wal.on_disk(harness.now, event, &mut harness.disk);
        assert_eq!(harness.wal.has_work(), is_last_write);
    }
}
