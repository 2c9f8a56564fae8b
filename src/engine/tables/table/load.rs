//! Bulk-loads a table from sorted records, or from the leaves of a checkpoint.

use quorate_base::checksum::hash64;
use triomphe::Arc;

use super::image::LeafImage;
use super::inner::{FANOUT, Inner, Node};
use super::leaf::{Leaf, LeafRef};
use super::page::{self, Key};
use super::page_pool::PagePool;
use super::paging::Paging;
use super::unevictable::{leaf_key_bytes, long_key_bytes};
use super::{FIRST_GENERATION, STORED_KEY_MAX, Table, record_hash};
use crate::location::PartId;

/// The error for a record whose key is too long, or does not sort strictly after the previous key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {index} of a table does not come after the one before it, or its key is too long")]
pub struct OutOfOrder {
    pub index: u64,
}

#[derive(Default)]
pub struct Builder {
    /// The completed leaves, each with the separator before it.
    leaves: Vec<(Vec<u8>, Leaf)>,
    /// The keys and values of the page being filled, back to back.
    bytes: Vec<u8>,
    /// For each record in `bytes`, the end offsets of its key and its value.
    ends: Vec<(usize, usize)>,
    /// The last key of the previous page.
    previous_key: Vec<u8>,
    record_count: u64,
    total_bytes: u64,
    long_key_bytes: u64,
    digest: u128,
    pool: PagePool,
}

impl Builder {
    pub fn new() -> Builder {
        Builder::default()
    }

    /// See `Table::for_index`.
    pub(crate) fn for_index() -> Builder {
        Builder { pool: PagePool::for_index(), ..Builder::default() }
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), OutOfOrder> {
        if key.len() > STORED_KEY_MAX || (self.record_count > 0 && key <= self.last_key()) {
            return Err(OutOfOrder { index: self.record_count });
        }

        if !self.has_room_for(key, value) {
            self.seal();
        }

        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.ends.push((key_end, self.bytes.len()));

        self.record_count += 1;
        self.total_bytes += (key.len() + value.len()) as u64;
        self.long_key_bytes += long_key_bytes(key, value.len());
        self.digest = self.digest.wrapping_add(record_hash(hash64(key), value));
        Ok(())
    }

    fn has_room_for(&self, key: &[u8], value: &[u8]) -> bool {
        // The bytes that a record needs in a page besides its key and value, rounded up. The
        // estimate ignores the savings from a shared key prefix, unless that prefix is free.
        const RECORD_OVERHEAD: usize = 16;

        let Some(&(first_key_end, _)) = self.ends.first() else { return true };
        let prefix_len = || page::common_prefix_len(&self.bytes[..first_key_end], key);
        let count = self.ends.len() + 1;

        let bytes = self.bytes.len() + key.len() + value.len() + RECORD_OVERHEAD * (count + 1);
        let free_bytes = self.pool.free_prefix_bytes(prefix_len);
        page::fits_after_prefix(bytes - count * free_bytes, count, free_bytes)
    }

    fn last_key(&self) -> &[u8] {
        match self.ends.as_slice() {
            [] => &self.previous_key,
            [(key_end, _)] => &self.bytes[..*key_end],
            [.., (_, start), (key_end, _)] => &self.bytes[*start..*key_end],
        }
    }

    /// Packs the collected records into a page.
    fn seal(&mut self) {
        if self.ends.is_empty() {
            return;
        }

        let mut start = 0;
        let mut entries = Vec::with_capacity(self.ends.len());
        for &(key_end, end) in &self.ends {
            entries.push((Key::from_slice(&self.bytes[start..key_end]), &self.bytes[key_end..end]));
            start = end;
        }

        let (first_key, _) = &entries[0];
        let separator = page::shortest_separator(&Key::from_slice(&self.previous_key), first_key);
        let page = page::pack(&entries, &mut self.pool);
        self.leaves.push((separator, Leaf::new(page, FIRST_GENERATION)));

        self.previous_key = self.last_key().to_vec();
        self.bytes.clear();
        self.ends.clear();
    }

