//! The history of a table: earlier versions of its records, in the order in which they were
//! superseded.
//!
//! Entries are appended, read by a stable number, and dropped from the front. An entry may have a
//! *predecessor*, such as the previous change of the same key. The `links` module supports walking
//! the resulting chains in both directions, with skip pointers. The links are derived data, so
//! snapshots omit them.
//!
//! Entries are stored back to back in reference-counted blocks. `freeze` copies a pointer to each
//! block, and the first append afterwards copies the last block. The sizes of the entries alone
//! determine where a block ends, and only whole blocks are dropped. All replicas therefore have the
//! same blocks, and the digest is a sum over blocks. The oldest blocks may be on disk only
//! (`paging`), so each read takes an [`Access`](crate::access::Access).

mod links;
mod paging;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use links::Links;
pub use paging::SavedBlocks;
use paging::{Paging, Summary};
use quorate_base::checksum::{hash64, hash128_seeded};
use quorate_base::meter::{Meter, Rate};
use quorate_base::work::RECORD_COST;
use triomphe::Arc;

use crate::access::{AlwaysOk, Cursor, PageAccess, REQUIRED, cursor_from_fn};
use crate::table::{OutOfOrder, prefetch_lines};
use crate::varint;

/// A block is full once it reaches this size. A history of 4 GiB then has eight thousand blocks, so
/// `freeze` takes less than a millisecond.
const BLOCK_BYTES: usize = 512 << 10;
/// The bytes to reserve for a block. The margin is for its last entry, which may end beyond
/// `BLOCK_BYTES`.
const BLOCK_CAPACITY: usize = BLOCK_BYTES + (4 << 10);

#[derive(Default)]
pub struct History {
    /// Oldest first. No block is empty, and all except the last are full.
    blocks: VecDeque<Arc<Block>>,
    /// The number of the next entry.
    end: u64,
    bytes: u64,
    /// The sum of the digests of the full blocks.
    sealed_digest: u128,
    links: Links,
    /// Whether this history is a read-only view. A view without `view_links` must read its entries
    /// one by one in `walk_back`.
    is_view: bool,
    view_links: Option<Arc<Links>>,
    /// The memory of a dropped block, for reuse.
    spare_block: Option<Block>,
    superseded_bytes: u64,
    paging: Paging,
}

/// A point-in-time view of a history, for a single sequential scan.
pub struct FrozenHistory {
    /// The blocks that have yet to be read, oldest first.
    pub(crate) blocks: VecDeque<Arc<Block>>,
    /// The entry count and the digest of the whole history.
    pub(crate) count: u64,
    pub(crate) digest: u128,
    paging: Paging,
}

/// Yields the blocks for `History::load`, and keeps no reference to a block that it has returned.
impl Iterator for FrozenHistory {
    type Item = Arc<Block>;

    fn next(&mut self) -> Option<Arc<Block>> {
        self.try_next(REQUIRED).always_ok()
    }
}

impl FrozenHistory {
    /// Like `next`. After an error, the next call tries the same block again.
    pub(crate) fn try_next<A: PageAccess>(
        &mut self,
        access: A,
    ) -> Result<Option<Arc<Block>>, A::Error> {
        if let Some(block) = self.blocks.front_mut().filter(|block| block.is_evicted()) {
            *block = Arc::new(self.paging.read(block, access)?);
        }
        Ok(self.blocks.pop_front())
    }
}

/// A run of consecutive entries. Histories are stored in blocks, both in memory and in snapshots.
#[derive(Clone, Default)]
pub struct Block {
    /// The number of the block's first entry.
    pub first: u64,
    /// The end offset of each entry in `bytes`, as a little-endian `u32`.
    pub ends: Vec<[u8; 4]>,
    /// The encoded entries. Each is a `varint` distance to its predecessor (0 for none), followed
    /// by its body.
    pub bytes: Vec<u8>,
    /// The block's contribution to the digest, once it is full.
    digest: u128,
    /// Set if the block is known to contain no deletion, so it can be dropped without reading its
    /// entries.
    has_no_deletes: bool,
    /// The positions in this block of the entries that create or delete a key. `None` for a block
    /// that was loaded from disk.
    lifecycle_entries: Option<Vec<u32>>,
    /// Set if the block is evicted. `bytes` is empty then.
    summary: Option<Box<Summary>>,
}

