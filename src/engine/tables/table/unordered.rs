//! Visits all records of a table, and reads the evicted leaves in the order of their places on
//! disk.

use quorate_base::work::RECORD_COST;

use super::leaf::{Leaf, LeafRef};
use super::page::PageView;
use super::{PagedTable, Table};
use crate::access::{Access, Fallible, ReadError};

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
        PagedTable(table): &PagedTable,
        max_bytes: usize,
        access: Fallible<'_>,
        mut visitor: impl FnMut(&[u8], &[u8]),
    ) -> Result<bool, ReadError> {
        access.charge(RECORD_COST)?;

        let mut key = Vec::new();
        let visit = |page: PageView<'_>| {
            for index in 0..page.count() {
                page.key(index).copy_to(&mut key);
                access.meter().count_read(key.len() + page.value(index).len());
                visitor(&key, page.value(index));
            }
        };

        match self.read_count {
            Some(read_count) => self.read_evicted(table, read_count, max_bytes, access, visit),
            None => {
                self.walk_tree(table, max_bytes, visit);
                Ok(false)
            }
        }
    }

    /// Visits the next resident leaves, and collects the evicted ones. Sorts those when there are
    /// enough of them, or at the end of the table.
    fn walk_tree(&mut self, table: &Table, max_bytes: usize, mut visit: impl FnMut(PageView<'_>)) {
        let mut bytes = 0;
        while !self.has_seen_all_leaves {
            let (leaves, next_key) = table.leaves_from(&self.node_key);
            if self.evicted_leaves.len() + leaves.len() > SORTED_LEAVES_MAX {
                break;
            }

            for leaf in &leaves[self.leaf_index..] {
                match leaf {
                    _ if bytes >= max_bytes => return,
                    Leaf::Evicted(leaf_ref) => self.evicted_leaves.push(*leaf_ref),
                    Leaf::Resident(resident) => visit(PageView(&resident.page)),
                    Leaf::Spilled(spilled) => visit(PageView(&spilled.read().into_page())),
                }

                let is_deferred = matches!(leaf, Leaf::Evicted(_));
                bytes += if is_deferred { size_of::<LeafRef>() } else { leaf.size_bytes() };
                self.leaf_index += 1;
            }

            self.has_seen_all_leaves = next_key.is_none();
            self.node_key = next_key.unwrap_or_default().to_vec();
            self.leaf_index = 0;
        }

        self.evicted_leaves.sort_unstable_by_key(|leaf| leaf.location.offset);
        self.read_count = Some(0);
    }

    /// Visits the sorted leaves after the first `read_count`. Returns true if the scan is complete.
    fn read_evicted(
        &mut self,
        table: &Table,
        read_count: usize,
        max_bytes: usize,
        access: Fallible<'_>,
        mut visit: impl FnMut(PageView<'_>),
    ) -> Result<bool, ReadError> {
        let mut bytes = 0;
        let fits = |leaf: &&LeafRef| {
            let has_room = bytes < max_bytes;
            bytes += leaf.location.len as usize;
            has_room
        };
        let unread_leaves = &self.evicted_leaves[read_count..];
        let leaves = &unread_leaves[..unread_leaves.iter().take_while(fits).count()];

        if leaves.is_empty() {
            self.evicted_leaves = Vec::new();
            self.read_count = None;
            return Ok(self.has_seen_all_leaves);
        }

        if table.pool.paging.cache_leaves(leaves, access.meter()) {
            for leaf in leaves {
                visit(table.page(&Leaf::Evicted(*leaf), access)?);
            }
            self.read_count = Some(read_count + leaves.len());
        }
        Ok(false)
    }
}
