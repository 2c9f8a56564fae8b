//! Opens a checkpoint by reading ranges of its image: from this node's page files, or from a file that a peer has sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_base::ports::{DiskFault, File, PageReader};
use quorate_base::{Block, BlockMut, PAGE};
use quorate_journal::pages::{self, Root};
use quorate_journal::parcel::{Base, StoreIn};
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{Damaged, Fetch, Home, Job, Ledger, Missing, Opened, Opening};
use quorate_state::snapshot;

use super::Tickets;

/// The reads in flight: their number, and their bytes.
const READS: usize = 64;
const READ_BYTES: usize = 8 << 20;

/// A state that was opened from a checkpoint.
pub struct Restored {
    pub machine: Machine,
    pub ledger: Option<Ledger>,
    pub missing: Missing,
}

pub enum Progress {
    More,
    /// The file is a snapshot, not a checkpoint.
    IsSnapshot,
    Done(Box<Restored>),
}

enum Read {
    /// The first page, which shows the format.
    Head,
    Root,
    Job(Job),
}

struct Request {
    read: Read,
    offset: u64,
    len: usize,
    /// This is the second attempt. The first fault may have been in the reading.
    is_repeated: bool,
}

pub struct Restoring {
    pub base: Base,
    /// The length of the image.
    pub length: u64,
    /// The strips are in this node's page files.
    is_own: bool,
    /// With a reader, the leaves of large tables stay on disk.
    reader: Option<Arc<dyn PageReader>>,
    opening: Option<(Arc<Root>, Opening)>,
    queue: VecDeque<Request>,
    pending: BTreeMap<u64, Request>,
}

impl Restoring {
    pub fn new(base: Base, length: u64, is_own: bool, reader: Option<Arc<dyn PageReader>>) -> Restoring {
        let queue = [Request { read: Read::Head, offset: 0, len: PAGE, is_repeated: false }].into();
        Restoring { base, length, is_own, reader, opening: None, queue, pending: BTreeMap::new() }
    }

    /// The next read to start, if any.
    pub fn read(&mut self, tickets: &mut Tickets) -> Option<StoreIn> {
        if self.pending.len() >= READS
            || self.pending.values().map(|request| request.len).sum::<usize>() >= READ_BYTES
        {
            return None;
        }
        let request = self.queue.pop_front().or_else(|| {
            let (root, opening) = self.opening.as_mut()?;
            let job = opening.next_job()?;
            let (at, len) = job.span();
            let offset = root.in_image(at).expect("the opening has checked that the strip is listed");
            Some(Request { read: Read::Job(job), offset, len, is_repeated: false })
        })?;
        let (ticket, Request { offset, len, .. }) = (tickets.next(), &request);
        let read = StoreIn::SnapshotRead { ticket, index: self.base.index, offset: *offset, len: *len };
        self.pending.insert(ticket, request);
        Some(read)
    }

    /// Takes the bytes of a read; none if the disk could not read them.
    pub fn take(&mut self, ticket: u64, block: Block) -> Result<Progress, String> {
        let Some(request) = self.pending.remove(&ticket) else { return Ok(Progress::More) };
        let taken = match &request.read {
            Read::Head => {
                // Both formats have the index in the same place.
                let is_this = block.get(8..16) == Some(&self.base.index.0.to_le_bytes());
                match (snapshot::format_of(&block).filter(|_| is_this), Root::length_of(&block)) {
                    (Some(pages::VERSION), Some(len)) if len as u64 <= self.length => {
                        self.queue.push_back(Request {
                            read: Read::Root,
                            offset: 0,
                            len,
                            is_repeated: false,
                        });
                        Ok(())
                    }
                    (Some(format), _) if format != pages::VERSION => return Ok(Progress::IsSnapshot),
                    _ => Err(Damaged::Shape("its first page cannot be read, or fails its checksum")),
                }
            }
            Read::Root => self.open(&block),
            Read::Job(job) => {
                let (_, opening) = self.opening.as_mut().expect("jobs come from the opening");
                match opening.take(job, block) {
                    Err(why @ Damaged::Shape(_)) => return Err(self.describe(&why)),
                    taken => taken,
                }
            }
        };
        match taken {
            Err(why) if request.is_repeated => return Err(self.describe(&why)),
            Err(_) => self.queue.push_back(Request { is_repeated: true, ..request }),
            Ok(()) => {}
        }
        Ok(Progress::More)
    }

