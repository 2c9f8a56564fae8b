//! Keeps changes in a temporary file until a checkpoint has them.
//!
//! No checkpoint can begin within a batch, and only what a checkpoint holds can be evicted. A batch
//! that changes more than fits into memory therefore *spills* its leaves and its history blocks.
//! The file need not survive a crash, because the node then replays its log.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use quorate_base::checksum::hash64;
use quorate_base::ports::TempFile;

/// A table asks its `SpillHost` about the memory after at most this many bytes of new pages.
const STEP_BYTES_MAX: u64 = 512 << 10;
/// One `CopiedSpill` ends once it spans this many bytes.
const COPY_BYTES_MAX: u64 = 256 << 10;

/// The temporary file has no more space.
#[derive(Debug, PartialEq, Eq)]
pub struct SpillBlocked;

/// What a `Spiller` needs from its node.
pub trait SpillHost: Send + Sync {
    /// Whether memory is so short that changed leaves must leave it.
    fn is_memory_short(&self) -> bool;
    /// Returns `None` if the node cannot have temporary files. Nothing is spilled then.
    fn create_file(&self) -> Option<Arc<dyn TempFile>>;
}

/// Gives the tables of one state their temporary file. See `Table::set_spiller`.
pub struct Spiller {
    host: Box<dyn SpillHost>,
    /// A table spills nothing while its changed leaves take less memory than this.
    held_bytes_min: u64,
    /// The file closes when no leaf is left in it.
    file: Mutex<Option<Weak<dyn TempFile>>>,
    has_failed: AtomicBool,
    leaf_count: AtomicU64,
}

impl Spiller {
    pub fn new(host: Box<dyn SpillHost>, held_bytes_min: u64) -> Spiller {
        Spiller {
            host,
            held_bytes_min,
            file: Mutex::default(),
            has_failed: false.into(),
            leaf_count: 0.into(),
        }
    }

    /// Whether a table has found no space since the last call.
    pub fn take_failure(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed) && self.has_failed.swap(false, Ordering::Relaxed)
    }

    /// The number of leaves that were spilled since the last call.
    pub fn take_leaf_count(&self) -> u64 {
        let has_spilled = self.leaf_count.load(Ordering::Relaxed) > 0;
        if has_spilled { self.leaf_count.swap(0, Ordering::Relaxed) } else { 0 }
    }

    /// Sends further leaves to another file, so that no file grows forever.
    pub fn end_file(&self) {
        lock(&self.file).take();
    }

    pub(crate) fn step_bytes(&self) -> u64 {
        (self.held_bytes_min / 8).clamp(1, STEP_BYTES_MAX)
    }

    /// The file to which a table with `held_bytes` of changed leaves must spill now, if any.
    pub(crate) fn file_if_needed(&self, held_bytes: u64) -> Option<Arc<dyn TempFile>> {
        if held_bytes < self.held_bytes_min || !self.host.is_memory_short() {
            return None;
        }

        let mut current = lock(&self.file);
        let file = current.as_ref().and_then(Weak::upgrade).or_else(|| self.host.create_file())?;
        *current = Some(Arc::downgrade(&file));
        Some(file)
    }

    pub(crate) fn on_spilled(&self, leaf_count: usize) {
        self.leaf_count.fetch_add(leaf_count as u64, Ordering::Relaxed);
    }

    pub(crate) fn on_blocked(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of this lock can panic")
}

/// The bytes of one append to a file.
pub(crate) struct Region {
    file: Arc<dyn TempFile>,
    offset: u64,
    len: usize,
    /// Whether the space is freed with the region, and not only with the whole file.
    is_freed_early: AtomicBool,
}

impl Region {
    pub fn append(
        file: &Arc<dyn TempFile>,
        bytes: &[u8],
        is_freed_early: bool,
    ) -> Result<Arc<Region>, SpillBlocked> {
        let offset = file.append(bytes).ok_or(SpillBlocked)?;
        let is_freed_early = is_freed_early.into();
        Ok(Arc::new(Region { file: file.clone(), offset, len: bytes.len(), is_freed_early }))
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        if *self.is_freed_early.get_mut() && Arc::strong_count(&self.file) > 1 {
            self.file.discard(self.offset, self.len);
        }
    }
}

