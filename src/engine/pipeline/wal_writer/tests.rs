//! Tests the WAL stage on an in-memory disk.

mod commit_index;
mod queue;
mod recovery;
mod space;

use quorate_base::ports::File;
use quorate_base::{Chain, Membership};
use quorate_wal::message::{Base, HardState};
use quorate_wal::test_disk::{DiskRequest, TestDisk};
use quorate_wal::{Batch, ExpectedOwner, Params};

use super::harness::*;
use super::*;

/// The request that makes `batch` the base of the log.
fn save_base(harness: &Harness, batch: &Batch) -> WalIn {
    let base = Base::from_header(batch.header());
    WalIn::SaveHardState(HardState { commit: base.index, base, ..harness.hard_state.clone() })
}

/// The WAL stage's latest report of whether the log is full.
fn is_log_full(harness: &Harness) -> Option<bool> {
    harness
        .outputs
        .iter()
        .rev()
        .find_map(|out| if let WalOut::LogFull(is_full) = out { Some(*is_full) } else { None })
}

/// Flips a bit in the body of the batch at `index`.
fn corrupt_body(harness: &mut Harness, index: Index, offset: usize) {
    let location = harness.wal.log.location(index).unwrap();
    harness.disk.files.get_mut(&File::Segment(location.file)).unwrap()
        [location.body_offset() as usize + offset] ^= 1;
}

#[test]
fn appended_batches_survive_a_restart() {
    let mut harness = Harness::format(Params::tiny());
    let written_batches: Vec<Batch> = (0..30).map(|n| harness.append(1, 100 + n * 300)).collect();
    harness.settle();
    assert_eq!(harness.durable, Index(30));
    let boot = harness.hard_state.boot;
    let (mut reopened, report) = harness.reopen();
    assert_eq!(
        (report.present_slots, report.unknown_slots.len(), report.truncation),
        (30, 0, None)
    );
    assert!(reopened.hard_state.boot > boot);
    let read_batches = reopened.wal.log.read(&mut reopened.disk, Index(1), usize::MAX).unwrap();
    assert_eq!(read_batches.len(), 30);
    assert!(read_batches.iter().zip(&written_batches).all(|(a, b)| a.header() == b.header()));
    // The recovered log accepts further appends.
    reopened.append(2, 500);
    reopened.settle();
    assert_eq!(reopened.durable, Index(31));
}

#[test]
fn the_durable_index_has_no_gaps_and_waits_for_the_frame() {
    // With three segments, the WAL stage creates no new one during the test.
    let params = Params { segments: 3, ..Params::tiny() };
    let mut harness = Harness::format(params);
    harness.append_many(3, 100);
    harness.turn();
    // Each batch writes a body and a frame. The first batch also writes the state frame that opens
    // the segment.
    assert_eq!(harness.disk.in_flight.len(), 7);
    // Complete all writes of the second and third batches.
    (0..4).for_each(|_| harness.complete(3));
    assert_eq!(harness.durable, Index(0));
    harness.complete(1); // Complete the write of the first batch's body.
    harness.complete(0);
    assert_eq!(harness.durable, Index(0));
    harness.complete(0); // Complete the write of the first batch's frame.
    assert_eq!(harness.durable, Index(3));
}

#[test]
fn truncation_waits_for_writes_in_flight_and_persists() {
    let mut harness = Harness::format(Params::tiny());
    let retained_batches = harness.append_many(2, 100);
    harness.append_many(2, 100);
    harness.tx.send(WalIn::Truncate { epoch: Epoch(2), after: Index(2) });
    harness.continue_after(Index(2), retained_batches[1].chain());
    let new_batch = harness.append(2, 5000);
    harness.settle(); // The test disk rejects a write that overlaps a write in flight.
    assert!(harness.has_output(|out| matches!(out, WalOut::Truncated { after: Index(2), .. })));
    assert_eq!(harness.durable, Index(3));
    let (mut reopened, report) = harness.reopen();
    assert_eq!((report.present_slots, report.truncation), (3, None));
    let read_batches = reopened.wal.log.read(&mut reopened.disk, Index(1), usize::MAX).unwrap();
    assert_eq!(read_batches[2].header(), new_batch.header());
}

