//! CPU cache prefetching for lookups that are known in advance, so that their cache misses overlap.
//!
//! In a table larger than the CPU's caches, a lookup mostly waits for memory, because it chases
//! pointers and commands run one at a time. This module descends for several keys in lockstep, so
//! that their nodes are fetched in parallel. A node spans several allocations, so each level takes
//! several steps, and each step prefetches the data of the next step. The subsequent writes reuse
//! the resulting paths.

use std::sync::atomic::Ordering;

use quorate_base::meter::Meter;

use super::inner::{Children, Inner, Node, PartialSearch};
use super::leaf::Leaf;
use super::page::{Page, PageView};
use super::{PREFETCH_KEYS_MAX, Table, TreePath};

/// The table size above which prefetching is used. Smaller tables fit into the CPU cache.
const PREFETCH_MIN_BYTES: u64 = 256 << 10;

/// The paths to the most recently prefetched keys, in order. Each path is validated before use, so
/// writes need not invalidate the cache.
#[derive(Default)]
pub(super) struct PathCache {
    /// See `key_tag`.
    tags: [u32; PREFETCH_KEYS_MAX],
    paths: [TreePath; PREFETCH_KEYS_MAX],
    next_position: usize,
}

impl PathCache {
    /// The first position from `next_position` on that has the tag of `key`. Writes find it at once.
    /// Reads do not advance the position, and compare all tags together, because a loop would
    /// mispredict its end.
    #[inline(always)]
    fn find(&self, key: &[u8]) -> Option<usize> {
        let tag = key_tag(key);
        if self.next_position > 0 && self.tags.get(self.next_position) == Some(&tag) {
            return Some(self.next_position);
        }

        let bits = self.tags.iter().enumerate().map(|(index, own)| u32::from(*own == tag) << index);
        let matches = bits.fold(0, |all, bit| all | bit) >> self.next_position;
        (matches != 0).then(|| self.next_position + matches.trailing_zeros() as usize)
    }
}

