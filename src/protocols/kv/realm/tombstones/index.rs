//! Finds and counts the keys that exist within the ranges of tombstones.

use std::iter::Peekable;
use std::ops::Bound;

use quorate_tables::access::{Access, Cursor, cursor_from_fn};
use quorate_tables::table::{KeyValue, ScanRange};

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
    pub fn can_skip_covered<A: Access>(&self, revision: u64, access: A) -> Result<bool, A::Error> {
        Ok(!self.tombstones.is_empty()
            && revision >= self.revision
            && self.first_change_at(revision.saturating_add(1), access)? == self.history.end())
    }

    /// The records of a range that no tombstone covers.
    pub fn uncovered_records<'a, A: Access>(
        &'a self,
        range: ScanRange<'a>,
        access: A,
    ) -> impl Cursor<Item = KeyValue<'a>, Error = A::Error> {
        let keys = &self.tables[KEYS];
        let mut fragments = self.tombstones.split(range).into_iter().peekable();
        // The current fragment is read through a tombstone's index, or else scanned.
        let mut indexed_keys = None;
        let mut records = None;

        cursor_from_fn(move || {
            loop {
                if let Some(key) = indexed_keys.as_mut().and_then(Peekable::peek) {
                    let record = keys.first_from(Vec::as_slice(key), access)?;
                    indexed_keys.as_mut().and_then(Iterator::next);
                    match record {
                        Some(record) => return Ok(Some(record)),
                        None => continue,
                    }
                }
                if let Some(record) = records.as_mut().map_or(Ok(None), Cursor::try_next)? {
                    return Ok(Some(record));
                }

                indexed_keys = None;
                records = None;
                match fragments.peek() {
                    Some(&(range, Some(tombstone))) => {
                        indexed_keys = Some(self.indexed_keys(tombstone, range).peekable())
                    }
                    Some(&(range, None)) => records = Some(records_in(keys, range, access)?),
                    None => return Ok(None),
                }
                fragments.next();
            }
        })
    }

    /// Counts the keys of a range in the newest state, without a scan.
    pub fn count_keys<A: Access>(
        &self,
        range: ScanRange<'_>,
        access: A,
    ) -> Result<KeyCount, A::Error> {
        let mut count = KeyCount::default();
        for (range, tombstone) in self.tombstones.split(range) {
            if let Some([start, end]) = tombstone.map(|tombstone| entry_bounds(tombstone, range)) {
                count.live += self.tables[META].count_range(&start, Some(&end));
                continue;
            }
            let all = self.tables[KEYS].count_range(range.from, range.end, access)?;
            let deleted = self.deleted_keys.count_range(range.from, range.end);
            count.live += all.saturating_sub(deleted);
            count.deleted += deleted;
        }
        Ok(count)
    }
}
