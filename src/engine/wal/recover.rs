//! Log recovery. It classifies each slot on disk, and so determines what this node may tell its
//! peers about that slot.
//!
//! A slot is *present* if its body is intact and matches the latest frame. A slot is *truncated*,
//! along with all later slots, only if a power loss explains the damage: both its body and its
//! frame are bad, and it lies above the watermark (the highest index recorded as durable) by at
//! most `Params::window_batches`. Any other damaged slot is *unknown*, and the node never reports
//! it as absent. A sole voter cannot fetch another copy. It therefore also truncates a slot in that
//! window whose frame is intact, and otherwise refuses to start unless a snapshot covers the slot.
//!
//! A batch below the watermark with an intact frame counts as present without reading its body,
//! because the disk has confirmed both as durable. Later corruption is detected when the body is
//! next read, for the apply stage or for a lagging follower. This saves seconds at startup, since
//! gigabytes of log may be retained for followers. Tools read every body. A sole voter reads the
//! bodies that no snapshot covers if they are few, so that it can report a loss before it opens its
//! ports.
//!
//! `open` first rewrites the damaged frames of intact bodies. It then writes the superblock with a
//! new boot count, and with a new era (see `Frame::era`) that begins at the end of the recovered
//! log. A crash between any two of these writes does not change what the next recovery decides.

use std::collections::BTreeSet;

use quorate_base::ports::{BlockingDisk, DiskFault, File};
use quorate_base::{Block, BlockMut, Chain, ClusterId, Index, MemberId, NodeId, PAGE};

use crate::layout::{BatchLocation, Params, STATE_SLOTS, Segment, page_count};
use crate::log::{Log, LogEntry, Slot, SlotState};
use crate::message::{Base, HardState};
use crate::scan::{self, BatchRecord, BufferedReader, FileScan, LogScan};
use crate::superblock::{self, FILE_BYTES, Superblock};
use crate::{BATCH_MAX, Batch, BatchHeader, OpenError, flag, snapshot};

/// A sole voter verifies a log of this size before it starts. It leaves a longer log to the replay,
/// which halts at a damaged batch.
const VERIFIED_REPLAY_BYTES_MAX: u64 = 32 << 20;

/// The recovered state of a data directory.
#[derive(Debug)]
pub struct OpenedWal {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The hard state with the new boot count, which is already durable.
    pub hard_state: HardState,
    /// The recovered log, to be passed to `WalWriter::new`.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Truncation {
    pub after: Index,
    /// The number of dropped slots, from the first damaged slot to the last slot that any frame
    /// refers to.
    pub slots: u64,
    /// Whether the first dropped slot had an intact frame, in which case its batch may have been
    /// completely written. Only a sole voter truncates such a slot.
    pub had_intact_frame: bool,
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
    let RecoveryPlan {
        superblock,
        mut log,
        snapshots,
        report,
        frames_to_repair,
        stale_bodies,
        orphan_files,
        ..
    } = plan_recovery(disk, params, owner, true)?;
    if superblock.build.is_unsupported() {
        return Err(OpenError::OldRelease { written_by: superblock.build });
    }
    // Repair the frames before `begin_era` below starts a new era (see `Frame::era`). From then on,
    // every batch needs an intact frame of its own. Otherwise the next recovery could mistake the
    // stale frame of a truncated batch at the same index for its frame.
    for index in frames_to_repair {
        let write = log.rebuild_frame(index);
        disk.write(write.file, write.offset, &write.block)?;
    }
    // Erase the bodies of truncated batches, so that they cannot reappear at the end of the log. So
    // far a later frame has marked them as replaced, but that frame will not be valid in the new
    // era.
    for location in stale_bodies {
        disk.write(
            File::Segment(location.file),
            location.body_offset(),
            &BlockMut::zeroed(PAGE).freeze(),
        )?;
    }
    let mut next_superblock = superblock.successor();
    next_superblock.hard_state.boot = next_superblock.hard_state.boot.next(random);
    next_superblock.hard_state.commit = log.commit;
    next_superblock.begin_era(log.last_index());
    next_superblock.watermark = log.watermark();
    next_superblock.recycled_index = log.start().index;
    next_superblock.window_batches = params.window_batches;
    log.params.window_batches = params.window_batches;
    superblock.repair(disk)?;
    next_superblock.write(disk)?;
    // Until now, a half-written superblock that this start could not read may have listed these
    // files.
    for file in orphan_files {
        disk.remove(file)?;
    }
    let hard_state = next_superblock.hard_state.clone();
    log.superblock = next_superblock;
    Ok(OpenedWal {
        cluster: log.superblock.cluster,
        node: log.superblock.node,
        hard_state,
        log,
        snapshots,
        report,
    })
}