/// An entry's effect on its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Created,
    /// The key existed before, and still does.
    Updated,
    Deleted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub number: u64,
    /// The number of the predecessor, which may already have been dropped.
    pub previous: Option<u64>,
    pub body: &'a [u8],
    /// The encoded size of the entry in bytes.
    pub bytes: usize,
}

impl Block {
    /// The size of the stored form, which is `ends` followed by `bytes`.
    pub(crate) fn stored_len(&self) -> usize {
        self.ends.as_flattened().len() + self.entry_bytes()
    }

    /// Replaces the content of `out` with the stored form.
    pub(crate) fn store(&self, out: &mut Vec<u8>) {
        let spilled_bytes = self.read_spilled();
        assert!(
            spilled_bytes.is_some() || !self.is_evicted(),
            "the history block at {} is neither in memory nor in the checkpoint",
            self.first
        );

        out.clear();
        out.extend_from_slice(self.ends.as_flattened());
        out.extend_from_slice(spilled_bytes.as_ref().unwrap_or(&self.bytes));
    }

    pub(crate) fn entry_bytes(&self) -> usize {
        self.start(self.ends.len())
    }

    fn is_full(&self) -> bool {
        self.bytes.len() >= BLOCK_BYTES || self.is_evicted()
    }

    /// Keeps a large last entry from doubling the memory of the block.
    #[inline]
    fn reserve(&mut self, entry_bytes: usize) {
        if self.bytes.len() + entry_bytes >= BLOCK_BYTES {
            self.bytes.reserve_exact(entry_bytes);
        }
    }

    fn end(&self) -> u64 {
        self.first + self.ends.len() as u64
    }

    /// The byte offset of the entry at `index`.
    fn start(&self, index: usize) -> usize {
        if index == 0 { 0 } else { u32::from_le_bytes(self.ends[index - 1]) as usize }
    }

    fn raw_entry(&self, index: usize) -> &[u8] {
        &self.bytes[self.start(index)..u32::from_le_bytes(self.ends[index]) as usize]
    }

    fn entry(&self, index: usize) -> Entry<'_> {
        let number = self.first + index as u64;
        let mut body = self.raw_entry(index);
        let bytes = body.len();
        let distance = varint::decode(&mut body).unwrap_or_default();
        Entry {
            number,
            previous: number.checked_sub(distance).filter(|_| distance > 0),
            body,
            bytes,
        }
    }

    /// A hash of the entries and their numbers.
    fn hash(&self) -> u128 {
        hash128_seeded(&self.bytes, self.first ^ hash64(self.ends.as_flattened()))
    }

    /// Computes and caches the digest of a full block, which is immutable from now on.
    fn seal(&mut self) -> u128 {
        self.digest = self.hash();
        self.digest
    }

    fn clear(&mut self, first: u64) {
        self.first = first;
        self.has_no_deletes = true;
        self.lifecycle_entries.get_or_insert_default().clear();
        self.summary = None;
        self.ends.clear();
        self.bytes.clear();
    }
}

impl History {
    /// The number of the oldest retained entry, or `end()` if the history is empty.
    pub fn first(&self) -> u64 {
        self.blocks.front().map_or(self.end, |block| block.first)
    }

    pub fn end(&self) -> u64 {
        self.end
    }

