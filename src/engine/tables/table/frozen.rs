//! A point-in-time view of a table, for a single sequential scan.

use std::vec;

use triomphe::Arc;

use super::inner::{Children, Inner, Node};
use super::leaf::{Leaf, LeafRef};
use super::page::{Page, PageView};
use super::paging::Paging;
use super::{KeyValue, Table};
use crate::access::{AlwaysOk, PageAccess, REQUIRED};

/// Evicted leaves that are adjacent on disk are fetched with a single read of up to about this many
/// bytes.
const READ_AHEAD_BYTES: u64 = 256 << 10;

/// Yields records in key order and releases each page after reading it. If the live table has
/// replaced that page, this frees its memory. Otherwise it lets the live table change the page
/// without copying it.
pub struct FrozenTable {
    /// The unvisited nodes at each level of the tree, deepest level last.
    levels: Vec<vec::IntoIter<Node>>,
    paging: Paging,
    /// Evicted leaves that were read ahead, in reverse order.
    read_ahead: Vec<Page>,
    page: Option<Page>,
    record_index: usize,
    /// The record count and the digest of the whole table.
    pub(crate) count: u64,
    pub(crate) digest: u128,
}

impl FrozenTable {
    pub(super) fn new(table: &Table) -> FrozenTable {
        let Table { count, digest, .. } = *table;
        let levels = vec![vec![table.root.clone()].into_iter()];
        let paging = table.pool.paging.for_view();
        FrozenTable {
            levels,
            paging,
            read_ahead: Vec::new(),
            page: None,
            record_index: 0,
            count,
            digest,
        }
    }

    /// Whether all records of the current page have been returned.
    fn is_page_done(&self) -> bool {
        self.page.as_ref().is_none_or(|page| self.record_index == PageView(page).count())
    }

    /// Whether the next record may cost a blocking read.
    pub fn may_block(&self) -> bool {
        let is_evicted = |level: &vec::IntoIter<Node>| {
            matches!(level.as_slice(), [Node::Leaf(Leaf::Evicted(_) | Leaf::Spilled(_)), ..])
        };
        self.is_page_done()
            && self.read_ahead.is_empty()
            && self.levels.last().is_some_and(is_evicted)
    }

    /// The next record.
    // The records borrow from `self`, which `Iterator` does not allow.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Option<KeyValue<'_>> {
        self.try_next(REQUIRED).always_ok()
    }

    /// Like `next`. After an error, the next call tries the same leaf again.
    pub(crate) fn try_next<A: PageAccess>(
        &mut self,
        access: A,
    ) -> Result<Option<KeyValue<'_>>, A::Error> {
        while self.is_page_done() {
            self.page = None;
            let Some(page) = self.next_page(access)? else { return Ok(None) };
            self.page = Some(page);
            self.record_index = 0;
        }

        let index = self.record_index;
        self.record_index += 1;
        Ok(self.page.as_ref().map(|page| (PageView(page).key(index), PageView(page).value(index))))
    }

    fn next_page<A: PageAccess>(&mut self, access: A) -> Result<Option<Page>, A::Error> {
        while let Some(level) = self.levels.last_mut() {
            if let [Node::Leaf(Leaf::Evicted(first)), siblings @ ..] = level.as_slice()
                && self.read_ahead.is_empty()
            {
                let pages = self.paging.read(&adjacent_leaves(*first, siblings), access);
                self.read_ahead = pages.into_iter().collect::<Result<_, _>>()?;
                self.read_ahead.reverse();
            }

            match level.next() {
                Some(Node::Leaf(Leaf::Resident(resident))) => return Ok(Some(resident.page)),
                Some(Node::Leaf(Leaf::Evicted(_))) => return Ok(self.read_ahead.pop()),
                Some(Node::Leaf(Leaf::Spilled(leaf))) => return Ok(Some(leaf.read().into_page())),
                Some(Node::Inner(inner)) => self.levels.push(into_children(inner).into_iter()),
                None => drop(self.levels.pop()),
            }
        }
        Ok(None)
    }
}

/// Returns `first`, and the next evicted leaves among its `siblings` that one read can cover.
fn adjacent_leaves(first: LeafRef, siblings: &[Node]) -> Vec<LeafRef> {
    let mut run = vec![first];
    for node in siblings {
        let Node::Leaf(Leaf::Evicted(next)) = node else { continue };
        if !run[run.len() - 1].location.can_coalesce(next.location)
            || next.location.offset > first.location.offset + READ_AHEAD_BYTES
        {
            break;
        }
        run.push(*next);
    }
    run
}

/// Takes the children of a node that the live table has replaced. Otherwise clones the references
/// to them.
fn into_children(node: Arc<Inner>) -> Vec<Node> {
    let children = match Arc::try_unwrap(node) {
        Ok(inner) => inner.children,
        Err(shared) => shared.children.clone(),
    };

    match children {
        Children::Leaves(leaves) => leaves.into_iter().map(Node::Leaf).collect(),
        Children::Inners(inners) => inners.into_iter().map(Node::Inner).collect(),
    }
}
