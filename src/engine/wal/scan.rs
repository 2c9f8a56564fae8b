//! Scans the header zones on disk and collects the contents of all frames. `classify` interprets
//! the result.
//!
//! Each batch header has a copy in up to `HEADERS_MAX` frames. The scan keeps only one, and none for
//! recycled batches, so its memory is proportional to the length of the log.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{BlockMut, Chain, Index, PAGE};

use crate::batch::BatchHeader;
use crate::error::OpenError;
use crate::frame::{self, Frame, FrameError, HEADERS_MAX, Kind};
use crate::layout::{BatchLocation, Params, STATE_SLOTS};
use crate::superblock::Superblock;

/// The minimum number of bytes that `BufferedReader` reads at once.
const READ_AHEAD_BYTES: usize = 1 << 20;

/// The scan of a header zone stops after `GAP_WINDOWS * Params::window_batches` consecutive slots
/// without a current frame. A power loss cannot leave such a long gap between frames.
const GAP_WINDOWS: u32 = 4;

/// Reads a file's pages through a buffer, so that a log of small batches is not read page by page.
pub(crate) struct BufferedReader<'a, M> {
    disk: &'a mut M,
    file: File,
    first_page: u32,
    buffered_pages: u32,
    buffer: BlockMut,
    /// The number of pages that could not be read. The reader returns zeros for them, so they count
    /// as damaged.
    pub unreadable_pages: u64,
}

impl<'a, M: BlockingDisk> BufferedReader<'a, M> {
    pub fn new(disk: &'a mut M) -> BufferedReader<'a, M> {
        BufferedReader {
            disk,
            file: File::Superblock,
            first_page: 0,
            buffered_pages: 0,
            buffer: BlockMut::zeroed(0),
            unreadable_pages: 0,
        }
    }

    /// Returns `count` pages starting at `page`, or fewer at the end of the file. `file_pages` is
    /// the file's length in pages.
    pub fn read_pages(&mut self, file: File, file_pages: u32, page: u32, count: u32) -> &[u8] {
        let count = count.min(file_pages.saturating_sub(page));
        let is_buffered = file == self.file
            && page >= self.first_page
            && page + count <= self.first_page + self.buffered_pages;
        if !is_buffered {
            // When the caller moves backwards, it will need the preceding pages as well as the rest
            // of this batch, so center the buffer on `page`.
            let is_backward = file == self.file && page < self.first_page;
            let start = if is_backward {
                page.saturating_sub((READ_AHEAD_BYTES / PAGE / 2) as u32)
            } else {
                page
            };
            let count = (page - start + count).max((READ_AHEAD_BYTES / PAGE) as u32);
            self.fill(file, start, count.min(file_pages.saturating_sub(start)));
        }

        let offset = (page - self.first_page) as usize * PAGE;
        &self.buffer.bytes()[offset..offset + count as usize * PAGE]
    }

    fn fill(&mut self, file: File, page: u32, count: u32) {
        self.file = file;
        self.first_page = page;
        self.buffered_pages = count;
        let bytes = count as usize * PAGE;
        if self.buffer.len() < bytes {
            self.buffer = BlockMut::zeroed(bytes);
        }

        let buf = &mut self.buffer.bytes_mut()[..bytes];
        if self.disk.read(file, u64::from(page) * PAGE as u64, buf).is_ok() {
            return;
        }

        // Retry page by page, so that one bad sector does not fail the whole range.
        for i in 0..count as usize {
            let buf = &mut self.buffer.bytes_mut()[i * PAGE..(i + 1) * PAGE];
            if self.disk.read(file, (page as u64 + i as u64) * PAGE as u64, buf).is_err() {
                buf.fill(0);
                self.unreadable_pages += 1;
            }
        }
    }
}

/// The header and location of a batch, according to the latest frame that records its index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchRecord {
    pub header: BatchHeader,
    pub location: BatchLocation,
    /// The era and index of the frame from which this record was taken. If several frames record a
    /// batch, the highest pair wins.
    pub rank: (u64, Index),
}

/// The frame that was written together with a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnFrame {
    pub era: u64,
    /// The chain hash of the batch.
    pub chain: Chain,
}

