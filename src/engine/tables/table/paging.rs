//! Moves leaves between memory and the disk.
//!
//! The apply stage prefetches a leaf before a command needs it. A reader that still hits an evicted
//! leaf does a blocking read and keeps the page in a read cache. Results therefore never depend on
//! which leaves are in memory.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use elsa::sync::FrozenMap;
use quorate_base::meter::Meter;

use super::image::{LeafDecoder, LeafImage};
use super::inner::{Children, Inner, Node};
use super::leaf::{Leaf, LeafReader, LeafRef, LeafRequest, ResidentLeaf};
use super::page::{Key, Page, PageView};
use super::spilling::SpilledLeaf;
use super::{FIRST_GENERATION, Table};
use crate::access::{AlwaysOk, Fallible, PageAccess, REQUIRED, ReadError};
use crate::location::{CorruptionError, Location, PartId};
use crate::spill::SpilledBytes;

/// The bytes of leaves that one turn may read with blocking calls. Each leaf counts as at least
/// `CACHED_LEAF_BYTES_MIN`.
const READ_CACHE_BYTES_MAX: usize = 4 << 20;
const CACHED_LEAF_BYTES_MIN: usize = 64 << 10;
/// The bytes that one call of `find_saved_spills` reports. Freeing their space takes time.
const SAVED_SPILL_BYTES_MAX: usize = 2 << 20;
/// See `Table::is_path_large`.
const COPIED_SEPARATOR_BYTES_MAX: usize = 128 << 10;

#[derive(Default)]
pub(super) struct Paging {
    pub id: PartId,
    /// The reader for the checkpoint that holds the evicted leaves. That checkpoint's extents are
    /// not reused while any table holds the reader.
    pub reader: Option<Arc<dyn LeafReader>>,
    pub evicted_count: u64,
    pub spilled_count: u64,
    /// Pages from blocking reads, keyed by their offset in the checkpoint stream. Each view has its
    /// own cache, which is dropped with the view.
    read_cache: OnceLock<Box<FrozenMap<u64, Page>>>,
    /// The same for spilled leaves, keyed by the address of their `SpilledBytes`.
    spill_cache: OnceLock<Box<FrozenMap<usize, Box<CachedSpill>>>>,
    /// The bytes that on-demand reads have added to the caches. Leaves that `cache_leaves` read
    /// in advance do not count.
    read_cache_bytes: AtomicUsize,
    /// The real size of the pages that such reads have added. The reader's meter limits it.
    held_bytes: AtomicUsize,
}

struct CachedSpill {
    page: Page,
    /// Keeps other leaves from getting the same address.
    _bytes: Arc<SpilledBytes>,
}

/// The current state of a leaf that the checkpoint index lists.
pub(crate) enum SavedLeaf {
    Resident(LeafImage),
    Evicted(LeafRequest),
    /// The leaf has changed or was removed, so the next checkpoint replaces its entry.
    Superseded,
}

impl ResidentLeaf {
    /// Whether the checkpoint of `saved_generation` has this leaf under `first_key`. The key
    /// matters, because the key of a removed leaf leads to a neighbour.
    fn is_saved(&self, first_key: &[u8], saved_generation: u32) -> bool {
        let page = PageView(&self.page);
        self.generation <= saved_generation && page.count() > 0 && page.key(0) == *first_key
    }
}

impl Paging {
    pub fn new(id: PartId, reader: Option<Arc<dyn LeafReader>>, evicted_count: u64) -> Paging {
        Paging { id, reader, evicted_count, ..Paging::default() }
    }

    pub fn for_view(&self) -> Paging {
        // A view that needs no checkpoint must not keep one on the disk.
        let reader = self.reader.as_ref().filter(|_| self.evicted_count > 0).cloned();
        Paging {
            spilled_count: self.spilled_count,
            ..Paging::new(self.id, reader, self.evicted_count)
        }
    }

