//! Evicts the oldest blocks of a history, and reads them back with blocking calls.
//!
//! An evicted block never becomes resident again. Readers keep it in a small cache, and pause when
//! that cache is full.
//!
//! No checkpoint can begin within a command. A large deletion therefore *spills* blocks to a
//! temporary file, from which the next checkpoint copies them.
//!
//! A *lost* block is an evicted block of which no member has an intact copy. Only its size and its
//! number of entries are known.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use elsa::sync::FrozenMap;
use quorate_base::meter::Meter;
use quorate_base::ports::TempFile;

use super::{Block, History};
use crate::access::{Fallible, PageAccess, ReadError};
use crate::location::CorruptionError;
use crate::spill::{FirstKey, Region, SpillBlocked, SpilledBytes};
use crate::table::{LeafReader, LeafRequest};

/// Readers pause once the cached blocks have this size.
const READ_CACHE_BYTES_MAX: usize = 4 << 20;

/// The number of blocks that stay cached between the steps of long reads.
const RECENT_BLOCKS_MAX: usize = 4;

/// The places of a history's blocks in one checkpoint.
#[derive(Clone)]
pub struct SavedBlocks {
    pub(crate) reader: Arc<dyn LeafReader>,
    /// Each block with the number of its first entry, in order.
    pub(crate) blocks: Arc<[(u64, LeafRequest)]>,
}

/// What searches need to know about an evicted block, so that they read only the block in which
/// they end.
#[derive(Clone)]
pub(super) struct Summary {
    /// The first eight bytes of the first and of the last entry's body.
    first_prefix: Vec<u8>,
    last_prefix: Vec<u8>,
    /// The distance from each entry to its predecessor, or 0.
    distances: Vec<u32>,
    /// Set until a checkpoint has the block.
    spilled: Option<Arc<SpilledBytes>>,
    /// If set, the prefixes are only bounds, and the distances are 0.
    is_lost: bool,
}

/// The part of an entry's body that a `Summary` keeps.
fn prefix_of(body: &[u8]) -> Vec<u8> {
    body[..body.len().min(8)].to_vec()
}

#[derive(Default)]
pub(super) struct Paging {
    saved: Option<SavedBlocks>,
    /// The number of evicted blocks. They are at the front of the history.
    evicted_count: usize,
    evicted_bytes: u64,
    last_lost_block: Option<u64>,
    /// Blocks that were read back, keyed by their first entry.
    read_cache: OnceLock<Box<FrozenMap<u64, Arc<Block>>>>,
    read_cache_bytes: AtomicUsize,
    /// The blocks that the history or its views have read last, newest first. Set at the first
    /// eviction.
    recent_blocks: Option<Arc<Mutex<Vec<Arc<Block>>>>>,
    /// The file for further spilled blocks. Each checkpoint starts another one, so that no file
    /// grows forever.
    spill_file: Option<Weak<dyn TempFile>>,
}

impl Block {
    #[inline]
    pub(crate) fn is_evicted(&self) -> bool {
        self.summary.is_some()
    }

    pub(super) fn is_lost(&self) -> bool {
        self.summary.as_ref().is_some_and(|summary| summary.is_lost)
    }

    pub(crate) fn spilled(&self) -> Option<&Arc<SpilledBytes>> {
        self.summary.as_ref()?.spilled.as_ref()
    }

    /// Returns the entries of a spilled block, and `None` for any other block.
    pub(super) fn read_spilled(&self) -> Option<Vec<u8>> {
        self.spilled().map(|spilled| spilled.read())
    }

    /// The body of the first entry. An evicted block knows only its first eight bytes.
    pub(super) fn first_body(&self) -> &[u8] {
        match &self.summary {
            Some(summary) => &summary.first_prefix,
            None => self.entry(0).body,
        }
    }

    /// Like `first_body`, for the last entry.
    pub(super) fn last_body(&self) -> &[u8] {
        match &self.summary {
            Some(summary) => &summary.last_prefix,
            None => self.entry(self.ends.len() - 1).body,
        }
    }

    /// The summary of an evicted block. Copies the block first if a view shares it.
    fn summary_mut(block: &mut triomphe::Arc<Block>) -> &mut Summary {
        triomphe::Arc::make_mut(block).summary.as_mut().expect("the block is evicted")
    }

