//! Tests recovery on an in-memory disk. After power loss or damage to a single copy, every
//! acknowledged batch must be present or known to be lost, unless opening the directory fails.

mod damage;

use damage::corrupt_page;
use quorate_base::{BootCount, Build, ClusterId, Incarnation, MemberId, NodeId, PAGE, Rng};
use quorate_wal::superblock::{COPIES, COPY_BYTES};
use quorate_wal::test_disk::CrashModel;
use quorate_wal::{OpenError, SlotState, examine, format, open};

use super::*;

/// Small segments of three batches each, so that a test can flip every byte in turn.
fn smallest_params() -> Params {
    Params { segment_bytes: 9 * PAGE as u64, header_slots: 5, window_batches: 3, ..Params::tiny() }
}

/// Creates a log of `count` acknowledged batches, with a durable watermark that covers them all.
fn durable_log(voters: u8, params: &Params, count: usize, bytes: usize) -> (TestDisk, Vec<Batch>) {
    let mut harness = Harness::new(new_disk(voters, params), params);
    let batches = harness.append_many(count, bytes);
    harness.settle();
    assert_eq!(harness.durable, Index(count as u64));
    (harness.disk, batches)
}

/// Asserts that each acknowledged batch is either intact or an unknown slot, and never absent or
/// replaced. Returns the number of unknown slots.
fn assert_no_silent_loss(
    disk: &mut TestDisk,
    params: &Params,
    acked: &[Batch],
    context: &str,
) -> usize {
    let recovered = examine(disk, params, ExpectedOwner::default())
        .unwrap_or_else(|error| panic!("{context}: {error}"));
    let mut unknown_count = 0;
    for batch in acked.iter().filter(|batch| batch.index() >= recovered.log.first_index()) {
        let slot = recovered
            .log
            .slot(batch.index())
            .unwrap_or_else(|| panic!("{context}: {} denied", batch.index()));
        assert!(
            slot.header.is_none_or(|header| header == *batch.header()),
            "{context}: {} is another",
            batch.index()
        );
        unknown_count += usize::from(!slot.is_present());
    }
    assert!(
        recovered.log.last_index() <= acked.last().unwrap().index(),
        "{context}: more than was written"
    );
    unknown_count
}

/// Recovery scans the log below a snapshot backwards. Checks that it still reads only a small
/// multiple of the log's size, instead of a megabyte for each page.
#[test]
fn a_log_is_read_once_forwards_or_backwards() {
    let params = Params {
        segment_bytes: 2048 * PAGE as u64,
        header_slots: 900,
        window_batches: 8,
        ..Params::tiny()
    };
    let mut harness = Harness::format(params);
    let batches = harness.append_durably(800, 100);
    harness.execute(save_base(&harness, &batches[790]));
    harness.disk.bytes_read = 0;
    let recovered = examine(&mut harness.disk, &params, ExpectedOwner::default()).unwrap();
    assert_eq!(recovered.report.present_slots, 799, "the first batch becomes the start of the log");
    let log_bytes = 1700 * PAGE as u64;
    let bytes_read = harness.disk.bytes_read;
    assert!(
        (log_bytes..4 * log_bytes).contains(&bytes_read),
        "{bytes_read} bytes read of a log of {log_bytes}"
    );
}

/// Each frame repeats the headers of many batches. Checks that recovery keeps only one copy.
#[test]
fn recovery_needs_less_than_a_kilobyte_of_memory_for_each_batch() {
    let params = Params { segment_bytes: 4096 * PAGE as u64, header_slots: 2000, ..Params::tiny() };
    let peak_bytes = |batch_count| {
        let mut harness = Harness::format(params);
        harness.append_durably(batch_count, 100);
        let recover = || _ = examine(&mut harness.disk, &params, ExpectedOwner::default()).unwrap();
        allocation_counter::measure(recover).bytes_max
    };

    let bytes_per_batch = (peak_bytes(1100) - peak_bytes(100)) / 1000;
    assert!(bytes_per_batch < 1000, "{bytes_per_batch} bytes");
}

