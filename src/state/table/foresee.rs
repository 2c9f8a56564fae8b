//! Prefetching for look-ups that are known in advance, so that several of them wait for memory at the same time.
//!
//! In a table larger than the processor's caches, a look-up mostly waits for memory: each node points to the next one,
//! and the commands of a batch are executed one after the other. Here several keys are followed level by level, so that
//! their nodes are fetched from memory at once. A node is several allocations, so each level takes several steps, and each
//! step prefetches what the next one reads. The writes that follow use the paths that were found, instead of searching again.

use super::inner::{Children, Inner, Narrowed, Node};
use super::leaf::Leaf;
use super::page::{Page, View};
use super::{KEYS_AHEAD, Table, Way};

/// A smaller table is in the fast caches anyway.
const WORTH_IT: u64 = 256 << 10;

/// The paths to the keys that were looked up last, in their order. A path is only used if it still leads to its key, so
/// writes need not invalidate any.
#[derive(Default)]
pub(super) struct Ahead {
    ways: [(u64, Way); KEYS_AHEAD],
    next: usize,
    end: usize,
}

/// A value that differs for most keys.
fn tag(key: &[u8]) -> u64 {
    key.last_chunk::<8>().map_or(0, |tail| u64::from_le_bytes(*tail)) ^ key.len() as u64
}

impl Table {
    /// The number of the path that `foresee` has found to this key's record, and its leaf, if the record is still there.
    #[inline]
    pub(super) fn foreseen(&self, key: &[u8]) -> Option<(usize, &Leaf)> {
        let ahead = self.ahead.as_ref()?;
        let nth = (ahead.next..ahead.end).find(|nth| ahead.ways[*nth].0 == tag(key))?;
        let way = ahead.ways[nth].1;
        let (at, leaf) = (way.place.ok()?, self.leaf(way)?);
        let page = View(leaf.here()?);
        (at < page.count() && page.key(at) == *key).then_some((nth, leaf))
    }

    /// The path found by `foresee`, if it is still valid; otherwise that of `locate`.
    #[inline]
    pub(super) fn way_to(&mut self, key: &[u8]) -> Way {
        match (self.foreseen(key).map(|found| found.0), &mut self.ahead) {
            (Some(nth), Some(ahead)) => {
                ahead.next = nth + 1;
                ahead.ways[nth].1
            }
            _ => self.locate(key),
        }
    }

    /// Whether the table is large enough for `foresee` to help.
    pub fn is_far(&self) -> bool {
        self.bytes > WORTH_IT
    }

    /// Prefetches the paths to up to `KEYS_AHEAD` keys that will be looked up soon.
    pub fn foresee(&mut self, keys: &[impl AsRef<[u8]>]) {
        let Node::Inner(root) = &self.root else { return };
        let ahead = self.ahead.get_or_insert_default();
        (ahead.next, ahead.end) = (0, keys.len().min(KEYS_AHEAD));
        ahead.ways = Default::default();
        let keys = &keys[..ahead.end];
        let mut nodes: [&Inner; KEYS_AHEAD] = [root; KEYS_AHEAD];
        let nodes = &mut nodes[..keys.len()];
        let mut leaves: [Option<&Page>; KEYS_AHEAD] = [None; KEYS_AHEAD];
        // All leaves have the same depth.
        while let Some(first) = nodes.first() {
            let is_last = matches!(first.children, Children::Leaves(_));
            let ways = ahead.ways.iter_mut().map(|(_, way)| way);
            let children = children_of(nodes, keys);
            for (((node, at), leaf), way) in nodes.iter_mut().zip(children).zip(&mut leaves).zip(ways) {
                way.note(at);
                match &node.children {
                    Children::Leaves(pages) => {
                        // Head and slots.
                        *leaf = pages[at].here().inspect(|page| fetch_lines(page.as_ptr(), 4));
                    }
                    Children::Inners(inners) => {
                        *node = &inners[at];
                        fetch_lines(std::ptr::from_ref(*node).cast(), 3);
                    }
                }
            }
            if is_last {
                break;
            }
            nodes.iter().for_each(|node| node.fetch_sample());
        }
        for ((leaf, (of, way)), key) in leaves.iter().zip(&mut ahead.ways).zip(keys) {
            let Some(page) = leaf else { continue };
            if let Some((place, at)) = View(page).likely(key.as_ref()) {
                fetch_lines(page.as_ptr().wrapping_add(at), 3);
                (*of, way.level, way.place) = (tag(key.as_ref()), 0, Ok(place));
            }
        }
    }
}

/// `Inner::find` for each node and its key.
#[inline]
fn children_of(nodes: &[&Inner], keys: &[impl AsRef<[u8]>]) -> [usize; KEYS_AHEAD] {
    let (mut halves, mut children) = ([Narrowed::Child(0); KEYS_AHEAD], [0; KEYS_AHEAD]);
    for ((half, node), key) in halves.iter_mut().zip(nodes).zip(keys) {
        *half = node.narrow(key.as_ref());
    }
    for (((child, half), node), key) in children.iter_mut().zip(halves).zip(nodes).zip(keys) {
        *child = node.finish(half, key.as_ref());
    }
    children
}

/// Prefetches consecutive cache lines.
#[inline]
pub(crate) fn fetch_lines(from: *const u8, lines: usize) {
    (0..lines).for_each(|line| fetch(from.wrapping_add(line * 64)));
}

/// Prefetches a cache line.
#[inline]
pub(crate) fn fetch(at: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch has no effect that the program can observe, and does not fault at any address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(at.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = at;
}
