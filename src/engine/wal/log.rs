//! The in-memory index of the log. It tracks the location of each batch and the segment files in
//! use.
//!
//! [`Log`] assigns locations and encodes frames. It writes nothing and does not track writes in
//! flight. The WAL stage schedules the writes, and `recover` rebuilds the index from disk.

use std::collections::{BTreeSet, VecDeque};

use quorate_base::ports::{BlockingDisk, DiskFault, File};
use quorate_base::{Block, BlockMut, Chain, ClusterId, Index, PAGE};

use crate::batch::{Batch, BatchHeader};
use crate::frame::{Entry, Frame, HEADERS_MAX, Kind};
use crate::layout::{BatchLocation, Params, STATE_SLOTS, Segment, page_count};
use crate::message::Base;
use crate::superblock::Superblock;

/// What this node knows about the batch at one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    pub index: Index,
    /// The batch's header, or `None` if no intact copy of it was found on disk.
    pub header: Option<BatchHeader>,
    pub state: SlotState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// The batch is readable and intact.
    Present,
    /// A batch was written here but cannot be read. The node must never report the batch as absent,
    /// because it may have acknowledged it. Other members must either supply an intact copy or
    /// prove that the batch was never committed.
    Unknown {
        /// True if nothing on disk proves that the batch was ever durable. It may then be an
        /// unacknowledged write that a power loss has torn.
        torn: bool,
    },
}

impl Slot {
    pub fn is_present(&self) -> bool {
        self.state == SlotState::Present
    }
}

/// A slot and the location of its batch. The location is `None` if no frame of the batch survived,
/// and the batch is known to have existed only because the disk records its index, or a higher one,
/// as durable.
#[derive(Clone, Copy, Debug)]
pub struct LogEntry {
    pub slot: Slot,
    pub location: Option<BatchLocation>,
}

impl LogEntry {
    pub(crate) fn file(&self) -> Option<u32> {
        self.location.map(|location| location.file)
    }

    pub(crate) fn is_in_file(&self, file: u32) -> bool {
        self.file() == Some(file)
    }

    pub(crate) fn chain(&self) -> Option<Chain> {
        self.slot.header.map(|header| header.chain)
    }

    /// The first page after the batch's body, or `None` if its location or header is unknown.
    fn end_page(&self) -> Option<u32> {
        Some(self.location?.page + page_count(self.slot.header?.length))
    }
}

/// A disk write that the caller must perform.
#[derive(Debug)]
pub struct Write {
    pub file: File,
    pub offset: u64,
    pub block: Block,
}

/// The reason why a batch cannot be given a location on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementError {
    /// No segment file is free.
    Full,
    /// The location for a repaired batch cannot be inferred until the previous or the next batch
    /// has been repaired.
    NeighbourUnknown,
}

/// What recovery has found of a log. `Log` describes the fields.
pub(crate) struct RecoveredLog {
    pub start: Base,
    pub entries: Vec<LogEntry>,
    pub segments: Vec<Segment>,
    pub next_sequence: u64,
    pub watermark: Index,
    pub commit: Index,
}

/// The retained batches and the segment files that hold them.
///
/// The entries have consecutive indexes after `start`. Each segment file is either in `segments` or
/// in `free_files`, and every known location lies in a segment that is in use.
#[derive(Debug)]
pub struct Log {
    params: Params,
    /// The superblock as it is on disk. The WAL stage replaces it when a newer one is durable.
    superblock: Superblock,
    /// The log position just before the first retained batch.
    start: Base,
    pub entries: VecDeque<LogEntry>,
    /// The segments in use, sorted by their first index.
    segments: VecDeque<Segment>,
    free_files: VecDeque<u32>,
    /// The number of segment files. They are numbered from 0 without gaps.
    file_count: u32,
    /// Whether the next batch opens a new segment.
    is_segment_closed: bool,
    next_sequence: u64,
    /// The sequence number of the first segment that held batches above the base when the log was
    /// opened. `used_bytes` counts from it.
    first_sequence: u64,
    /// The headers of the newest batches. Each new frame includes a copy of them.
    recent_headers: VecDeque<Entry>,
    /// Every batch up to this index is durable and intact. The WAL stage advances this field.
    pub durable: Index,
    /// The highest index that the disk recorded as durable, as found by recovery. A damaged batch
    /// at or below it is not a torn write.
    recovered_watermark: Index,
    /// Every batch up to this index is known to be committed. The WAL stage advances this field.
    pub commit: Index,
}