/// A segment with large batches uses few of its frame slots. Checks that startup does not read all
/// the unused slots.
#[test]
fn startup_reads_only_existing_frames() {
    let params = Params {
        segment_bytes: 2600 * PAGE as u64,
        header_slots: 2050,
        window_batches: 16,
        ..Params::tiny()
    };
    let mut harness = Harness::format(params);
    harness.append_durably(200, 40_000);
    let file_count = harness.wal.log().segment_counts().0 as u64;
    harness.disk.bytes_read = 0;
    let (reopened, report) = harness.reopen();
    assert_eq!((file_count, report.present_slots, report.unknown_slots.len()), (4, 200, 0));
    // The limit allows for the whole frame area of the newest segment, which recovery reads
    // completely.
    let frame_area_bytes = params.header_slots as u64 * PAGE as u64;
    let bytes_read = reopened.disk.bytes_read;
    assert!(bytes_read < 2 * frame_area_bytes + file_count * (1 << 20), "{bytes_read} bytes read");
}

/// Recovery normally stops reading a segment after a certain number of invalid frames in a row.
/// This test erases more frames than that. Recovery still finds the later batches, because the next
/// segment refers to them, and because it reads the newest segment completely.
#[test]
fn a_long_gap_between_frames_does_not_end_the_log() {
    let params = Params {
        segment_bytes: 162 * PAGE as u64,
        header_slots: 102,
        window_batches: 2,
        ..Params::tiny()
    };
    let mut harness = Harness::format(params);
    harness.append_durably(150, 300);
    for file in 0..3 {
        let mut disk = harness.disk.clone();
        disk.files.get_mut(&File::Segment(file)).unwrap()[12 * PAGE..32 * PAGE].fill(0);
        let (reopened, report) = Harness::open(disk, &params);
        assert_eq!(
            (report.present_slots, report.unknown_slots.len(), report.frames_repaired),
            (150, 0, 20)
        );
        assert_eq!(reopened.wal.log().last_index(), Index(150));
    }
}

/// A random workload with crashes, and a model of the data that must survive them.
struct World {
    params: Params,
    rng: Rng,
    /// The batches that the log should hold after `start`.
    log: Vec<Batch>,
    start: Base,
    acked: Index,
    hard_state: HardState,
    epoch: u64,
}

impl World {
    fn last(&self) -> Index {
        Index(self.start.index.0 + self.log.len() as u64)
    }

    fn batch_at(&self, index: Index) -> &Batch {
        &self.log[(index.0 - self.start.index.0 - 1) as usize]
    }

    /// Truncates the model, and makes the harness continue from its new end.
    fn truncate_model(&mut self, harness: &mut Harness, after: Index) {
        self.log.truncate((after.0 - self.start.index.0) as usize);
        self.acked = self.acked.min(after);
        harness.continue_after(after, self.log.last().map_or(self.start.chain, Batch::chain));
    }

    /// Truncates the WAL stage's log in a new epoch and, like the order stage, waits for the
    /// response.
    fn truncate_wal(&mut self, harness: &mut Harness, after: Index) {
        self.epoch += 1;
        harness.tx.send(WalIn::Truncate { epoch: Epoch(self.epoch), after });
        self.run_until(harness, |out| matches!(out, WalOut::Truncated { .. }));
    }

    /// Completes a random disk operation.
    fn complete_any(&mut self, harness: &mut Harness) {
        assert!(
            !harness.disk.in_flight.is_empty(),
            "the WAL stage has not responded, and nothing is in flight"
        );
        harness.complete(self.rng.below(harness.disk.in_flight.len() as u64) as usize);
    }