#[test]
fn hard_state_log_reset_and_recycling_survive_a_restart() {
    let mut harness = Harness::format(Params::tiny());
    let batches = harness.append_many(20, 3000);
    harness.settle();
    let base = Base::from_header(batches[14].header());
    harness.hard_state =
        HardState { promised: Epoch(7), commit: Index(18), base, ..harness.hard_state };
    harness.tx.send(WalIn::SaveHardState(harness.hard_state.clone()));
    harness.execute(WalIn::Recycle { below: Index(16) });
    assert!(harness.has_output(
        |out| matches!(out, WalOut::HardStateSaved(saved) if *saved == harness.hard_state)
    ));
    assert!(harness.wal.log.first_index() > Index(10), "{:?}", harness.wal.log.first_index());
    let (mut harness, report) = harness.reopen();
    assert_eq!((harness.hard_state.promised, harness.hard_state.base), (Epoch(7), base));
    assert_eq!((harness.wal.log.last_index(), report.unknown_slots.len()), (Index(20), 0));
    // A snapshot of another node replaces the log.
    let base = Base { index: Index(90), epoch: Epoch(8), chain: Chain(77), ticks: Nanos(5) };
    let config = Membership::with_voters(3);
    harness.tx.send(WalIn::ResetLog { epoch: Epoch(8), base, config, config_index: Index(1) });
    harness.continue_after(Index(90), Chain(77));
    harness.append(8, 100);
    harness.settle();
    assert_eq!(harness.durable, Index(91));
    let (harness, report) = harness.reopen();
    assert_eq!(
        (harness.hard_state.base, report.present_slots, harness.wal.log.last_index()),
        (base, 1, Index(91))
    );
}

/// Two followers can commit without the leader's disk, so a snapshot may cover batches that the
/// leader is still writing. Checks that their segment is not recycled during the write.
#[test]
fn a_segment_that_is_still_written_to_is_not_recycled() {
    let params = Params { window_batches: 16, window_bytes: 1 << 20, ..Params::tiny() };
    let mut harness = Harness::format(params);
    let batches = harness.append_many(8, 3000);
    harness.turn();
    let location = harness.wal.log.location(Index(2)).unwrap();
    let is_stuck = |harness: &Harness, index: usize| {
        let body = (File::Segment(location.file), location.body_offset());
        let (_, request) = &harness.disk.in_flight[index];
        matches!(*request, DiskRequest::Write { file, offset, .. } if (file, offset) == body)
    };
    let complete_others = |harness: &mut Harness| {
        while let Some(index) =
            (0..harness.disk.in_flight.len()).find(|&index| !is_stuck(harness, index))
        {
            harness.complete(index);
        }
    };
    complete_others(&mut harness);
    assert_eq!(harness.durable, Index(1));
    harness.tx.send(save_base(&harness, &batches[5]));
    harness.tx.send(WalIn::Recycle { below: Index(7) });
    harness.append_many(8, 3000);
    harness.turn();
    complete_others(&mut harness);
    harness.settle();
    assert_eq!((harness.durable, harness.wal.log.first_index()), (Index(16), Index(5)));
}

/// Queues a hard state whose base covers a damaged slot, and then replaces it with one that has a
/// higher commit index. Checks that the WAL stage accepts this commit index, although the damage
/// still holds back its durable index.
#[test]
fn base_past_damage_allows_a_later_commit_index() {
    let mut harness = Harness::format(Params::tiny());
    let batches = harness.append_many(20, 100);
    harness.settle();
    corrupt_body(&mut harness, Index(5), 130);
    let mut harness = harness.reopen().0;
    assert_eq!(harness.find_damage(), [Index(5)]);
    let base = Base::from_header(batches[7].header());
    let hard_state = harness.wal.log.superblock().hard_state.clone();
    harness.tx.send(WalIn::SaveHardState(HardState { promised: Epoch(7), ..hard_state.clone() }));
    let rebased = HardState { promised: Epoch(7), commit: base.index, base, ..hard_state.clone() };
    harness.tx.send(WalIn::SaveHardState(rebased));
    harness.execute(WalIn::SaveHardState(HardState {
        promised: Epoch(8),
        commit: Index(18),
        base,
        ..hard_state
    }));
    assert_eq!(harness.durable, Index(20));
    let (harness, report) = harness.reopen();
    assert_eq!((harness.hard_state.commit, report.unknown_slots.len()), (Index(18), 0));
}

