//! Log recovery. `scan` reads the frames, `classify` decides which slots are present, truncated or
//! unknown, and this module builds the log from the result.
//!
//! `open` first rewrites the damaged frames of intact bodies. It then writes the superblock with a
//! new boot count, and with a new era (see `Frame::era`) that begins at the end of the recovered
//! log. A crash between any two of these writes does not change what the next recovery decides.

use std::collections::BTreeSet;

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{BlockMut, ClusterId, Index, NodeId, PAGE};

use crate::classify::{self, BodyChecks, Truncation, Verdict};
use crate::error::OpenError;
use crate::layout::{BatchLocation, Params, STATE_SLOTS, Segment};
use crate::log::{Log, LogEntry, RecoveredLog};
use crate::message::HardState;
use crate::scan::{self, FileScan, LogScan};
use crate::snapshot;
use crate::superblock::{self, FILE_BYTES, Superblock};

/// The recovered state of a data directory.
#[derive(Debug)]
pub struct OpenedWal {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The hard state with the new boot count, which is already durable.
    pub hard_state: HardState,
    /// The recovered log, to be passed to the WAL stage.
    pub log: Log,
    /// The indexes of all snapshot files, including incomplete ones. Use `snapshot::read_verified`
    /// to check a file.
    pub snapshots: Vec<Index>,
    pub report: RecoveryReport,
}

/// What recovery has found. The node writes it to its diagnostic log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    pub segments: usize,
    pub free_segments: usize,
    pub present_slots: u64,
    pub unknown_slots: Vec<Index>,
    /// Set if recovery truncated a torn tail of the log.
    pub truncation: Option<Truncation>,
    /// The number of damaged frames that recovery rewrote from intact bodies.
    pub frames_repaired: u64,
    pub bad_frames: u64,
    pub bad_superblocks: u64,
    pub unreadable_pages: u64,
    pub watermark: Index,
}

impl RecoveryReport {
    fn new(log: &Log, scan: &LogScan, verdict: &Verdict, bad_superblocks: u64) -> RecoveryReport {
        let (segments, free_segments) = log.segment_counts();
        let unknown_slots = log.slots().filter(|slot| !slot.is_present());

        RecoveryReport {
            segments,
            free_segments,
            present_slots: log.slots().filter(|slot| slot.is_present()).count() as u64,
            unknown_slots: unknown_slots.map(|slot| slot.index).collect(),
            truncation: verdict.truncation,
            frames_repaired: verdict.frames_to_repair.len() as u64,
            bad_frames: scan.bad_frames,
            bad_superblocks,
            unreadable_pages: verdict.unreadable_pages + scan.unreadable_pages,
            watermark: scan.watermark,
        }
    }
}

/// The cluster and node to which the data directory must belong. A field that is `None` is not
/// checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExpectedOwner {
    pub cluster: Option<ClusterId>,
    pub node: Option<NodeId>,
}

/// What recovery has found on a disk and would do with it. Making the plan writes nothing.
#[derive(Debug)]
pub struct RecoveryPlan {
    pub superblock: Superblock,
    pub log: Log,
    pub files: Vec<FileScan>,
    pub snapshots: Vec<Index>,
    pub report: RecoveryReport,
    /// The indexes of the intact batches whose own frame is damaged.
    frames_to_repair: Vec<Index>,
    /// Intact bodies of truncated batches that could be mistaken for the continuation of the log.
    stale_bodies: Vec<BatchLocation>,
    /// Segment files that exist but are not recorded in the superblock.
    orphan_files: Vec<File>,
}

/// Opens a data directory for a new boot. Recovers the log, repairs damaged frames, and raises the
/// boot count. `random` must be a fresh random number, from which `BootCount::next` derives the new
/// count.
pub fn open(
    disk: &mut impl BlockingDisk,
    params: &Params,
    owner: ExpectedOwner,
    random: u64,
) -> Result<OpenedWal, OpenError> {
    let plan = plan_recovery(disk, params, owner, BodyChecks::AsNeeded)?;
    if plan.superblock.build.is_unsupported() {
        return Err(OpenError::OldRelease { written_by: plan.superblock.build });
    }

    plan.repair_segments(disk)?;

    let next_superblock = plan.next_superblock(params, random);
    plan.superblock.repair(disk)?;
    next_superblock.write(disk)?;

    // Until now, a half-written superblock that this start could not read may have listed these
    // files.
    for &file in &plan.orphan_files {
        disk.remove(file)?;
    }

    let RecoveryPlan { mut log, snapshots, report, .. } = plan;
    let Superblock { cluster, node, .. } = next_superblock;
    let hard_state = next_superblock.hard_state.clone();
    log.begin_boot(next_superblock);
    Ok(OpenedWal { cluster, node, hard_state, log, snapshots, report })
}