    fn run_random_steps(&mut self, harness: &mut Harness, step_count: u64) {
        for _ in 0..step_count {
            match self.rng.below(20) {
                0..=8 if harness.tx.free_slots() > 2 => {
                    let bytes = self.rng.below(9000) as usize;
                    let batch = harness.append(self.epoch, bytes);
                    self.log.push(batch);
                }
                9 if harness.tx.free_slots() > 2 => {
                    self.hard_state.promised.0 += 1;
                    self.hard_state.boot = harness.hard_state.boot;
                    self.hard_state.commit = self.acked;
                    harness.tx.send(WalIn::SaveHardState(self.hard_state.clone()));
                }
                10 if self.rng.chance(0.3) => self.truncate(harness),
                11 if self.rng.chance(0.3) => self.recycle(harness),
                12 if self.rng.chance(0.1) => self.reset_log(harness),
                _ if !harness.disk.in_flight.is_empty() => self.complete_any(harness),
                _ => harness.turn(),
            }
            self.acked = harness.durable;
        }
    }

    /// Truncates the log at a random index that is not below the commit index.
    fn truncate(&mut self, harness: &mut Harness) {
        let after =
            Index(self.rng.between(self.hard_state.commit.max(self.start.index).0, self.last().0));
        self.truncate_wal(harness, after);
        self.truncate_model(harness, after);
        harness.durable = harness.durable.min(after);
    }

    fn recycle(&mut self, harness: &mut Harness) {
        if self.acked <= self.start.index {
            return;
        }
        let index = Index(self.rng.between(self.start.index.0 + 1, self.acked.0));
        if index < self.hard_state.base.index {
            return;
        }
        self.hard_state.base = Base::from_header(self.batch_at(index).header());
        self.hard_state.commit = self.hard_state.commit.max(index);
        self.hard_state.boot = harness.hard_state.boot;
        harness.tx.send(WalIn::SaveHardState(self.hard_state.clone()));
        self.run_until(harness, |out| matches!(out, WalOut::HardStateSaved(_)));
        harness.tx.send(WalIn::Recycle { below: index.next() });
    }

    fn reset_log(&mut self, harness: &mut Harness) {
        self.epoch += 1;
        let index = Index(self.last().0 + self.rng.below(10));
        let base = Base {
            index,
            epoch: Epoch(self.epoch),
            chain: Chain(u128::from(self.rng.next_u64())),
            ..Base::default()
        };
        let config = Membership::with_voters(3);
        harness.tx.send(WalIn::ResetLog {
            epoch: base.epoch,
            base,
            config,
            config_index: Index(1),
        });
        self.run_until(harness, |out| matches!(out, WalOut::LogReset { .. }));
        self.log.clear();
        self.start = base;
        self.acked = index;
        self.hard_state =
            HardState { base, commit: index, last_epoch: base.epoch, ..self.hard_state.clone() };
        harness.continue_after(index, base.chain);
        harness.durable = index;
    }

    fn run_until(&mut self, harness: &mut Harness, is_response: impl Fn(&WalOut) -> bool) {
        harness.outputs.clear();
        harness.turn();
        while !harness.has_output(&is_response) {
            self.complete_any(harness);
        }
        // Acknowledgements may have arrived before the awaited response.
        self.acked = self.acked.max(harness.durable.min(self.last()));
    }

