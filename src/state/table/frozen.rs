//! A table as it was at one moment, to be read once from start to end.

use std::sync::Arc;
use std::vec;

use super::Table;
use super::inner::{Children, Node};
use super::leaf::Leaf;
use super::page::{Key, Page, View};
use super::paging::Paging;

/// Away leaves are read together if they are adjacent on disk, up to this many bytes.
const AHEAD: u64 = 256 << 10;

/// Returns records in key order, and releases each page after it was read. A page that the live table has
/// replaced since is freed then. One that it still uses is no longer shared, so the next write need not copy it.
pub struct Frozen {
    /// Nodes still to be read; the next one is at the end.
    levels: Vec<vec::IntoIter<Node>>,
    paging: Paging,
    /// Away leaves that were read in advance; the next one is at the end.
    ahead: Vec<Page>,
    page: Option<Page>,
    at: usize,
    count: u64,
    bytes: u64,
    digest: u128,
}

impl Frozen {
    pub(super) fn new(table: &Table) -> Frozen {
        let Table { count, bytes, digest, .. } = *table;
        let (levels, paging) = (vec![vec![table.root.clone()].into_iter()], table.tray.paging.for_view());
        Frozen { levels, paging, ahead: Vec::new(), page: None, at: 0, count, bytes, digest }
    }

    /// Records in the whole table, whether read or not.
    pub fn len(&self) -> u64 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn digest(&self) -> u128 {
        self.digest
    }

    /// Whether the next record may cost a blocking read.
    pub fn may_block(&self) -> bool {
        let is_read = self.page.as_ref().is_none_or(|page| self.at == View(page).count());
        let is_away =
            |level: &vec::IntoIter<Node>| matches!(level.as_slice(), [Node::Leaf(Leaf::Away(_)), ..]);
        is_read && self.ahead.is_empty() && self.levels.last().is_some_and(is_away)
    }

    /// The next record.
    #[allow(clippy::should_implement_trait)] // It lends records, which an `Iterator` cannot.
    pub fn next(&mut self) -> Option<(Key<'_>, &[u8])> {
        while self.page.as_ref().is_none_or(|page| self.at == View(page).count()) {
            self.page = None;
            self.page = Some(self.next_page()?);
            self.at = 0;
        }
        let view = View(self.page.as_ref()?);
        self.at += 1;
        Some((view.key(self.at - 1), view.value(self.at - 1)))
    }

    fn next_page(&mut self) -> Option<Page> {
        loop {
            let Some(node) = self.levels.last_mut()?.next() else {
                self.levels.pop();
                continue;
            };
            match node {
                Node::Leaf(Leaf::Here(resident)) => return Some(resident.page),
                Node::Leaf(Leaf::Away(first)) => {
                    if self.ahead.is_empty() {
                        let mut run = vec![first];
                        for node in self.levels.last()?.as_slice() {
                            let Node::Leaf(Leaf::Away(next)) = node else { continue };
                            if !run[run.len() - 1].home.is_just_before(next.home)
                                || next.home.at > first.home.at + AHEAD
                            {
                                break;
                            }
                            run.push(*next);
                        }
                        self.ahead.extend(self.paging.read(&run).into_iter().rev());
                    }
                    return self.ahead.pop();
                }
                Node::Inner(inner) => {
                    // Exclusively owned if the live table has replaced it; otherwise both hold the children for a
                    // while.
                    let children = match Arc::try_unwrap(inner) {
                        Ok(inner) => inner.children,
                        Err(shared) => shared.children.clone(),
                    };
                    self.levels.push(
                        match children {
                            Children::Leaves(pages) => pages.into_iter().map(Node::Leaf).collect::<Vec<_>>(),
                            Children::Inners(inners) => inners.into_iter().map(Node::Inner).collect(),
                        }
                        .into_iter(),
                    );
                }
            }
        }
    }
}
