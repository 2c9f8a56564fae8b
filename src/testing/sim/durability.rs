//! Decodes a disk's writes to record which data the disk has reported as durable. The oracles use
//! this record, which is independent of the node's own state. A lost write counts as durable if the
//! disk reported success, because the node cannot detect the loss.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::ports::File;
use quorate_base::{Chain, Epoch, Incarnation, Index, Member, MemberId, PAGE};
use quorate_wal::{BatchHeader, Frame, Kind, Superblock};

#[derive(Clone, Debug, Default)]
pub struct DurabilityRecord {
    /// The incarnation with which the disk was formatted.
    pub incarnation: Incarnation,
    /// The index up to which the newest superblock records the log as durable.
    pub durable_index: Index,
    /// The generation of the newest superblock.
    generation: u64,
    /// The batches whose body has ever been durable, and those whose frame has.
    bodies: BTreeSet<(Index, Chain)>,
    frames: BTreeSet<(Index, Chain)>,
    /// The highest promised epoch in any superblock copy.
    pub promised: Epoch,
    /// The first vote written to the superblock in each epoch. A conflicting vote is stored in
    /// `double_vote`, which the oracle reports.
    pub votes: BTreeMap<Epoch, MemberId>,
    pub double_vote: Option<(Epoch, MemberId, MemberId)>,
    /// The number of times that a segment file was reused.
    pub segment_reuses: u64,
    segment_sequences: BTreeMap<u32, u64>,
    /// The record of the previous disk. A leader may have counted that disk toward a quorum before
    /// it was replaced.
    previous: Option<Box<DurabilityRecord>>,
}

impl DurabilityRecord {
    /// Starts an empty record for a replacement disk.
    pub fn start_new_disk(&mut self) {
        self.previous = Some(Box::new(std::mem::take(self)));
    }

    /// Whether `predicate` holds for the disk with this incarnation, now or before it was restored
    /// from a copy.
    pub fn any_for_incarnation(
        &self,
        incarnation: Incarnation,
        predicate: &impl Fn(&DurabilityRecord) -> bool,
    ) -> bool {
        self.incarnation == incarnation && predicate(self)
            || self
                .previous
                .as_ref()
                .is_some_and(|previous| previous.any_for_incarnation(incarnation, predicate))
    }

    /// Switches to `old`, the record that belongs to the copy from which the disk was restored.
    pub fn restore(&mut self, old: DurabilityRecord) {
        self.previous = Some(Box::new(std::mem::replace(self, old)));
    }

    /// The record of this member's current or earlier disk. An unknown incarnation matches the
    /// current disk.
    pub fn for_member(&self, member: &Member) -> Option<&DurabilityRecord> {
        if member.has_incarnation(self.incarnation) {
            Some(self)
        } else {
            self.previous.as_ref()?.for_member(member)
        }
    }

    /// Records a write that landed completely or was reported as complete.
    pub fn record_write(&mut self, file: File, offset: u64, bytes: &[u8]) {
        match file {
            File::Segment(segment) => self.record_segment_write(segment, bytes),
            File::Superblock => self.record_superblock_write(offset, bytes),
            File::Pages(_) | File::Snapshot(_) | File::AltSnapshot(_) => {}
        }
    }

    fn record_segment_write(&mut self, segment: u32, bytes: &[u8]) {
        if let Ok(header) = BatchHeader::decode(bytes) {
            self.bodies.insert((header.index, header.chain));
            return;
        }
        if bytes.len() != PAGE {
            return;
        }
        let Ok(frame) = Frame::decode(bytes) else { return };
        let last_sequence = self.segment_sequences.entry(segment).or_insert(frame.sequence);
        if *last_sequence < frame.sequence {
            *last_sequence = frame.sequence;
            self.segment_reuses += 1;
        }
        if frame.kind == Kind::Batch
            && let Some((header, _)) = frame.headers(bytes).next()
        {
            self.frames.insert((header.index, header.chain));
        }
    }

    fn record_superblock_write(&mut self, offset: u64, bytes: &[u8]) {
        let copy = (0..4u16).find(|&copy| Superblock::offset(copy) == offset);
        let Some(Ok(superblock)) = copy.map(|copy| Superblock::decode(bytes, copy)) else { return };
        let hard_state = superblock.hard_state;
        if superblock.generation >= self.generation {
            self.generation = superblock.generation;
            self.durable_index =
                superblock.watermark.max(hard_state.commit).max(hard_state.base.index);
        }
        self.promised = self.promised.max(hard_state.promised);
        if let Some(vote) = hard_state.vote {
            let first_vote = *self.votes.entry(hard_state.promised).or_insert(vote);
            if first_vote != vote {
                self.double_vote = Some((hard_state.promised, first_vote, vote));
            }
        }
    }

    /// Whether both body and frame of this batch have been durable on this disk.
    pub fn has_batch(&self, index: Index, chain: Chain) -> bool {
        self.missing_part(index, chain).is_none()
    }

    /// Returns "body" or "frame" if that part of the batch has never been durable on this disk.
    pub fn missing_part(&self, index: Index, chain: Chain) -> Option<&'static str> {
        let body = (!self.bodies.contains(&(index, chain))).then_some("body");
        body.or((!self.frames.contains(&(index, chain))).then_some("frame"))
    }
}
