//! Records which data a disk has reported as durable, by decoding its writes. The oracles use this record, which is independent
//! of the node's own state. A lost write counts as durable if the disk reported success, because the node cannot detect the loss.

use std::collections::BTreeMap;

use quorate_base::ports::File;
use quorate_base::{Chain, Epoch, Incarnation, Index, Member, MemberId, PAGE};
use quorate_journal::{BatchHead, Frame, Kind, Super};

#[derive(Clone, Debug, Default)]
pub struct Notes {
    /// The incarnation with which the disk was formatted.
    pub incarnation: Incarnation,
    /// The newest superblock records the log as durable up to this index.
    pub sure: Index,
    generation: u64,
    bodies: BTreeMap<Index, Vec<Chain>>,
    frames: BTreeMap<Index, Vec<Chain>>,
    /// Highest promise in any superblock copy.
    pub promised: Epoch,
    /// Votes in superblock copies; two in one epoch are a violation, kept for the oracle to find.
    pub votes: BTreeMap<Epoch, MemberId>,
    pub voted_twice: Option<(Epoch, MemberId, MemberId)>,
    /// How often a segment file was reused.
    pub wraps: u64,
    uses: BTreeMap<u32, u64>,
    /// The notes of the previous disk, which a leader may have counted before it was replaced.
    former: Option<Box<Notes>>,
}

impl Notes {
    /// Starts new notes for a replacement disk.
    pub fn begin_anew(&mut self) {
        self.former = Some(Box::new(std::mem::take(self)));
    }

    /// The notes of the current or earlier disk with this incarnation.
    pub fn of(&self, incarnation: Incarnation) -> Option<&Notes> {
        match self.incarnation == incarnation {
            true => Some(self),
            false => self.former.as_ref()?.of(incarnation),
        }
    }

    /// Whether `test` holds for the disk with this incarnation, now or before it was restored from a copy.
    pub fn any_of(&self, incarnation: Incarnation, test: &impl Fn(&Notes) -> bool) -> bool {
        self.incarnation == incarnation && test(self)
            || self.former.as_ref().is_some_and(|former| former.any_of(incarnation, test))
    }

    /// Switches to the notes of a restored copy.
    pub fn put_back(&mut self, old: Notes) {
        self.former = Some(Box::new(std::mem::replace(self, old)));
    }

    /// The notes of this member's disk, or of the current disk if the configuration names no incarnation.
    pub fn of_member(&self, member: &Member) -> Option<&Notes> {
        if member.incarnation == Incarnation::OPEN { Some(self) } else { self.of(member.incarnation) }
    }

    /// Records a write that landed completely or was reported as complete.
    pub fn take(&mut self, file: File, offset: u64, bytes: &[u8]) {
        match file {
            File::Segment(nth) => self.take_segment(nth, bytes),
            File::Super => self.take_super(offset, bytes),
            File::Pages(_) | File::Snapshot(_) | File::Twin(_) => {}
        }
    }

    fn take_segment(&mut self, nth: u32, bytes: &[u8]) {
        if let Ok(head) = BatchHead::decode(bytes) {
            let chains = self.bodies.entry(head.index).or_default();
            if !chains.contains(&head.chain) {
                chains.push(head.chain);
            }
            return;
        }
        if bytes.len() != PAGE {
            return;
        }
        let Ok(frame) = Frame::decode(bytes) else { return };
        let used = self.uses.entry(nth).or_insert(frame.sequence);
        if *used < frame.sequence {
            *used = frame.sequence;
            self.wraps += 1;
        }
        if frame.kind == Kind::Batch
            && let Some((head, _)) = frame.heads(bytes).next()
        {
            let chains = self.frames.entry(head.index).or_default();
            if !chains.contains(&head.chain) {
                chains.push(head.chain);
            }
        }
    }

    fn take_super(&mut self, offset: u64, bytes: &[u8]) {
        let copy = (0..4u16).find(|&copy| Super::offset(copy) == offset);
        let Some(Ok(sup)) = copy.map(|copy| Super::decode(bytes, copy)) else { return };
        let marks = sup.marks;
        if sup.generation >= self.generation {
            self.generation = sup.generation;
            self.sure = sup.watermark.max(marks.commit).max(marks.base.index);
        }
        self.promised = self.promised.max(marks.promised);
        if let Some(vote) = marks.vote {
            let before = *self.votes.entry(marks.promised).or_insert(vote);
            if before != vote {
                self.voted_twice = Some((marks.promised, before, vote));
            }
        }
    }

    /// Whether both body and frame of this batch have been durable on this disk.
    pub fn holds(&self, index: Index, chain: Chain) -> bool {
        self.lacks(index, chain).is_none()
    }

    /// Names a part of this batch that has never been durable on this disk.
    pub fn lacks(&self, index: Index, chain: Chain) -> Option<&'static str> {
        let has = |map: &BTreeMap<Index, Vec<Chain>>| map.get(&index).is_some_and(|all| all.contains(&chain));
        let body = (!has(&self.bodies)).then_some("body");
        body.or((!has(&self.frames)).then_some("frame"))
    }
}
