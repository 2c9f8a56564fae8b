//! The log's table in memory: where each batch is stored, which files are in use, where the next batch goes.
//!
//! It assigns places and encodes frames. It does no I/O and does not know which writes are in flight: `Store` schedules the
//! writes, and `recover` builds the table from the disk.

use std::collections::{BTreeSet, VecDeque};

use quorate_base::ports::File;
use quorate_base::{Block, ClusterId, Index};

use crate::frame::{Entry, Frame, HEADS_MAX, Kind};
use crate::layout::{Params, Place, STATE_SLOTS, Segment, pages};
use crate::parcel::Base;
use crate::superblock::Super;
use crate::{Batch, BatchHead};

/// The state of a log index on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    pub index: Index,
    /// The batch's head, if any copy of it survived.
    pub head: Option<BatchHead>,
    pub state: SlotState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// Readable and intact.
    Present,
    /// There was a batch, but it cannot be read. This node never claims that it was absent: an intact copy or proof of absence
    /// must come from other members.
    Unknown {
        /// It is above every durable watermark: it may be a write that power loss tore before it was acknowledged.
        torn: bool,
    },
}

impl Slot {
    pub fn is_present(&self) -> bool {
        self.state == SlotState::Present
    }
}

/// A slot and its place. The place is `None` if only a watermark shows that there was a batch.
#[derive(Clone, Copy, Debug)]
pub struct Held {
    pub slot: Slot,
    pub place: Option<Place>,
}

impl Held {
    /// The first page after this body.
    fn end_page(&self) -> Option<u32> {
        Some(self.place?.page + pages(self.slot.head?.length))
    }
}

/// A write that the log asks for.
#[derive(Debug)]
pub struct Write {
    pub file: File,
    pub offset: u64,
    pub block: Block,
}

/// Why a batch cannot be placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoPlace {
    /// No segment file is free.
    Full,
    /// The place of a repaired batch is unknown until its neighbour is repaired.
    Later,
}

#[derive(Debug)]
pub struct Log {
    pub params: Params,
    /// The superblock as it is on disk. `Store` replaces it when a newer generation is durable.
    pub sup: Super,
    /// The point before the first held batch.
    pub start: Base,
    pub held: VecDeque<Held>,
    /// Sorted by their first index.
    pub segments: VecDeque<Segment>,
    pub free: VecDeque<u32>,
    /// The number of segment files made so far.
    pub files: u32,
    pub next_sequence: u64,
    /// The sequence number of the first segment above the base when the log was opened.
    pub first_sequence: u64,
    /// The newest heads, which the next frames repeat.
    pub recent: VecDeque<Entry>,
    /// Every batch up to here is on stable media, without gaps or damage. `Store` advances it.
    pub durable: Index,
    /// The watermark that recovery found: a damaged batch at or below it was once durable.
    pub floor: Index,
    /// Every batch up to here is known to be committed. `Store` advances it.
    pub commit: Index,
}

impl Log {
    pub fn params(&self) -> &Params {
        &self.params
    }

    pub fn start(&self) -> Base {
        self.start
    }

    /// The first index held.
    pub fn first(&self) -> Index {
        self.start.index.next()
    }

    /// The last index held, including unknown slots.
    pub fn last(&self) -> Index {
        Index(self.start.index.0 + self.held.len() as u64)
    }

    pub fn durable(&self) -> Index {
        self.durable
    }

    /// Every batch up to here has been on stable media, though some may be damaged now.
    pub fn watermark(&self) -> Index {
        self.durable.max(self.floor)
    }

    /// The commit point, as far as this disk holds the log.
    pub fn commit(&self) -> Index {
        self.commit.min(self.durable)
    }

    pub fn slot(&self, index: Index) -> Option<&Slot> {
        self.held(index).map(|held| &held.slot)
    }

    pub fn slots(&self) -> impl Iterator<Item = &Slot> {
        self.held.iter().map(|held| &held.slot)
    }

    /// The place of a batch, if it is known.
    pub fn place(&self, index: Index) -> Option<Place> {
        self.held(index)?.place
    }

    pub fn held(&self, index: Index) -> Option<&Held> {
        self.held.get(index.0.checked_sub(self.first().0)? as usize)
    }