    /// Returns the leaf's page, with a blocking read if the leaf is evicted.
    #[inline]
    pub fn page<'a, A: PageAccess>(
        &'a self,
        leaf: &'a Leaf,
        access: A,
    ) -> Result<PageView<'a>, A::Error> {
        match leaf {
            Leaf::Resident(resident) => Ok(PageView(&resident.page)),
            Leaf::Evicted(leaf_ref) => self.read_cached(*leaf_ref, access).map(PageView),
            Leaf::Spilled(spilled) => self.read_spilled(spilled, access).map(PageView),
        }
    }

    #[cold]
    fn read_spilled<A: PageAccess>(
        &self,
        leaf: &SpilledLeaf,
        access: A,
    ) -> Result<&[u8], A::Error> {
        let cache = self.spill_cache.get_or_init(Box::default);
        let address = Arc::as_ptr(&leaf.bytes).addr();
        if let Some(cached) = cache.get(&address) {
            return Ok(&cached.page[..]);
        }

        let bytes = leaf.bytes.size_bytes();
        access.on_cache_growth(self.held_bytes.load(Ordering::Relaxed))?;
        access.on_blocking_read(bytes);
        self.held_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.count_blocking_call(bytes);

        let cached = CachedSpill { page: leaf.read().into_page(), _bytes: leaf.bytes.clone() };
        Ok(&cache.insert(address, Box::new(cached)).page[..])
    }

    /// Counts a read or write of a temporary file towards the limit of a turn.
    pub fn count_blocking_call(&self, bytes: usize) {
        self.read_cache_bytes.fetch_add(CACHED_LEAF_BYTES_MIN.max(bytes), Ordering::Relaxed);
    }

    /// Whether a command has continued to read long after it should have paused.
    #[inline]
    pub fn is_overfull(&mut self) -> bool {
        *self.held_bytes.get_mut() >= 2 * READ_CACHE_BYTES_MAX
    }

    /// Frees the cached pages. A command that should pause still does.
    pub fn free_cached_pages(&mut self) {
        self.read_cache.take();
        self.spill_cache.take();
        *self.held_bytes.get_mut() = 0;
    }

    #[cold]
    fn read_cached<A: PageAccess>(&self, leaf_ref: LeafRef, access: A) -> Result<&[u8], A::Error> {
        let read_cache = self.read_cache.get_or_init(Box::default);
        let offset = leaf_ref.location.offset;
        if let Some(page) = read_cache.get(&offset) {
            return Ok(page);
        }

        access.on_cache_growth(self.held_bytes.load(Ordering::Relaxed))?;
        self.held_bytes.fetch_add(leaf_ref.location.len as usize, Ordering::Relaxed);

        // A failed read ends the turn, so that the repair can proceed.
        let result = self.read(&[leaf_ref], access).remove(0);
        let bytes = match &result {
            Ok(page) => CACHED_LEAF_BYTES_MIN.max(page.len()),
            Err(_) => READ_CACHE_BYTES_MAX,
        };
        self.read_cache_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(read_cache.insert(offset, result?))
    }

    /// The work of the blocking reads since the cache was cleared. `CACHED_LEAF_BYTES_MIN` is about
    /// the cost of one such read.
    #[inline]
    pub fn blocking_work(&self) -> usize {
        self.read_cache_bytes.load(Ordering::Relaxed)
    }

    /// Like `cache_leaves`, but counts towards the limit of a turn.
    pub fn cache_leaf(&self, leaf_ref: LeafRef, meter: &Meter) -> bool {
        let offset = leaf_ref.location.offset;
        if self.read_cache.get().is_some_and(|read_cache| read_cache.get(&offset).is_some()) {
            return true;
        }

        let bytes = CACHED_LEAF_BYTES_MIN.max(leaf_ref.location.len as usize);
        self.read_cache_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.cache_leaves(&[leaf_ref], meter)
    }

    /// Loads `leaves` into the read cache, coalescing adjacent reads. Returns false while one of
    /// them is being repaired. Skips lost leaves, because the reader may not need them.
    pub fn cache_leaves(&self, leaves: &[LeafRef], meter: &Meter) -> bool {
        for (leaf_ref, page) in leaves.iter().zip(self.read(leaves, Fallible::retry(meter))) {
            let read_cache = self.read_cache.get_or_init(Box::default);
            match page {
                Ok(page) => _ = read_cache.insert(leaf_ref.location.offset, page),
                Err(ReadError::Repairing) => return false,
                Err(_) => {}
            }
        }
        true
    }

    /// Brings the leaf into memory, with a blocking read if it is evicted.
    #[inline]
    pub fn make_resident<'a>(&mut self, leaf: &'a mut Leaf) -> &'a mut ResidentLeaf {
        if leaf.resident().is_none() {
            *leaf = self.load(leaf);
        }
        let Leaf::Resident(resident) = leaf else { unreachable!("set above") };
        resident
    }

    #[cold]
    fn load(&mut self, leaf: &Leaf) -> Leaf {
        let page = self.page(leaf, REQUIRED).always_ok().0.into();
        self.with_page(leaf, page)
    }

    /// Returns the resident leaf that takes the place of an evicted or spilled one.
    pub fn with_page(&mut self, leaf: &Leaf, page: Page) -> Leaf {
        let Leaf::Spilled(spilled) = leaf else {
            self.evicted_count -= 1;
            return Leaf::new(page, FIRST_GENERATION);
        };

        self.spilled_count -= 1;
        Leaf::with_generations(page, spilled.generation, spilled.first_key_generation)
    }

    /// Reads `leaves` with blocking calls.
    pub fn read<A: PageAccess>(
        &self,
        leaves: &[LeafRef],
        access: A,
    ) -> Vec<Result<Page, A::Error>> {
        let read_single = |&leaf_ref: &LeafRef| {
            let reader = self.reader.as_deref().expect("a table with evicted leaves has a reader");
            let bytes = LeafRequest { id: self.id, leaf_ref }.read(reader, access)?;
            let image = LeafDecoder::default().decode(leaf_ref, &bytes);
            Ok(image.expect("the leaf was verified").into_page())
        };

        let runs = leaves.chunk_by(|previous, next| previous.location.can_coalesce(next.location));
        for run in runs {
            access.on_blocking_read(run.iter().map(|leaf| leaf.location.len as usize).sum());
        }

        // Try all leaves, so that their repairs run in parallel.
        match self.try_read(leaves) {
            Ok(pages) => pages.into_iter().map(Ok).collect(),
            Err(_) => leaves.iter().map(read_single).collect(),
        }
    }

    fn try_read(&self, leaves: &[LeafRef]) -> Result<Vec<Page>, CorruptionError> {
        let mut decoder = LeafDecoder::default();
        let mut pages = Vec::with_capacity(leaves.len());
        for run in leaves.chunk_by(|previous, next| previous.location.can_coalesce(next.location)) {
            let offset = run[0].location.offset;
            let end = run[run.len() - 1].location.end();
            let bytes = match &self.reader {
                Some(reader) => reader.read(offset, (end - offset) as usize),
                None => Vec::new(),
            };

            for leaf_ref in run {
                let image = decoder.decode(*leaf_ref, leaf_ref.location.slice(offset, &bytes))?;
                pages.push(image.into_page());
            }
        }
        Ok(pages)
    }
}