impl Log {
    /// Creates the log after recovery. Files without a recovered batch become free.
    pub(crate) fn new(params: Params, superblock: Superblock, recovered: RecoveredLog) -> Log {
        let RecoveredLog { start, entries, segments, next_sequence, watermark, commit } = recovered;
        let is_free = |file: &u32| segments.iter().all(|segment| segment.file != *file);
        let free_files = (0..superblock.file_count).filter(is_free).collect();

        // A segment ends where the next one begins.
        let after_base = superblock.hard_state.base.index.next();
        let covered_segments =
            segments.iter().skip(1).filter(|next| next.first_index <= after_base);
        let live_segment_count = segments.len() - covered_segments.count();

        let mut log = Log {
            params,
            start,
            entries: entries.into(),
            segments: segments.into(),
            free_files,
            file_count: superblock.file_count,
            is_segment_closed: false,
            next_sequence,
            first_sequence: next_sequence - live_segment_count as u64,
            recent_headers: VecDeque::new(),
            durable: Index(0),
            recovered_watermark: watermark,
            commit,
            superblock,
        };
        log.durable = log.first_unknown().map_or(log.last_index(), Index::prev);
        log.recovered_watermark = watermark.min(log.last_index());
        log.refresh_recent_headers();
        log
    }

    /// Adopts the superblock that recovery has written, with this boot's limit on writes in flight.
    pub(crate) fn begin_boot(&mut self, superblock: Superblock) {
        self.params.window_batches = superblock.window_batches;
        self.superblock = superblock;
    }

    pub fn params(&self) -> &Params {
        &self.params
    }

    pub fn start(&self) -> Base {
        self.start
    }

    /// The index of the first retained batch.
    pub fn first_index(&self) -> Index {
        self.start.index.next()
    }

    /// The last index of the log, including unknown slots.
    pub fn last_index(&self) -> Index {
        Index(self.start.index.0 + self.entries.len() as u64)
    }

    pub fn durable(&self) -> Index {
        self.durable
    }

    /// Every batch up to this index was once durable, although some may be damaged now.
    pub fn watermark(&self) -> Index {
        self.durable.max(self.recovered_watermark)
    }

    /// The commit index, capped at the locally durable index.
    pub fn commit(&self) -> Index {
        self.commit.min(self.durable)
    }

    pub fn slot(&self, index: Index) -> Option<&Slot> {
        self.entry(index).map(|entry| &entry.slot)
    }

    pub fn slots(&self) -> impl Iterator<Item = &Slot> {
        self.entries.iter().map(|entry| &entry.slot)
    }

    pub fn location(&self, index: Index) -> Option<BatchLocation> {
        self.entry(index)?.location
    }

    pub fn entry(&self, index: Index) -> Option<&LogEntry> {
        self.entries.get(index.0.checked_sub(self.first_index().0)? as usize)
    }

    fn entry_mut(&mut self, index: Index) -> Option<&mut LogEntry> {
        let position = index.0.checked_sub(self.first_index().0)? as usize;
        self.entries.get_mut(position)
    }

    pub fn cluster(&self) -> ClusterId {
        self.superblock.cluster
    }

    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    pub fn set_superblock(&mut self, superblock: Superblock) {
        let old = &self.superblock;
        let new = &superblock;
        assert_eq!(
            new.generation,
            old.generation + 1,
            "a generation of the superblock was skipped"
        );
        assert!(new.era >= old.era, "the era fell from {} to {}", old.era, new.era);
        assert!(new.file_count >= self.file_count, "the superblock forgets segment files");
        assert!(
            new.recycled_index <= new.hard_state.base.index,
            "the log is recycled above its base"
        );

        self.superblock = superblock;
    }

    pub fn set_present(&mut self, index: Index) {
        if let Some(entry) = self.entry_mut(index) {
            entry.slot.state = SlotState::Present;
        }
    }