    fn open(&mut self, bytes: &[u8]) -> Result<(), Damaged> {
        let root = Root::decode(bytes)
            .filter(|root| (root.index, root.image_length()) == (self.base.index, self.length));
        let root = Arc::new(root.ok_or(Damaged::Shape("its root cannot be read, or fails its checksum"))?);
        let fetch = self
            .reader
            .clone()
            .map(|reader| Box::new(Blocking { root: root.clone(), reader }) as Box<dyn Fetch>);
        let strips = root.strips.iter().map(|strip| strip.number);
        let opening = Opening::new(&root.manifest, root.strip_bytes, strips, self.is_own, fetch)?;
        self.opening = Some((root, opening));
        Ok(())
    }

    /// Whether `work` has something to do.
    pub fn has_work(&self) -> bool {
        self.opening.as_ref().is_some_and(|(_, opening)| opening.has_work() || opening.is_ready())
    }

    /// Builds a slice of the tables, or finishes the state.
    pub fn work(&mut self) -> Result<Progress, String> {
        if let Some((_, opening)) = self.opening.take_if(|(_, opening)| opening.is_ready()) {
            let Opened { parts, ledger, missing } = opening.finish().map_err(|why| self.describe(&why))?;
            let mut machine = Machine::new();
            machine.install(parts).map_err(|why| self.describe(&why))?;
            return Ok(Progress::Done(Box::new(Restored { machine, ledger, missing })));
        }
        let worked = self.opening.as_mut().map_or(Ok(()), |(_, opening)| opening.work());
        worked.map(|()| Progress::More).map_err(|why| self.describe(&why))
    }

    fn describe(&self, why: &dyn std::fmt::Display) -> String {
        format!("the snapshot at {} cannot be loaded: {why}", self.base.index)
    }
}

/// Reads a range of a root's image with blocking calls. Returns no bytes if that fails.
fn read_image(
    root: &Root,
    offset: u64,
    len: usize,
    mut read: impl FnMut(File, u64, &mut [u8]) -> Result<(), DiskFault>,
) -> Vec<u8> {
    let mut bytes = root.front(offset, len);
    for extent in root.extents(offset, len).unwrap_or_default() {
        let mut pages = BlockMut::zeroed(extent.pages);
        if read(extent.file, extent.offset, pages.bytes_mut()).is_err() {
            return Vec::new();
        }
        bytes.extend_from_slice(&pages.bytes()[extent.skip..extent.skip + extent.len]);
    }
    bytes
}

/// Reads leaves from the checkpoint of the start. Their strips stay in use until the leaves are in memory.
struct Blocking {
    root: Arc<Root>,
    reader: Arc<dyn PageReader>,
}

impl Fetch for Blocking {
    fn read(&self, home: Home) -> Vec<u8> {
        let offset = self.root.in_image(home.at).expect("the opening has checked that the strip is listed");
        read_image(&self.root, offset, home.len as usize, |file, offset, into| {
            self.reader.read(file, offset, into)
        })
    }

    fn give_up(&self, why: &Damaged) {
        self.reader.start_over(&format!("the checkpoint at {} is damaged: {why}", self.root.index));
    }
}

/// Reads and checks the whole checkpoint with this root. For tools and tests: it blocks.
pub fn load(
    base: Base,
    root: &Root,
    mut read: impl FnMut(File, u64, &mut [u8]) -> Result<(), DiskFault>,
) -> Result<Machine, String> {
    let loaded =
        load_image(base, root.image_length(), |offset, len| read_image(root, offset, len, &mut read))?;
    Ok(loaded.expect("the image of a root is no snapshot"))
}

/// Like `load`, for an image of this length. `read` returns a range of it, or no bytes. `None`: the file is a snapshot.
pub fn load_image(
    base: Base,
    length: u64,
    mut read: impl FnMut(u64, usize) -> Vec<u8>,
) -> Result<Option<Machine>, String> {
    let (mut restoring, mut tickets) = (Restoring::new(base, length, false, None), Tickets::default());
    loop {
        while let Some(StoreIn::SnapshotRead { ticket, offset, len, .. }) = restoring.read(&mut tickets) {
            if let Progress::IsSnapshot = restoring.take(ticket, Block::copy_of(&read(offset, len)))? {
                return Ok(None);
            }
        }
        if let Progress::Done(restored) = restoring.work()? {
            return Ok(Some(restored.machine));
        }
    }
}