    /// Opens the disk after a crash and compares the log with the model. Then does what the replica
    /// would do: repairs or truncates the unknown slots.
    fn reopen(&mut self, disk: TestDisk, corrupted_index: Option<Index>, seed: u64) -> Harness {
        let mut harness = Harness::new(disk, &self.params);
        let log = harness.wal.log();
        for index in (log.first_index().0.max(self.start.index.0 + 1)..=self.acked.0).map(Index) {
            let slot = log
                .slot(index)
                .unwrap_or_else(|| panic!("seed {seed}: acknowledged {index} denied"));
            let is_accounted_for = slot.is_present() || Some(index) == corrupted_index;
            assert!(is_accounted_for, "seed {seed}: acknowledged {index} unknown without damage");
            assert_eq!(
                slot.header,
                Some(*self.batch_at(index).header()),
                "seed {seed}: {index} is another batch"
            );
        }
        assert!(
            log.first_index() <= self.hard_state.base.index.next().max(self.start.index.next())
        );
        for slot in log.slots().filter(|slot| !slot.is_present()) {
            let is_torn = slot.state == SlotState::Unknown { torn: true };
            assert!(is_torn || Some(slot.index) == corrupted_index, "seed {seed}: {}", slot.index);
        }
        assert!(log.last_index() <= self.last(), "seed {seed}: more than was ever appended");
        if let Some(index) = corrupted_index.filter(|index| harness.find_damage().contains(index)) {
            harness.execute(WalIn::Repair { batch: self.batch_at(index).clone() });
        }
        // Truncate the unacknowledged tail from the first unknown slot, as if other members had
        // proved that slot absent.
        let log = harness.wal.log();
        let last_intact = log.first_unknown().map_or(log.last_index(), Index::prev);
        let last = log.last_index();
        self.truncate_model(&mut harness, last_intact);
        harness.durable = last_intact;
        self.acked = last_intact;
        self.hard_state = harness.hard_state.clone();
        if last_intact < last {
            self.truncate_wal(&mut harness, last_intact);
        }
        harness
    }
}

