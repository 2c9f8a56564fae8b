//! Reads from page files: for the apply stage, and in the background to find damage.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_base::ports::Disk;
use quorate_base::{Block, Nanos, sum};
use quorate_journal::pages::{Extent, Root, Strip, locate};
use quorate_journal::parcel::StoreOut;

use super::Step;
use crate::store::Store;
use crate::store::ops::Op;
use crate::volume::Volume;

/// Bytes a second that the scrubber reads: at most on its tour and while a checkpoint is written, and of new strips otherwise.
const SCRUB_RATE_LOW: u64 = 4 << 20;
const SCRUB_RATE: u64 = 32 << 20;

/// A read of a range of a checkpoint's stream, which may lie in several places.
pub(super) struct Gather {
    /// Keeps the places from being written meanwhile.
    _root: Arc<Root>,
    parts: Vec<(Extent, Option<Block>)>,
    in_flight: usize,
}

/// Reads the strips that were not read back when they were written, the newest first. Beside that, it tours all strips.
#[derive(Default)]
pub struct Scrubber {
    pub(super) unchecked: BTreeSet<u64>,
    is_reading: bool,
    due: Nanos,
    /// A tour takes at least this long. `None`: there are no tours.
    period: Option<Nanos>,
    /// The number from which the tour continues, and when. `None` before the first strip.
    tour: Option<(u64, Nanos)>,
    /// Nodes begin their tours at different places. Otherwise the strips at the end would be checked late on all of them.
    seed: u64,
    volume: Arc<Volume>,
}

impl Scrubber {
    pub fn new(period: Nanos, seed: u64, volume: Arc<Volume>) -> Scrubber {
        Scrubber { period: Some(period), seed, volume, ..Scrubber::default() }
    }

    /// The next strip of the tour; or when it is due.
    fn tour(&mut self, now: Nanos, root: &Root) -> Result<Strip, Nanos> {
        let (strips, count) = (&root.strips, root.strips.len() as u64);
        let period = self.period.filter(|_| count > 0).ok_or(Nanos::MAX)?;
        let next = now.plus(Nanos(period.0 / count).max(Nanos::for_bytes(root.strip_bytes, SCRUB_RATE_LOW)));
        let first = || strips[(sum::hash64(&self.seed.to_le_bytes()) % count) as usize].number;
        let (from, due) = self.tour.get_or_insert_with(|| (first(), next));
        *due = next.min(*due);
        if *due > now {
            return Err(*due);
        }
        let strip = *strips.get(strips.partition_point(|strip| strip.number < *from)).unwrap_or(&strips[0]);
        (*from, *due) = (strip.number + 1, next);
        Ok(strip)
    }
}

impl Store {
    /// Starts to read a range of the stream of this checkpoint.
    pub(super) fn read_stream(
        &mut self,
        ticket: u64,
        root: Arc<Root>,
        at: u64,
        len: usize,
        disk: &mut impl Disk,
    ) {
        let extents = root.extents(at, len).unwrap_or_default();
        if extents.is_empty() {
            return self.out.push_back(StoreOut::PagesBytes { ticket, bytes: Vec::new() });
        }
        for (part, extent) in extents.iter().enumerate() {
            self.ops.read(
                Op::Pages(Step::Gather(ticket, part)),
                extent.file,
                extent.offset,
                extent.pages,
                disk,
            );
        }
        let (in_flight, parts) = (extents.len(), extents.into_iter().map(|extent| (extent, None)).collect());
        self.pages.gathers.insert(ticket, Gather { _root: root, parts, in_flight });
    }

    /// An empty answer means that this disk cannot return the bytes. The apply stage checks the others.
    pub(super) fn on_gathered(&mut self, ticket: u64, part: usize, block: Option<Block>) {
        let gather =
            self.pages.gathers.get_mut(&ticket).expect("a gather stays until its reads have completed");
        gather.in_flight -= 1;
        gather.parts[part].1 = block;
        if gather.in_flight == 0 {
            let parts = gather
                .parts
                .iter()
                .map(|(extent, block)| block.as_ref()?.get(extent.skip..extent.skip + extent.len));
            let bytes = parts.collect::<Option<Vec<_>>>().unwrap_or_default().concat();
            self.pages.gathers.remove(&ticket);
            self.out.push_back(StoreOut::PagesBytes { ticket, bytes });
        }
    }

    /// Starts the scrubber's next read, if it is due. Returns when to look again.
    pub(super) fn scrub(&mut self, now: Nanos, disk: &mut impl Disk) -> Nanos {
        let pages = &mut self.pages;
        let (scrubber, size) = (&mut pages.scrubber, pages.strip_bytes);
        let Some(current) = pages.current.as_ref().filter(|_| !scrubber.is_reading) else {
            return Nanos::MAX;
        };
        let mut next = scrubber.tour(now, current);
        // Strips of a root that is still being sealed have to wait.
        let end = current.strips.last().map_or(0, |strip| strip.number + 1);
        while let Err(toured_at) = next
            && let Some(&number) = scrubber.unchecked.range(..end).next_back()
        {
            if scrubber.due > now {
                return scrubber.due.min(toured_at);
            }
            scrubber.unchecked.remove(&number);
            if let Some(strip) = current.strip(number) {
                let rate = if pages.attempt.is_some() { SCRUB_RATE_LOW } else { SCRUB_RATE };
                (next, scrubber.due) = (Ok(strip), now.plus(Nanos::for_bytes(size, rate)));
            }
        }
        next.map_or_else(std::convert::identity, |strip| {
            scrubber.is_reading = true;
            let (file, offset) = locate(strip.place, size);
            self.ops.read(Op::Pages(Step::Scrub(strip)), file, offset, size as usize, disk);
            Nanos::MAX
        })
    }

    pub(super) fn on_scrubbed(&mut self, strip: Strip, block: Option<Block>) {
        let pages = &mut self.pages;
        pages.scrubber.is_reading = false;
        pages.scrubber.volume.checkpoints.scrubbed_bytes.add(pages.strip_bytes);
        // A strip that the state no longer builds on may have been overwritten during the read, and needs no repair anyway.
        let is_needed = pages.current.as_ref().is_some_and(|root| root.strip(strip.number) == Some(strip));
        if is_needed && block.is_none_or(|block| sum::hash64(&block) != strip.check) {
            let (file, offset) = locate(strip.place, pages.strip_bytes);
            tracing::error!(
                "{file} is damaged at offset {offset}; the next checkpoint writes that data again. Check the disk"
            );
            self.out.push_back(StoreOut::StripDamaged(strip));
        }
    }
}
