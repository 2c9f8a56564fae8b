//! Prefetching for look-ups that are known in advance, so that several of them wait for memory at the same time.
//!
//! In a table larger than the processor's caches, a look-up mostly waits for memory: each node points to the next one,
//! and the commands of a batch are executed one after the other. Here several keys are followed level by level, so that
//! their nodes are fetched from memory at once. The writes that follow use the paths that were found, instead of
//! searching again.

use super::inner::{Children, Inner, Node};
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

impl Ahead {
    pub fn way_to(&mut self, key: &[u8]) -> Option<Way> {
        let rest = &self.ways[self.next..self.end];
        let at = rest.iter().position(|(of, _)| *of == tag(key))?;
        self.next += at + 1;
        Some(rest[at].1)
    }
}

impl Table {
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
        let mut nodes: [Option<&Inner>; KEYS_AHEAD] = [Some(root); KEYS_AHEAD];
        let mut leaves: [Option<&Page>; KEYS_AHEAD] = [None; KEYS_AHEAD];
        let mut left = true;
        while std::mem::take(&mut left) {
            for (((node, leaf), (_, way)), key) in
                nodes.iter_mut().zip(&mut leaves).zip(&mut ahead.ways).zip(keys)
            {
                let Some(inner) = node.take() else { continue };
                let at = inner.find(key.as_ref());
                way.note(at);
                match &inner.children {
                    Children::Leaves(pages) => {
                        // Head and slots.
                        *leaf = pages[at].here().inspect(|page| fetch_lines(page, 0, 4));
                    }
                    Children::Inners(inners) => {
                        let inner: &Inner = &inners[at];
                        fetch(std::ptr::from_ref(inner).cast());
                        (*node, left) = (Some(inner), true);
                    }
                }
            }
        }
        for ((leaf, (of, way)), key) in leaves.iter().zip(&mut ahead.ways).zip(keys) {
            let Some(page) = leaf else { continue };
            if let Some((place, at)) = View(page).likely(key.as_ref()) {
                fetch_lines(page, at, 3);
                (*of, way.level, way.place) = (tag(key.as_ref()), 0, Ok(place));
            }
        }
    }
}

fn fetch_lines(page: &Page, at: usize, lines: usize) {
    (0..lines).for_each(|line| fetch(page.as_ptr().wrapping_add(at + line * 64)));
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