/// A spilled leaf, history block or chunk of stale keys. Its table or history and all their views share this value.
pub(crate) struct SpilledBytes {
    place: Mutex<Place>,
    len: usize,
    checksum: u64,
    /// The first key of a leaf. It is empty for other bytes.
    first_key: FirstKey,
}

/// Where a spilled leaf has its first key.
pub(crate) enum FirstKey {
    InMemory(Box<[u8]>),
    /// The key is only in the leaf's first `head_len` bytes, which have this checksum.
    InFile {
        head_len: usize,
        checksum: u64,
    },
}

#[derive(Clone)]
struct Place {
    region: Arc<Region>,
    /// The offset within the region.
    start: usize,
}

impl SpilledBytes {
    /// Describes `bytes`, which are at `start` within `region`.
    pub fn new(region: Arc<Region>, start: usize, bytes: &[u8], first_key: FirstKey) -> Self {
        let place = Mutex::new(Place { region, start });
        SpilledBytes { place, len: bytes.len(), checksum: hash64(bytes), first_key }
    }

    pub fn size_bytes(&self) -> usize {
        self.len
    }

    pub fn first_key(&self) -> &FirstKey {
        &self.first_key
    }

    /// Reads the bytes with a blocking call. No peer has them in this form, so damage stops the
    /// node.
    pub fn read(&self) -> Vec<u8> {
        self.read_head(self.len, self.checksum)
    }

    /// Like `read`, for the first `len` bytes.
    pub fn read_head(&self, len: usize, checksum: u64) -> Vec<u8> {
        let Place { region, start } = lock(&self.place).clone();
        let bytes = region.file.read(region.offset + start as u64, len);
        bytes.filter(|bytes| hash64(bytes) == checksum).expect(
            "a temporary file is damaged; check the disk, and start the node again \
            to replay its log",
        )
    }
}

/// Spilled bytes that a checkpoint has appended to its stream, close to each other.
pub struct CopiedSpill {
    positions: Range<u64>,
    /// Each part with its position in the stream.
    parts: Vec<(Arc<SpilledBytes>, u64)>,
}

impl CopiedSpill {
    /// The part of the stream that holds all the copies.
    pub fn positions(&self) -> &Range<u64> {
        &self.positions
    }

    /// Directs readers to the copies, and frees their previous places. `stream` reads the stream at
    /// `positions`. A part whose copy is damaged stays where it is.
    pub fn relocate(&self, stream: Arc<dyn TempFile>) {
        let offset = self.positions.start;
        let len = (self.positions.end - offset) as usize;
        let Some(bytes) = stream.read(offset, len) else { return };
        let region = Arc::new(Region { file: stream, offset, len, is_freed_early: false.into() });

        for (spilled, position) in &self.parts {
            let start = (position - offset) as usize;
            let copy = bytes.get(start..start + spilled.len);
            if copy.is_some_and(|copy| hash64(copy) == spilled.checksum) {
                let place = Place { region: region.clone(), start };
                let old_place = std::mem::replace(&mut *lock(&spilled.place), place);
                old_place.region.is_freed_early.store(true, Ordering::Relaxed);
            }
        }
    }
}

/// The spilled bytes that one checkpoint has copied, oldest first.
#[derive(Default)]
pub struct CopiedSpills {
    queue: VecDeque<CopiedSpill>,
}

impl CopiedSpills {
    /// Records that a copy of `spilled` ends at this position of the stream.
    pub(crate) fn push(&mut self, spilled: Arc<SpilledBytes>, end: u64) {
        let start = end - spilled.len as u64;
        match self.queue.back_mut() {
            Some(last) if end - last.positions.start <= COPY_BYTES_MAX => {
                last.positions.end = end;
                last.parts.push((spilled, start));
            }
            _ => {
                let parts = vec![(spilled, start)];
                self.queue.push_back(CopiedSpill { positions: start..end, parts });
            }
        }
    }

    pub fn oldest(&self) -> Option<&CopiedSpill> {
        self.queue.front()
    }

    pub fn pop_oldest(&mut self) {
        self.queue.pop_front();
    }
}