/// The state of a segment file according to its frames.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileScan {
    pub file: u32,
    /// The newest segment sequence number in the file, or 0 if no frame is intact.
    pub sequence: u64,
    pub first_index: Index,
    pub frames: u32,
    pub bad_frames: u32,
    /// Which of the two state slots holds the newest intact state frame.
    pub newest_state_slot: u32,
}

#[derive(Debug, Default)]
pub(crate) struct LogScan {
    pub files: Vec<FileScan>,
    /// All known eras (see `Frame::era`), each with the log index after which it began.
    pub eras: BTreeMap<u64, Index>,
    pub records: BTreeMap<Index, BatchRecord>,
    /// The latest intact frame of each batch, by the batch's index.
    pub own_frames: BTreeMap<Index, OwnFrame>,
    /// The chain hashes of truncated batches.
    pub truncated_chains: HashSet<Chain>,
    /// Every batch up to this index was once durable, even if it is damaged now.
    pub watermark: Index,
    /// Every batch up to this index was known to be committed.
    pub commit: Index,
    pub last_index: Index,
    pub max_sequence: u64,
    pub bad_frames: u64,
    pub unreadable_pages: u64,
}

impl LogScan {
    /// The highest index up to which the frames of `era` are still valid. It is the lowest index
    /// after which any later era began.
    fn era_end(&self, era: u64) -> Index {
        self.eras.range(era + 1..).map(|(_, &era_start)| era_start).min().unwrap_or(Index(u64::MAX))
    }

    /// Adds what the frames of one era prove. All eras must be known by now.
    fn record_era(&mut self, era: u64, frames: EraFrames) {
        let era_end = self.era_end(era);
        self.watermark = self.watermark.max(frames.watermark.min(era_end));
        self.commit = self.commit.max(frames.commit.min(era_end));

        for (index, chain) in frames.batches.into_iter().filter(|(index, _)| *index <= era_end) {
            self.last_index = self.last_index.max(index);
            if let Some(chain) = chain {
                self.record_own_frame(index, OwnFrame { era, chain });
            }
        }

        for record in frames.records.into_values() {
            if record.header.index > era_end {
                self.truncated_chains.insert(record.header.chain);
            } else {
                self.record_batch(record);
            }
        }
    }

    fn record_own_frame(&mut self, index: Index, own_frame: OwnFrame) {
        let known_frame = self.own_frames.entry(index).or_insert(own_frame);
        if own_frame.era > known_frame.era {
            *known_frame = own_frame;
        }
    }

    fn record_batch(&mut self, record: BatchRecord) {
        if record.location.file as usize >= self.files.len() {
            return; // The batch was recycled, and its file was removed.
        }
        keep_latest(&mut self.records, record);
    }
}

/// Inserts `record`, unless a frame of at least its rank has described the same index.
fn keep_latest(records: &mut BTreeMap<Index, BatchRecord>, record: BatchRecord) {
    let known_record = records.entry(record.header.index).or_insert(record);
    if record.rank > known_record.rank {
        *known_record = record;
    }
}

/// Collects the contents of all current frames. Unless `full_scan` is true, each header zone is
/// read only up to the end of its frames.
pub(crate) fn scan_log(
    disk: &mut impl BlockingDisk,
    superblock: &Superblock,
    params: &Params,
    full_scan: bool,
) -> Result<LogScan, OpenError> {
    let mut reader = BufferedReader::new(disk);
    let zones = read_zones(&mut reader, superblock, params, full_scan)?;

    let hard_state = &superblock.hard_state;
    let mut log_scan = LogScan {
        eras: superblock.older_eras.iter().copied().collect(),
        watermark: superblock.watermark.max(hard_state.commit).max(hard_state.base.index),
        commit: hard_state.commit,
        unreadable_pages: reader.unreadable_pages,
        ..LogScan::default()
    };
    log_scan.eras.insert(superblock.era, superblock.era_start);

    // Collect all files and eras first, because they determine which frames are still valid.
    for zone in &zones {
        log_scan.bad_frames += u64::from(zone.scan.bad_frames);
        log_scan.max_sequence = log_scan.max_sequence.max(zone.scan.sequence);
        log_scan.files.push(zone.scan);
        log_scan.eras.extend(zone.eras.iter().map(|(era, frames)| (*era, frames.start)));
    }

    for (era, frames) in zones.into_iter().flat_map(|zone| zone.eras) {
        log_scan.record_era(era, frames);
    }
    log_scan.last_index = log_scan.last_index.max(log_scan.watermark);
    Ok(log_scan)
}

