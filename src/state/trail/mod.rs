//! The history of a table: earlier versions of its records, in the order in which they were superseded.
//!
//! Entries are appended, read by number and dropped from the front; a number never changes. An entry may *follow* an earlier
//! one, as each change of a key follows the previous one. `links` allows walking the resulting chains in both directions, and
//! skipping along them. It is derived data, so snapshots do not contain it.
//!
//! Entries are stored back to back in reference-counted blocks. `freeze` copies a pointer to each block, and the first append
//! afterwards copies the last block. The end of a block is determined by its entries, and only whole blocks are dropped. So
//! all replicas have the same blocks, and the digest is a sum over blocks.

mod frozen;
mod links;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

pub use frozen::FrozenTrail;
use links::Links;
use quorate_base::sum::{hash64, hash128_seeded};

use crate::table::OutOfOrder;
use crate::table::fetch_lines;
use crate::varint;

/// A block is full with the entry that reaches this size. 4 GiB are eight thousand blocks, which take less than a millisecond
/// to freeze.
const BLOCK_BYTES: usize = 512 << 10;
/// The capacity reserved for a block.
const BLOCK_ROOM: usize = BLOCK_BYTES + (4 << 10);

#[derive(Default)]
pub struct Trail {
    /// In order. All but the last one are full; none is empty.
    blocks: VecDeque<Arc<Block>>,
    /// The number of the next entry.
    end: u64,
    bytes: u64,
    /// The digest of the full blocks.
    sum: u128,
    links: Links,
    /// A view has no links, so its chains are walked step by step.
    is_view: bool,
    /// The memory of a dropped block, for reuse.
    spare: Option<Block>,
    superseded: u64,
}

/// Adjacent entries: the unit in which a trail is stored, in memory and in snapshots.
#[derive(Clone, Default)]
pub struct Block {
    /// The number of its first entry.
    pub first: u64,
    /// The end of each entry, u32 LE.
    pub ends: Vec<[u8; 4]>,
    /// For each entry: the distance to the one that it follows (a `varint`; 0: none) | its body.
    pub bytes: Vec<u8>,
    /// The block's contribution to the digest, once it is full.
    sum: u128,
    /// No key was deleted in it, so the block can be dropped without reading its entries.
    is_plain: bool,
    /// Places of the entries at which keys were created or deleted. `None`: unknown, because the block was loaded.
    turns: Option<Vec<u32>>,
}

/// An entry's effect on its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    Came,
    /// The key existed before, and still does.
    Stays,
    Went,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub number: u64,
    /// The entry that it follows, which may have been dropped.
    pub follows: Option<u64>,
    pub body: &'a [u8],
    /// Its size in the trail.
    pub bytes: usize,
}

impl Block {
    fn is_full(&self) -> bool {
        self.bytes.len() >= BLOCK_BYTES
    }

    fn end(&self) -> u64 {
        self.first + self.ends.len() as u64
    }

    /// The offset of the entry at a place.
    fn start(&self, at: usize) -> usize {
        if at == 0 { 0 } else { u32::from_le_bytes(self.ends[at - 1]) as usize }
    }

    fn stored(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..u32::from_le_bytes(self.ends[at]) as usize]
    }

    fn entry(&self, at: usize) -> Entry<'_> {
        let (number, mut body) = (self.first + at as u64, self.stored(at));
        let bytes = body.len();
        let back = varint::take(&mut body).unwrap_or_default();
        Entry { number, follows: number.checked_sub(back).filter(|_| back > 0), body, bytes }
    }

    /// A hash of the entries and their numbers.
    fn content(&self) -> u128 {
        hash128_seeded(&self.bytes, self.first ^ hash64(self.ends.as_flattened()))
    }

    /// The block is full, and will not change any more: computes its part of the digest.
    fn shut(&mut self) -> u128 {
        self.sum = self.content();
        self.sum
    }

    fn clear(&mut self, first: u64) {
        (self.first, self.is_plain) = (first, true);
        self.turns.get_or_insert_default().clear();
        self.ends.clear();
        self.bytes.clear();
    }
}

impl Trail {
    /// The number of the first entry that is left, or of the next one if there is none.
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

    /// Bytes of all entries.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Bytes of the entries from `number` on.
    pub fn bytes_from(&self, number: u64) -> u64 {
        let of = |block: &Arc<Block>| {
            let before = number.saturating_sub(block.first).min(block.ends.len() as u64) as usize;
            (block.bytes.len() - block.start(before)) as u64
        };
        self.blocks.iter().map(of).sum()
    }