fn has_failed(harness: &Harness) -> bool {
    harness.has_output(|out| matches!(out, WalOut::Failed(_)))
}

#[test]
fn a_failed_write_is_final() {
    // Fail each write in turn: the body, the frame, the frame that opens the segment, and the
    // superblock.
    for index in 0..4 {
        let mut harness = Harness::format(Params::tiny());
        harness.append(1, 100);
        harness.tx.send(WalIn::SaveHardState(HardState {
            promised: Epoch(3),
            ..harness.hard_state.clone()
        }));
        harness.turn();
        let event = harness.disk.fail(index, "input/output error");
        harness.wal.on_disk(harness.now, event, &mut harness.disk);
        harness.settle();
        assert!(has_failed(&harness) && harness.wal.state == State::Failed);
        assert_eq!(harness.durable, Index(0));
        let output_count = harness.outputs.len();
        harness.append_durably(1, 100);
        assert_eq!(
            (harness.outputs.len(), harness.disk.in_flight.len()),
            (output_count, 0),
            "the WAL stage does nothing more"
        );
    }
}

#[test]
fn a_full_disk_is_reported_and_the_log_continues_in_the_spare_segment() {
    let params = Params::tiny();
    let mut disk = new_disk(3, &params);
    disk.capacity = Some(disk.files.values().map(|bytes| bytes.len() as u64).sum());
    let mut harness = Harness::new(disk, &params);
    harness.append_many(4, 100);
    harness.settle();
    assert_eq!(
        (is_log_full(&harness), harness.durable),
        (Some(true), Index(4)),
        "with a whole segment left"
    );
    harness.append_durably(1, 100); // This batch goes into the spare segment.
    assert_eq!(harness.durable, Index(5));
    // The WAL stage retries every second. Until a retry succeeds, it must not report free space,
    // not even during an attempt.
    harness.outputs.clear();
    for _ in 0..3 {
        harness.now = harness.now.plus(Nanos::from_millis(1_001));
        harness.settle();
    }
    assert!(
        !harness.has_output(|out| matches!(out, WalOut::LogFull(false) | WalOut::DiskFull(false)))
    );
    harness.disk.capacity = None;
    harness.now = harness.now.plus(Nanos::from_millis(1_001));
    harness.settle();
    harness.settle();
    assert_eq!(is_log_full(&harness), Some(false));
    // Fill the disk again until no segment is left. Batches then wait, but requests that may free
    // space still proceed.
    harness.disk.capacity = Some(0);
    harness.append_durably(15, 100);
    assert_eq!(
        (harness.durable, has_failed(&harness)),
        (Index(16), false),
        "four segments of four"
    );
    let hard_state = HardState { promised: Epoch(2), ..harness.hard_state.clone() };
    harness.execute(WalIn::SaveHardState(hard_state));
    assert!(matches!(harness.outputs.last(), Some(WalOut::HardStateSaved(_))));
    // A truncation beyond the end of the log on disk only drops queued batches.
    harness.execute(WalIn::Truncate { epoch: Epoch(1), after: Index(18) });
    assert!(matches!(harness.outputs.last(), Some(WalOut::Truncated { after: Index(18), .. })));
    harness.disk.capacity = None;
    harness.now = harness.now.plus(Nanos::from_millis(1_001));
    (0..3).for_each(|_| harness.settle());
    assert_eq!((harness.durable, is_log_full(&harness)), (Index(18), Some(false)));
    let (_, report) = harness.reopen();
    assert_eq!((report.present_slots, report.unknown_slots.len()), (18, 0));
}