/// Reads the header zones of all segment files.
///
/// Frames are written in slot order, so a long run of slots without a current frame normally marks
/// the end. It does not if the disk has lost more adjacent writes than were ever in flight, so two
/// rules cover that case. A zone is read completely if the first frames of another segment refer to
/// one of its unread slots. The newest segment has no successor that could do so, and is therefore
/// always read completely.
fn read_zones<M: BlockingDisk>(
    reader: &mut BufferedReader<M>,
    superblock: &Superblock,
    params: &Params,
    full_scan: bool,
) -> Result<Vec<HeaderZone>, OpenError> {
    let max_gap = if full_scan { u32::MAX } else { GAP_WINDOWS * params.window_batches };
    let mut zones = Vec::new();
    for file in 0..superblock.file_count {
        zones.push(read_frames(reader, superblock, params, file, max_gap)?);
    }

    let max_sequence = zones.iter().map(|zone| zone.scan.sequence).max().unwrap_or_default();
    for i in 0..zones.len() {
        let zone = &zones[i];
        let is_complete = zone.end_slot == params.header_slots;
        let is_newest = zone.scan.sequence == max_sequence;
        let is_referenced = || zones.iter().any(|other| other.references_unread_slot_of(zone));
        if !is_complete && (is_newest || is_referenced()) {
            zones[i] = read_frames(reader, superblock, params, zone.scan.file, u32::MAX)?;
        }
    }
    Ok(zones)
}

/// What the frames of one era in one segment say. Within an era the log only grows, so an index
/// identifies a batch.
#[derive(Default)]
struct EraFrames {
    /// See `Frame::era_start`.
    start: Index,
    /// The highest `Frame::watermark` and `Frame::commit`.
    watermark: Index,
    commit: Index,
    /// The index of each batch that has a frame of its own, and its chain hash if that is readable.
    batches: Vec<(Index, Option<Chain>)>,
    records: BTreeMap<Index, BatchRecord>,
}

impl EraFrames {
    /// Adds `frame`, which `page` holds. Leaves out the batches below `recycled_index`.
    fn add(&mut self, frame: &Frame, page: &[u8], params: &Params, recycled_index: Index) {
        self.start = frame.era_start;
        self.watermark = self.watermark.max(frame.watermark);
        self.commit = self.commit.max(frame.commit);
        if frame.index < recycled_index {
            return;
        }

        let mut headers = frame.headers(page).peekable();
        if frame.kind == Kind::Batch {
            self.batches.push((frame.index, headers.peek().map(|(header, _)| header.chain)));
        }

        let rank = (frame.era, frame.index);
        for (header, location) in headers.filter(|(_, location)| location.is_within(params)) {
            keep_latest(&mut self.records, BatchRecord { header, location, rank });
        }
    }
}

/// A slot in which a frame locates a batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SlotReference {
    index: Index,
    file: u32,
    slot: u32,
}

/// The *current* frames of a segment file, which are those with the file's highest sequence number.
#[derive(Default)]
struct HeaderZone {
    scan: FileScan,
    eras: BTreeMap<u64, EraFrames>,
    /// The era and the index of the newest state frame.
    newest_state_rank: (u64, Index),
    /// The slots that the first `HEADERS_MAX` frames refer to. Only these frames describe batches
    /// of other segments.
    first_references: BTreeSet<SlotReference>,
    /// The first slot that was not read.
    end_slot: u32,
}

impl HeaderZone {
    fn new(file: u32) -> HeaderZone {
        let scan = FileScan { file, newest_state_slot: 1, ..FileScan::default() };
        HeaderZone { scan, ..HeaderZone::default() }
    }

