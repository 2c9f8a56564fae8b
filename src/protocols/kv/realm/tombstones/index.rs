//! Finds and counts the keys that exist within the ranges of tombstones.

use std::ops::Bound;

use quorate_tables::Key;
use quorate_tables::table::ScanRange;

use super::{INDEX_TAG, Tombstone, meta_key, records_in};
use crate::realm::store::{KEYS, META, Store, table_key};

#[derive(Clone, Copy, Default)]
pub struct KeyCount {
    pub live: u64,
    /// The deletion records that a scan has to skip.
    pub deleted: u64,
}

/// The start and the end of the index entries for a range.
fn entry_bounds(tombstone: &Tombstone, range: ScanRange<'_>) -> [Vec<u8>; 2] {
    let end = meta_key(
        INDEX_TAG,
        tombstone.change + u64::from(range.end.is_none()),
        range.end.unwrap_or_default(),
    );
    [meta_key(INDEX_TAG, tombstone.change, range.from), end]
}

impl Store {
    /// Returns `None` if no tombstone's range contains the key.
    fn index_entry(&self, key: &[u8]) -> Option<Vec<u8>> {
        Some(meta_key(
            INDEX_TAG,
            self.tombstones.newest(self.tombstones.fragment(key).0)?.change,
            key,
        ))
    }

    /// Records that a key was created or deleted.
    pub fn index_key(&mut self, key: &[u8], exists: bool) {
        match self.index_entry(key) {
            Some(entry) if exists => _ = self.tables[META].put(table_key(&entry), &[]),
            Some(entry) => _ = self.tables[META].remove(&entry),
            None => {}
        }
    }

    /// Whether a tombstone shows that this key does not exist. Reads no evicted leaf.
    pub fn is_covered(&self, key: &[u8]) -> bool {
        self.index_entry(key).is_some_and(|entry| !self.tables[META].contains(&entry))
    }

    /// For a key that `is_covered`, returns the next key that may exist.
    pub fn skip_covered(&self, from: &[u8]) -> Option<Vec<u8>> {
        let (mask, end) = self.tombstones.fragment(from);
        self.indexed_keys(self.tombstones.newest(mask)?, ScanRange { from, end, reverse: false })
            .next()
            .or(end.map(Vec::from))
    }

    /// The keys that exist in a result of `Tombstones::split`.
    pub fn indexed_keys<'a>(
        &'a self,
        tombstone: &Tombstone,
        range: ScanRange<'_>,
    ) -> impl Iterator<Item = Vec<u8>> + use<'a> {
        let [start, end] = entry_bounds(tombstone, range);
        let table = &self.tables[META];
        let entries: Box<dyn Iterator<Item = _>> = match range.reverse {
            true => Box::new(table.descend(Bound::Excluded(&end))),
            false => Box::new(table.ascend(Bound::Included(&start))),
        };
        let entries =
            entries.map(|(key, _)| key.to_vec()).take_while(move |key| start <= *key && *key < end);
        entries.map(|mut key| key.split_off(1 + size_of::<u64>()))
    }

    /// Whether a scan at this revision should use `uncovered_records`. The indexes describe only
    /// the newest state.
    #[inline]
    pub fn can_skip_covered(&self, revision: u64) -> bool {
        !self.tombstones.is_empty()
            && revision >= self.revision
            && self.first_change_at(revision.saturating_add(1)) == self.history.end()
    }

    /// The records of a range that no tombstone covers.
    pub fn uncovered_records<'a>(
        &'a self,
        range: ScanRange<'a>,
    ) -> impl Iterator<Item = (Key<'a>, &'a [u8])> {
        let keys = &self.tables[KEYS];
        self.tombstones.split(range).into_iter().flat_map(
            move |(range, tombstone)| -> Box<dyn Iterator<Item = _>> {
                match tombstone {
                    Some(tombstone) => Box::new(
                        self.indexed_keys(tombstone, range).filter_map(|key| keys.first_from(&key)),
                    ),
                    None => Box::new(records_in(keys, range)),
                }
            },
        )
    }

    /// Counts the keys of a range in the newest state, without a scan.
    pub fn count_keys(&self, range: ScanRange<'_>) -> KeyCount {
        let mut count = KeyCount::default();
        for (range, tombstone) in self.tombstones.split(range) {
            if let Some([start, end]) = tombstone.map(|tombstone| entry_bounds(tombstone, range)) {
                count.live += self.tables[META].count_range(&start, Some(&end));
                continue;
            }
            let [all, deleted] = [&self.tables[KEYS], &self.deleted_keys]
                .map(|table| table.count_range(range.from, range.end));
            count.live += all.saturating_sub(deleted); // An unreadable page appears empty.
            count.deleted += deleted;
        }
        count
    }
}