/// Examines a data directory without writing to it. Unlike `open`, this function reads the body of
/// every batch.
pub fn examine(
    disk: &mut impl BlockingDisk,
    params: &Params,
    owner: ExpectedOwner,
) -> Result<RecoveryPlan, OpenError> {
    plan_recovery(disk, params, owner, false)
}

/// Scans the disk and decides how to recover it, without writing. If `trust_frames` is true, does
/// not read the bodies of batches that have an intact frame and are known to have been durable.
fn plan_recovery(
    disk: &mut impl BlockingDisk,
    params: &Params,
    owner: ExpectedOwner,
    trust_frames: bool,
) -> Result<RecoveryPlan, OpenError> {
    disk.wait_for_prior_writes()?;
    let files = disk.files()?;
    let file_length =
        |file: File| files.iter().find(|(name, _)| *name == file).map(|(_, length)| *length);
    match file_length(File::Superblock) {
        Some(actual) if actual < FILE_BYTES => {
            return Err(OpenError::Truncated {
                file: File::Superblock,
                actual,
                expected: FILE_BYTES,
            });
        }
        Some(_) => {}
        None => {
            let segment =
                files.iter().map(|(file, _)| *file).find(|file| matches!(file, File::Segment(_)));
            return Err(segment
                .map_or(OpenError::NotFormatted, |file| OpenError::SuperblockMissing { file }));
        }
    }
    let copies = superblock::read(disk);
    let superblock = match superblock::choose_newest(&copies) {
        Err(OpenError::FormatInterrupted) if scan::has_log(disk, &files) => {
            let reason = "it is all zeros, though its log is not";
            return Err(OpenError::SuperblockDamaged { offset: 0, reason });
        }
        result => result?,
    };
    check_owner(&superblock, owner)?;
    let params = superblock.params(params);
    params.validate().map_err(OpenError::InvalidParams)?;
    for file_number in 0..superblock.file_count {
        let file = File::Segment(file_number);
        let expected = params.segment_bytes;
        match file_length(file) {
            None => return Err(OpenError::Missing { file }),
            Some(actual) if actual < expected => {
                return Err(OpenError::Truncated { file, actual, expected });
            }
            Some(_) => {}
        }
    }
    // A crash between creating a segment file and recording it in the superblock leaves an unused
    // file.
    let is_orphan =
        |file: &File| matches!(file, File::Segment(number) if *number >= superblock.file_count);
    let orphan_files = files.iter().map(|(file, _)| *file).filter(is_orphan).collect();
    let snapshots = files.iter().filter_map(|(file, _)| file.snapshot_index());
    let snapshots: Vec<Index> = snapshots.collect::<BTreeSet<_>>().into_iter().collect();
    let snapshot_index = if was_sole_voter(&superblock) {
        newest_sealed_snapshot(disk, superblock.cluster, &files)
    } else {
        Index(0)
    };
    let scan =
        scan::scan_log(disk, &superblock, &params, !trust_frames || was_sole_voter(&superblock))?;
    let mut classifier = SlotClassifier {
        superblock: &superblock,
        params: &params,
        scan: &scan,
        snapshot_index,
        disk: BufferedReader::new(disk),
        trusted_index: Index(0),
    };
    let replay_bytes: u64 = scan
        .records
        .range(snapshot_index.next()..)
        .map(|(_, record)| u64::from(record.header.length))
        .sum();
    classifier.trusted_index = match (trust_frames, classifier.is_sole_voter()) {
        (false, _) => Index(0),
        (true, true) if replay_bytes <= VERIFIED_REPLAY_BYTES_MAX => {
            scan.watermark.min(snapshot_index)
        }
        (true, _) => scan.watermark,
    };
    let mut verdict = classifier.classify()?;
    let stale_bodies = classifier.find_stale_bodies(&verdict);
    let unreadable_pages = classifier.disk.unreadable_pages + scan.unreadable_pages;
    let log = build_log(superblock.clone(), &params, &scan, &mut verdict);
    let report = RecoveryReport {
        segments: log.segments.len(),
        free_segments: log.free_files.len(),
        present_slots: log.slots().filter(|slot| slot.is_present()).count() as u64,
        unknown_slots: log
            .slots()
            .filter(|slot| !slot.is_present())
            .map(|slot| slot.index)
            .collect(),
        truncation: verdict.truncation,
        frames_repaired: verdict.frames_to_repair.len() as u64,
        bad_frames: scan.bad_frames,
        bad_superblocks: copies.iter().filter(|copy| copy.is_err()).count() as u64,
        unreadable_pages,
        watermark: scan.watermark,
    };
    let Verdict { frames_to_repair, .. } = verdict;
    let files = scan.files;
    Ok(RecoveryPlan {
        superblock,
        log,
        files,
        snapshots,
        report,
        frames_to_repair,
        stale_bodies,
        orphan_files,
    })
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

/// Whether this node was the only voter when the superblock was written.
fn was_sole_voter(superblock: &Superblock) -> bool {
    let HardState { config, incarnation, .. } = &superblock.hard_state;
    config.is_sole_voter(MemberId { id: superblock.node, incarnation: *incarnation })
}

/// The result of classifying all slots.
#[derive(Debug, Default)]
struct Verdict {
    start: Base,
    entries: Vec<LogEntry>,
    truncation: Option<Truncation>,
    frames_to_repair: Vec<Index>,
}

struct SlotClassifier<'a, M> {
    superblock: &'a Superblock,
    params: &'a Params,
    scan: &'a LogScan,
    /// For a sole voter, the index of its newest snapshot, and otherwise 0. A damaged batch up to
    /// this index loses no data, because the snapshot covers it. It cannot be a torn write either,
    /// because snapshots are made only from durable batches.
    snapshot_index: Index,
    disk: BufferedReader<'a, M>,
    /// Up to this index, recovery does not read a body whose frame is intact.
    trusted_index: Index,
}