    pub fn held_mut(&mut self, index: Index) -> Option<&mut Held> {
        let nth = index.0.checked_sub(self.first().0)? as usize;
        self.held.get_mut(nth)
    }

    pub fn cluster(&self) -> ClusterId {
        self.sup.cluster
    }

    /// The superblock as it is on disk.
    pub fn sup(&self) -> &Super {
        &self.sup
    }

    pub fn set_super(&mut self, sup: Super) {
        self.sup = sup;
    }

    pub fn set_present(&mut self, index: Index) {
        if let Some(held) = self.held_mut(index) {
            held.slot.state = SlotState::Present;
        }
    }

    /// Marks a batch as damaged that was intact and can no longer be read.
    pub fn set_unknown(&mut self, index: Index) {
        if let Some(held) = self.held_mut(index) {
            held.slot.state = SlotState::Unknown { torn: false };
        }
    }

    /// The head of a present batch, with the file and page of its body.
    pub fn lies(&self, index: Index) -> Option<(BatchHead, u32, u32)> {
        self.lay(index).filter(|_| self.slot(index).is_some_and(Slot::is_present))
    }

    /// The same, whether or not the batch can be read there.
    pub fn lay(&self, index: Index) -> Option<(BatchHead, u32, u32)> {
        let held = self.held(index)?;
        let (head, place) = (held.slot.head?, held.place?);
        Some((head, place.file, place.page))
    }

    pub fn has_segment(&self) -> bool {
        !self.segments.is_empty()
    }

    /// The number of the next segment file to make.
    pub fn next_file(&self) -> u32 {
        self.files
    }

    /// Adds the segment file that was just made to the free ones.
    pub fn add_file(&mut self) {
        self.free.push_back(self.files);
        self.files += 1;
    }

    /// The number of segment files in use, and of free ones.
    pub fn space(&self) -> (usize, usize) {
        (self.segments.len(), self.free.len())
    }

    /// Bytes of segments that the log has used since it was opened, including those above its base at that time. A small batch
    /// counts with its whole slot, a large one with its pages. Decreases only at a cut.
    pub fn taken(&self) -> u64 {
        (self.next_sequence - self.first_sequence) * self.params.segment_bytes - self.rest()
    }

    /// Bytes left for the log, without the reserved segments. `grows`: more segment files can be made.
    pub fn left(&self, grows: bool) -> u64 {
        let params = &self.params;
        let more = if grows { params.files_max().saturating_sub(self.files) } else { 0 };
        let segments = (self.free.len() as u64 + u64::from(more)).saturating_sub(params.kept.into());
        segments * params.segment_bytes + self.rest()
    }

    /// Bytes left in the current segment: in proportion to its free slots or its free pages, whichever is less.
    fn rest(&self) -> u64 {
        let Some(segment) = self.segments.back() else { return 0 };
        let slots = self.last().next().0.saturating_sub(segment.first.0) * self.params.segment_bytes
            / u64::from(self.params.slots());
        let here = |held: &&Held| held.place.is_some_and(|place| place.file == segment.file);
        let end = self.held.back().filter(here).and_then(Held::end_page).unwrap_or(0);
        let pages = u64::from(end.saturating_sub(self.params.header_slots)) * self.params.segment_bytes
            / u64::from(self.params.segment_pages() - self.params.header_slots);
        self.params.segment_bytes.saturating_sub(slots.max(pages))
    }

    /// Assigns a place to the next batch. Returns the writes to make; the batch may be acknowledged when all of them are
    /// durable.
    pub fn append(&mut self, batch: &Batch) -> Result<Vec<Write>, NoPlace> {
        let head = *batch.head();
        assert_eq!(head.index, self.last().next(), "batches are appended in order");
        assert!(batch.block().len() <= self.params.batch_max(), "a batch must fit one segment");
        if let Some(prev) =
            self.held.back().map_or(Some(self.start.chain), |held| Some(held.slot.head?.chain))
        {
            assert_eq!(prev, head.prev, "batch {} does not continue this log", head.index);
        }
        let mut writes = Vec::with_capacity(3);
        let place = match self.next_place(head.index, head.length) {
            Some(place) => place,
            None => {
                let segment = self.open_segment(head.index).ok_or(NoPlace::Full)?;
                self.segments.push_back(segment);
                writes.push(self.state_frame());
                Place { file: segment.file, slot: STATE_SLOTS, page: self.params.header_slots }
            }
        };
        let slot = Slot { index: head.index, head: Some(head), state: SlotState::Present };
        self.held.push_back(Held { slot, place: Some(place) });
        self.recent.push_back(Entry::new(&head, place));
        if self.recent.len() > HEADS_MAX {
            self.recent.pop_front();
        }
        let frame =
            Frame { slot: place.slot, ..self.frame(Kind::Batch, head.index, self.segments.len() - 1) };
        writes.push(body(place, batch));
        writes.push(Write {
            file: File::Segment(place.file),
            offset: place.frame_offset(),
            block: frame.encode(&self.recent),
        });
        Ok(writes)
    }