    /// Marks a previously intact batch as unreadable.
    pub fn set_unknown(&mut self, index: Index) {
        if let Some(entry) = self.entry_mut(index) {
            entry.slot.state = SlotState::Unknown { torn: false };
        }
    }

    /// Returns the header of the batch at `index`, its segment file, and its first page. Returns
    /// `None` unless the batch is intact.
    pub fn locate_present(&self, index: Index) -> Option<(BatchHeader, u32, u32)> {
        self.locate(index).filter(|_| self.slot(index).is_some_and(Slot::is_present))
    }

    /// Like `locate_present`, but also returns a damaged batch whose header and location are known.
    pub fn locate(&self, index: Index) -> Option<(BatchHeader, u32, u32)> {
        let entry = self.entry(index)?;
        let header = entry.slot.header?;
        let location = entry.location?;
        Some((header, location.file, location.page))
    }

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

    // Segment files.

    pub fn has_segment(&self) -> bool {
        !self.segments.is_empty()
    }

    /// The number of the next segment file to create.
    pub fn next_file(&self) -> u32 {
        self.file_count
    }

    /// Adds a newly created segment file to the free list.
    pub fn add_file(&mut self) {
        self.free_files.push_back(self.file_count);
        self.file_count += 1;
    }

    pub fn limit_files(&mut self, count: u32) {
        self.params = Params { segments_max: count, extra_segments: 0, ..self.params };
    }

    /// Gives up the last segment file if the log can do without it. The superblock must record the
    /// new count before the file is removed. Otherwise moves the end of the log to the first free
    /// file, so that the last files become free.
    pub fn shrink(&mut self) -> bool {
        let kept_count = self.params.segments + 1;
        if self.file_count <= kept_count
            || self.free_files.len() <= self.params.reserved_segments as usize + 1
        {
            return false;
        }

        self.free_files.make_contiguous().sort_unstable();
        if self.free_files.back() == Some(&(self.file_count - 1)) {
            self.free_files.pop_back();
            self.file_count -= 1;
            return true;
        }

        let first_surplus_file = kept_count.max(self.free_files[0]);
        self.is_segment_closed =
            self.segments.back().is_some_and(|segment| segment.file >= first_surplus_file);
        false
    }

    /// Returns the number of segment files in use and the number of free segment files.
    pub fn segment_counts(&self) -> (usize, usize) {
        (self.segments.len(), self.free_files.len())
    }

    /// The segment space in bytes that the log has consumed since it was opened, plus the space
    /// that it then used above the base. Recycling does not decrease the value; only a truncation
    /// does. A segment's consumption is the larger of its used share of slots and its used share of
    /// pages.
    pub fn used_bytes(&self) -> u64 {
        (self.next_sequence - self.first_sequence) * self.params.segment_bytes
            - self.segment_free_bytes()
    }

    /// The space left for the log in bytes, excluding reserved segments. If `can_grow` is true, it
    /// includes the segment files that the quota still allows to be created.
    pub fn free_bytes(&self, can_grow: bool) -> u64 {
        let params = &self.params;
        let creatable_files =
            if can_grow { params.files_max().saturating_sub(self.file_count) } else { 0 };
        let free_segments = (self.free_files.len() as u64 + u64::from(creatable_files))
            .saturating_sub(params.reserved_segments.into());
        free_segments * params.segment_bytes + self.segment_free_bytes()
    }

    /// The free space in the current segment: the segment's size times the fraction of free slots
    /// or of free pages, whichever is smaller.
    fn segment_free_bytes(&self) -> u64 {
        let Some(segment) = self.segments.back() else { return 0 };
        let Params { segment_bytes, header_slots, .. } = self.params;

        let used_slots = self.last_index().next().0.saturating_sub(segment.first_index.0);
        let used_slot_bytes = used_slots * segment_bytes / u64::from(self.params.slots());

        let last_entry = self.entries.back().filter(|entry| entry.is_in_file(segment.file));
        let end_page = last_entry.and_then(LogEntry::end_page).unwrap_or(0);
        let used_pages = u64::from(end_page.saturating_sub(header_slots));
        let body_pages = u64::from(self.params.segment_pages() - header_slots);
        let used_page_bytes = used_pages * segment_bytes / body_pages;

        segment_bytes.saturating_sub(used_slot_bytes.max(used_page_bytes))
    }