    fn distance_to_predecessor(&self, index: usize) -> u32 {
        if let Some(summary) = &self.summary {
            return summary.distances[index];
        }
        // A predecessor whose distance does not fit has long been dropped.
        let entry = self.entry(index);
        entry.previous.and_then(|previous| u32::try_from(entry.number - previous).ok()).unwrap_or(0)
    }
}

impl Paging {
    pub fn for_view(&self) -> Paging {
        Paging {
            saved: self.saved.clone(),
            recent_blocks: self.recent_blocks.clone(),
            spill_file: None,
            read_cache: OnceLock::new(),
            read_cache_bytes: 0.into(),
            ..*self
        }
    }

    /// Returns `None` unless the checkpoint has all entries of the block.
    fn locate(&self, block: &Block) -> Option<(&dyn LeafReader, LeafRequest)> {
        let SavedBlocks { reader, blocks, .. } = self.saved.as_ref()?;
        let position = blocks.binary_search_by_key(&block.first, |(first, _)| *first).ok()?;
        let (_, request) = blocks[position];
        (request.leaf_ref.records as usize == block.ends.len()).then_some((&**reader, request))
    }

    /// Reads an evicted block. See `LeafRequest::read`.
    pub fn read<A: PageAccess>(&self, block: &Block, access: A) -> Result<Block, A::Error> {
        access.on_blocking_read(block.stored_len());

        let bytes = match block.read_spilled() {
            Some(bytes) => bytes,
            None => self.read_saved(block, access)?,
        };
        Ok(Block { first: block.first, ends: block.ends.clone(), bytes, ..Block::default() })
    }

    /// Reads the entries of an evicted block from the checkpoint.
    fn read_saved<A: PageAccess>(&self, block: &Block, access: A) -> Result<Vec<u8>, A::Error> {
        let (reader, request) = self.locate(block).expect("an evicted block is in the checkpoint");

        if block.is_lost() {
            return Err(access.on_error(ReadError::Lost(None), || {
                reader.on_fatal_damage(&CorruptionError::Checksum { offset: request.offset() });
                panic!("a command needs the lost history block at {}", block.first);
            }));
        }

        let mut stored = request.read(reader, access)?;
        Ok(stored.split_off(block.ends.as_flattened().len()))
    }

    /// Returns the block with its entries.
    #[inline]
    pub fn load<'a, A: PageAccess>(
        &'a self,
        block: &'a Block,
        access: A,
    ) -> Result<&'a Block, A::Error> {
        if block.is_evicted() { self.load_evicted(block, access) } else { Ok(block) }
    }

    #[cold]
    fn load_evicted<A: PageAccess>(&self, block: &Block, access: A) -> Result<&Block, A::Error> {
        self.cache(block, access).inspect_err(|_| {
            // A failed read ends the turn, so that the repair can proceed.
            self.read_cache_bytes.fetch_add(READ_CACHE_BYTES_MAX, Ordering::Relaxed);
        })
    }

    fn cache<A: PageAccess>(&self, block: &Block, access: A) -> Result<&Block, A::Error> {
        let read_cache = self.read_cache.get_or_init(Box::default);
        if let Some(block) = read_cache.get(&block.first) {
            return Ok(block);
        }
        access.on_cache_growth(read_cache.len() * super::BLOCK_BYTES)?;
        self.read_cache_bytes.fetch_add(block.stored_len(), Ordering::Relaxed);

        let recent_blocks = self.recent_blocks.as_ref().expect("a block is evicted");
        let lock = || recent_blocks.lock().expect("no holder of this lock can panic");
        let recent_block = lock().extract_if(.., |other| other.first == block.first).next();
        let block = recent_block.map_or_else(|| self.read(block, access).map(Arc::new), Ok)?;

        let mut recent_blocks = lock();
        recent_blocks.insert(0, block.clone());
        recent_blocks.truncate(RECENT_BLOCKS_MAX);
        Ok(read_cache.insert(block.first, block))
    }

    fn clear_read_cache(&mut self) {
        self.read_cache.take();
        *self.read_cache_bytes.get_mut() = 0;
    }

    pub fn on_dropped(&mut self, block: &Block) {
        if block.is_evicted() {
            self.evicted_count -= 1;
            self.evicted_bytes -= block.entry_bytes() as u64;
            self.clear_read_cache();
        }
    }
}