    /// Writes the durable watermark into the state slot that does not hold the newest state frame.
    pub fn state_frame(&mut self) -> Write {
        let nth = self.segments.len() - 1;
        let slot = self.segments[nth].state_slot;
        self.segments[nth].state_slot = 1 - slot;
        let frame = Frame { slot, ..self.frame(Kind::State, self.last(), nth) };
        Write {
            file: File::Segment(frame.file),
            offset: u64::from(slot) * quorate_base::PAGE as u64,
            block: frame.encode(&self.recent),
        }
    }

    fn frame(&self, kind: Kind, index: Index, nth: usize) -> Frame {
        let segment = &self.segments[nth];
        Frame {
            cluster: self.sup.cluster,
            node: self.sup.node,
            boot: self.sup.marks.boot,
            sequence: segment.sequence,
            file: segment.file,
            era: self.sup.era,
            after: self.sup.after,
            watermark: self.watermark(),
            first: segment.first,
            generation: self.sup.generation,
            commit: self.commit(),
            ..Frame::new(kind, index)
        }
    }

    /// The place after the last batch, if its segment has room.
    fn next_place(&self, index: Index, length: u32) -> Option<Place> {
        let segment = self.segments.back()?;
        let page = match self.held.back() {
            Some(held) if held.place.is_some_and(|place| place.file == segment.file) => held.end_page()?,
            _ if segment.first == index => self.params.header_slots,
            _ => return None,
        };
        let slot = segment.slot_of(index, &self.params)?;
        (page + pages(length) <= self.params.segment_pages()).then_some(Place {
            file: segment.file,
            slot,
            page,
        })
    }

    fn open_segment(&mut self, first: Index) -> Option<Segment> {
        let file = self.free.pop_front()?;
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        Some(Segment { file, sequence, first, state_slot: 0 })
    }

    /// Returns the writes that restore `batch` in its slot. As far as the lost batch is known, it must be the same one.
    pub fn repair(&mut self, batch: &Batch) -> Result<Vec<Write>, NoPlace> {
        let head = *batch.head();
        let place = match self.held(head.index).expect("checked by the caller").place {
            Some(place) => place,
            None => self.place_of(head.index, head.length)?,
        };
        let held = self.held_mut(head.index).expect("checked by the caller");
        held.place = Some(place);
        held.slot.head = Some(head);
        let frame = self.frame_again(head.index);
        self.recall();
        Ok(vec![body(place, batch), frame])
    }

    /// Whether `batch` matches everything that is known about the lost batch in its slot.
    pub fn fits(&self, batch: &Batch) -> bool {
        let head = batch.head();
        let Some(held) = self.held(head.index) else { return false };
        if let Some(known) = held.slot.head {
            return known == *head;
        }
        let chain = |index: Index| match self.held(index) {
            Some(held) => held.slot.head.map(|head| head.chain),
            None => (index == self.start.index).then_some(self.start.chain),
        };
        let next = self.held(head.index.next()).and_then(|held| held.slot.head);
        head.cluster == self.sup.cluster
            && batch.block().len() <= self.params.batch_max()
            && chain(head.index.prev()).is_none_or(|prev| prev == head.prev)
            && next.is_none_or(|next| next.prev == head.chain)
    }

    /// Encodes the frame of a held batch again, with the heads before it, back to the first unknown one.
    pub fn frame_again(&self, index: Index) -> Write {
        let place =
            self.held(index).and_then(|held| held.place).expect("only batches with a place have frames");
        let nth = self.segment_of(place.file).expect("a place lies in a segment in use");
        let frame = Frame { slot: place.slot, ..self.frame(Kind::Batch, index, nth) };
        Write {
            file: File::Segment(place.file),
            offset: place.frame_offset(),
            block: frame.encode(&self.heads_up_to(index)),
        }
    }

