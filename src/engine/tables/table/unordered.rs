//! Visits all records of a table, and reads the evicted leaves in the order of their places on
//! disk.

use super::Table;
use super::leaf::{Leaf, LeafRef};
use super::page::PageView;

/// The number of evicted leaves that are sorted together. They hold about a gigabyte.
const SORTED_LEAVES_MAX: usize = 1 << 18;

/// The position of such a scan. The table must not change between the steps.
#[derive(Default)]
pub struct UnorderedScan {
    /// The first key of the current inner node, and the position of the next leaf in it.
    node_key: Vec<u8>,
    leaf_index: usize,
    has_seen_all_leaves: bool,
    evicted_leaves: Vec<LeafRef>,
    /// Set once `evicted_leaves` is sorted.
    read_count: Option<usize>,
}

impl UnorderedScan {
    /// Visits about `max_bytes` of records, or none while a leaf is being repaired. Returns true
    /// when the scan is complete. Use a short-lived view of the table, which frees the leaves that
    /// it has read.
    pub fn step(
        &mut self,
        table: &Table,
        max_bytes: usize,
        mut visitor: impl FnMut(&[u8], &[u8]),
    ) -> bool {
        let mut key = Vec::new();
        let mut bytes = 0;
        let mut visit = |leaf: &Leaf| {
            let page = PageView(table.page(leaf));
            for index in 0..page.count() {
                page.key(index).copy_to(&mut key);
                visitor(&key, page.value(index));
            }
        };
        if let Some(read_count) = &mut self.read_count {
            let unread_leaves = &self.evicted_leaves[*read_count..];
            let fits = |leaf: &&LeafRef| {
                bytes += leaf.location.len as usize;
                bytes - (leaf.location.len as usize) < max_bytes
            };
            let leaves = &unread_leaves[..unread_leaves.iter().take_while(fits).count()];
            if leaves.is_empty() {
                self.evicted_leaves = Vec::new();
                self.read_count = None;
                return self.has_seen_all_leaves;
            }
            if table.pool.paging.cache_leaves(leaves) {
                leaves.iter().for_each(|leaf| visit(&Leaf::Evicted(*leaf)));
                *read_count += leaves.len();
            }
            return false;
        }
        while !self.has_seen_all_leaves {
            let (leaves, next_key) = table.leaves_from(&self.node_key);
            if self.evicted_leaves.len() + leaves.len() > SORTED_LEAVES_MAX {
                break;
            }
            for leaf in &leaves[self.leaf_index..] {
                match leaf {
                    _ if bytes >= max_bytes => return false,
                    Leaf::Evicted(leaf_ref) => self.evicted_leaves.push(*leaf_ref),
                    Leaf::Resident(_) => visit(leaf),
                }
                bytes += leaf.resident_page().map_or(size_of::<LeafRef>(), |page| page.len());
                self.leaf_index += 1;
            }
            self.has_seen_all_leaves = next_key.is_none();
            self.node_key = next_key.unwrap_or_default().to_vec();
            self.leaf_index = 0;
        }
        self.evicted_leaves.sort_unstable_by_key(|leaf| leaf.location.offset);
        self.read_count = Some(0);
        false
    }
}