/// A cheap hash of the key, made of its length and its last eight bytes.
#[inline]
fn key_tag(key: &[u8]) -> u32 {
    let tail = key.last_chunk::<8>().map_or(0, |tail| u64::from_le_bytes(*tail));
    ((tail ^ key.len() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

impl Table {
    /// If `path_cache` holds a path that still leads to `key`, returns the position of that path in
    /// the cache and the key's leaf.
    #[inline(always)]
    pub(super) fn cached_path(&self, key: &[u8]) -> Option<(usize, &Leaf)> {
        let cache = self.path_cache.as_ref()?;
        let index = cache.find(key)?;

        let path = &cache.paths[index];
        let slot = path.slot.ok()?;
        let leaf = self.leaf(path)?;
        let page = PageView(leaf.resident_page()?);
        (slot < page.count() && page.key(slot) == *key).then_some((index, leaf))
    }

    /// Returns the value of `key` if its path was prefetched.
    #[inline]
    pub(super) fn cached_value(&self, key: &[u8]) -> Option<&[u8]> {
        let (index, leaf) = self.cached_path(key)?;
        let page = PageView(leaf.resident_page()?);
        let slot = self.path_cache.as_ref()?.paths[index].slot.ok()?;
        Some(page.value(slot))
    }

    /// Looks up a key without reading from the disk, and marks its leaf as used. Returns the value
    /// and the page that covers the key, or `None` if that page is evicted.
    #[inline]
    pub fn get_resident(&self, key: &[u8], meter: &Meter) -> Option<(Option<&[u8]>, &Page)> {
        let (slot, leaf) = match (self.cached_path(key), &self.path_cache) {
            (Some((index, leaf)), Some(cache)) => (cache.paths[index].slot.ok(), leaf.resident()?),
            _ => (None, self.find_leaf(key).resident()?),
        };

        // An unconditional store would take the cache line away from the other cores.
        if !leaf.is_used.load(Ordering::Relaxed) {
            leaf.is_used.store(true, Ordering::Relaxed);
        }

        let page = PageView(&leaf.page);
        let slot = slot.or_else(|| page.find(key).ok());
        let value = slot.map(|slot| page.value(slot));
        meter.count_read(key.len() + value.map_or(0, <[u8]>::len));
        Some((value, &leaf.page))
    }

    /// Returns the cached path to `key` if it is still valid, and otherwise searches the tree.
    #[inline]
    pub(super) fn path_to(&mut self, key: &[u8]) -> TreePath {
        match (self.cached_path(key).map(|(index, _)| index), &mut self.path_cache) {
            (Some(index), Some(cache)) => {
                cache.next_position = index + 1;
                cache.paths[index]
            }
            _ => self.locate(key),
        }
    }

    /// Whether the table is large enough for `prefetch_paths` to help.
    pub fn should_prefetch(&self) -> bool {
        self.bytes > PREFETCH_MIN_BYTES
    }

    /// Prefetches the paths to up to `PREFETCH_KEYS_MAX` keys that will be looked up soon.
    pub fn prefetch_paths(&mut self, keys: &[impl AsRef<[u8]>]) {
        let Node::Inner(root) = &self.root else { return };
        let cache = self.path_cache.get_or_insert_default();
        **cache = PathCache::default();
        let keys = &keys[..keys.len().min(PREFETCH_KEYS_MAX)];

        let mut nodes: [&Inner; PREFETCH_KEYS_MAX] = [root; PREFETCH_KEYS_MAX];
        let nodes = &mut nodes[..keys.len()];
        let mut leaves: [Option<&Page>; PREFETCH_KEYS_MAX] = [None; PREFETCH_KEYS_MAX];

        // Descend one level per iteration. All leaves have the same depth, so the first node shows
        // whether this level is the lowest.
        while let Some(first) = nodes.first() {
            let is_lowest_level = matches!(first.children, Children::Leaves(_));
            let children = find_children(nodes, keys);
            for (((node, position), leaf), path) in
                nodes.iter_mut().zip(children).zip(&mut leaves).zip(&mut cache.paths)
            {
                path.push(position);
                enter_child(node, position, leaf);
            }

            if is_lowest_level {
                break;
            }
            nodes.iter().for_each(|node| node.prefetch_sample());
        }

        let entries = cache.tags.iter_mut().zip(&mut cache.paths);
        for ((leaf, (tag, path)), key) in leaves.iter().zip(entries).zip(keys) {
            let Some(page) = leaf else { continue };
            if let Some((slot, position)) = PageView(page).candidate_slot(key.as_ref()) {
                // A record with a value of 100 bytes spans up to four lines.
                prefetch_lines(page[..].as_ptr().wrapping_add(position), 4);
                *tag = key_tag(key.as_ref());
                path.level = 0;
                path.slot = Ok(slot);
            }
        }
    }
}

/// Moves `node` to its child at `position`, and prefetches that child. If the child is a leaf, sets
/// `leaf` instead.
#[inline(always)]
fn enter_child<'a>(node: &mut &'a Inner, position: usize, leaf: &mut Option<&'a Page>) {
    let parent: &'a Inner = node;
    match &parent.children {
        Children::Leaves(leaves) => {
            // Prefetch the page's header and slots.
            let page = leaves[position].resident_page();
            *leaf = page.inspect(|page| prefetch_lines(page[..].as_ptr(), 4));
        }
        Children::Inners(inners) => {
            *node = &inners[position];
            prefetch_lines(std::ptr::from_ref(*node).cast(), 3);
        }
    }
}

/// Returns the result of `Inner::find` for each node and its key.
#[inline]
fn find_children(nodes: &[&Inner], keys: &[impl AsRef<[u8]>]) -> [usize; PREFETCH_KEYS_MAX] {
    let mut partial_searches = [PartialSearch::Child(0); PREFETCH_KEYS_MAX];
    let mut children = [0; PREFETCH_KEYS_MAX];
    for ((partial, node), key) in partial_searches.iter_mut().zip(nodes).zip(keys) {
        *partial = node.begin_find(key.as_ref());
    }

    for (((child, partial), node), key) in
        children.iter_mut().zip(partial_searches).zip(nodes).zip(keys)
    {
        *child = node.finish_find(partial, key.as_ref());
    }
    children
}

/// Prefetches consecutive cache lines.
#[inline]
pub fn prefetch_lines(start: *const u8, lines: usize) {
    (0..lines).for_each(|line| prefetch_line(start.wrapping_add(line * 64)));
}

/// Prefetches a cache line.
#[inline]
pub(crate) fn prefetch_line(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch has no effect that the program can observe, and does not fault at any
    // address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
