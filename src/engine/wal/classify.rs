//! Classifies each slot on disk during recovery, and so determines what this node may tell its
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

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{Chain, Index};

use crate::batch::{Batch, BatchHeader, flag};
use crate::error::OpenError;
use crate::layout::{BatchLocation, Params, STATE_SLOTS, page_count};
use crate::log::{LogEntry, Slot, SlotState};
use crate::message::Base;
use crate::scan::{BatchRecord, BufferedReader, FileScan, LogScan};
use crate::superblock::Superblock;

/// A sole voter verifies a log of this size before it starts. It leaves a longer log to the replay,
/// which halts at a damaged batch.
const VERIFIED_REPLAY_BYTES_MAX: u64 = 32 << 20;

/// Which bodies recovery reads and verifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyChecks {
    All,
    /// Skips the batches that have an intact frame and are known to have been durable.
    AsNeeded,
}

/// A torn tail of the log that recovery drops.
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

/// The result of classifying all slots.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The log position just before the first entry.
    pub start: Base,
    pub entries: Vec<LogEntry>,
    pub truncation: Option<Truncation>,
    /// The indexes of the intact batches whose own frame is damaged.
    pub frames_to_repair: Vec<Index>,
    /// Intact bodies of truncated batches that could be mistaken for the continuation of the log.
    pub stale_bodies: Vec<BatchLocation>,
    pub unreadable_pages: u64,
}

impl Verdict {
    fn last_index(&self) -> Index {
        self.entries.last().map_or(self.start.index, |entry| entry.slot.index)
    }

    /// The chain hash at `last_index`, unless that batch's header is lost.
    fn last_chain(&self) -> Option<Chain> {
        self.entries.last().map_or(Some(self.start.chain), LogEntry::chain)
    }
}

/// Classifies the slots that `scan` has found. For `snapshot_index`, see `SlotClassifier`.
pub fn classify(
    disk: &mut impl BlockingDisk,
    superblock: &Superblock,
    params: &Params,
    scan: &LogScan,
    snapshot_index: Index,
    body_checks: BodyChecks,
) -> Result<Verdict, OpenError> {
    let is_sole_voter = is_sole_voter(superblock, scan);
    let replayed_records = scan.records.range(snapshot_index.next()..);
    let replay_bytes: u64 =
        replayed_records.map(|(_, record)| u64::from(record.header.length)).sum();
    let trusted_index = match body_checks {
        BodyChecks::All => Index(0),
        BodyChecks::AsNeeded if is_sole_voter && replay_bytes <= VERIFIED_REPLAY_BYTES_MAX => {
            scan.watermark.min(snapshot_index)
        }
        BodyChecks::AsNeeded => scan.watermark,
    };

    let disk = BufferedReader::new(disk);
    SlotClassifier { superblock, params, scan, is_sole_voter, snapshot_index, disk, trusted_index }
        .classify()
}

/// Whether the superblock lists this node as the only voter, and the log has no later membership
/// change.
fn is_sole_voter(superblock: &Superblock, scan: &LogScan) -> bool {
    let config_index = superblock.hard_state.config_index;
    let is_later_config = |record: &BatchRecord| {
        record.header.flags & flag::CONFIG != 0 && record.header.index > config_index
    };
    superblock.is_sole_voter() && !scan.records.values().any(is_later_config)
}

/// The entry for the slot `index`, with whatever `record` knows about its batch.
fn log_entry(index: Index, record: Option<BatchRecord>, state: SlotState) -> LogEntry {
    let header = record.map(|record| record.header);
    LogEntry { slot: Slot { index, header, state }, location: record.map(|record| record.location) }
}

fn continues_chain(header: &BatchHeader, chain: Option<Chain>, index: Index) -> bool {
    header.index == index && chain.is_none_or(|chain| chain == header.prev)
}

/// What a damaged slot means for the log.
enum Damage {
    /// The log ends before the slot.
    TornTail(Truncation),
    Unknown {
        torn: bool,
    },
}

struct SlotClassifier<'a, M> {
    superblock: &'a Superblock,
    params: &'a Params,
    scan: &'a LogScan,
    is_sole_voter: bool,
    /// For a sole voter, the index of its newest snapshot, and otherwise 0. A damaged batch up to
    /// this index loses no data, because the snapshot covers it. It cannot be a torn write either,
    /// because snapshots are made only from durable batches.
    snapshot_index: Index,
    disk: BufferedReader<'a, M>,
    /// Up to this index, recovery does not read a body whose frame is intact.
    trusted_index: Index,
}

