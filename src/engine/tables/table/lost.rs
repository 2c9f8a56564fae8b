//! Locates and removes leaves that cannot be read.

use std::ops::Bound;

use quorate_base::checksum::hash64;
use quorate_base::meter::Meter;
use triomphe::Arc;

use super::inner::{Children, Inner, Node};
use super::leaf::{Leaf, LeafRequest};
use super::{Ascend, FIRST_GENERATION, Key, Table, page, record_hash};
use crate::access::{AlwaysOk, Cursor, Fallible, PageAccess, REQUIRED, ReadError};
use crate::loss::{KeyRange, KeyStyle, LostRange};

impl Table {
    /// Returns the keys that lead to this leaf, or `None` if the table no longer needs its copy on
    /// disk.
    pub fn lost_range(&self, request: LeafRequest, first_key: &[u8]) -> Option<LostRange> {
        let checksum = request.leaf_ref.location.checksum;
        let record_count = self.evicted_record_count(first_key, checksum)?;
        let keys = self.leaf_range(|node| node.find(first_key));
        Some(LostRange {
            table: request.id,
            keys,
            first_key: first_key.into(),
            checksum,
            record_count,
            style: KeyStyle::default(),
        })
    }

    /// Extends the range of a leaf by its two neighbours.
    pub fn with_neighbours(&self, keys: &KeyRange) -> KeyRange {
        let end = if keys.end.is_empty() {
            Vec::new()
        } else {
            self.leaf_range(|node| node.find(&keys.end)).end
        };
        KeyRange { start: self.leaf_range(|node| node.find_before(&keys.start)).start, end }
    }

    fn leaf_range(&self, choose_child: impl Fn(&Inner) -> usize) -> KeyRange {
        let mut start = &[][..];
        let mut end = &[][..];
        let mut next_node = if let Node::Inner(inner) = &self.root { Some(inner) } else { None };

        while let Some(node) = next_node {
            let index = choose_child(node);
            let lower_bound = index.checked_sub(1).and_then(|previous| node.upper_bound(previous));
            start = lower_bound.unwrap_or(start);
            end = node.upper_bound(index).unwrap_or(end);

            next_node = match &node.children {
                Children::Inners(inners) => Some(&inners[index]),
                Children::Leaves(_) => None,
            };
        }

        KeyRange { start: start.into(), end: end.into() }
    }

    fn evicted_record_count(&self, first_key: &[u8], checksum: u64) -> Option<u64> {
        let Leaf::Evicted(leaf_ref) = *self.find_leaf(first_key) else { return None };
        (checksum == { leaf_ref.location.checksum }).then_some(leaf_ref.records.into())
    }

    /// Removes all records in these ranges, without reading the lost leaves. Reads all other
    /// leaves, because that is the only way to learn the table's new size and digest.
    pub fn drop_ranges(&mut self, ranges: &[LostRange]) {
        self.try_drop_ranges(ranges, REQUIRED).always_ok();
    }

    /// Tries `drop_ranges` on a view. Fails if a leaf outside these ranges is unreadable.
    pub fn check_drop(&self, ranges: &[LostRange]) -> Result<(), ReadError> {
        self.view().try_drop_ranges(ranges, Fallible::retry(&Meter::unlimited()))
    }

    fn try_drop_ranges<A: PageAccess>(
        &mut self,
        ranges: &[LostRange],
        access: A,
    ) -> Result<(), A::Error> {
        ranges.iter().for_each(|range| self.remove_lost_leaf(range));

        for LostRange { keys, .. } in ranges {
            let mut records = Ascend::new(self, Bound::Included(&keys.start), access)?;
            let mut keys_in_range = Vec::new();
            while let Some(key) = records.try_next()?.map(|(key, _)| key.to_vec())
                && keys.contains(&key)
            {
                keys_in_range.push(key);
            }

            // The scan has cached the leaves that these removals need.
            for key in &keys_in_range {
                self.raw_remove(key);
            }
            self.clear_read_cache();
        }

        let mut bytes = 0;
        let mut digest = 0u128;
        self.try_for_each_record(access, |key, value| {
            bytes += (key.len() + value.len()) as u64;
            digest = digest.wrapping_add(record_hash(hash64(key), value));
        })?;
        self.bytes = bytes;
        self.digest = digest;
        Ok(())
    }

    pub(super) fn try_for_each_record<A: PageAccess>(
        &self,
        access: A,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), A::Error> {
        let mut records = self.freeze();
        let mut key = Vec::new();
        while let Some((stored_key, value)) = records.try_next(access)? {
            access.on_record(stored_key.len() + value.len())?;
            stored_key.copy_to(&mut key);
            visit(&key, value);
        }
        Ok(())
    }

    /// Replaces the leaf by one that holds only its first key. An ordinary removal then updates the
    /// tree and the next checkpoint.
    fn remove_lost_leaf(&mut self, LostRange { first_key, checksum, .. }: &LostRange) {
        let Some(record_count) = self.evicted_record_count(first_key, *checksum) else { return };
        let page = page::pack(&[(Key::from_slice(first_key), &[])], &mut self.pool);
        *self.root.leaf_mut(first_key, FIRST_GENERATION, &mut self.pool) =
            Leaf::new(page, FIRST_GENERATION);

        let mut next_node =
            if let Node::Inner(inner) = &mut self.root { Some(inner) } else { None };
        while let Some(node) = next_node.map(Arc::make_mut) {
            let index = node.find(first_key);
            node.record_count -= record_count - 1;
            next_node = match &mut node.children {
                Children::Inners(inners) => Some(&mut inners[index]),
                Children::Leaves(_) => None,
            };
        }

        self.count -= record_count - 1;
        self.pool.paging.evicted_count -= 1;
        self.raw_remove(first_key);
    }
}
