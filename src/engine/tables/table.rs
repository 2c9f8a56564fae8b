//! The ordered table that all realms use: byte keys to byte values, in reference-counted pages.
//!
//! The table is a copy-on-write B+tree. `freeze` copies one pointer, and the next write to a shared
//! page copies that page. Pages are only as large as their content (up to 4 KiB), so random
//! insertion wastes no more memory than sequential insertion.
//!
//! A table's *digest* is the sum of the 128-bit hashes of its records. It is independent of the
//! order of writes, so equal content has an equal digest.
//!
//! For checkpoints, a table tracks its changed leaves (`changes`), and its leaves may be on disk
//! only (`paging`). A realm reads such a table as a [`PagedTable`], whose reads can fail.
//! Changed leaves that do not fit into memory go to a temporary file (`spilling`).
//!
//! The methods for realms take a meter or an access, and are in `metered`. The `raw_` methods here
//! charge nothing, and serve only this crate.
//!
//! A table supports neither transactions nor iterators that survive a write.

mod changes;
mod cursor;
mod frozen;
mod image;
mod inner;
mod key;
pub mod large_values;
mod leaf;
mod leaf_requests;
mod load;
mod lost;
mod metered;
mod page;
mod page_pool;
mod paged;
mod paging;
mod prefetch;
mod spilling;
mod stale_keys;
#[cfg(test)]
mod tests;
mod unevictable;
mod unordered;

use std::ops::Bound;

pub use changes::DirtyStats;
pub(crate) use changes::{FIRST_GENERATION, KeyList};
pub use cursor::{Ascend, Descend};
pub use frozen::FrozenTable;
pub(crate) use image::{LeafDecoder, LeafImage};
use inner::{Children, Inner, Node};
pub use key::{KeyTooLong, TableKey};
use leaf::Leaf;
pub use leaf::{LeafReader, LeafRef, LeafRequest, PrefetchSet};
pub use leaf_requests::{LeafPrefetcher, ScanRange};
pub(crate) use load::InnerNodeBuilder;
pub use load::{Builder, OutOfOrder};
pub use page::Key;
pub(crate) use page::{PAGE_MAX, common_prefix_len};
use page::{PageView, Put};
use page_pool::PagePool;
pub use paged::{Paged, PagedTable};
pub(crate) use paging::SavedLeaf;
use prefetch::PathCache;
pub(crate) use prefetch::prefetch_line;
pub use prefetch::prefetch_lines;
use quorate_base::checksum::{hash64, hash128_seeded};
use quorate_base::meter::Rate;
use quorate_base::prefix_end;
use quorate_base::work::RECORD_COST;
pub(crate) use spilling::ChangedLeaf;
pub(crate) use stale_keys::StaleChunk;
use triomphe::Arc;
pub(crate) use unevictable::SHORT_KEY_BYTES;
use unevictable::long_key_bytes;
pub use unordered::UnorderedScan;

use crate::access::{AlwaysOk, Cursor, PageAccess, REQUIRED, Unmetered};

/// The longest key, in bytes. `TableKey` enforces it.
pub const KEY_MAX: usize = 32 * 1024;
/// The longest key that a table stores internally. The checkpoint index is also a table, and it
/// prefixes each key with a two-byte table id.
const STORED_KEY_MAX: usize = KEY_MAX + 2;
/// The maximum depth of the tree. Even with 32 children per node, such a tree has more records than
/// memory can hold.
const DEPTH_MAX: usize = 12;

/// The maximum number of keys for `Table::prefetch_paths`. With more keys, prefetched data would
/// leave the CPU cache before its use.
pub const PREFETCH_KEYS_MAX: usize = 16;

/// A record's key and value.
pub type KeyValue<'a> = (Key<'a>, &'a [u8]);

/// An ordered map. Its point reads cannot fail, so they are meant for tables that are never
/// evicted. Tools may use them on any table, because they read an evicted leaf as a command does.
#[derive(Default)]
pub struct Table {
    root: Node,
    count: u64,
    bytes: u64,
    /// See `unevictable::long_key_bytes`. After a checkpoint was opened, it may be too low.
    long_key_bytes: u64,
    is_evictable: bool,
    digest: u128,
    pool: PagePool,
    /// The paths found by the last `prefetch_paths`.
    path_cache: Option<Box<PathCache>>,
    summaries: Option<Box<Table>>,
}