impl<M: BlockingDisk> SlotClassifier<'_, M> {
    fn classify(&mut self) -> Result<Verdict, OpenError> {
        let base = self.superblock.hard_state.base;
        let mut verdict = Verdict { start: base, ..Verdict::default() };
        self.classify_below_base(base, &mut verdict);
        self.classify_above_base(base, &mut verdict)?;
        Ok(verdict)
    }

    /// Recovers the batches up to `base`. The snapshot covers them, but they are kept for lagging
    /// followers. Walks backwards from `base`, and stops at the first damaged batch.
    fn classify_below_base(&mut self, base: Base, verdict: &mut Verdict) {
        let mut index = base.index;
        let mut chain = base.chain;
        let mut entries = Vec::new();
        while let Some(record) =
            self.scan.records.get(&index).copied().filter(|record| record.header.chain == chain)
        {
            if index < self.superblock.recycled_index || !self.is_body_intact(&record) {
                break;
            }
            if !self.has_own_frame(&record) {
                verdict.frames_to_repair.push(index);
            }
            entries.push(log_entry(
                index,
                Some(record.header),
                SlotState::Present,
                Some(record.location),
            ));
            chain = record.header.prev;
            index = index.prev();
        }
        // Drop the oldest batch, and use its header as the position after which the log starts.
        if let Some(oldest_entry) = entries.pop() {
            let header = oldest_entry.slot.header.expect("a present slot has a header");
            verdict.frames_to_repair.retain(|&index| index != header.index);
            verdict.start = Base::from_header(&header);
        }
        verdict.entries.extend(entries.into_iter().rev());
    }

    /// Walks forwards from the base and classifies each slot by the rules in the module
    /// documentation.
    fn classify_above_base(&mut self, base: Base, verdict: &mut Verdict) -> Result<(), OpenError> {
        let is_sole_voter = self.is_sole_voter();
        let window_batches = u64::from(self.params.window_batches);
        let watermark = self.scan.watermark;
        let mut chain = Some(base.chain);
        let mut index = base.index.next();
        loop {
            let is_expected = index <= self.scan.last_index;
            let record = self.scan.records.get(&index).copied();
            let is_in_window = index.0 <= watermark.0 + window_batches;
            let intact_record = match record {
                Some(record)
                    if self.continues_chain(&record.header, chain, index)
                        && self.is_body_intact(&record) =>
                {
                    Some(record)
                }
                Some(_) => None,
                // No frame records this index, but the batch may still be on disk directly after
                // the previous batch.
                None => self.find_unframed_batch(index, chain, verdict),
            };
            if let Some(record) = intact_record {
                if !self.has_own_frame(&record) {
                    verdict.frames_to_repair.push(index);
                }
                chain = Some(record.header.chain);
                verdict.entries.push(log_entry(
                    index,
                    Some(record.header),
                    SlotState::Present,
                    Some(record.location),
                ));
            } else if !is_expected {
                // No frame or watermark refers to this index, so the log ends before it.
                return Ok(());
            } else {
                // The slot is damaged. It can be a torn write only if nothing proves that it was
                // once durable.
                let is_in_snapshot = is_sole_voter && index <= self.snapshot_index;
                let torn = index > watermark && !is_in_snapshot;
                let has_own_frame = record.is_some_and(|record| self.has_own_frame(&record));
                // A batch is acknowledged only after both its body and its frame are durable. If
                // its frame is intact, it may have been acknowledged, so only a sole voter may
                // truncate it.
                if torn && is_in_window && (!has_own_frame || is_sole_voter) {
                    let slots = self.scan.last_index.0 - index.prev().0;
                    verdict.truncation = Some(Truncation {
                        after: index.prev(),
                        slots,
                        had_intact_frame: has_own_frame,
                    });
                    return Ok(());
                }
                if is_sole_voter && !is_in_snapshot {
                    let location = record
                        .map_or(BatchLocation { file: 0, slot: 0, page: 0 }, |record| {
                            record.location
                        });
                    let file = File::Segment(location.file);
                    let offset = location.body_offset();
                    return Err(OpenError::BatchLost { index, file, offset });
                }
                let header = record.map(|record| record.header);
                chain = header.map(|header| header.chain);
                let state = SlotState::Unknown { torn };
                verdict.entries.push(log_entry(
                    index,
                    header,
                    state,
                    record.map(|record| record.location),
                ));
            }
            index = index.next();
        }
    }

    /// Whether the superblock lists this node as the only voter, and the log has no later
    /// membership change.
    fn is_sole_voter(&self) -> bool {
        let config_index = self.superblock.hard_state.config_index;
        let is_later_config = |record: &BatchRecord| {
            record.header.flags & flag::CONFIG != 0 && record.header.index > config_index
        };
        was_sole_voter(self.superblock) && !self.scan.records.values().any(is_later_config)
    }

    fn has_own_frame(&self, record: &BatchRecord) -> bool {
        self.scan
            .own_frames
            .get(&record.header.index)
            .is_some_and(|(_, chain)| *chain == record.header.chain)
    }

    fn continues_chain(&self, header: &BatchHeader, chain: Option<Chain>, index: Index) -> bool {
        header.index == index && chain.is_none_or(|chain| chain == header.prev)
    }

    /// Whether the body on disk matches `record`. A body up to `trusted_index` is normally not
    /// read. A batch with a membership change is always read, because startup needs its contents
    /// and nothing else would detect damage in time.
    fn is_body_intact(&mut self, record: &BatchRecord) -> bool {
        let is_trusted = record.header.index <= self.trusted_index && self.has_own_frame(record);
        if is_trusted && record.header.flags & flag::CONFIG == 0 {
            return true;
        }
        let disk_header = self.verify_body(record.header.index, record.location);
        disk_header.is_some_and(|header| header == record.header)
    }

    /// Reads and verifies the batch at `location`, and returns its header. Returns `None` if the
    /// batch is damaged or belongs to another cluster, or if the location's slot is not the slot
    /// for `index`.
    fn verify_body(&mut self, index: Index, location: BatchLocation) -> Option<BatchHeader> {
        let file = File::Segment(location.file);
        let end = self.params.segment_pages();
        let file_scan = self.scan.files.iter().find(|file_scan| file_scan.file == location.file)?;
        let slot_matches = file_scan.sequence == 0
            || file_scan.first_index.0 + u64::from(location.slot - STATE_SLOTS) == index.0;
        if !slot_matches || !location.is_within(self.params) {
            return None;
        }
        let header = BatchHeader::decode(self.disk.read_pages(file, end, location.page, 1)).ok()?;
        let bytes = self.disk.read_pages(file, end, location.page, page_count(header.length));
        let batch = bytes.get(..header.length as usize)?;
        (header.cluster == self.superblock.cluster).then(|| Batch::verify(batch).ok())?
    }

    /// Looks for the batch `index` although no surviving frame records it. It can lie either
    /// directly after the previous batch, or at the start of a segment that begins with `index`.
    fn find_unframed_batch(
        &mut self,
        index: Index,
        chain: Option<Chain>,
        verdict: &Verdict,
    ) -> Option<BatchRecord> {
        let expected_chain = self.scan.records.get(&index.next()).map(|record| record.header.prev);
        self.candidate_locations(index, verdict).into_iter().find_map(|location| {
            let header = self.verify_body(index, location)?;
            let is_match = self.continues_chain(&header, chain, index)
                && expected_chain.is_none_or(|expected_chain| expected_chain == header.chain)
                && !self.scan.truncated_chains.contains(&header.chain);
            is_match.then_some(BatchRecord { header, location, rank: (0, Index(0)) })
        })
    }

    /// The possible locations of the batch that follows the last recovered one.
    fn candidate_locations(&self, index: Index, verdict: &Verdict) -> Vec<BatchLocation> {
        let mut locations = Vec::new();
        let previous =
            verdict.entries.last().and_then(|entry| Some((entry.location?, entry.slot.header?)));
        if let Some((location, header)) = previous {
            let page = location.page + page_count(header.length);
            locations.push(BatchLocation { slot: location.slot + 1, page, ..location });
        }
        let starts_at_index = |file: &&FileScan| file.sequence > 0 && file.first_index == index;
        for file in self.scan.files.iter().filter(starts_at_index) {
            locations.push(BatchLocation {
                file: file.file,
                slot: STATE_SLOTS,
                page: self.params.header_slots,
            });
        }
        locations
    }

    /// Finds bodies of truncated batches that are still on disk at the locations where the log
    /// would continue.
    fn find_stale_bodies(&mut self, verdict: &Verdict) -> Vec<BatchLocation> {
        let last_index =
            verdict.entries.last().map_or(verdict.start.index, |entry| entry.slot.index);
        let chain = verdict
            .entries
            .last()
            .map_or(Some(verdict.start.chain), |entry| Some(entry.slot.header?.chain));
        let mut locations = self.candidate_locations(last_index.next(), verdict);
        locations.retain(|&location| {
            self.verify_body(last_index.next(), location)
                .is_some_and(|header| self.continues_chain(&header, chain, last_index.next()))
        });
        locations
    }
}