    /// Counts the intact frame from the slot `slot`, which `page` holds. Returns whether the frame
    /// is current.
    fn accept_frame(&mut self, slot: u32, frame: &Frame, page: &[u8]) -> bool {
        if frame.file != self.scan.file || frame.slot != slot {
            // The write was misdirected, or a part of the file was copied.
            self.scan.bad_frames += 1;
            return false;
        }
        if frame.sequence < self.scan.sequence {
            return false;
        }

        if frame.sequence > self.scan.sequence {
            // The file was reused, so the frames collected so far are stale.
            let Frame { sequence, first_index, .. } = *frame;
            let scan =
                FileScan { sequence, first_index, frames: 0, newest_state_slot: 1, ..self.scan };
            *self = HeaderZone { scan, end_slot: self.end_slot, ..HeaderZone::default() };
        }

        let rank = (frame.era, frame.index);
        if slot < STATE_SLOTS && rank >= self.newest_state_rank {
            self.scan.newest_state_slot = slot;
        }
        if frame.kind == Kind::State {
            self.newest_state_rank = self.newest_state_rank.max(rank);
        }

        if (self.scan.frames as usize) < HEADERS_MAX {
            self.first_references.extend(frame.headers(page).map(|(header, location)| {
                SlotReference { index: header.index, file: location.file, slot: location.slot }
            }));
        }
        self.scan.frames += 1;
        true
    }

    /// Whether the first frames of this segment locate a batch in `other`, in a slot that the scan
    /// of `other` has not read.
    fn references_unread_slot_of(&self, other: &HeaderZone) -> bool {
        let first_index = other.scan.first_index.0;
        self.first_references.iter().any(|&SlotReference { index, file, slot }| {
            file == other.scan.file
                && slot >= other.end_slot
                && index.0 + u64::from(STATE_SLOTS) == first_index + u64::from(slot)
        })
    }
}

/// Reads a file's header zone. Stops after `max_gap` consecutive slots without a current frame,
/// unless it has found damage.
fn read_frames<M: BlockingDisk>(
    reader: &mut BufferedReader<M>,
    superblock: &Superblock,
    params: &Params,
    file: u32,
    max_gap: u32,
) -> Result<HeaderZone, OpenError> {
    let segment = File::Segment(file);
    let mut zone = HeaderZone::new(file);
    let unreadable_pages_before = reader.unreadable_pages;
    // The slot that follows the last current frame so far.
    let mut gap_start = 0;

    for slot in 0..params.header_slots {
        let has_damage =
            zone.scan.bad_frames > 0 || reader.unreadable_pages > unreadable_pages_before;
        if slot - gap_start >= max_gap && !has_damage {
            break;
        }
        zone.end_slot = slot + 1;

        let page = reader.read_pages(segment, params.segment_pages(), slot, 1);
        let offset = u64::from(slot) * PAGE as u64;
        match Frame::decode(page) {
            Ok(frame) => {
                check_origin(superblock, &frame, segment, offset)?;
                if zone.accept_frame(slot, &frame, page) {
                    let era_frames = zone.eras.entry(frame.era).or_default();
                    era_frames.add(&frame, page, params, superblock.recycled_index);
                    gap_start = slot + 1;
                }
            }
            Err(FrameError::Blank) => {}
            Err(FrameError::Damaged) => zone.scan.bad_frames += 1,
            Err(FrameError::Version(found)) => {
                let build = superblock.build;
                return Err(OpenError::unsupported_format(
                    segment,
                    offset,
                    found,
                    frame::VERSION,
                    build,
                ));
            }
        }
    }
    Ok(zone)
}

/// Checks that this node wrote the frame at `offset` of `file`, and that the superblock is not
/// older than the frame.
fn check_origin(
    superblock: &Superblock,
    frame: &Frame,
    file: File,
    offset: u64,
) -> Result<(), OpenError> {
    if frame.cluster != superblock.cluster {
        let expected = superblock.cluster;
        return Err(OpenError::WrongCluster { file, offset, found: frame.cluster, expected });
    }
    if frame.node != superblock.node {
        let expected = superblock.node;
        return Err(OpenError::WrongNode { file, offset, found: frame.node, expected });
    }
    if frame.era > superblock.era || frame.generation > superblock.generation {
        return Err(OpenError::RolledBack { file, offset });
    }
    Ok(())
}

/// Whether any segment was ever written, judging by its first frames.
pub(crate) fn has_log(disk: &mut impl BlockingDisk, files: &[(File, u64)]) -> bool {
    let mut reader = BufferedReader::new(disk);
    files.iter().filter(|(file, _)| matches!(file, File::Segment(_))).any(|(file, bytes)| {
        let file_pages = (bytes / PAGE as u64) as u32;
        reader.read_pages(*file, file_pages, 0, STATE_SLOTS + 1).iter().any(|&byte| byte != 0)
    })
}
