//! A point-in-time view of a table, for a single sequential scan.

use std::vec;

use triomphe::Arc;

use super::Table;
use super::inner::{Children, Inner, Node};
use super::leaf::{Leaf, LeafRef};
use super::page::{Key, Page, PageView};
use super::paging::Paging;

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
            matches!(level.as_slice(), [Node::Leaf(Leaf::Evicted(_)), ..])
        };
        self.is_page_done()
            && self.read_ahead.is_empty()
            && self.levels.last().is_some_and(is_evicted)
    }

    /// The next record.
    // The records borrow from `self`, which `Iterator` does not allow.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Option<(Key<'_>, &[u8])> {
        while self.is_page_done() {
            self.page = None;
            self.page = Some(self.next_page()?);
            self.record_index = 0;
        }

        let view = PageView(self.page.as_ref()?);
        self.record_index += 1;
        Some((view.key(self.record_index - 1), view.value(self.record_index - 1)))
    }

    fn next_page(&mut self) -> Option<Page> {
        loop {
            let Some(node) = self.levels.last_mut()?.next() else {
                self.levels.pop();
                continue;
            };

            match node {
                Node::Leaf(Leaf::Resident(resident)) => return Some(resident.page),
                Node::Leaf(Leaf::Evicted(first)) => {
                    if self.read_ahead.is_empty() {
                        let run = adjacent_leaves(first, self.levels.last()?.as_slice());
                        let pages = self.paging.read_pages(&run);
                        self.read_ahead.extend(pages.into_iter().rev());
                    }
                    return self.read_ahead.pop();
                }
                Node::Inner(inner) => self.levels.push(into_children(inner).into_iter()),
            }
        }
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