impl Table {
    /// The number of leaves that are on disk only, including the spilled ones.
    pub fn evicted_count(&self) -> u64 {
        self.pool.paging.evicted_count + self.pool.paging.spilled_count
    }

    /// The size of the leaves that are in memory. Visits all leaves.
    pub fn resident_bytes(&self) -> usize {
        fn leaf_bytes(leaf: &Leaf) -> usize {
            leaf.resident_page().map_or(0, |page| page.len())
        }
        fn inner_bytes(inner: &Inner) -> usize {
            match &inner.children {
                Children::Leaves(leaves) => leaves.iter().map(leaf_bytes).sum(),
                Children::Inners(inners) => inners.iter().map(|inner| inner_bytes(inner)).sum(),
            }
        }

        match &self.root {
            Node::Leaf(leaf) => leaf_bytes(leaf),
            Node::Inner(inner) => inner_bytes(inner),
        }
    }

    /// The number of pages in the read cache. Spilled leaves do not count, because a reader
    /// cannot prefetch them.
    pub fn cached_pages(&self) -> usize {
        self.pool.paging.read_cache.get().map_or(0, |read_cache| read_cache.len())
    }

    pub fn clear_read_cache(&mut self) {
        self.pool.paging.free_cached_pages();
        *self.pool.paging.read_cache_bytes.get_mut() = 0;
    }