    // Appending.

    /// Assigns a location to the next batch and returns the required writes. The batch may be
    /// acknowledged once all of them are durable.
    pub fn append(&mut self, batch: &Batch) -> Result<Vec<Write>, PlacementError> {
        self.assert_is_next(batch);
        let header = *batch.header();
        let index = header.index;

        let mut writes = Vec::with_capacity(3);
        let is_closed = std::mem::take(&mut self.is_segment_closed);
        let location = match self.next_location(index, header.length) {
            Some(location) if !is_closed => location,
            _ => {
                let segment = self.open_segment(index).ok_or(PlacementError::Full)?;
                self.segments.push_back(segment);
                writes.push(self.state_frame());
                BatchLocation::first_in(segment.file, &self.params)
            }
        };
        self.push_entry(header, location);

        let segment_index = self.segments.len() - 1;
        writes.push(body_write(location, batch));
        writes.push(self.frame_write(index, location, segment_index, &self.recent_headers));
        Ok(writes)
    }

    fn assert_is_next(&self, batch: &Batch) {
        let BatchHeader { index, cluster, prev, .. } = *batch.header();
        assert_eq!(index, self.last_index().next(), "a batch would leave a gap in the log");
        assert_eq!(cluster, self.cluster(), "batch {index} belongs to another cluster");
        assert!(
            batch.block().len() <= self.params.batch_max(),
            "batch {index} does not fit a segment"
        );

        if let Some(last_chain) =
            self.entries.back().map_or(Some(self.start.chain), LogEntry::chain)
        {
            assert_eq!(last_chain, prev, "batch {index} does not continue this log");
        }
    }

    fn push_entry(&mut self, header: BatchHeader, location: BatchLocation) {
        let index = header.index;
        assert!(
            location.slot >= STATE_SLOTS,
            "the frame of batch {index} would overwrite a state frame"
        );
        assert!(location.page >= self.params.header_slots, "batch {index} would overwrite frames");

        let slot = Slot { index, header: Some(header), state: SlotState::Present };
        self.entries.push_back(LogEntry { slot, location: Some(location) });

        self.recent_headers.push_back(Entry::new(&header, location));
        if self.recent_headers.len() > HEADERS_MAX {
            self.recent_headers.pop_front();
        }
    }

    /// Returns the disk write for a new state frame, which records the current watermark. It
    /// replaces the older of the current segment's two state frames.
    pub fn state_frame(&mut self) -> Write {
        let segment_index = self.segments.len() - 1;
        let slot = self.segments[segment_index].state_slot;
        self.segments[segment_index].state_slot = 1 - slot;

        let frame = Frame { slot, ..self.frame(Kind::State, self.last_index(), segment_index) };
        Write {
            file: File::Segment(frame.file),
            offset: u64::from(slot) * PAGE as u64,
            block: frame.encode(&self.recent_headers),
        }
    }

    fn frame(&self, kind: Kind, index: Index, segment_index: usize) -> Frame {
        let segment = &self.segments[segment_index];
        Frame {
            cluster: self.superblock.cluster,
            node: self.superblock.node,
            boot: self.superblock.hard_state.boot,
            sequence: segment.sequence,
            file: segment.file,
            era: self.superblock.era,
            era_start: self.superblock.era_start,
            watermark: self.watermark(),
            first_index: segment.first_index,
            generation: self.superblock.generation,
            commit: self.commit(),
            ..Frame::new(kind, index)
        }
    }

    /// The location for appending batch `index` of `length` bytes, or `None` if that batch does not
    /// fit into the current segment.
    fn next_location(&self, index: Index, length: u32) -> Option<BatchLocation> {
        let segment = self.segments.back()?;
        let page = match self.entries.back() {
            Some(entry) if entry.is_in_file(segment.file) => entry.end_page()?,
            _ if segment.first_index == index => self.params.header_slots,
            _ => return None,
        };

        let slot = segment.slot_of(index, &self.params)?;
        let fits = page + page_count(length) <= self.params.segment_pages();
        fits.then_some(BatchLocation { file: segment.file, slot, page })
    }