    /// The number of entries.
    pub fn len(&self) -> u64 {
        self.end - self.first()
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// The total size of all entries.
    pub fn size_bytes(&self) -> u64 {
        self.bytes
    }

    /// The memory that a view takes for its list of blocks.
    pub fn view_bytes(&self) -> usize {
        self.blocks.len() * size_of::<Arc<Block>>()
    }

    /// The total size in bytes of entry `number` and all later entries.
    pub fn bytes_from(&self, number: u64) -> u64 {
        let block_bytes = |block: &Arc<Block>| {
            let skipped_count =
                number.saturating_sub(block.first).min(block.ends.len() as u64) as usize;
            (block.entry_bytes() - block.start(skipped_count)) as u64
        };
        self.blocks.iter().rev().take_while(|block| block.end() > number).map(block_bytes).sum()
    }

    /// The total bytes of the blocks that were copied or dropped while a view shared them. See
    /// `Table::superseded_bytes`.
    pub fn superseded_bytes(&self) -> u64 {
        self.superseded_bytes
    }

    /// A hash of the entries and their numbers.
    pub fn digest(&self) -> u128 {
        match self.blocks.back() {
            Some(last_block) if !last_block.is_full() => {
                self.sealed_digest.wrapping_add(last_block.hash())
            }
            _ => self.sealed_digest,
        }
    }

    /// Sets the number of the next entry. The history must be empty.
    pub fn start_at(&mut self, number: u64) {
        assert!(self.is_empty(), "a history with entries cannot be renumbered");
        self.end = number;
        self.links = Links::default();
    }

    /// Appends an entry whose body is the concatenation of `parts`. `previous` is the number of its
    /// predecessor, if any. Returns its encoded size.
    #[inline]
    pub fn push(
        &mut self,
        previous: Option<u64>,
        kind: ChangeKind,
        parts: &[&[u8]],
        meter: &Meter,
    ) -> usize {
        meter.count_change(parts.iter().map(|part| part.len()).sum());
        self.raw_push(previous, kind, parts)
    }

    pub(crate) fn raw_push(
        &mut self,
        previous: Option<u64>,
        kind: ChangeKind,
        parts: &[&[u8]],
    ) -> usize {
        let distance = previous.map_or(0, |number| self.end - number);
        if self.blocks.back().is_none_or(|block| block.is_full()) {
            self.open_block();
        }

        let block = self.blocks.back_mut().expect("just opened");
        if Arc::strong_count(block) > 1 {
            self.superseded_bytes += block.bytes.capacity() as u64;
        }
        let block = Arc::make_mut(block);

        block.has_no_deletes &= kind != ChangeKind::Deleted;
        if kind != ChangeKind::Updated
            && let Some(lifecycle_entries) = &mut block.lifecycle_entries
        {
            lifecycle_entries.push(block.ends.len() as u32);
        }

        let old_len = block.bytes.len();
        // Prefetch the memory that later entries will be written to. A new block is not in the CPU
        // cache.
        prefetch_lines(block.bytes.as_ptr().wrapping_add(old_len + 1024), 3);
        prefetch_lines(block.ends.as_ptr().wrapping_add(block.ends.len() + 32).cast(), 1);
        varint::encode(distance, &mut block.bytes);
        block.reserve(parts.iter().map(|part| part.len()).sum());
        parts.iter().for_each(|part| block.bytes.extend_from_slice(part));
        let new_len = block.bytes.len();
        block.ends.push((new_len as u32).to_le_bytes());

        if block.is_full() {
            self.sealed_digest = self.sealed_digest.wrapping_add(block.seal());
        }

        self.bytes += (new_len - old_len) as u64;
        self.links.push(self.end, distance);
        self.end += 1;
        new_len - old_len
    }

    /// Validates and appends a stored block. The arguments are the fields of [`Block`].
    pub fn load(&mut self, first: u64, ends: &[[u8; 4]], bytes: &[u8]) -> Result<(), OutOfOrder> {
        let error = OutOfOrder { index: self.len() };
        if self.is_empty() {
            self.start_at(first);
        }

        // Blocks must end where appending would have ended them: otherwise replicas would drop
        // different blocks.
        if first != self.end
            || ends.is_empty()
            || self.blocks.back().is_some_and(|block| !block.is_full())
        {
            return Err(error);
        }

        let mut start = 0;
        for (number, end) in (first..).zip(ends) {
            let end = u32::from_le_bytes(*end) as usize;
            let mut raw_entry =
                bytes.get(start..end).filter(|_| start < BLOCK_BYTES).ok_or(error)?;
            let distance = varint::decode(&mut raw_entry).ok_or(error)?;
            if distance > number {
                return Err(error);
            }

            self.links.push(number, distance);
            start = end;
        }
        if start != bytes.len() {
            return Err(error);
        }

        let mut block =
            Block { first, ends: ends.to_vec(), bytes: bytes.to_vec(), ..Block::default() };
        if block.is_full() {
            self.sealed_digest = self.sealed_digest.wrapping_add(block.seal());
        }

        self.bytes += bytes.len() as u64;
        self.end = block.end();
        self.blocks.push_back(Arc::new(block));
        Ok(())
    }

    fn open_block(&mut self) {
        let mut block = self.spare_block.take().unwrap_or_default();
        block.clear(self.end);
        if !self.blocks.is_empty() {
            // Reserve memory only for later blocks. The first block grows on demand, because the
            // history may stay short.
            block.bytes.reserve(BLOCK_CAPACITY);
        }
        self.blocks.push_back(Arc::new(block));
    }

    /// Drops the full blocks in which all entry numbers are less than `below`.
    pub fn truncate_front(&mut self, below: u64) {
        let is_obsolete =
            |block: &Arc<Block>| block.is_full() && block.end() <= below && !block.is_lost();
        while self.blocks.front().is_some_and(is_obsolete)
            && let Some(block) = self.blocks.pop_front()
        {
            self.sealed_digest = self.sealed_digest.wrapping_sub(block.digest);
            self.bytes -= block.entry_bytes() as u64;
            self.paging.on_dropped(&block);
            if Arc::strong_count(&block) > 1 {
                self.superseded_bytes += block.bytes.capacity() as u64;
            }

            // Keep the block's memory for reuse if it has the usual size and no frozen view shares
            // it.
            self.spare_block = Arc::try_unwrap(block)
                .ok()
                .filter(|block| block.bytes.capacity() <= 2 * BLOCK_CAPACITY);
            self.links.truncate_front(self.first());
        }
    }

    fn block_index(&self, number: u64) -> Option<usize> {
        let first = self.blocks.front()?;
        let last = self.blocks.back()?;
        if number < first.first || number >= self.end {
            return None;
        }

        // Check both ends first: compaction reads the oldest entries, and most other reads need the
        // newest.
        if number < first.end() {
            return Some(0);
        }
        if number >= last.first {
            return Some(self.blocks.len() - 1);
        }
        Some(self.blocks.partition_point(|block| block.first <= number) - 1)
    }

    pub fn entry<A: PageAccess>(
        &self,
        number: u64,
        access: A,
    ) -> Result<Option<Entry<'_>>, A::Error> {
        let Some(index) = self.block_index(number) else { return Ok(None) };
        let block = self.paging.load(&self.blocks[index], access)?;
        let entry = block.entry((number - block.first) as usize);
        access.on_record(entry.body.len())?;
        Ok(Some(entry))
    }