/// A record's contribution to the digest.
#[inline]
fn record_hash(key_hash: u64, value: &[u8]) -> u128 {
    hash128_seeded(value, key_hash)
}

/// The path to a key, as the child index at each level and the slot in the leaf. `Err` holds the
/// slot at which to insert the key.
#[derive(Clone, Copy)]
struct TreePath {
    children: [u16; DEPTH_MAX],
    level: u8,
    slot: Result<usize, usize>,
}

impl Default for TreePath {
    fn default() -> TreePath {
        TreePath { children: [0; DEPTH_MAX], level: 0, slot: Err(0) }
    }
}

impl TreePath {
    fn push(&mut self, child: usize) {
        self.children[usize::from(self.level)] = child as u16;
        self.level += 1;
    }

    fn next_child(&mut self) -> usize {
        self.level += 1;
        usize::from(self.children[usize::from(self.level) - 1])
    }
}

/// The work of comparing a key with a dozen others that share most of its bytes.
#[inline]
pub fn search_cost(key: &[u8]) -> usize {
    Rate::SCAN.cost(12 * key.len().saturating_sub(SHORT_KEY_BYTES))
}

impl Table {
    pub fn new() -> Table {
        Table::default()
    }

    /// Creates a table for the checkpoint index, or for an index that a realm derives. Its leaves
    /// are never stored, so keys with a long common prefix may share a page that exceeds `PAGE_MAX`.
    pub fn for_index() -> Table {
        Table { pool: PagePool::for_index(), ..Table::default() }
    }

    /// The number of records.
    pub fn len(&self) -> u64 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The total size of all keys and values.
    pub fn size_bytes(&self) -> u64 {
        self.bytes
    }

    /// The total size of the pages that were replaced or evicted while a view shared them. The
    /// growth of this total since a view was taken bounds the memory that this view and all later
    /// views keep alive.
    pub fn superseded_bytes(&self) -> u64 {
        self.pool.superseded_bytes
    }

    /// A hash of the table's content, independent of the order of writes.
    pub fn digest(&self) -> u128 {
        self.digest
    }

