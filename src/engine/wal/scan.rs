//! Scans the header zones on disk and collects the contents of all frames. `recover` interprets the
//! result.

use std::collections::{BTreeMap, HashSet};

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{BlockMut, Chain, Index, PAGE};

use crate::frame::{self, Frame, FrameError, HEADERS_MAX, Kind};
use crate::layout::{BatchLocation, Params, STATE_SLOTS};
use crate::superblock::Superblock;
use crate::{BatchHeader, OpenError};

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
    /// For each batch whose own frame is intact: the frame's era and the batch's chain hash, by the
    /// batch's index.
    pub own_frames: BTreeMap<Index, (u64, Chain)>,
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
    pub fn era_end(&self, era: u64) -> Index {
        self.eras.range(era + 1..).map(|(_, &era_start)| era_start).min().unwrap_or(Index(u64::MAX))
    }
}

/// Reads the header zones of all segment files. Unless `full_scan` is true, each zone is read only
/// up to the end of its frames.
///
/// Frames are written in slot order, so a long run of slots without a current frame normally marks
/// the end. It does not if the disk has lost more adjacent writes than were ever in flight, so two
/// rules cover that case. A zone is read completely if the first frames of another segment refer to
/// one of its unread slots. The newest segment has no successor that could do so, and is therefore
/// always read completely.
pub(crate) fn scan_log(
    disk: &mut impl BlockingDisk,
    superblock: &Superblock,
    params: &Params,
    full_scan: bool,
) -> Result<LogScan, OpenError> {
    let mut log_scan =
        LogScan { eras: superblock.older_eras.iter().copied().collect(), ..LogScan::default() };
    log_scan.eras.insert(superblock.era, superblock.era_start);
    let mut reader = BufferedReader::new(disk);
    let max_gap = if full_scan { u32::MAX } else { GAP_WINDOWS * params.window_batches };
    // Collect all sequence numbers and eras first, because they determine which frames are still
    // valid.
    let results = (0..superblock.file_count)
        .map(|file| read_frames(&mut reader, superblock, params, file, max_gap));
    let mut zones = results.collect::<Result<Vec<HeaderZone>, _>>()?;
    let max_sequence = zones.iter().map(|zone| zone.scan.sequence).max().unwrap_or_default();
    for i in 0..zones.len() {
        let zone = &zones[i];
        let is_complete = zone.end_slot == params.header_slots;
        let is_newest = zone.scan.sequence == max_sequence;
        if !is_complete
            && (is_newest || zones.iter().any(|other| other.references_unread_slot_of(zone)))
        {
            zones[i] = read_frames(&mut reader, superblock, params, zone.scan.file, u32::MAX)?;
        }
    }
    let mut frames = Vec::new();
    for HeaderZone { scan, frames: file_frames, .. } in zones {
        log_scan.bad_frames += u64::from(scan.bad_frames);
        log_scan.max_sequence = log_scan.max_sequence.max(scan.sequence);
        log_scan.files.push(scan);
        frames.extend(file_frames);
    }
    for (frame, _) in &frames {
        log_scan.eras.insert(frame.era, frame.era_start);
    }
    log_scan.watermark = superblock
        .watermark
        .max(superblock.hard_state.commit)
        .max(superblock.hard_state.base.index);
    log_scan.commit = superblock.hard_state.commit;
    for (frame, headers) in &frames {
        record_frame(&mut log_scan, params, frame, headers);
    }
    log_scan.last_index = log_scan.last_index.max(log_scan.watermark);
    log_scan.unreadable_pages = reader.unreadable_pages;
    Ok(log_scan)
}

type Headers = Vec<(BatchHeader, BatchLocation)>;

/// The *current* frames of a segment file, which are those with the file's highest sequence number.
struct HeaderZone {
    scan: FileScan,
    frames: Vec<(Frame, Headers)>,
    /// The first slot that was not read.
    end_slot: u32,
}