fn log_entry(
    index: Index,
    header: Option<BatchHeader>,
    state: SlotState,
    location: Option<BatchLocation>,
) -> LogEntry {
    LogEntry { slot: Slot { index, header, state }, location }
}

/// Builds the in-memory log from the classified slots. Files without a recovered batch become free.
fn build_log(
    superblock: Superblock,
    params: &Params,
    scan: &LogScan,
    verdict: &mut Verdict,
) -> Log {
    let used_files: BTreeSet<u32> =
        verdict.entries.iter().filter_map(|entry| Some(entry.location?.file)).collect();
    let mut next_sequence = scan.max_sequence + 1;
    let mut segments: Vec<Segment> = Vec::new();
    for &file in &used_files {
        let file_scan =
            scan.files.iter().find(|scan| scan.file == file).filter(|scan| scan.sequence > 0);
        // Consecutive batches occupy consecutive slots, so the index and slot of any one batch give
        // the file's first index.
        let entry = verdict
            .entries
            .iter()
            .find(|entry| entry.is_in_file(file))
            .expect("the segment holds a batch");
        let slot = entry.location.expect("the entry is in a file").slot;
        let first_index = Index(entry.slot.index.0 + u64::from(STATE_SLOTS) - u64::from(slot));
        let sequence = match file_scan {
            Some(scan) if scan.first_index == first_index => scan.sequence,
            // All frames of this segment are lost. A new sequence number distinguishes the repaired
            // frames from older ones in the file.
            _ => {
                next_sequence += 1;
                next_sequence - 1
            }
        };
        let state_slot = file_scan.map_or(0, |scan| 1 - scan.newest_state_slot);
        segments.push(Segment { file, sequence, first_index, state_slot });
    }
    segments.sort_by_key(|segment| segment.first_index);
    let after_base = superblock.hard_state.base.index.next();
    let live_segment_count = segments.len()
        - segments.iter().skip(1).filter(|segment| segment.first_index <= after_base).count();
    let mut log = Log {
        params: *params,
        start: verdict.start,
        entries: std::mem::take(&mut verdict.entries).into(),
        segments: segments.into(),
        free_files: (0..superblock.file_count).filter(|file| !used_files.contains(file)).collect(),
        file_count: superblock.file_count,
        is_segment_closed: false,
        next_sequence,
        first_sequence: next_sequence - live_segment_count as u64,
        recent_headers: Default::default(),
        durable: Index(0),
        recovered_watermark: scan.watermark,
        commit: scan.commit,
        superblock,
    };
    log.durable = log.first_unknown().map_or(log.last_index(), Index::prev);
    log.recovered_watermark = log.recovered_watermark.min(log.last_index());
    log.refresh_recent_headers();
    log
}