impl RecoveryPlan {
    /// Performs the writes that must precede the new era (see `Frame::era`).
    fn repair_segments(&self, disk: &mut impl BlockingDisk) -> Result<(), OpenError> {
        // In the new era, every batch needs an intact frame of its own. Otherwise the next recovery
        // could mistake the stale frame of a truncated batch at the same index for its frame.
        for &index in &self.frames_to_repair {
            let write = self.log.rebuild_frame(index);
            disk.write(write.file, write.offset, &write.block)?;
        }

        // Erase the bodies of truncated batches, so that they cannot reappear at the end of the
        // log. So far a later frame has marked them as replaced, but that frame will not be valid
        // in the new era.
        for location in &self.stale_bodies {
            let zeros = BlockMut::zeroed(PAGE).freeze();
            disk.write(File::Segment(location.file), location.body_offset(), &zeros)?;
        }
        Ok(())
    }

    /// The superblock of the new boot, whose era begins at the end of the recovered log.
    fn next_superblock(&self, params: &Params, random: u64) -> Superblock {
        let mut next_superblock = self.superblock.successor();
        next_superblock.hard_state.boot = next_superblock.hard_state.boot.next(random);
        next_superblock.hard_state.commit = self.log.commit;
        next_superblock.begin_era(self.log.last_index());
        next_superblock.watermark = self.log.watermark();
        next_superblock.recycled_index = self.log.start().index;
        next_superblock.window_batches = params.window_batches;
        next_superblock
    }
}

/// Examines a data directory without writing to it. Unlike `open`, this function reads the body of
/// every batch.
pub fn examine(
    disk: &mut impl BlockingDisk,
    params: &Params,
    owner: ExpectedOwner,
) -> Result<RecoveryPlan, OpenError> {
    plan_recovery(disk, params, owner, BodyChecks::All)
}

/// Scans the disk and decides how to recover it, without writing.
fn plan_recovery(
    disk: &mut impl BlockingDisk,
    params: &Params,
    owner: ExpectedOwner,
    body_checks: BodyChecks,
) -> Result<RecoveryPlan, OpenError> {
    disk.wait_for_prior_writes()?;
    let files = disk.files()?;

    let (superblock, bad_superblocks) = read_superblock(disk, &files)?;
    check_owner(&superblock, owner)?;
    let params = superblock.params(params);
    params.validate().map_err(OpenError::InvalidParams)?;
    check_segment_files(&superblock, &files)?;

    let was_sole_voter = superblock.is_sole_voter();
    let snapshot_index = match was_sole_voter {
        true => newest_sealed_snapshot(disk, superblock.cluster, &files),
        false => Index(0),
    };
    let full_scan = body_checks == BodyChecks::All || was_sole_voter;
    let scan = scan::scan_log(disk, &superblock, &params, full_scan)?;
    let mut verdict =
        classify::classify(disk, &superblock, &params, &scan, snapshot_index, body_checks)?;

    let log = build_log(superblock.clone(), params, &scan, &mut verdict);
    Ok(RecoveryPlan {
        report: RecoveryReport::new(&log, &scan, &verdict, bad_superblocks),
        snapshots: snapshot_indexes(&files),
        orphan_files: orphan_files(&superblock, &files),
        superblock,
        log,
        files: scan.files,
        frames_to_repair: verdict.frames_to_repair,
        stale_bodies: verdict.stale_bodies,
    })
}

/// Returns the newest generation of the superblock, and the number of copies that are not intact.
fn read_superblock(
    disk: &mut impl BlockingDisk,
    files: &[(File, u64)],
) -> Result<(Superblock, u64), OpenError> {
    let Some(length) = file_length(files, File::Superblock) else {
        let segment = files.iter().find(|(file, _)| matches!(file, File::Segment(_)));
        return Err(match segment {
            Some(&(file, _)) => OpenError::SuperblockMissing { file },
            None => OpenError::NotFormatted,
        });
    };
    check_length(File::Superblock, length, FILE_BYTES)?;

    let copies = superblock::read(disk);
    let bad_count = copies.iter().filter(|copy| copy.is_err()).count() as u64;
    match superblock::choose_newest(&copies) {
        Err(OpenError::FormatInterrupted) if scan::has_log(disk, files) => {
            let reason = "it is all zeros, though its log is not";
            Err(OpenError::SuperblockDamaged { offset: 0, reason })
        }
        result => Ok((result?, bad_count)),
    }
}