impl History {
    /// Sets the checkpoint from which evicted blocks are read.
    pub fn attach(&mut self, saved: SavedBlocks) {
        self.paging.saved = Some(saved);
        self.paging.spill_file = None;

        for block in &mut self.blocks {
            if block.spilled().is_some() && self.paging.locate(block).is_some() {
                Block::summary_mut(block).spilled = None;
            }
        }
    }

    pub fn evicted_bytes(&self) -> u64 {
        self.paging.evicted_bytes
    }

    pub fn resident_bytes(&self) -> u64 {
        self.bytes - self.paging.evicted_bytes
    }

    /// Evicts the oldest resident block. Returns false if it is the last block, or if the
    /// checkpoint does not have it.
    pub fn evict(&mut self) -> bool {
        let block = self.blocks.get(self.paging.evicted_count);
        let is_saved = block.is_some_and(|block| self.paging.locate(block).is_some());
        is_saved && self.evict_oldest()
    }

    /// Like `evict`, but first writes the block to a temporary file if no checkpoint has it.
    pub fn spill(
        &mut self,
        create_file: impl FnOnce() -> Option<Arc<dyn TempFile>>,
    ) -> Result<bool, SpillBlocked> {
        let position = self.paging.evicted_count;
        if position + 1 >= self.blocks.len() || self.evict() {
            return Ok(self.paging.evicted_count > position);
        }

        let open_file = self.paging.spill_file.as_ref().and_then(Weak::upgrade);
        let Some(file) = open_file.or_else(create_file) else { return Ok(false) };
        self.paging.spill_file = Some(Arc::downgrade(&file));

        let bytes = &self.blocks[position].bytes;
        // `attach` drops all blocks at once, and closing the file is faster than freeing each.
        let region = Region::append(&file, bytes, false)?;
        let spilled = SpilledBytes::new(region, 0, bytes, FirstKey::InMemory(Box::default()));

        self.evict_oldest();
        Block::summary_mut(&mut self.blocks[position]).spilled = Some(Arc::new(spilled));
        Ok(true)
    }

    /// Whether a block is in a temporary file.
    pub fn has_spilled(&self) -> bool {
        self.paging
            .evicted_count
            .checked_sub(1)
            .is_some_and(|position| self.blocks[position].spilled().is_some())
    }

    /// Like `evict`, for a caller that knows that the block is on disk.
    pub(crate) fn evict_oldest(&mut self) -> bool {
        if self.paging.evicted_count + 1 >= self.blocks.len() {
            return false;
        }

        let block = &mut self.blocks[self.paging.evicted_count];
        self.paging.recent_blocks.get_or_insert_default();
        self.paging.evicted_count += 1;
        self.paging.evicted_bytes += block.entry_bytes() as u64;
        if !block.is_unique() {
            self.superseded_bytes += block.bytes.capacity() as u64;
        }

        let distances = (0..block.ends.len()).map(|index| block.distance_to_predecessor(index));
        let summary = Some(Box::new(Summary {
            first_prefix: prefix_of(block.first_body()),
            last_prefix: prefix_of(block.last_body()),
            distances: distances.collect(),
            spilled: None,
            is_lost: false,
        }));

        let ends = block.ends.clone();
        *block =
            Block { ends, bytes: Vec::new(), lifecycle_entries: None, summary, ..**block }.into();
        true
    }

    /// The blocks that are in memory, oldest first.
    pub(crate) fn resident_blocks(&self) -> Vec<triomphe::Arc<Block>> {
        self.blocks.range(self.paging.evicted_count..).cloned().collect()
    }

    /// Evicts all blocks but the last, and returns them. The history can no longer read them.
    pub(crate) fn take_blocks(&mut self) -> Vec<triomphe::Arc<Block>> {
        let mut blocks = self.resident_blocks();
        blocks.pop();

        while self.evict_oldest() {}
        blocks
    }