    /// See `Table::superseded`.
    pub fn superseded(&self) -> u64 {
        self.superseded
    }

    /// Equal for trails with equal entries and numbers.
    pub fn digest(&self) -> u128 {
        match self.blocks.back() {
            Some(open) if !open.is_full() => self.sum.wrapping_add(open.content()),
            _ => self.sum,
        }
    }

    /// Sets the number of the next entry; the trail must be empty.
    pub fn start_at(&mut self, number: u64) {
        assert!(self.is_empty(), "entries have their numbers");
        self.end = number;
        self.links = Links::default();
    }

    /// Appends an entry, whose body consists of `parts`. Returns the bytes that it takes.
    pub fn push(&mut self, follows: Option<u64>, turn: Turn, parts: &[&[u8]]) -> usize {
        let back = follows.map_or(0, |other| self.end - other);
        self.append(back, turn, |bytes| {
            varint::write(back, bytes);
            parts.iter().for_each(|part| bytes.extend_from_slice(part));
        })
    }

    /// Appends the next block of a frozen trail: the number of its first entry, the ends of its entries, and their bytes.
    pub fn load(&mut self, first: u64, ends: &[[u8; 4]], bytes: &[u8]) -> Result<(), OutOfOrder> {
        let refused = OutOfOrder { at: self.len() };
        if self.is_empty() {
            self.start_at(first);
        }
        // Blocks must end where appending would have ended them: otherwise replicas would drop different blocks.
        if first != self.end || ends.is_empty() || self.blocks.back().is_some_and(|block| !block.is_full()) {
            return Err(refused);
        }
        let mut start = 0;
        for (number, end) in (first..).zip(ends) {
            let end = u32::from_le_bytes(*end) as usize;
            let mut stored = bytes.get(start..end).filter(|_| start < BLOCK_BYTES).ok_or(refused)?;
            let back = varint::take(&mut stored).filter(|back| *back <= number).ok_or(refused)?;
            self.links.push(number, back);
            start = end;
        }
        if start != bytes.len() {
            return Err(refused);
        }
        let mut block = Block { first, ends: ends.to_vec(), bytes: bytes.to_vec(), ..Block::default() };
        if block.is_full() {
            self.sum = self.sum.wrapping_add(block.shut());
        }
        self.bytes += bytes.len() as u64;
        self.end = block.end();
        self.blocks.push_back(Arc::new(block));
        Ok(())
    }

    fn append(&mut self, back: u64, turn: Turn, write: impl FnOnce(&mut Vec<u8>)) -> usize {
        if self.blocks.back().is_none_or(|block| block.is_full()) {
            self.open();
        }
        let block = self.blocks.back_mut().expect("just opened");
        if Arc::strong_count(block) > 1 {
            self.superseded += block.bytes.capacity() as u64;
        }
        let block = Arc::make_mut(block);
        block.is_plain &= turn != Turn::Went;
        if turn != Turn::Stays
            && let Some(turns) = &mut block.turns
        {
            turns.push(block.ends.len() as u32);
        }
        let before = block.bytes.len();
        // A new block is not in the cache, and the next atomic instruction would wait for each store to it.
        fetch_lines(block.bytes.as_ptr().wrapping_add(before + 1024), 3);
        write(&mut block.bytes);
        let after = block.bytes.len();
        block.ends.push((after as u32).to_le_bytes());
        if block.is_full() {
            self.sum = self.sum.wrapping_add(block.shut());
        }
        self.bytes += (after - before) as u64;
        self.links.push(self.end, back);
        self.end += 1;
        after - before
    }

    fn open(&mut self) {
        let mut block = self.spare.take().unwrap_or_default();
        block.clear(self.end);
        if !self.blocks.is_empty() {
            block.bytes.reserve(BLOCK_ROOM); // The first block grows as needed, since the history may stay short.
        }
        self.blocks.push_back(Arc::new(block));
    }

    /// Drops the full blocks whose entries are all below `below`.
    pub fn let_go(&mut self, below: u64) {
        let gone = |block: &Arc<Block>| block.is_full() && block.end() <= below;
        while self.blocks.front().is_some_and(gone)
            && let Some(block) = self.blocks.pop_front()
        {
            self.sum = self.sum.wrapping_sub(block.sum);
            self.bytes -= block.bytes.len() as u64;
            if Arc::strong_count(&block) > 1 {
                self.superseded += block.bytes.capacity() as u64;
            }
            // Keep its memory if it has the usual size and no frozen view shares it.
            self.spare = Arc::into_inner(block).filter(|block| block.bytes.capacity() <= 2 * BLOCK_ROOM);
            self.links.let_go(self.first());
        }
    }