    /// A cursor over entry `number` and all later entries.
    pub fn entries_from<A: PageAccess>(
        &self,
        number: u64,
        access: A,
    ) -> impl Cursor<Item = Entry<'_>, Error = A::Error> {
        self.select_entries(number, access, |block, first_position| {
            first_position..block.ends.len()
        })
    }

    /// A cursor over the entries that create or delete a key, starting at entry `number`. Blocks
    /// that were loaded from disk do not record which entries these are, so all their entries are
    /// returned. The footprint of this cursor therefore differs between members.
    pub fn lifecycle_entries<A: PageAccess>(
        &self,
        number: u64,
        access: A,
    ) -> impl Cursor<Item = Entry<'_>, Error = A::Error> {
        self.select_entries(number, access, |block, first_position| {
            let (listed, unlisted) = match &block.lifecycle_entries {
                Some(positions) => (&positions[..], 0..0),
                None => (&[][..], first_position..block.ends.len()),
            };

            let skipped_count = listed.partition_point(|&index| (index as usize) < first_position);
            listed[skipped_count..].iter().map(|&index| index as usize).chain(unlisted)
        })
    }

    /// A cursor over some of the entries from `number` on. `select` receives each block with the
    /// position of the first such entry in it, and returns the positions to visit.
    fn select_entries<'a, A: PageAccess, P: Iterator<Item = usize>>(
        &'a self,
        number: u64,
        access: A,
        select: impl Fn(&'a Block, usize) -> P,
    ) -> impl Cursor<Item = Entry<'a>, Error = A::Error> {
        let mut next_index =
            self.block_index(number.max(self.first())).unwrap_or(self.blocks.len());
        let mut current = None::<(&Block, std::iter::Peekable<P>)>;

        cursor_from_fn(move || {
            loop {
                if let Some((block, positions)) = &mut current
                    && let Some(&position) = positions.peek()
                {
                    let entry = block.entry(position);
                    access.on_record(entry.body.len())?;
                    positions.next();
                    return Ok(Some(entry));
                }

                let Some(block) = self.blocks.get(next_index) else { return Ok(None) };
                access.on_work(RECORD_COST)?;
                let block = self.paging.load(block, access)?;
                let positions = select(block, number.saturating_sub(block.first) as usize);
                current = Some((block, positions.peekable()));
                next_index += 1;
            }
        })
    }

    /// Binary-searches for the number of the first entry for which `is_before` returns false. That
    /// function may read only the first eight bytes of a body.
    pub fn partition_point<A: PageAccess>(
        &self,
        access: A,
        is_before: impl Fn(&[u8]) -> bool,
    ) -> Result<u64, A::Error> {
        access.on_work(RECORD_COST)?;

        let block_count = self.blocks.partition_point(|block| is_before(block.first_body()));
        let Some(block) = block_count.checked_sub(1).map(|index| &self.blocks[index]) else {
            return Ok(self.first());
        };
        if is_before(block.last_body()) {
            return Ok(block.end());
        }

        let mut low = 0;
        let mut high = block.ends.len();
        let block = self.paging.load(block, access)?;
        while low < high {
            let middle = low.midpoint(high);
            if is_before(block.entry(middle).body) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(block.first + low as u64)
    }

    /// Returns the count and total size of up to `max_entries` entries, starting at `number` and
    /// ending within its block. Compaction uses this to skip entries without reading them. Returns
    /// `None` if the block may contain a deletion, or if `can_drop` returns false for the first
    /// eight bytes of the block's last entry.
    pub fn skip_entries(
        &self,
        number: u64,
        max_entries: u64,
        can_drop: impl Fn(&[u8]) -> bool,
    ) -> Option<(u64, u64)> {
        let block = &self.blocks[self.block_index(number)?];
        if !block.has_no_deletes || !can_drop(block.last_body()) {
            return None;
        }

        let index = (number - block.first) as usize;
        let end = block.ends.len().min(index + max_entries as usize);
        Some(((end - index) as u64, (block.start(end) - block.start(index)) as u64))
    }

    /// The number of the entry whose predecessor is entry `number`, if there is one. If a lost
    /// block may hold that entry, returns an entry of that block, so that the caller's read fails.
    pub fn successor(&self, number: u64) -> Option<u64> {
        let links = self.view_links.as_deref().unwrap_or(&self.links);
        links.successor(number).or(self.last_lost_block().filter(|first| *first > number))
    }

    /// Follows the predecessors of entry `number`, and returns the lowest entry number reached that
    /// is not less than `limit`. Charges each link that it follows. Passing n
    /// predecessors takes about 3 log2 n steps, plus up to `links::UNLINKED_MAX` steps for the
    /// newest entries, which have no skip pointers yet.
    pub fn walk_back(&self, number: u64, limit: u64, meter: &Meter) -> u64 {
        let mut steps = 0;
        let oldest = self.raw_walk_back(number, limit, &mut steps);
        meter.charge_each(Rate::ITEM, steps);
        oldest
    }

    pub(crate) fn raw_walk_back(&self, number: u64, limit: u64, steps: &mut usize) -> u64 {
        if let Some(links) = self.view_links.as_deref().or((!self.is_view).then_some(&self.links)) {
            return links.walk_back(number, limit, steps);
        }

        let mut current = number;
        while let Some(older) = self.predecessor(current).filter(|older| *older >= limit) {
            current = older;
            *steps += 1;
        }
        current
    }

    /// Like `view`, with a copy of the links for the entries from `partition_point(is_before)` on.
    /// The view must not be used for earlier entries.
    pub fn view_with_links(&self, is_before: impl Fn(&[u8]) -> bool) -> History {
        let block_count = self.blocks.partition_point(|block| is_before(block.first_body()));
        let block_index = block_count.saturating_sub(1);
        let first = self.blocks.get(block_index).map_or(self.end, |block| block.first);
        History { view_links: Some(Arc::new(self.links.copy_from(first))), ..self.view() }
    }

    /// Returns a read-only view. It does not copy the links, so it does not support `successor`.
    pub fn view(&self) -> History {
        let History { end, bytes, sealed_digest, .. } = *self;
        History {
            blocks: self.blocks.clone(),
            end,
            bytes,
            sealed_digest,
            is_view: true,
            view_links: self.view_links.clone(),
            paging: self.paging.for_view(),
            ..History::default()
        }
    }

    /// Returns a frozen view for a single sequential scan.
    pub fn freeze(&self) -> FrozenHistory {
        FrozenHistory {
            blocks: self.blocks.clone(),
            count: self.len(),
            digest: self.digest(),
            paging: self.paging.for_view(),
        }
    }
}