/// Checks that all segment files that the superblock records exist with their full length.
fn check_segment_files(superblock: &Superblock, files: &[(File, u64)]) -> Result<(), OpenError> {
    for file in (0..superblock.file_count).map(File::Segment) {
        let length = file_length(files, file).ok_or(OpenError::Missing { file })?;
        check_length(file, length, superblock.segment_bytes)?;
    }
    Ok(())
}

fn file_length(files: &[(File, u64)], file: File) -> Option<u64> {
    files.iter().find(|(name, _)| *name == file).map(|(_, length)| *length)
}

fn check_length(file: File, actual: u64, expected: u64) -> Result<(), OpenError> {
    if actual < expected {
        return Err(OpenError::Truncated { file, actual, expected });
    }
    Ok(())
}

/// The segment files that the superblock does not record. A crash between creating a segment file
/// and recording it leaves such a file.
fn orphan_files(superblock: &Superblock, files: &[(File, u64)]) -> Vec<File> {
    let is_orphan =
        |file: &File| matches!(file, File::Segment(number) if *number >= superblock.file_count);
    files.iter().map(|(file, _)| *file).filter(is_orphan).collect()
}

fn snapshot_indexes(files: &[(File, u64)]) -> Vec<Index> {
    let indexes: BTreeSet<Index> =
        files.iter().filter_map(|(file, _)| file.snapshot_index()).collect();
    indexes.into_iter().collect()
}

fn check_owner(superblock: &Superblock, owner: ExpectedOwner) -> Result<(), OpenError> {
    let file = File::Superblock;
    let offset = 0;
    match owner {
        ExpectedOwner { cluster: Some(expected), .. } if expected != superblock.cluster => {
            Err(OpenError::WrongCluster { file, offset, found: superblock.cluster, expected })
        }
        ExpectedOwner { node: Some(expected), .. } if expected != superblock.node => {
            Err(OpenError::WrongNode { file, offset, found: superblock.node, expected })
        }
        _ => Ok(()),
    }
}

/// Returns the index of the newest sealed snapshot, or 0 if there is none.
fn newest_sealed_snapshot(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    files: &[(File, u64)],
) -> Index {
    let sealed_index = |&(file, _): &(File, u64)| {
        file.snapshot_index().filter(|_| snapshot::inspect(disk, cluster, file).is_ok())
    };
    files.iter().filter_map(sealed_index).max().unwrap_or_default()
}

/// Builds the in-memory log from the classified slots.
fn build_log(superblock: Superblock, params: Params, scan: &LogScan, verdict: &mut Verdict) -> Log {
    let entries = std::mem::take(&mut verdict.entries);
    let used_files: BTreeSet<u32> = entries.iter().filter_map(LogEntry::file).collect();

    let mut next_sequence = scan.max_sequence + 1;
    let recover = |file| recover_segment(file, &entries, scan, &mut next_sequence);
    let mut segments: Vec<Segment> = used_files.into_iter().map(recover).collect();
    segments.sort_by_key(|segment| segment.first_index);

    let recovered = RecoveredLog {
        start: verdict.start,
        entries,
        segments,
        next_sequence,
        watermark: scan.watermark,
        commit: scan.commit,
    };
    Log::new(params, superblock, recovered)
}

/// Describes the segment in `file`, which holds at least one of `entries`.
fn recover_segment(
    file: u32,
    entries: &[LogEntry],
    scan: &LogScan,
    next_sequence: &mut u64,
) -> Segment {
    // Consecutive batches occupy consecutive slots, so the index and slot of any one batch give the
    // file's first index.
    let entry =
        entries.iter().find(|entry| entry.is_in_file(file)).expect("the segment holds a batch");
    let slot = entry.location.expect("the entry is in a file").slot;
    let first_index = Index(entry.slot.index.0 + u64::from(STATE_SLOTS) - u64::from(slot));

    let file_scan =
        scan.files.iter().find(|scan| scan.file == file).filter(|scan| scan.sequence > 0);
    let sequence = match file_scan {
        Some(scan) if scan.first_index == first_index => scan.sequence,
        // All frames of this segment are lost. A new sequence number distinguishes the repaired
        // frames from older ones in the file.
        _ => {
            *next_sequence += 1;
            *next_sequence - 1
        }
    };

    let state_slot = file_scan.map_or(0, |scan| 1 - scan.newest_state_slot);
    Segment { file, sequence, first_index, state_slot }
}
