//! Reads from page files: for the apply stage, for peers, and in the background to find damage.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_base::ports::{Disk, File};
use quorate_base::{Block, BlockMut, Index, Nanos, sum};
use quorate_journal::pages::{Extent, Root, Strip, locate};
use quorate_journal::parcel::StoreOut;

use super::Step;
use crate::store::Store;
use crate::store::ops::Op;

/// Bytes a second that the scrubber reads: while a checkpoint is written, and at other times.
const SCRUB_RATE_BUSY: u64 = 4 << 20;
const SCRUB_RATE: u64 = 32 << 20;

/// A read of a range of an image, which may lie in several places.
pub(super) struct Gather {
    /// The answer's ticket, index and offset.
    answer: (u64, Index, u64),
    /// The part of the range that belongs to the root.
    front: Vec<u8>,
    parts: Vec<(Extent, Option<Block>)>,
    in_flight: usize,
}

/// Reads back the strips that were not read back when they were written, the newest first.
#[derive(Default)]
pub(super) struct Scrubber {
    pub unchecked: BTreeSet<u64>,
    is_reading: bool,
    due: Nanos,
}

fn is_intact(strip: Strip, block: Option<&Block>) -> bool {
    block.is_some_and(|block| sum::hash64(block) == strip.check)
}

impl Store {
    /// If `file` is a root, starts to read a range of its image and returns true.
    pub(super) fn read_image(
        &mut self,
        file: File,
        ticket: u64,
        offset: u64,
        len: usize,
        disk: &mut impl Disk,
    ) -> bool {
        let Some(root) = self.pages.roots.get(&file).cloned() else { return false };
        self.gather((ticket, root.index, offset), Some((root, offset)), len, disk);
        true
    }

    /// Reads a range of the stream from the checkpoint on which the state builds.
    pub(super) fn read_stream(&mut self, ticket: u64, at: u64, len: usize, disk: &mut impl Disk) {
        let found =
            self.pages.current.clone().and_then(|root| root.in_image(at).map(|offset| (root, offset)));
        self.gather((ticket, Index(0), at), found, len, disk);
    }

    fn gather(
        &mut self,
        answer: (u64, Index, u64),
        from: Option<(Arc<Root>, u64)>,
        len: usize,
        disk: &mut impl Disk,
    ) {
        let mut gather = Gather { answer, front: Vec::new(), parts: Vec::new(), in_flight: 0 };
        let id = self.pages.next_gather;
        self.pages.next_gather += 1;
        if let Some((root, offset)) = from
            && let Some(extents) = root.extents(offset, len)
        {
            gather.front = root.front(offset, len);
            for (part, extent) in extents.into_iter().enumerate() {
                self.ops.read(
                    Op::Pages(Step::Gather(id, part)),
                    extent.file,
                    extent.offset,
                    extent.pages,
                    disk,
                );
                gather.parts.push((extent, None));
                gather.in_flight += 1;
            }
        }
        match gather.in_flight {
            0 => self.answer_gather(gather),
            _ => drop(self.pages.gathers.insert(id, gather)),
        }
    }

    pub(super) fn on_gathered(&mut self, id: u64, part: usize, block: Option<Block>) {
        let gather = self.pages.gathers.get_mut(&id).expect("a gather stays until its reads have completed");
        gather.in_flight -= 1;
        gather.parts[part].1 = block;
        if gather.in_flight == 0 {
            let gather = self.pages.gathers.remove(&id).expect("found above");
            self.answer_gather(gather);
        }
    }

    /// An empty answer means that this disk cannot return the bytes. The apply stage checks each leaf itself. For a peer, the
    /// store checks whole strips: otherwise every new checkpoint would send the same damaged strip again.
    fn answer_gather(&mut self, Gather { answer: (ticket, index, offset), front, parts, .. }: Gather) {
        let mut bytes =
            BlockMut::with_capacity(front.len() + parts.iter().map(|part| part.0.len).sum::<usize>());
        bytes.extend(&front);
        let mut is_whole = true;
        for (extent, block) in parts {
            let is_checked = crate::order::is_for_peer(ticket) && extent.len as u64 == self.pages.strip_bytes;
            if is_checked && !is_intact(extent.strip, block.as_ref()) {
                self.report_damage(extent.strip);
                is_whole = false;
            }
            match block {
                Some(block) => bytes.extend(&block[extent.skip..extent.skip + extent.len]),
                None => is_whole = false,
            }
        }
        let block = if is_whole { bytes.freeze() } else { Block::copy_of(&[]) };
        self.out.push_back(StoreOut::SnapshotBytes { ticket, index, offset, block });
    }

    /// Starts the scrubber's next read, if it is due. Returns when to look again.
    pub(super) fn scrub(&mut self, now: Nanos, disk: &mut impl Disk) -> Nanos {
        let pages = &mut self.pages;
        let (scrubber, size) = (&mut pages.scrubber, pages.strip_bytes);
        let Some(current) = pages.current.as_ref().filter(|_| !scrubber.is_reading) else {
            return Nanos::MAX;
        };
        // Strips of a root that is still being sealed have to wait.
        let end = current.strips.last().map_or(0, |strip| strip.number + 1);
        while let Some(&number) = scrubber.unchecked.range(..end).next_back() {
            if scrubber.due > now {
                return scrubber.due;
            }
            scrubber.unchecked.remove(&number);
            if let Some(strip) = current.strip(number) {
                let rate = if pages.attempt.is_some() { SCRUB_RATE_BUSY } else { SCRUB_RATE };
                (scrubber.is_reading, scrubber.due) = (true, now.plus(Nanos::for_bytes(size, rate)));
                let (file, offset) = locate(strip.place, size);
                self.ops.read(Op::Pages(Step::Scrub(strip)), file, offset, size as usize, disk);
                break;
            }
        }
        Nanos::MAX
    }

    pub(super) fn on_scrubbed(&mut self, strip: Strip, block: Option<Block>) {
        self.pages.scrubber.is_reading = false;
        if !is_intact(strip, block.as_ref()) {
            self.report_damage(strip);
        }
    }

    /// A strip that the state no longer builds on may have been overwritten during the read, and needs no repair anyway.
    fn report_damage(&mut self, strip: Strip) {
        if self.pages.current.as_ref().is_some_and(|root| root.strip(strip.number) == Some(strip)) {
            let (file, offset) = locate(strip.place, self.pages.strip_bytes);
            tracing::error!(
                "{file} is damaged at offset {offset}; the next checkpoint writes that data again. Check the disk"
            );
            self.out.push_back(StoreOut::StripDamaged { number: strip.number });
        }
    }
}