    /// Whether the blocking reads of this turn have reached `READ_CACHE_BYTES_MAX`. The answer
    /// differs between members, so it may decide where a command or query pauses, but must never
    /// affect the result.
    #[inline]
    pub fn should_pause(&self) -> bool {
        self.pool.paging.read_cache_bytes.load(Ordering::Relaxed) >= READ_CACHE_BYTES_MAX
    }

    /// Clears the read cache if it is so full that the next reader would pause at once. Returns
    /// true if it cleared the cache.
    #[inline]
    pub fn trim_read_cache(&mut self) -> bool {
        let is_full = self.should_pause();
        if is_full {
            self.clear_read_cache();
        }
        is_full
    }

    /// Sets the checkpoint reader for evicted leaves.
    pub fn attach(&mut self, id: PartId, reader: Arc<dyn LeafReader>) {
        self.pool.paging.id = id;
        self.pool.paging.reader = Some(reader);
        self.clear_read_cache();
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.pool.paging.reader.is_some()
    }

    /// Replaces an evicted leaf with its loaded page, using `key` as a scratch buffer. Returns
    /// false if the table no longer refers to `leaf_ref`.
    pub(crate) fn install_leaf(
        &mut self,
        leaf_ref: LeafRef,
        image: LeafImage,
        key: &mut Vec<u8>,
    ) -> bool {
        image.first_key().copy_to(key);
        let leaf = self.root.leaf_mut(key, FIRST_GENERATION, &mut self.pool);
        let is_evicted = matches!(leaf, Leaf::Evicted(current) if *current == leaf_ref);

        if is_evicted {
            *leaf = Leaf::new(image.into_page(), FIRST_GENERATION);
            self.pool.paging.evicted_count -= 1;
        }
        is_evicted
    }

    /// Looks up the leaf with this first key and location. It is superseded if it has changed after
    /// `saved_generation`.
    pub(crate) fn find_saved(
        &self,
        key: &[u8],
        location: Location,
        saved_generation: u32,
    ) -> SavedLeaf {
        match self.find_leaf(key) {
            Leaf::Evicted(leaf_ref) if leaf_ref.location == location => {
                SavedLeaf::Evicted(LeafRequest { id: self.pool.paging.id, leaf_ref: *leaf_ref })
            }
            Leaf::Resident(leaf) if leaf.is_saved(key, saved_generation) => {
                SavedLeaf::Resident(LeafImage(leaf.page.clone()))
            }
            Leaf::Spilled(spilled) if spilled.is_saved(key, saved_generation) => {
                SavedLeaf::Resident(spilled.read())
            }
            _ => SavedLeaf::Superseded,
        }
    }

    /// Keeps the leaf of `key` from being evicted until the checkpoint of this generation is
    /// complete, because that checkpoint moves the leaf.
    pub(crate) fn pin(&mut self, key: &[u8], generation: u32) {
        if !self.is_attached() {
            return;
        }

        let leaf_generation = match self.root.leaf_mut(key, generation, &mut self.pool) {
            Leaf::Resident(resident) => &mut resident.generation,
            Leaf::Spilled(spilled) => &mut spilled.generation,
            Leaf::Evicted(_) => return,
        };
        *leaf_generation = generation.max(*leaf_generation);
    }

    /// Makes the next checkpoint write the leaf of `key` again.
    pub(crate) fn mark_for_rewrite(&mut self, key: &[u8]) {
        let leaf = self.root.leaf_mut(key, self.pool.changes.generation, &mut self.pool);
        self.pool.mark_dirty(leaf, false);
    }