#[test]
fn fetch_reports_damage_until_it_is_repaired() {
    let mut harness = Harness::format(Params::tiny());
    let batches: Vec<Batch> = (0..12).map(|n| harness.append(1, 100 + n * 700)).collect();
    harness.settle();
    let fetch = |harness: &mut Harness, from: u64, bytes: usize| {
        harness.outputs.clear();
        harness.execute(WalIn::Fetch { request_id: 9, from: Index(from), bytes });
        let Some(WalOut::Fetched { request_id: 9, batches, damaged }) = harness.outputs.pop()
        else {
            panic!()
        };
        (batches.iter().map(|batch| batch.index().0).collect::<Vec<_>>(), damaged)
    };
    assert_eq!(fetch(&mut harness, 3, usize::MAX), ((3..=12).collect(), None));
    assert_eq!(fetch(&mut harness, 3, 1), (vec![3], None));
    assert_eq!(fetch(&mut harness, 3, 2 * 4096), (vec![3, 4], None), "a page each");
    assert_eq!(fetch(&mut harness, 13, 1000), (vec![], None));
    corrupt_body(&mut harness, Index(6), 700);
    assert_eq!(fetch(&mut harness, 3, usize::MAX), (vec![3, 4, 5], Some(Index(6))));
    assert_eq!(fetch(&mut harness, 6, 10), (vec![], Some(Index(6))));
    assert_eq!(fetch(&mut harness, 7, usize::MAX), ((7..=12).collect(), None));
    harness.execute(WalIn::Repair { batch: batches[5].clone() });
    assert!(harness.has_output(|out| matches!(out, WalOut::Repaired { index: Index(6) })));
    assert_eq!(fetch(&mut harness, 3, usize::MAX), ((3..=12).collect(), None));
}

#[test]
fn watermark_is_written_when_idle() {
    let params = Params::tiny();
    let mut harness = Harness::format(params);
    harness.append_many(3, 100);
    harness.settle();
    let recovered =
        quorate_wal::examine(&mut harness.disk, &params, ExpectedOwner::default()).unwrap();
    assert_eq!(recovered.report.watermark, Index(3));
}

/// Checks that a clean shutdown records the last batches as durable. If they are damaged later,
/// recovery must report the damage instead of truncating them as a torn tail.
#[test]
fn closing_the_wal_writes_the_watermark() {
    let params = Params::tiny();
    let mut harness = Harness::format(params);
    harness.append_many(3, 100);
    harness.wal.turn(harness.now, &mut harness.disk);
    assert!(!harness.wal.is_closed());
    harness.wal.close();
    while !harness.wal.is_closed() {
        let event = harness.disk.complete(0);
        // The clock does not advance, so the WAL stage cannot rely on its usual delay.
        harness.wal.on_disk(harness.now, event, &mut harness.disk);
        harness.wal.turn(harness.now, &mut harness.disk);
    }
    let recovered =
        quorate_wal::examine(&mut harness.disk, &params, ExpectedOwner::default()).unwrap();
    assert_eq!(recovered.report.watermark, Index(3));
    corrupt_body(&mut harness, Index(3), 100);
    let (mut harness, report) = harness.reopen();
    assert_eq!((harness.find_damage(), report.truncation), (vec![Index(3)], None));
}

/// Several short epochs may each append a batch before any of them completes a snapshot. Checks
/// that the WAL stage writes these batches even if that takes more segments than the limit allows.
#[test]
fn accepted_appends_may_exceed_the_segment_limit() {
    let params = Params { segments_max: 3, ..Params::tiny() };
    let mut harness = Harness::format(params);
    harness.append_durably(30, 100);
    assert_eq!((has_failed(&harness), harness.durable), (false, Index(30)));
    let full_reports =
        harness.outputs.iter().filter(|out| matches!(out, WalOut::LogFull(true))).count();
    assert_eq!(full_reports, 1, "the full log is reported once");
}