impl Log {
    pub fn first_unknown(&self) -> Option<Index> {
        self.slots().find(|slot| !slot.is_present()).map(|slot| slot.index)
    }

    /// Reads batches with a total size of about `max_bytes`, starting at the index `from`. Stops at
    /// the first slot that is not present. The call blocks, so it is meant for the replay before
    /// the event loop starts.
    pub fn read(
        &self,
        disk: &mut impl BlockingDisk,
        from: Index,
        max_bytes: usize,
    ) -> Result<Vec<Batch>, DiskFault> {
        let mut batches: Vec<Batch> = Vec::new();
        let mut index = from;
        let mut total_bytes = 0;
        while total_bytes < max_bytes
            && let Some((header, file, page)) = self.locate_present(index)
        {
            let file = File::Segment(file);
            let offset = u64::from(page) * PAGE as u64;
            let mut block = BlockMut::zeroed(page_count(header.length) as usize * PAGE);
            disk.read(file, offset, block.bytes_mut())?;
            let batch =
                Batch::from_block(Block::from_slice(&block.bytes()[..header.length as usize]));
            let Some(batch) = batch.ok().filter(|batch| *batch.header() == header) else {
                let reason =
                    format!("batch {index} was intact a moment ago and now fails its checksum");
                return Err(DiskFault { operation: "read", file, offset, reason });
            };
            total_bytes += batch.block().len();
            batches.push(batch);
            index = index.next();
        }
        Ok(batches)
    }
}

const _: () = assert!(BATCH_MAX.is_multiple_of(PAGE));
