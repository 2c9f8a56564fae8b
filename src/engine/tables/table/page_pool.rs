//! Page allocation for a table, with a scratch buffer and small free lists.
//!
//! A growing page moves to the next size class, and another page soon needs an allocation of the
//! size that it has freed. Keeping a few free pages per class avoids most allocator calls and
//! reuses memory that is still in the CPU cache.

use triomphe::Arc;

use super::changes::ChangeTracker;
use super::leaf::Leaf;
use super::page::{ALLOC_OVERHEAD, Page, SIZE_STEP};
use super::paging::Paging;
use super::spilling::Spilling;

/// The maximum number of free pages kept of each size.
const FREE_PAGES_MAX: usize = 4;
/// The pooled sizes are one to eight times `SIZE_STEP`.
const SIZE_CLASSES: usize = 8;
/// The length from which a common prefix of keys counts as long.
const LONG_PREFIX_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct PagePool {
    /// The page being built.
    pub scratch: Vec<u8>,
    free_pages: [Vec<Page>; SIZE_CLASSES],
    /// See `Table::superseded_bytes`.
    pub superseded_bytes: u64,
    /// The bytes of long separators that writes have copied or moved.
    pub moved_bytes: u64,
    pub changes: ChangeTracker,
    pub paging: Paging,
    pub spilling: Spilling,
    /// See `Table::for_index`.
    pub shares_long_prefixes: bool,
}

impl PagePool {
    pub fn for_index() -> PagePool {
        PagePool { shares_long_prefixes: true, ..PagePool::default() }
    }

    /// The bytes of a page's common prefix that do not count towards `PAGE_MAX`.
    #[inline]
    pub fn free_prefix_bytes(&self, prefix_len: impl FnOnce() -> usize) -> usize {
        let prefix_len = if self.shares_long_prefixes { prefix_len() } else { 0 };
        if prefix_len >= LONG_PREFIX_BYTES { prefix_len } else { 0 }
    }

    pub fn for_view(&self) -> PagePool {
        PagePool {
            changes: self.changes.for_view(),
            paging: self.paging.for_view(),
            ..PagePool::default()
        }
    }

    /// Marks the leaf as dirty and returns its page. Set `changes_first_key` if the write changes
    /// the first key or removes the leaf.
    #[inline]
    pub fn mark_dirty<'a>(&mut self, leaf: &'a mut Leaf, changes_first_key: bool) -> &'a mut Page {
        if let Leaf::Spilled(spilled) = leaf {
            self.changes.mark_spilled_dirty(spilled);
        }

        let leaf = self.paging.make_resident(leaf);
        if Arc::strong_count(&leaf.page) > 1 {
            self.superseded_bytes += leaf.page.len() as u64;
            self.changes.page_bytes += leaf.page.len() as u64;
        }
        self.changes.mark_dirty(leaf, changes_first_key)
    }

    /// An exclusively owned page of `size` bytes, with arbitrary content.
    pub fn allocate(&mut self, size: usize) -> Page {
        self.changes.page_bytes += size as u64;
        let free_page = class_index(size).and_then(|class| self.free_pages[class].pop());
        free_page.unwrap_or_else(|| std::iter::repeat_n(0, size).collect())
    }

    /// Copies `scratch` into a new page.
    pub fn finish(&mut self) -> Page {
        let scratch = std::mem::take(&mut self.scratch);
        let mut page = self.allocate(scratch.len());
        Arc::get_mut(&mut page).expect("the page is not shared").copy_from_slice(&scratch);
        self.scratch = scratch;
        page
    }

    /// Returns an unused page to the free list, unless a view still shares it.
    pub fn recycle(&mut self, mut page: Page) {
        if let Some(class) = class_index(page.len())
            && self.free_pages[class].len() < FREE_PAGES_MAX
            && Arc::get_mut(&mut page).is_some()
        {
            self.free_pages[class].push(page);
        }
    }
}

/// Returns the bytes of a page for a write. Copies the page first if a view or a send shares it.
#[inline]
pub(super) fn make_mut(page: &mut Page) -> &mut [u8] {
    if !page.is_unique() {
        *page = Page::from(&page[..]);
    }
    Arc::get_mut(page).expect("the page is not shared")
}

fn class_index(size: usize) -> Option<usize> {
    let allocation_size = size + ALLOC_OVERHEAD;
    (allocation_size.is_multiple_of(SIZE_STEP)
        && (1..=SIZE_CLASSES).contains(&(allocation_size / SIZE_STEP)))
    .then(|| allocation_size / SIZE_STEP - 1)
}