    fn heads_up_to(&self, index: Index) -> VecDeque<Entry> {
        let mut heads = VecDeque::new();
        let mut at = index;
        while heads.len() < HEADS_MAX {
            let Some(held) = self.held(at) else { break };
            let (Some(head), Some(place)) = (held.slot.head, held.place) else { break };
            heads.push_front(Entry::new(&head, place));
            at = at.prev();
        }
        heads
    }

    /// Recomputes the newest heads after the log's end has changed.
    pub fn recall(&mut self) {
        self.recent = self.heads_up_to(self.last());
    }

    fn segment_of(&self, file: u32) -> Option<usize> {
        self.segments.iter().position(|segment| segment.file == file)
    }

    /// Derives the place of a batch from its neighbours. If they do not determine it, the batch gets a segment of its own.
    fn place_of(&mut self, index: Index, length: u32) -> Result<Place, NoPlace> {
        let params = self.params;
        let covering =
            self.segments.iter().rev().find(|s| s.first <= index && s.slot_of(index, &params).is_some());
        if let Some(segment) = covering.copied() {
            let slot = segment.slot_of(index, &params).expect("the segment covers the index");
            let before =
                self.held(index.prev()).filter(|held| held.place.is_some_and(|p| p.file == segment.file));
            let next = self.held(index.next()).and_then(|held| held.place);
            let page = match before.and_then(Held::end_page) {
                Some(page) => Some(page),
                None if segment.first == index => Some(params.header_slots),
                None => {
                    next.filter(|p| p.file == segment.file).and_then(|p| p.page.checked_sub(pages(length)))
                }
            };
            // The next batch in this segment limits the space, or else the segment's end.
            let bound = next.filter(|p| p.file == segment.file).map_or(params.segment_pages(), |p| p.page);
            match page {
                Some(page) if page >= params.header_slots && page + pages(length) <= bound => {
                    return Ok(Place { file: segment.file, slot, page });
                }
                // The neighbours contradict each other, or the segment was full: the batch was in another one.
                Some(_) => {}
                None => return Err(NoPlace::Later),
            }
        }
        let segment = self.open_segment(index).ok_or(NoPlace::Full)?;
        let at = self.segments.partition_point(|s| s.first <= index);
        self.segments.insert(at, segment);
        Ok(Place { file: segment.file, slot: STATE_SLOTS, page: params.header_slots })
    }

    /// Drops all batches above `after`. The superblock must have recorded this durably before anything is appended.
    pub fn cut(&mut self, after: Index) {
        let keep = after.0.saturating_sub(self.start.index.0) as usize;
        self.held.truncate(keep);
        self.durable = self.durable.min(after);
        self.floor = self.floor.min(after);
        self.release();
        self.recall();
    }

    /// Drops all batches: the log continues after `base`.
    pub fn restart(&mut self, base: Base) {
        self.held.clear();
        self.start = base;
        self.durable = base.index;
        self.floor = base.index;
        self.release();
        self.recall();
    }

    /// Frees segments that hold only batches below `below`; returns how many.
    pub fn recycle(&mut self, below: Index) -> usize {
        let before = self.free.len();
        // A segment ends where the next one begins.
        while self.segments.len() > 1 && self.segments[1].first <= below {
            let end = self.segments[1].first;
            if self.first() < end {
                // The log cannot start after a batch whose head is unknown.
                let Some(head) = self.held(end.prev()).and_then(|held| held.slot.head) else { break };
                self.held.drain(..(end.0 - self.first().0) as usize);
                self.start = Base::of(&head);
            }
            self.release();
        }
        self.free.len() - before
    }

    /// Frees segment files without a held batch.
    pub fn release(&mut self) {
        let used: BTreeSet<u32> = self.held.iter().filter_map(|held| Some(held.place?.file)).collect();
        let free = &mut self.free;
        self.segments.retain(|segment| {
            let in_use = used.contains(&segment.file);
            if !in_use {
                free.push_back(segment.file);
            }
            in_use
        });
    }
}

fn body(place: Place, batch: &Batch) -> Write {
    Write { file: File::Segment(place.file), offset: place.body_offset(), block: batch.block().clone() }
}