    /// Removes and returns the completed leaves. The finished table lacks them, but its count and
    /// digest still cover all records.
    pub(crate) fn take_leaves(&mut self) -> Vec<LeafImage> {
        self.leaves
            .drain(..)
            .filter_map(|(_, leaf)| leaf.resident_page().cloned().map(LeafImage))
            .collect()
    }

    pub fn finish(mut self) -> Table {
        self.seal();
        let Builder { leaves, record_count, total_bytes, long_key_bytes, digest, pool, .. } = self;
        let nodes =
            leaves.into_iter().map(|(separator, leaf)| (separator, Node::Leaf(leaf))).collect();
        Table {
            root: build_root(nodes),
            count: record_count,
            bytes: total_bytes,
            long_key_bytes,
            digest,
            pool,
            ..Table::default()
        }
    }
}

/// The number of children of a bulk-loaded node. It leaves space for a few splits.
const BULK_FANOUT: usize = FANOUT * 7 / 8;

/// Builds the tree above these (separator, node) pairs and returns its root.
fn build_root(mut nodes: Vec<(Vec<u8>, Node)>) -> Node {
    while nodes.len() > 1 {
        // Distribute the children evenly, so that no node is underfull.
        let group_count = nodes.len().div_ceil(BULK_FANOUT);
        let group_len = nodes.len().div_ceil(group_count);

        let mut rest = nodes.into_iter();
        nodes = Vec::new();
        loop {
            let mut group: Vec<_> = rest.by_ref().take(group_len).collect();
            let Some((separator, _)) = group.first_mut() else { break };
            let separator = std::mem::take(separator);
            nodes.push((separator, Node::Inner(Arc::new(Inner::new(group)))));
        }
    }
    nodes.pop().map(|(_, node)| node).unwrap_or_default()
}

/// Builds the inner nodes of a table whose leaves are all on disk.
#[derive(Default)]
pub(crate) struct InnerNodeBuilder {
    nodes: Vec<(Vec<u8>, Node)>,
    /// The node being filled, and the separator before it.
    current_node: Option<(Vec<u8>, Inner)>,
    leaf_count: u64,
    record_count: u64,
    long_key_bytes: u64,
}

impl InnerNodeBuilder {
    /// Appends the next leaf. The first `separator_len` bytes of its first key must be greater than
    /// all earlier keys.
    pub fn push(&mut self, first_key: &[u8], separator_len: usize, leaf_ref: LeafRef) {
        let separator = &first_key[..separator_len];
        let leaf = Leaf::Evicted(leaf_ref);
        self.leaf_count += 1;
        // The stored leaf has the common prefix of its keys only once.
        let key_bytes = first_key.len() * leaf.record_count();
        self.long_key_bytes += leaf_key_bytes(first_key, key_bytes.max(leaf.size_bytes()));
        self.record_count += leaf.record_count() as u64;

        let (_, inner) = self
            .current_node
            .get_or_insert_with(|| (separator.to_vec(), Inner::with_leaf_capacity(BULK_FANOUT)));
        inner.push(separator, leaf);
        if inner.children.len() == BULK_FANOUT {
            self.seal();
        }
    }

    fn seal(&mut self) {
        if let Some((separator, inner)) = self.current_node.take() {
            self.nodes.push((separator, inner.seal()));
        }
    }

    /// Returns the finished table. The builder has read no records, so the caller supplies their
    /// `bytes` and `digest` from the checkpoint.
    pub fn finish(
        mut self,
        id: PartId,
        bytes: u64,
        digest: u128,
        summaries: Option<Table>,
    ) -> Table {
        self.seal();
        let root = build_root(self.nodes);
        let summaries = summaries.map(Box::new);
        let mut table =
            Table { root, count: self.record_count, bytes, digest, summaries, ..Table::default() };

        table.long_key_bytes = self.long_key_bytes;
        table.pool.paging = Paging::new(id, None, self.leaf_count);
        table.collapse_root();
        table
    }
}