    #[inline]
    fn page<'a, A: PageAccess>(
        &'a self,
        leaf: &'a Leaf,
        access: A,
    ) -> Result<PageView<'a>, A::Error> {
        self.pool.paging.page(leaf, access)
    }

    /// The page whose key range covers `key`.
    #[inline]
    fn find_page<A: PageAccess>(&self, key: &[u8], access: A) -> Result<PageView<'_>, A::Error> {
        let mut node = match &self.root {
            Node::Leaf(leaf) => return self.page(leaf, access),
            Node::Inner(inner) => inner,
        };

        loop {
            let index = node.find(key);
            match &node.children {
                Children::Leaves(leaves) => return self.page(&leaves[index], access),
                Children::Inners(inners) => node = &inners[index],
            }
        }
    }

    #[inline]
    pub(crate) fn raw_get(&self, key: &[u8]) -> Option<&[u8]> {
        self.try_get(key, REQUIRED).always_ok()
    }

    #[inline]
    fn try_get<A: PageAccess>(&self, key: &[u8], access: A) -> Result<Option<&[u8]>, A::Error> {
        if key.len() > SHORT_KEY_BYTES {
            access.on_work(search_cost(key))?;
        }

        let value = match self.cached_value(key) {
            Some(value) => Some(value),
            None => {
                let page = self.find_page(key, access)?;
                page.find(key).ok().map(|index| page.value(index))
            }
        };

        access.on_record(key.len() + value.map_or(0, <[u8]>::len))?;
        Ok(value)
    }

    #[inline]
    fn try_first_from<A: PageAccess>(
        &self,
        key: &[u8],
        access: A,
    ) -> Result<Option<KeyValue<'_>>, A::Error> {
        access.on_work(RECORD_COST + search_cost(key))?;

        let page = self.find_page(key, access)?;
        let (Ok(index) | Err(index)) = page.find(key);
        if index < page.count() {
            access.on_record(page.key(index).len() + page.value(index).len())?;
            return Ok(Some((page.key(index), page.value(index))));
        }

        // `key` sorts after the last record of its page, so the result is the first record of the
        // next page, if there is one.
        match self.root {
            Node::Leaf(_) => Ok(None),
            Node::Inner(_) => Ascend::new(self, Bound::Included(key), access)?.try_next(),
        }
    }

    fn try_rank<A: PageAccess>(&self, key: &[u8], access: A) -> Result<u64, A::Error> {
        access.on_work(RECORD_COST + search_cost(key))?;

        let rank_in_leaf = |leaf: &Leaf| {
            let (Ok(index) | Err(index)) = self.page(leaf, access)?.find(key);
            Ok(index as u64)
        };

        let mut node = match &self.root {
            Node::Leaf(page) => return rank_in_leaf(page),
            Node::Inner(inner) => inner,
        };

        let mut rank = 0;
        loop {
            let index = node.find(key);
            rank += node.children.record_count(index);
            match &node.children {
                _ if index > 0 && node.upper_bound(index - 1) == Some(key) => return Ok(rank),
                Children::Leaves(leaves) => return Ok(rank + rank_in_leaf(&leaves[index])?),
                Children::Inners(inners) => node = &inners[index],
            }
        }
    }

    fn try_count_range<A: PageAccess>(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        access: A,
    ) -> Result<u64, A::Error> {
        let end_rank = end.map_or(Ok(self.count), |end| self.try_rank(end, access))?;
        Ok(end_rank.saturating_sub(self.try_rank(from, access)?))
    }

    /// The path to `key`, or to where it would be inserted.
    #[inline]
    fn locate(&self, key: &[u8]) -> TreePath {
        let mut path = TreePath::default();
        let (mut node, mut leaf) = match &self.root {
            Node::Leaf(page) => (None, self.page(page, REQUIRED).always_ok()),
            Node::Inner(inner) => (Some(inner), PageView(&[])),
        };

        while let Some(inner) = node.take() {
            let index = inner.find(key);
            path.push(index);
            match &inner.children {
                Children::Leaves(leaves) => leaf = self.page(&leaves[index], REQUIRED).always_ok(),
                Children::Inners(inners) => node = Some(&inners[index]),
            }
        }

        path.level = 0;
        path.slot = leaf.find(key);
        path
    }

    /// The leaf that `path` leads to. A stale path may yield a different leaf or `None`.
    #[inline]
    fn leaf(&self, path: &TreePath) -> Option<&Leaf> {
        let mut node = match &self.root {
            Node::Leaf(page) => return Some(page),
            Node::Inner(inner) => inner,
        };

        for index in path.children.iter().map(|index| usize::from(*index)) {
            match &node.children {
                Children::Leaves(leaves) => return leaves.get(index),
                Children::Inners(inners) => node = inners.get(index)?,
            }
        }
        None
    }

    /// Writes a record. Returns true if the key already existed.
    pub(crate) fn raw_put<'k>(&mut self, key: impl Into<TableKey<'k>>, value: &[u8]) -> bool {
        let TableKey(key) = key.into();
        let path = self.path_to(key);
        self.put_at(path, key, value)
    }

    /// Performs a read-modify-write with a single lookup. `build` receives the old value, if any,
    /// and the buffer `value`, in which it must leave the new value.
    pub(crate) fn raw_put_with(
        &mut self,
        TableKey(key): TableKey<'_>,
        value: &mut Vec<u8>,
        build: impl FnOnce(Option<&[u8]>, &mut Vec<u8>),
    ) {
        let path = self.path_to(key);
        let Ok(slot) = path.slot else {
            build(None, value);
            self.put_at(path, key, value);
            return;
        };

        let page = self.root.page_mut(path, &mut self.pool);
        let (from, to) = PageView(page).value_range(slot);
        let old_value = &mut page_pool::make_mut(page)[from..to];
        build(Some(old_value), value);
        if old_value.len() != value.len() {
            self.put_at(path, key, value);
            return;
        }

        let key_hash = hash64(key);
        self.digest = self
            .digest
            .wrapping_sub(record_hash(key_hash, old_value))
            .wrapping_add(record_hash(key_hash, value));
        old_value.copy_from_slice(value);
        self.end_write();
    }

    fn put_at(&mut self, path: TreePath, key: &[u8], value: &[u8]) -> bool {
        let key_hash = hash64(key);
        let mut put = Put { key, value, key_hash, replaced: None, pool: &mut self.pool };
        let new_siblings = self.root.put(path, &mut put);
        let replaced = put.replaced;

        if !new_siblings.is_empty() {
            let old_root = (Vec::new(), std::mem::take(&mut self.root));
            let nodes = std::iter::once(old_root).chain(new_siblings).collect();
            self.root = Node::Inner(Arc::new(Inner::new(nodes)));
        }

        self.digest = self.digest.wrapping_add(record_hash(key_hash, value));
        match replaced {
            Some((old_hash, len)) => {
                self.digest = self.digest.wrapping_sub(old_hash);
                self.bytes = self.bytes + value.len() as u64 - len as u64;
                self.on_value_resized(key, len, value.len());
            }
            None => {
                self.count += 1;
                self.bytes += (key.len() + value.len()) as u64;
                self.long_key_bytes += long_key_bytes(key, value.len());
            }
        }

        self.end_write();
        replaced.is_some()
    }

    /// Removes a record. Returns false if the key did not exist.
    pub(crate) fn raw_remove(&mut self, key: &[u8]) -> bool {
        let Some(value) = self.raw_get(key) else { return false };
        let old_hash = record_hash(hash64(key), value);
        let len = key.len() + value.len();
        let key_share = long_key_bytes(key, value.len());

        match &mut self.root {
            Node::Leaf(leaf) => {
                let page = self.pool.paging.page(leaf, REQUIRED).always_ok();
                let index = page.find(key).expect("the key was found above");
                page::remove(self.pool.mark_dirty(leaf, index == 0), index, &mut self.pool);
            }
            Node::Inner(inner) => {
                Inner::remove(inner, key, &mut self.pool);
                self.collapse_root();
            }
        }

        self.digest = self.digest.wrapping_sub(old_hash);
        self.count -= 1;
        self.bytes -= len as u64;
        self.long_key_bytes = self.long_key_bytes.saturating_sub(key_share);
        self.end_write();
        true
    }

    /// Replaces a root that has a single child by that child.
    fn collapse_root(&mut self) {
        loop {
            let Node::Inner(inner) = &self.root else { return };
            self.root = match &inner.children {
                Children::Leaves(leaves) if leaves.len() == 1 => Node::Leaf(leaves[0].clone()),
                Children::Inners(inners) if inners.len() == 1 => Node::Inner(inners[0].clone()),
                children if children.len() == 0 => Node::default(),
                _ => return,
            };
        }
    }

    /// Iterates over the records in ascending key order, starting at `from`.
    pub(crate) fn raw_ascend(&self, from: Bound<&[u8]>) -> Ascend<'_, Unmetered> {
        Ascend::new(self, from, REQUIRED).always_ok()
    }

    /// Iterates over the records in descending key order, starting at `from`.
    pub(crate) fn raw_descend(&self, from: Bound<&[u8]>) -> Descend<'_, Unmetered> {
        Descend::new(self, from, REQUIRED).always_ok()
    }

    /// The records whose keys start with `prefix`.
    pub(crate) fn raw_scan_prefix<'a>(
        &'a self,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (Key<'a>, &'a [u8])> {
        self.raw_ascend(Bound::Included(prefix)).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Returns a copy-on-write view that supports random access. Takes constant time.
    pub fn view(&self) -> Table {
        Table {
            root: self.root.clone(),
            pool: self.pool.for_view(),
            path_cache: None,
            summaries: None,
            ..*self
        }
    }

    /// For a table that was just opened from a checkpoint, takes the value prefixes that the
    /// checkpoint's index holds for its records (see `checkpoint::SummaryFn`). The realm rebuilds
    /// its indexes from them without reading any leaf.
    pub fn take_summaries(&mut self) -> Option<Table> {
        self.summaries.take().map(|summaries| *summaries)
    }

    /// Returns a frozen view for a single sequential scan. Takes constant time.
    pub fn freeze(&self) -> FrozenTable {
        FrozenTable::new(self)
    }
}