    fn open_segment(&mut self, first_index: Index) -> Option<Segment> {
        let file = self.free_files.pop_front()?;
        assert!(file < self.file_count, "the free segment file {file} was never created");
        assert_eq!(
            self.segment_position(file),
            None,
            "the free segment file {file} is still in use"
        );

        let sequence = self.next_sequence;
        self.next_sequence += 1;
        Some(Segment { file, sequence, first_index, state_slot: 0 })
    }

    // Repair.

    /// Returns the disk writes that restore the lost `batch` in its slot. The caller must have
    /// checked it with `matches_slot`.
    pub fn repair(&mut self, batch: &Batch) -> Result<Vec<Write>, PlacementError> {
        let header = *batch.header();
        let location = match self.entry(header.index).expect("checked by the caller").location {
            Some(location) => location,
            None => self.infer_location(header.index, header.length)?,
        };

        let entry = self.entry_mut(header.index).expect("checked by the caller");
        entry.location = Some(location);
        entry.slot.header = Some(header);

        let frame = self.rebuild_frame(header.index);
        self.refresh_recent_headers();
        Ok(vec![body_write(location, batch), frame])
    }

    /// Whether `batch` matches everything that is known about the lost batch in its slot.
    pub fn matches_slot(&self, batch: &Batch) -> bool {
        let header = batch.header();
        let Some(entry) = self.entry(header.index) else { return false };
        if let Some(known_header) = entry.slot.header {
            return known_header == *header;
        }

        let chain_at = |index: Index| match self.entry(index) {
            Some(entry) => entry.chain(),
            None => (index == self.start.index).then_some(self.start.chain),
        };
        let next_header = self.entry(header.index.next()).and_then(|entry| entry.slot.header);
        header.cluster == self.superblock.cluster
            && batch.block().len() <= self.params.batch_max()
            && chain_at(header.index.prev()).is_none_or(|prev| prev == header.prev)
            && next_header.is_none_or(|next| next.prev == header.chain)
    }

    /// Returns the disk write that re-creates the frame of batch `index`. The frame includes the
    /// headers of the preceding batches, back to the first one whose header or location is unknown.
    pub(crate) fn rebuild_frame(&self, index: Index) -> Write {
        let location = self.location(index).expect("only a batch with a location has a frame");
        let segment_index =
            self.segment_position(location.file).expect("a location lies in a segment in use");
        self.frame_write(index, location, segment_index, &self.headers_up_to(index))
    }

    /// Returns the disk write for the frame of batch `index`. The batch lies in
    /// `self.segments[segment_index]`.
    fn frame_write(
        &self,
        index: Index,
        location: BatchLocation,
        segment_index: usize,
        headers: &VecDeque<Entry>,
    ) -> Write {
        let frame = Frame { slot: location.slot, ..self.frame(Kind::Batch, index, segment_index) };
        Write {
            file: File::Segment(location.file),
            offset: location.frame_offset(),
            block: frame.encode(headers),
        }
    }

    fn headers_up_to(&self, index: Index) -> VecDeque<Entry> {
        let mut headers = VecDeque::new();
        let mut current_index = index;
        while headers.len() < HEADERS_MAX {
            let Some(entry) = self.entry(current_index) else { break };
            let (Some(header), Some(location)) = (entry.slot.header, entry.location) else { break };
            headers.push_front(Entry::new(&header, location));
            current_index = current_index.prev();
        }
        headers
    }

    /// Recomputes `recent_headers` after the end of the log has changed.
    fn refresh_recent_headers(&mut self) {
        self.recent_headers = self.headers_up_to(self.last_index());
    }

    fn segment_position(&self, file: u32) -> Option<usize> {
        self.segments.iter().position(|segment| segment.file == file)
    }

