//! Builds a table from records in key order, filling one page after the other, or from the leaves of a checkpoint.

use std::sync::Arc;

use quorate_base::sum::hash64;

use super::image::Image;
use super::inner::{FANOUT, Inner, Node};
use super::leaf::{Away, Leaf};
use super::page::{self, Key, Page};
use super::paging::Paging;
use super::tray::Tray;

use super::{FIRST, STORED_KEY_MAX, Table, content};
use crate::checkpoint::PartId;

/// Records must be in strictly ascending order of keys, none of them longer than `KEY_MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {at} of a table does not come after the one before it, or its key is too long")]
pub struct OutOfOrder {
    pub at: u64,
}

#[derive(Default)]
pub struct Builder {
    pages: Vec<(Vec<u8>, Node)>,
    /// Keys and values of the page being filled, back to back, and the end of each key and value.
    bytes: Vec<u8>,
    ends: Vec<(usize, usize)>,
    /// The last key of the previous page.
    last: Vec<u8>,
    count: u64,
    total: u64,
    digest: u128,
    tray: Tray,
}

impl Builder {
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Records so far.
    pub fn len(&self) -> u64 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), OutOfOrder> {
        if key.len() > STORED_KEY_MAX || (self.count > 0 && key <= self.last_key()) {
            return Err(OutOfOrder { at: self.count });
        }
        // The overhead of a record: its slot and lengths. The prefix that its key may share is not deducted.
        const SHARE: usize = 16;
        let used = self.bytes.len() + SHARE * (self.ends.len() + 2);
        if !self.ends.is_empty() && !page::fits(used + key.len() + value.len(), self.ends.len() + 1) {
            self.seal();
        }
        self.bytes.extend_from_slice(key);
        let middle = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.ends.push((middle, self.bytes.len()));
        self.count += 1;
        self.total += (key.len() + value.len()) as u64;
        self.digest = self.digest.wrapping_add(content(hash64(key), value));
        Ok(())
    }

    fn last_key(&self) -> &[u8] {
        match self.ends.as_slice() {
            [] => &self.last,
            [(middle, _)] => &self.bytes[..*middle],
            [.., (_, start), (middle, _)] => &self.bytes[*start..*middle],
        }
    }

    /// Packs the collected records into a page.
    fn seal(&mut self) {
        if self.ends.is_empty() {
            return;
        }
        let mut start = 0;
        let entries: Vec<(Key<'_>, &[u8])> = self
            .ends
            .iter()
            .map(|&(middle, end)| {
                let entry = (Key::whole(&self.bytes[start..middle]), &self.bytes[middle..end]);
                start = end;
                entry
            })
            .collect();
        let separator = page::between(&Key::whole(&self.last), &entries[0].0);
        let page: Page = page::pack(&entries, &mut self.tray);
        self.pages.push((separator, Node::Leaf(Leaf::new(page, FIRST))));
        self.last = self.last_key().to_vec();
        self.bytes.clear();
        self.ends.clear();
    }

    /// Takes the pages that are full. The finished table lacks them, but has the count and the digest of all records.
    pub(crate) fn take_leaves(&mut self) -> Vec<Image> {
        let page = |(_, node): (Vec<u8>, Node)| {
            if let Node::Leaf(Leaf::Here(leaf)) = node { Some(Image(leaf.page)) } else { None }
        };
        self.pages.drain(..).filter_map(page).collect()
    }

    pub fn finish(mut self) -> Table {
        self.seal();
        let Builder { pages, count, total, digest, tray, .. } = self;
        Table { root: root_over(pages), count, bytes: total, digest, tray, ..Table::default() }
    }
}

/// The children of a node that is built in one go. It leaves room for a few splits.
const WIDTH: usize = FANOUT * 7 / 8;

/// Builds the levels above these nodes, each of which comes with the separator before it.
fn root_over(mut nodes: Vec<(Vec<u8>, Node)>) -> Node {
    while nodes.len() > 1 {
        // Nodes of about equal width, none of them too narrow.
        let groups = nodes.len().div_ceil(WIDTH);
        let width = nodes.len().div_ceil(groups);
        let mut rest = nodes.into_iter();
        nodes = Vec::new();
        loop {
            let mut group: Vec<_> = rest.by_ref().take(width).collect();
            let Some((separator, _)) = group.first_mut() else { break };
            let separator = std::mem::take(separator);
            nodes.push((separator, Node::Inner(Arc::new(Inner::new(group)))));
        }
    }
    nodes.pop().map_or_else(|| Node::Leaf(Leaf::empty()), |(_, node)| node)
}

/// Builds the inner nodes of a table whose leaves are all away.
#[derive(Default)]
pub(crate) struct Skeleton {
    nodes: Vec<(Vec<u8>, Node)>,
    /// The node being filled, and the separator before it.
    open: Option<(Vec<u8>, Inner)>,
    leaves: u64,
    count: u64,
}

impl Skeleton {
    /// Appends the next leaf. Its keys are not less than `separator`, and all earlier keys are.
    pub fn push(&mut self, separator: &[u8], away: Away) {
        let leaf = Leaf::Away(away);
        self.leaves += 1;
        self.count += leaf.records() as u64;
        let (_, inner) = self.open.get_or_insert_with(|| (separator.to_vec(), Inner::of_leaves(WIDTH)));
        inner.push(separator, leaf);
        if inner.children.len() == WIDTH {
            self.seal();
        }
    }

    fn seal(&mut self) {
        self.nodes.extend(self.open.take().map(|(separator, inner)| (separator, inner.seal())));
    }

    /// The size and the digest of the records come from the checkpoint.
    pub fn finish(mut self, id: PartId, bytes: u64, digest: u128, notes: Option<Table>) -> Table {
        self.seal();
        let (root, notes) = (root_over(self.nodes), notes.map(Box::new));
        let mut table = Table { root, count: self.count, bytes, digest, notes, ..Table::default() };
        table.tray.paging = Paging::new(id, None, self.leaves);
        table.lower();
        table
    }
}