impl HeaderZone {
    /// Whether the first frames of this segment locate a batch in `other`, in a slot that the scan
    /// of `other` has not read.
    fn references_unread_slot_of(&self, other: &HeaderZone) -> bool {
        let mut headers = self.frames.iter().take(HEADERS_MAX).flat_map(|(_, headers)| headers);
        let file = other.scan.file;
        let first_index = other.scan.first_index.0;
        headers.any(|(header, location)| {
            location.file == file
                && location.slot >= other.end_slot
                && header.index.0 + u64::from(STATE_SLOTS) == first_index + u64::from(location.slot)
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
    let empty_scan = FileScan { file, newest_state_slot: 1, ..FileScan::default() };
    let mut scan = empty_scan;
    let mut frames: Vec<(Frame, Headers)> = Vec::new();
    let unreadable_pages_before = reader.unreadable_pages;
    // The slot that follows the last current frame so far.
    let mut gap_start = 0;
    for slot in 0..params.header_slots {
        if slot - gap_start >= max_gap
            && scan.bad_frames == 0
            && reader.unreadable_pages == unreadable_pages_before
        {
            return Ok(HeaderZone { scan, frames, end_slot: slot });
        }
        let page = reader.read_pages(segment, params.segment_pages(), slot, 1);
        let offset = u64::from(slot) * PAGE as u64;
        let frame = match Frame::decode(page) {
            Ok(frame) => frame,
            Err(FrameError::Blank) => continue,
            Err(FrameError::Damaged) => {
                scan.bad_frames += 1;
                continue;
            }
            Err(FrameError::Version(found)) => {
                return Err(OpenError::unsupported_format(
                    segment,
                    offset,
                    found,
                    frame::VERSION,
                    superblock.build,
                ));
            }
        };
        if frame.cluster != superblock.cluster {
            let found = frame.cluster;
            let expected = superblock.cluster;
            return Err(OpenError::WrongCluster { file: segment, offset, found, expected });
        }
        if frame.node != superblock.node {
            return Err(OpenError::WrongNode {
                file: segment,
                offset,
                found: frame.node,
                expected: superblock.node,
            });
        }
        if frame.era > superblock.era || frame.generation > superblock.generation {
            return Err(OpenError::RolledBack { file: segment, offset });
        }
        if (frame.file, frame.slot) != (file, slot) {
            scan.bad_frames += 1; // The write was misdirected, or a part of the file was copied.
            continue;
        }
        if frame.sequence > scan.sequence {
            // The file was reused, so the frames collected so far are stale.
            frames.clear();
            let Frame { sequence, first_index, .. } = frame;
            scan = FileScan { sequence, first_index, bad_frames: scan.bad_frames, ..empty_scan };
        }
        if frame.sequence < scan.sequence {
            continue;
        }
        scan.frames += 1;
        gap_start = slot + 1;
        if slot < STATE_SLOTS && (frame.era, frame.index) >= newest_state_rank(&frames) {
            scan.newest_state_slot = slot;
        }
        let headers = frame.headers(page).collect();
        frames.push((frame, headers));
    }
    Ok(HeaderZone { scan, frames, end_slot: params.header_slots })
}

fn newest_state_rank(frames: &[(Frame, Headers)]) -> (u64, Index) {
    let state_frames = frames.iter().filter(|(frame, _)| frame.kind == Kind::State);
    state_frames.map(|(frame, _)| (frame.era, frame.index)).max().unwrap_or_default()
}

fn record_frame(log_scan: &mut LogScan, params: &Params, frame: &Frame, headers: &Headers) {
    let era_end = log_scan.era_end(frame.era);
    log_scan.watermark = log_scan.watermark.max(frame.watermark.min(era_end));
    log_scan.commit = log_scan.commit.max(frame.commit.min(era_end));
    if frame.kind == Kind::Batch && frame.index <= era_end {
        log_scan.last_index = log_scan.last_index.max(frame.index);
        if let Some((header, _)) = headers.first() {
            let own_frame =
                log_scan.own_frames.entry(frame.index).or_insert((frame.era, header.chain));
            if frame.era > own_frame.0 {
                *own_frame = (frame.era, header.chain);
            }
        }
    }
    for (header, location) in headers {
        if !location.is_within(params) {
            continue;
        }
        if header.index > era_end {
            log_scan.truncated_chains.insert(header.chain);
            continue;
        }
        if location.file as usize >= log_scan.files.len() {
            continue; // The batch was recycled, and its file was removed.
        }
        let rank = (frame.era, frame.index);
        let record = BatchRecord { header: *header, location: *location, rank };
        let existing_record = log_scan.records.entry(header.index).or_insert(record);
        if rank > existing_record.rank {
            *existing_record = record;
        }
    }
}

/// Whether any segment was ever written, judging by its first frames.
pub(crate) fn has_log(disk: &mut impl BlockingDisk, files: &[(File, u64)]) -> bool {
    let mut reader = BufferedReader::new(disk);
    files.iter().filter(|(file, _)| matches!(file, File::Segment(_))).any(|(file, bytes)| {
        let file_pages = (bytes / PAGE as u64) as u32;
        reader.read_pages(*file, file_pages, 0, STATE_SLOTS + 1).iter().any(|&byte| byte != 0)
    })
}