impl<M: BlockingDisk> SlotClassifier<'_, M> {
    fn classify(mut self) -> Result<Verdict, OpenError> {
        let base = self.superblock.hard_state.base;
        let mut verdict = Verdict { start: base, ..Verdict::default() };
        self.classify_below_base(base, &mut verdict);
        self.classify_above_base(base, &mut verdict)?;

        verdict.stale_bodies = self.find_stale_bodies(&verdict);
        verdict.unreadable_pages = self.disk.unreadable_pages;
        Ok(verdict)
    }

    /// Recovers the batches up to `base`. The snapshot covers them, but they are kept for lagging
    /// followers. Walks backwards from `base`, and stops at the first damaged batch.
    fn classify_below_base(&mut self, base: Base, verdict: &mut Verdict) {
        let mut index = base.index;
        let mut chain = base.chain;
        let mut entries = Vec::new();

        while let Some(&record) = self.scan.records.get(&index)
            && record.header.chain == chain
            && index >= self.superblock.recycled_index
            && self.is_body_intact(&record)
        {
            if !self.has_own_frame(&record) {
                verdict.frames_to_repair.push(index);
            }
            entries.push(log_entry(index, Some(record), SlotState::Present));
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
        let mut chain = Some(base.chain);
        let mut index = base.index.next();

        loop {
            let entry = if let Some(record) = self.find_intact_batch(index, chain, verdict) {
                if !self.has_own_frame(&record) {
                    verdict.frames_to_repair.push(index);
                }
                log_entry(index, Some(record), SlotState::Present)
            } else if index > self.scan.last_index {
                // No frame or watermark refers to this index, so the log ends before it.
                return Ok(());
            } else {
                match self.classify_damage(index)? {
                    Damage::Unknown { torn } => {
                        let record = self.scan.records.get(&index).copied();
                        log_entry(index, record, SlotState::Unknown { torn })
                    }
                    Damage::TornTail(truncation) => {
                        verdict.truncation = Some(truncation);
                        return Ok(());
                    }
                }
            };

            chain = entry.chain();
            verdict.entries.push(entry);
            index = index.next();
        }
    }

    /// Returns the batch `index` if it is intact and continues `chain`.
    fn find_intact_batch(
        &mut self,
        index: Index,
        chain: Option<Chain>,
        verdict: &Verdict,
    ) -> Option<BatchRecord> {
        let Some(&record) = self.scan.records.get(&index) else {
            // No frame records this index, but the batch may still be on disk directly after the
            // previous batch.
            return self.find_unframed_batch(index, chain, verdict);
        };
        let is_intact =
            continues_chain(&record.header, chain, index) && self.is_body_intact(&record);
        is_intact.then_some(record)
    }

    /// Decides about a slot that was written but holds no intact batch. Fails if a sole voter has
    /// lost data.
    fn classify_damage(&self, index: Index) -> Result<Damage, OpenError> {
        let record = self.scan.records.get(&index).copied();
        let watermark = self.scan.watermark;
        let window_batches = u64::from(self.params.window_batches);

        // The slot can be a torn write only if nothing proves that it was once durable.
        let is_in_snapshot = self.is_sole_voter && index <= self.snapshot_index;
        let torn = index > watermark && !is_in_snapshot;
        let is_in_window = index.0 <= watermark.0 + window_batches;

        // A batch is acknowledged only after both its body and its frame are durable. If its frame
        // is intact, it may have been acknowledged, so only a sole voter may truncate it.
        let had_intact_frame = record.is_some_and(|record| self.has_own_frame(&record));
        if torn && is_in_window && (!had_intact_frame || self.is_sole_voter) {
            let after = index.prev();
            let slots = self.scan.last_index.0 - after.0;
            return Ok(Damage::TornTail(Truncation { after, slots, had_intact_frame }));
        }

        if self.is_sole_voter && !is_in_snapshot {
            let location = record.map(|record| record.location);
            let file = File::Segment(location.map_or(0, |location| location.file));
            let offset = location.map_or(0, BatchLocation::body_offset);
            return Err(OpenError::BatchLost { index, file, offset });
        }
        Ok(Damage::Unknown { torn })
    }

    fn has_own_frame(&self, record: &BatchRecord) -> bool {
        let own_frame = self.scan.own_frames.get(&record.header.index);
        own_frame.is_some_and(|own_frame| own_frame.chain == record.header.chain)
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
        let file_scan = self.scan.files.iter().find(|file_scan| file_scan.file == location.file)?;
        let slot_matches = file_scan.sequence == 0
            || file_scan.first_index.0 + u64::from(location.slot - STATE_SLOTS) == index.0;
        if !slot_matches || !location.is_within(self.params) {
            return None;
        }

        let file = File::Segment(location.file);
        let end = self.params.segment_pages();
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
            let is_match = continues_chain(&header, chain, index)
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
            locations.push(BatchLocation::first_in(file.file, self.params));
        }
        locations
    }

    /// Finds bodies of truncated batches that are still on disk at the locations where the log
    /// would continue.
    fn find_stale_bodies(&mut self, verdict: &Verdict) -> Vec<BatchLocation> {
        let index = verdict.last_index().next();
        let chain = verdict.last_chain();

        let mut locations = self.candidate_locations(index, verdict);
        locations.retain(|&location| {
            let header = self.verify_body(index, location);
            header.is_some_and(|header| continues_chain(&header, chain, index))
        });
        locations
    }
}
