//! Performs the reads of work on a checkpoint: through the store, or with blocking calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::planted::{self, Bug};
use quorate_base::ports::{DiskFault, File, PageReader};
use quorate_base::{BlockMut, Nanos};
use quorate_journal::pages::Root;
use quorate_journal::parcel::StoreIn;
use quorate_state::checkpoint::{Damaged, Fetch, Read, Reading};
use quorate_state::table::Want;

use super::{Setup, Tickets};
use crate::volume::Volume;

/// The reads in flight: their number, and their bytes.
const READS: usize = 64;
const READ_BYTES: usize = 8 << 20;
/// A blocked reader looks so often for a repaired leaf, and at this interval.
const LOOKS: usize = 1500;
const LOOK: Nanos = Nanos(2_000_000);

/// The reads of one piece of work. A read that fails is repeated once, because the fault may have been in the reading.
pub struct Reads {
    pub root: Arc<Root>,
    /// By ticket, each with whether it is the second attempt.
    pending: BTreeMap<u64, (Read, bool)>,
    bytes: usize,
    again: Vec<Read>,
}

impl Reads {
    pub fn new(root: Arc<Root>) -> Reads {
        Reads { root, pending: BTreeMap::new(), bytes: 0, again: Vec::new() }
    }

    /// The next read to start, if any.
    pub fn next(&mut self, work: &mut impl Reading, tickets: &mut Tickets) -> Option<StoreIn> {
        if self.pending.len() >= READS || self.bytes >= READ_BYTES {
            return None;
        }
        let is_repeated = !self.again.is_empty();
        let (read, ticket) = (self.again.pop().or_else(|| work.next_read())?, tickets.next());
        self.pending.insert(ticket, (read, is_repeated));
        self.bytes += read.len;
        Some(StoreIn::PagesRead { ticket, root: self.root.clone(), at: read.at, len: read.len })
    }

    /// Takes the bytes of a read, and ignores those of other work.
    pub fn take(&mut self, work: &mut impl Reading, ticket: u64, bytes: &[u8]) -> Result<(), Damaged> {
        let Some((read, is_repeated)) = self.pending.remove(&ticket) else { return Ok(()) };
        self.bytes -= read.len;
        match work.take(&read, bytes) {
            Err(Damaged::Check { .. }) if !is_repeated => self.again.push(read),
            taken => taken?,
        }
        Ok(())
    }
}

/// Reads a range of a checkpoint's stream with blocking calls. Returns no bytes if that fails.
pub fn read_blocking(
    root: &Root,
    (at, len): (u64, usize),
    mut read: impl FnMut(File, u64, &mut [u8]) -> Result<(), DiskFault>,
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    for extent in root.extents(at, len).unwrap_or_default() {
        let mut pages = BlockMut::zeroed(extent.pages);
        if read(extent.file, extent.offset, pages.bytes_mut()).is_err() {
            return Vec::new();
        }
        bytes.extend_from_slice(&pages.bytes()[extent.skip..extent.skip + extent.len]);
    }
    bytes
}

/// Reads the away leaves of tables and of their views. The store keeps the root's strips intact while this refers to it.
struct Shelf {
    root: Arc<Root>,
    reader: Arc<dyn PageReader>,
    volume: Arc<Volume>,
    sleep: fn(Nanos),
}

impl Setup {
    /// `None`: this node cannot leave leaves on disk.
    pub fn shelf(&self, root: &Arc<Root>) -> Option<Arc<dyn Fetch>> {
        let root =
            if planted::is(Bug::PictureHoldsNothing) { Arc::new(Root::clone(root)) } else { root.clone() };
        Some(Arc::new(Shelf {
            root,
            reader: self.reader.clone()?,
            volume: self.volume.clone(),
            sleep: self.limits.sleep,
        }))
    }
}

impl Fetch for Shelf {
    fn read(&self, at: u64, len: usize) -> Vec<u8> {
        self.volume.blocking_reads.fetch_add(1, Ordering::Relaxed);
        read_blocking(&self.root, (at, len), |file, offset, into| self.reader.read(file, offset, into))
    }

    /// The wait is in vain if this thread also runs a stage that the repair needs.
    fn await_repair(&self, want: Want) -> Option<Vec<u8>> {
        let look = || {
            self.volume.damage().repaired.iter().find(|(of, _)| *of == want).map(|(_, bytes)| bytes.clone())
        };
        look().or_else(|| {
            self.volume.damage().reported.push(want);
            self.volume.has_reports.store(true, Ordering::Release);
            (0..LOOKS).find_map(|_| {
                (self.sleep)(LOOK);
                look()
            })
        })
    }

    fn give_up(&self, why: &Damaged) {
        self.reader.start_over(&format!("the checkpoint at {} is damaged: {why}", self.root.index));
    }
}