    fn block(&self, number: u64) -> Option<usize> {
        let (first, last) = (self.blocks.front()?, self.blocks.back()?);
        if number < first.first || number >= self.end {
            return None;
        }
        // Checks both ends first: compaction reads the oldest entries, and most other reads need the newest.
        if number < first.end() {
            return Some(0);
        }
        if number >= last.first {
            return Some(self.blocks.len() - 1);
        }
        Some(self.blocks.partition_point(|block| block.first <= number) - 1)
    }

    pub fn entry(&self, number: u64) -> Option<Entry<'_>> {
        let block = &self.blocks[self.block(number)?];
        Some(block.entry((number - block.first) as usize))
    }

    /// The entries from `number` on.
    pub fn from(&self, number: u64) -> impl Iterator<Item = Entry<'_>> {
        let number = number.max(self.first());
        let at = self.block(number).unwrap_or(self.blocks.len());
        self.blocks.range(at..).flat_map(move |block| {
            let skip = number.saturating_sub(block.first) as usize;
            (skip..block.ends.len()).map(|at| block.entry(at))
        })
    }

    /// The entries from `number` on at which keys were created or deleted. Blocks loaded from a snapshot lack this information,
    /// so all their entries are returned.
    pub fn turns(&self, number: u64) -> impl Iterator<Item = Entry<'_>> {
        let number = number.max(self.first());
        let at = self.block(number).unwrap_or(self.blocks.len());
        self.blocks.range(at..).flat_map(move |block| {
            let skip = number.saturating_sub(block.first) as usize;
            let known = block.turns.as_deref().unwrap_or_default();
            let unknown = if block.turns.is_some() { 0..0 } else { skip..block.ends.len() };
            let known = &known[known.partition_point(|&at| (at as usize) < skip)..];
            known.iter().map(|&at| at as usize).chain(unknown).map(|at| block.entry(at))
        })
    }

    /// Binary search: the first entry for whose body `below` returns false, if it returns true for all entries before it.
    pub fn search(&self, below: impl Fn(&[u8]) -> bool) -> u64 {
        let blocks = self.blocks.partition_point(|block| below(block.entry(0).body));
        let Some(block) = blocks.checked_sub(1).map(|at| &self.blocks[at]) else { return self.first() };
        let (mut low, mut high) = (0, block.ends.len());
        while low < high {
            let middle = low.midpoint(high);
            if below(block.entry(middle).body) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        block.first + low as u64
    }

    /// Skips entries from `number` on within one block, `most` at most: returns their number and their bytes. `None` if a key
    /// was deleted in the block, or if `may_go` returns false for its last entry. The entries are not read, since they have
    /// long left the caches.
    pub fn pass_over(&self, number: u64, most: u64, may_go: impl Fn(&[u8]) -> bool) -> Option<(u64, u64)> {
        let block = &self.blocks[self.block(number)?];
        if !block.is_plain || !may_go(block.entry(block.ends.len() - 1).body) {
            return None;
        }
        let at = (number - block.first) as usize;
        let end = block.ends.len().min(at + most as usize);
        Some(((end - at) as u64, (block.start(end) - block.start(at)) as u64))
    }

    /// The entry that follows this one.
    pub fn next(&self, number: u64) -> Option<u64> {
        self.links.next(number)
    }

    /// Walks back along the chain from an entry at or after `limit`, to the chain's first entry that is not before `limit`.
    /// Adds the number of steps to `steps`: about twice the number of binary digits of the chain's length, plus up to
    /// `links::LATE` for its newest entries.
    pub fn back(&self, number: u64, limit: u64, steps: &mut usize) -> u64 {
        if !self.is_view {
            return self.links.back(number, limit, steps);
        }
        let mut at = number;
        while let Some(older) = self.entry(at).and_then(|entry| entry.follows).filter(|older| *older >= limit)
        {
            at = older;
            *steps += 1;
        }
        at
    }

    /// A read-only copy of the current trail. It does not know which entries follow others.
    pub fn view(&self) -> Trail {
        let Trail { blocks, end, bytes, sum, .. } = self;
        let (end, bytes, sum) = (*end, *bytes, *sum);
        Trail {
            blocks: blocks.clone(),
            end,
            bytes,
            sum,
            links: Links::default(),
            is_view: true,
            spare: None,
            superseded: 0,
        }
    }

    /// A frozen view of the current trail, to be read once.
    pub fn freeze(&self) -> FrozenTrail {
        FrozenTrail::new(self.blocks.clone(), self.len(), self.bytes, self.digest())
    }
}