    /// Moves the CLOCK hand over the leaves of one inner node, from `key` on. Calls `visit` with
    /// the first key and the size of each leaf that is unchanged after `saved_generation` and
    /// unused since the last pass. Returns the key at which the next node starts, or `None` after
    /// the last node.
    pub(crate) fn find_cold(
        &self,
        key: &[u8],
        saved_generation: u32,
        skips_shared: bool,
        mut visit: impl FnMut(Key<'_>, usize),
    ) -> Option<Vec<u8>> {
        let (leaves, next_key) = self.leaves_from(key);
        let is_skipped = self.is_path_shared(key) && (skips_shared || self.is_path_large(key));
        let leaves = if is_skipped { &[] } else { leaves };

        let mut pages = Vec::new();
        for leaf in leaves.iter().filter_map(Leaf::resident) {
            if leaf.is_used.load(Ordering::Relaxed) {
                leaf.is_used.store(false, Ordering::Relaxed);
            } else if leaf.generation <= saved_generation
                && (!skips_shared || leaf.page.is_unique())
            {
                super::prefetch_line(leaf.page[..].as_ptr());
                pages.push(PageView(&leaf.page));
            }
        }

        for page in pages.into_iter().filter(|page| page.count() > 0) {
            visit(page.key(0), page.size_bytes());
        }
        next_key.map(<[u8]>::to_vec)
    }

    /// Like `find_cold`, for the spilled leaves that the checkpoint has. They need not be cold,
    /// because their eviction only frees the temporary file.
    pub(crate) fn find_saved_spills(
        &self,
        key: &[u8],
        saved_generation: u32,
        mut visit: impl FnMut(Key<'_>, usize),
    ) -> Option<Vec<u8>> {
        if self.spilled_count() == 0 {
            return None;
        }

        let (leaves, next_key) = self.leaves_from(key);
        let mut bytes = 0;
        for leaf in leaves {
            let Leaf::Spilled(spilled) = leaf else { continue };
            if spilled.generation > saved_generation {
                continue;
            }
            if bytes >= SAVED_SPILL_BYTES_MAX {
                return Some(spilled.first_key().into_owned());
            }

            bytes += leaf.size_bytes();
            visit(Key::from_slice(&spilled.first_key()), leaf.size_bytes());
        }
        next_key.map(<[u8]>::to_vec)
    }

    /// The inner nodes on the path to `key`.
    fn inner_path<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a triomphe::Arc<Inner>> {
        let root = if let Node::Inner(root) = &self.root { Some(root) } else { None };
        std::iter::successors(root, move |node| match &node.children {
            Children::Leaves(_) => None,
            Children::Inners(inners) => Some(&inners[node.find(key)]),
        })
    }

    /// Whether a view shares an inner node on the path to `key`, and thus all leaves below it.
    pub(super) fn is_path_shared(&self, key: &[u8]) -> bool {
        self.inner_path(key).any(|node| !node.is_unique())
    }

    /// Whether a copy of the path to `key` would take much memory. The eviction of a leaf that a
    /// view shares makes such a copy, and frees nothing until the view ends.
    fn is_path_large(&self, key: &[u8]) -> bool {
        self.inner_path(key).any(|node| node.separator_bytes() > COPIED_SEPARATOR_BYTES_MAX)
    }

    /// Replaces the leaf that begins with `key` by `leaf_ref`, its place on disk. Keeps a leaf that
    /// is changed or in use.
    pub(crate) fn evict(&mut self, key: &[u8], leaf_ref: LeafRef, saved_generation: u32) {
        let leaf = self.root.leaf_mut(key, FIRST_GENERATION, &mut self.pool);
        if matches!(leaf, Leaf::Spilled(spilled) if spilled.is_saved(key, saved_generation)) {
            *leaf = Leaf::Evicted(leaf_ref);
            self.pool.paging.evicted_count += 1;
            self.pool.paging.spilled_count -= 1;
            return;
        }

        let Some(resident) = leaf.resident() else { return };
        if resident.is_saved(key, saved_generation) && !resident.is_used.load(Ordering::Relaxed) {
            let is_shared = triomphe::Arc::strong_count(&resident.page) > 1;
            let shared_bytes = if is_shared { resident.page.len() } else { 0 };

            *leaf = Leaf::Evicted(leaf_ref);
            self.pool.paging.evicted_count += 1;
            self.pool.superseded_bytes += shared_bytes as u64;
        }
    }
}