    /// Infers where a lost batch was stored, from the locations of the previous and the next batch.
    /// If it fits into no existing segment, opens a new segment for it.
    fn infer_location(
        &mut self,
        index: Index,
        length: u32,
    ) -> Result<BatchLocation, PlacementError> {
        if let Some(location) = self.location_among_neighbours(index, length)? {
            return Ok(location);
        }

        let segment = self.open_segment(index).ok_or(PlacementError::Full)?;
        let position = self.segments.partition_point(|segment| segment.first_index <= index);
        self.segments.insert(position, segment);
        Ok(BatchLocation::first_in(segment.file, &self.params))
    }

    /// The location of a lost batch in an existing segment, or `None` if no segment has room there.
    fn location_among_neighbours(
        &self,
        index: Index,
        length: u32,
    ) -> Result<Option<BatchLocation>, PlacementError> {
        let params = &self.params;
        let mut segments = self.segments.iter().rev();
        let covering =
            segments.find_map(|segment| Some((segment, segment.slot_of(index, params)?)));
        let Some((segment, slot)) = covering else { return Ok(None) };
        let file = segment.file;

        let previous_entry = self.entry(index.prev()).filter(|entry| entry.is_in_file(file));
        let next_location = self.location(index.next()).filter(|location| location.file == file);
        let next_page = next_location.map(|location| location.page);
        let page = match previous_entry.and_then(LogEntry::end_page) {
            Some(page) => page,
            None if segment.first_index == index => params.header_slots,
            None => next_page
                .and_then(|page| page.checked_sub(page_count(length)))
                .ok_or(PlacementError::NeighbourUnknown)?,
        };

        // The body must end before the next batch of this segment, or before the end of the
        // segment. If it does not, either the neighbouring batches' locations are inconsistent, or
        // this segment was full and the batch was in another segment.
        let page_limit = next_page.unwrap_or(params.segment_pages());
        let fits = page >= params.header_slots && page + page_count(length) <= page_limit;
        Ok(fits.then_some(BatchLocation { file, slot, page }))
    }

    // Removing batches.

    /// Drops all batches above `after`. The truncation must be durable in the superblock before
    /// another batch is appended.
    pub fn truncate(&mut self, after: Index) {
        let new_len = after.0.saturating_sub(self.start.index.0) as usize;
        self.entries.truncate(new_len);
        self.durable = self.durable.min(after);
        self.recovered_watermark = self.recovered_watermark.min(after);
        self.release_segments();
        self.refresh_recent_headers();
    }

    /// Drops all batches, so that the next batch is the one that follows `base`.
    pub fn restart(&mut self, base: Base) {
        assert!(
            base.index >= self.start.index,
            "the log restarts at {}, below its start",
            base.index
        );

        self.entries.clear();
        self.start = base;
        self.durable = base.index;
        self.recovered_watermark = base.index;
        self.release_segments();
        self.refresh_recent_headers();
    }

    /// Frees the segments that hold only batches with an index below `below`. Returns the number of
    /// freed segments.
    pub fn recycle(&mut self, below: Index) -> usize {
        let free_count_before = self.free_files.len();

        // A segment ends where the next one begins.
        let ends = self.segments.iter().skip(1).map(|segment| segment.first_index);
        let ends = ends.take_while(|end| *end <= below);
        // The new start of the log is derived from a segment's last header. If that is lost, the
        // segment waits for a later one.
        if let Some(header) = ends.filter_map(|end| self.entry(end.prev())?.slot.header).last() {
            self.entries.drain(..(header.index.0 - self.start.index.0) as usize);
            self.start = Base::from_header(&header);
        }

        if self.segments.get(1).is_some_and(|segment| segment.first_index <= below) {
            self.release_segments();
        }
        self.free_files.len() - free_count_before
    }

    /// Moves the segments that hold no retained batch to the free list.
    fn release_segments(&mut self) {
        let used_files: BTreeSet<u32> = self.entries.iter().filter_map(LogEntry::file).collect();
        self.segments.retain(|segment| {
            let is_in_use = used_files.contains(&segment.file);
            if !is_in_use {
                self.free_files.push_back(segment.file);
            }
            is_in_use
        });
    }
}

fn body_write(location: BatchLocation, batch: &Batch) -> Write {
    Write {
        file: File::Segment(location.file),
        offset: location.body_offset(),
        block: batch.block().clone(),
    }
}