/// Repeatedly loses power at random moments and damages one copy of an acknowledged batch and of
/// the superblock. No acknowledged batch may be reported absent.
#[test]
fn acknowledged_batches_survive_power_loss() {
    check_power_losses(40, 0);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn acknowledged_batches_survive_power_loss_with_more_seeds() {
    check_power_losses(400, 50);
}

fn check_power_losses(seed_count: u64, min_events: usize) {
    let mut truncations = 0;
    let mut torn_slots = 0;
    let mut reused_segment_count = 0;
    let mut repairs = 0;

    for seed in 0..seed_count {
        let params = Params::tiny();
        let mut harness = Harness::format(params);
        let rng = Rng::new(seed);
        let hard_state = harness.hard_state.clone();
        let mut world = World {
            params,
            rng,
            log: Vec::new(),
            start: Base::default(),
            acked: Index(0),
            hard_state,
            epoch: 1,
        };

        for _ in 0..6 {
            let step_count = world.rng.between(1, 120);
            world.run_random_steps(&mut harness, step_count);

            let crash_model = CrashModel {
                loss_probability: world.rng.next_f64() / 2.0,
                tear_probability: world.rng.next_f64() / 2.0,
            };
            let mut rng = world.rng.fork();
            let promised = harness.outputs.iter().rev().find_map(|out| match out {
                WalOut::HardStateSaved(hard_state) => Some(hard_state.promised),
                _ => None,
            });
            let acked_entry =
                harness.wal.log().entry(world.acked).and_then(|acked_entry| acked_entry.location);
            let mut disk = harness.disk;
            disk.crash(&mut rng, crash_model);

            let mut corrupted_index = None;
            if let Some(location) = acked_entry.filter(|_| rng.chance(0.3)) {
                // Damage either the batch's body or its frame, but not both.
                let corrupts_body = rng.chance(0.7);
                let offset =
                    if corrupts_body { location.body_offset() } else { location.frame_offset() };
                corrupt_page(&mut disk, location.file, offset, &mut rng);
                corrupted_index = corrupts_body.then_some(world.acked);
            }
            if rng.chance(0.3) {
                let copy = rng.below(COPIES as u64) as usize;
                disk.files.get_mut(&File::Superblock).unwrap()[copy * COPY_BYTES..][..COPY_BYTES]
                    .fill(0xff);
            }

            let recovered = examine(&mut disk, &params, ExpectedOwner::default()).unwrap();
            assert!(
                recovered.superblock.hard_state.promised >= promised.unwrap_or_default(),
                "seed {seed}"
            );
            truncations += usize::from(recovered.report.truncation.is_some());
            torn_slots += recovered.report.unknown_slots.len();
            reused_segment_count +=
                usize::from(recovered.files.iter().any(|file| file.sequence > 8));
            repairs += usize::from(corrupted_index.is_some());

            assert_recovery_survives_crashes(&disk, &params, seed);
            harness = world.reopen(disk, corrupted_index, seed);
        }
    }

    // The runs must have covered each kind of event often enough.
    assert!(
        truncations > min_events && torn_slots > min_events,
        "{truncations} truncations, {torn_slots} torn slots"
    );
    assert!(
        reused_segment_count >= min_events * 2 / 5 && repairs > min_events,
        "{reused_segment_count} wraps, {repairs} repairs"
    );
}

/// Checks that recovery reaches the same result if it is interrupted at any of its writes and
/// repeated. In particular, a truncated batch must not reappear when the frames of its replacement
/// become invalid.
fn assert_recovery_survives_crashes(disk: &TestDisk, params: &Params, seed: u64) {
    let mut reference_disk = disk.clone();
    reference_disk.writes = 0;
    let reference = open(&mut reference_disk, params, ExpectedOwner::default(), 0).unwrap();
    for crash_at_write in 1..=reference_disk.writes {
        let mut crashed_disk = disk.clone();
        crashed_disk.writes_left = Some(crash_at_write);
        open(&mut crashed_disk, params, ExpectedOwner::default(), 0).unwrap_err();
        crashed_disk.writes_left = None;
        let opened = open(&mut crashed_disk, params, ExpectedOwner::default(), 0).unwrap();
        // The watermark may exceed the reference, because the interrupted write may complete a torn
        // frame that records a higher watermark.
        let watermark = opened.log.watermark();
        let reference_watermark = reference.log.watermark();
        assert!(watermark >= reference_watermark, "seed {seed}, stopped at write {crash_at_write}");
        let headers = |log: &Log| {
            log.slots().map(|slot| (slot.header, slot.is_present())).collect::<Vec<_>>()
        };
        assert_eq!(
            headers(&opened.log),
            headers(&reference.log),
            "seed {seed}, stopped at write {crash_at_write}"
        );
        let is_same = opened.log.slots().eq(reference.log.slots());
        assert!(
            is_same || watermark > reference_watermark,
            "seed {seed}, stopped at write {crash_at_write}"
        );
    }
}

/// A truncated batch may remain intact on disk behind the new end of the log. Only its chain and
/// its era, a counter that each truncation increments, show that it is no longer valid.
#[test]
fn truncated_batches_do_not_reappear() {
    let params = Params::tiny();
    let mut harness = Harness::format(params);
    let batches = harness.append_many(4, 300);
    harness.tx.send(WalIn::Truncate { epoch: Epoch(2), after: Index(2) });
    harness.continue_after(Index(2), batches[1].chain());
    let new_batch = harness.append(2, 300);
    harness.settle();
    let mut disk = harness.disk;
    // Also damage the truncated batch's frame, so that no frame shows that the batch was truncated.
    let slot = quorate_wal::layout::STATE_SLOTS as usize + 3;
    disk.files.get_mut(&File::Segment(0)).unwrap()[slot * PAGE + 9] ^= 1;
    let (harness, report) = Harness::open(disk, &params);
    assert_eq!((harness.wal.log().last_index(), report.unknown_slots.len()), (Index(3), 0));
    assert_eq!(harness.wal.log().slot(Index(3)).unwrap().header, Some(*new_batch.header()));
}

/// Recomputes the checksum of a frame or of a copy of the superblock.
fn update_checksum(block: &mut [u8]) {
    let crc = quorate_base::checksum::crc32c(&block[8..]);
    block[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// Opening a foreign or unreadable directory must fail with a specific error and must not modify
/// it.
#[test]
fn bad_directories_are_reported_and_left_unchanged() {
    let params = Params::tiny();
    let (disk, _) = durable_log(3, &params, 5, 300);
    let open_error = |disk: &TestDisk, expect: ExpectedOwner| {
        let mut disk = TestDisk { writes: 0, ..disk.clone() };
        let files_before = disk.files.clone();
        let error = open(&mut disk, &params, expect, 0).unwrap_err();
        assert!(disk.files == files_before && disk.writes == 0, "{error}: something was written");
        error
    };
    let any_owner = ExpectedOwner::default();
    assert_eq!(open_error(&TestDisk::default(), any_owner), OpenError::NotFormatted);

    let mut foreign_disk = TestDisk::default();
    foreign_disk.files.insert(File::Superblock, b"something else entirely\n".repeat(2000));
    assert_eq!(
        open_error(&foreign_disk, any_owner),
        OpenError::ForeignFile { file: File::Superblock, offset: 0 }
    );

    let mut unfinished_disk = new_disk(3, &params);
    unfinished_disk.files.get_mut(&File::Superblock).unwrap().fill(0);
    assert_eq!(open_error(&unfinished_disk, any_owner), OpenError::FormatInterrupted);
    let mut wiped_disk = disk.clone();
    wiped_disk.files.get_mut(&File::Superblock).unwrap().fill(0);
    assert!(
        matches!(open_error(&wiped_disk, any_owner), OpenError::SuperblockDamaged { .. }),
        "its log is in use"
    );

    let other_cluster = ClusterId(99);
    let error = open_error(&disk, ExpectedOwner { cluster: Some(other_cluster), node: None });
    assert!(matches!(
        error,
        OpenError::WrongCluster { file: File::Superblock, expected, .. }
            if expected == other_cluster
    ));
    let error = open_error(&disk, ExpectedOwner { cluster: None, node: Some(NodeId(2)) });
    assert!(matches!(error, OpenError::WrongNode { file: File::Superblock, .. }), "{error}");

    // One segment belongs to another cluster.
    let mut mixed_disk = disk.clone();
    let page = &mut mixed_disk.files.get_mut(&File::Segment(0)).unwrap()[2 * PAGE..3 * PAGE];
    page[16] ^= 1;
    update_checksum(page);
    let error = open_error(&mixed_disk, any_owner);
    assert!(
        matches!(error, OpenError::WrongCluster { file: File::Segment(0), offset: 8192, .. }),
        "{error}"
    );

    // A newer release has written the superblock or a segment.
    for (file, offset) in [(File::Superblock, 0), (File::Segment(0), 2 * PAGE)] {
        let mut newer_disk = disk.clone();
        let len = if file == File::Superblock { quorate_wal::COPY_BYTES } else { PAGE };
        let block = &mut newer_disk.files.get_mut(&file).unwrap()[offset..offset + len];
        block[8] = 9;
        update_checksum(block);
        let expected = OpenError::UnsupportedFormat {
            file,
            offset: offset as u64,
            found: 9,
            supported: if file == File::Superblock { 4 } else { 1 },
            written_by: Build::current(),
            current_build: Build::current(),
        };
        assert_eq!(open_error(&newer_disk, any_owner), expected);
    }

    // The superblock was restored from an old copy.
    let mut harness = Harness::new(disk.clone(), &params);
    harness.append_many(3, 300);
    harness.settle();
    let mut rolled_back_disk = harness.disk;
    rolled_back_disk.files.insert(File::Superblock, disk.files[&File::Superblock].clone());
    assert!(matches!(open_error(&rolled_back_disk, any_owner), OpenError::RolledBack { .. }));

    let error = open_error(&TestDisk { read_only: true, ..disk.clone() }, any_owner);
    assert!(
        error.to_string().contains("read-only") && error.to_string().contains("super"),
        "{error}"
    );

    let config = Membership::with_voters(3);
    let mut formatted_disk = disk.clone();
    let member = MemberId { id: NodeId(1), incarnation: Incarnation(1) };
    let error = format(&mut formatted_disk, other_cluster, member, config, BootCount(0), &params)
        .unwrap_err();
    assert!(matches!(error, OpenError::Exists { .. }) && formatted_disk.files == disk.files);
}
