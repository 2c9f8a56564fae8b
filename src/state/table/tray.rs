//! The buffer in which a table's pages are built, and a few free pages for reuse.
//!
//! A page that grows moves into the next larger size; a neighbour will soon need the size that it leaves. So a few
//! pages of each size are kept: most growth then needs no call to the allocator, and the memory is still in the
//! cache.

use std::sync::Arc;

use super::changes::Changes;
use super::leaf::Leaf;
use super::page::{Page, RIM, STEP};
use super::paging::Paging;

/// The maximum number of free pages kept of each size.
const SPARES: usize = 4;
/// The number of sizes: from one step to eight.
const SIZES: usize = 8;

#[derive(Default)]
pub(super) struct Tray {
    /// The page being built.
    pub bytes: Vec<u8>,
    spares: [Vec<Page>; SIZES],
    /// The extra cost of writes to pages and nodes that a frozen view shares: the number of pages copied, where
    /// nodes count as many pages as take the same time.
    pub copied: u64,
    /// See `Table::superseded`.
    pub superseded: u64,
    pub changes: Changes,
    pub paging: Paging,
}

impl Tray {
    pub fn for_view(&self) -> Tray {
        Tray { changes: self.changes.for_view(), paging: self.paging.for_view(), ..Tray::default() }
    }

    /// Returns the leaf's page for a change. `renames`: the change gives the leaf another first key, or removes the leaf.
    #[inline]
    pub fn touch<'a>(&mut self, leaf: &'a mut Leaf, renames: bool) -> &'a mut Page {
        let leaf = self.paging.settle(leaf);
        if Arc::strong_count(&leaf.page) > 1 {
            self.superseded += leaf.page.len() as u64;
        }
        self.changes.touch(leaf, renames)
    }

    /// An exclusively owned page of `size` bytes, with arbitrary content.
    pub fn page(&mut self, size: usize) -> Page {
        let spare = place(size).and_then(|place| self.spares[place].pop());
        spare.unwrap_or_else(|| std::iter::repeat_n(0, size).collect())
    }

    /// Returns the bytes that were built as a page.
    pub fn finish(&mut self) -> Page {
        let bytes = std::mem::take(&mut self.bytes);
        let mut page = self.page(bytes.len());
        Arc::get_mut(&mut page).expect("the page is not shared").copy_from_slice(&bytes);
        self.bytes = bytes;
        page
    }

    /// Returns the page's bytes for changes: those of a copy, if a frozen view shares it.
    pub fn own<'a>(&mut self, page: &'a mut Page) -> &'a mut [u8] {
        self.copied += u64::from(Arc::strong_count(page) > 1);
        Arc::make_mut(page)
    }

    /// Takes back a page that the table no longer needs, unless a frozen view shares it.
    pub fn give(&mut self, mut page: Page) {
        if let Some(place) = place(page.len())
            && self.spares[place].len() < SPARES
            && Arc::get_mut(&mut page).is_some()
        {
            self.spares[place].push(page);
        }
    }
}

fn place(size: usize) -> Option<usize> {
    let whole = size + RIM;
    (whole.is_multiple_of(STEP) && (1..=SIZES).contains(&(whole / STEP))).then(|| whole / STEP - 1)
}