    /// Like `load`, for a lost block. Evicts all earlier blocks, which must be on disk. The history
    /// has no valid digest afterwards.
    pub(crate) fn load_lost(&mut self, first: u64, entry_count: usize, entry_bytes: u32) {
        if self.is_empty() {
            self.start_at(first);
        }

        // All bytes count for the last entry, so `bytes_from` returns an upper bound.
        let mut ends = vec![[0; 4]; entry_count];
        ends[entry_count - 1] = entry_bytes.to_le_bytes();

        let lower_bound = self.blocks.back().map_or(&[][..], |block| block.last_body());
        let summary = Some(Box::new(Summary {
            first_prefix: prefix_of(lower_bound),
            last_prefix: prefix_of(lower_bound),
            distances: vec![0; entry_count],
            spilled: None,
            is_lost: true,
        }));
        self.blocks.push_back(Block { first, ends, summary, ..Block::default() }.into());

        self.end += entry_count as u64;
        self.bytes += u64::from(entry_bytes);
        (first..self.end).for_each(|number| self.links.push(number, 0));

        while self.evict_oldest() {}
        self.paging.recent_blocks.get_or_insert_default();
        self.paging.evicted_count += 1;
        self.paging.evicted_bytes += u64::from(entry_bytes);
        self.paging.last_lost_block = Some(first);
    }

    /// Sets the highest prefix that an entry of a lost block can have. Call this after a load,
    /// before `partition_point`.
    pub fn bound_lost_blocks(&mut self, prefix: [u8; 8]) {
        for block in self.blocks.iter_mut().filter(|block| block.is_lost()) {
            Block::summary_mut(block).last_prefix = prefix.into();
        }
    }

    /// The number of the first entry of the newest lost block.
    pub fn last_lost_block(&self) -> Option<u64> {
        self.paging.last_lost_block
    }

    /// Removes all entries. The next entry keeps its number.
    pub fn clear(&mut self) {
        *self = History {
            end: self.end,
            superseded_bytes: self.superseded_bytes,
            ..History::default()
        };
    }

    /// The place on disk of the evicted block that holds entry `number`.
    pub(crate) fn locate_evicted(&self, number: u64) -> Option<LeafRequest> {
        let block = self.block_of(number).filter(|block| block.is_evicted())?;
        let (_, request) = self.paging.locate(block)?;
        Some(request)
    }

    fn block_of(&self, number: u64) -> Option<&Block> {
        Some(&self.blocks[self.block_index(number)?])
    }

    pub(crate) fn resident_block(&self, number: u64) -> Option<&Block> {
        self.block_of(number).filter(|block| !block.is_evicted())
    }

    pub(super) fn predecessor(&self, number: u64) -> Option<u64> {
        let block = self.block_of(number)?;
        let distance = block.distance_to_predecessor((number - block.first) as usize);
        (distance > 0).then(|| number - u64::from(distance))
    }

    /// The first eight bytes of the newest evicted entry's body.
    pub fn last_evicted_prefix(&self) -> Option<&[u8]> {
        Some(self.blocks[self.paging.evicted_count.checked_sub(1)?].last_body())
    }

    /// If entry `number` is evicted, returns the number of entries from there to the end of its
    /// block.
    pub fn evicted_run_len(&self, number: u64) -> Option<usize> {
        self.block_of(number)
            .filter(|block| block.is_evicted())
            .map(|block| (block.end() - number) as usize)
    }

    /// Loads entry `number` into the read cache if it is evicted. Returns false while its block is
    /// being repaired.
    #[must_use]
    pub fn cache_entry(&self, number: u64, meter: &Meter) -> bool {
        self.block_of(number).is_none_or(|block| {
            !block.is_evicted()
                || self.paging.cache(block, Fallible::retry(meter)).err()
                    != Some(ReadError::Repairing)
        })
    }

    /// See `Table::should_pause`.
    #[inline]
    pub fn should_pause(&self) -> bool {
        self.paging.read_cache_bytes.load(Ordering::Relaxed) >= READ_CACHE_BYTES_MAX
    }

    /// See `Table::trim_read_cache`.
    #[inline]
    pub fn trim_read_cache(&mut self) -> bool {
        let is_full = self.should_pause();
        if is_full {
            self.paging.clear_read_cache();
        }
        is_full
    }
}
