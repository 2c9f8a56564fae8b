//! Finds and counts the keys that exist within the ranges of tombstones.

use std::ops::Bound;

use quorate_api::{Meter, Rate};
use quorate_tables::Key;
use quorate_tables::access::{Access, Cursor, cursor_from_fn};
use quorate_tables::table::{KeyValue, ScanRange};

use super::{INDEX_TAG, Tombstone, meta_key, records_in, shorten_bound};
use crate::realm::store::{KEYS, META, Store, table_key};

#[derive(Clone, Copy, Default)]
pub struct KeyCount {
    pub live: u64,
    /// The deletion records that a scan has to skip.
    pub deleted: u64,
}

/// The key that an index entry lists.
fn indexed_key(entry: Key<'_>) -> Vec<u8> {
    entry.to_vec().split_off(1 + size_of::<u64>())
}

/// The start and the end of the index entries for a range.
fn entry_bounds(tombstone: &Tombstone, range: ScanRange<'_>, meter: &Meter) -> [Vec<u8>; 2] {
    let start = meta_key(INDEX_TAG, tombstone.change, shorten_bound(range.from));
    let end = match range.end {
        Some(end) => meta_key(INDEX_TAG, tombstone.change, shorten_bound(end)),
        None => meta_key(INDEX_TAG, tombstone.change + 1, &[]),
    };

    meter.charge_each(Rate::SCAN, start.len() + end.len());
    [start, end]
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
    pub fn index_key(&mut self, key: &[u8], exists: bool, meter: &Meter) {
        match self.index_entry(key) {
            Some(entry) if exists => _ = self.tables[META].put(table_key(&entry), &[], meter),
            Some(entry) => _ = self.tables[META].remove(&entry, meter),
            None => {}
        }
    }

    /// Whether a tombstone shows that this key does not exist. Reads no evicted leaf.
    pub fn is_covered(&self, key: &[u8], meter: &Meter) -> bool {
        self.index_entry(key).is_some_and(|entry| !self.tables[META].contains(&entry, meter))
    }

    /// The first key from `from` on that may exist, or `None` if there is none.
    pub fn skip_covered(&self, from: &[u8], meter: &Meter) -> Option<Vec<u8>> {
        let (mask, fragment_end) = self.tombstones.fragment(from);
        let Some(tombstone) = self.tombstones.newest(mask) else { return Some(from.to_vec()) };

        let range = ScanRange { from, end: fragment_end, reverse: false };
        let [start, end] = entry_bounds(tombstone, range, meter);
        match self.tables[META].first_from(&start, meter) {
            Some((entry, _)) if entry.compare(&end).is_lt() => Some(indexed_key(entry)),
            _ => fragment_end.map(|end| shorten_bound(end).to_vec()),
        }
    }

    /// The keys that exist in a result of `Tombstones::split`.
    pub fn indexed_keys<'a, A: Access>(
        &'a self,
        tombstone: &Tombstone,
        range: ScanRange<'_>,
        access: A,
    ) -> Result<impl Cursor<Item = Vec<u8>, Error = A::Error> + use<'a, A>, A::Error> {
        let [start, end] = entry_bounds(tombstone, range, access.meter());
        let table = &self.tables[META];
        let mut ascending = None;
        let mut descending = None;
        if range.reverse {
            descending = Some(table.descend(Bound::Excluded(&end), access)?);
        } else {
            ascending = Some(table.ascend(Bound::Included(&start), access)?);
        }

        Ok(cursor_from_fn(move || -> Result<Option<Vec<u8>>, A::Error> {
            let entry = match (&mut ascending, &mut descending) {
                (Some(entries), _) => {
                    entries.try_next()?.filter(|(key, _)| key.compare(&end).is_lt())
                }
                (_, Some(entries)) => {
                    entries.try_next()?.filter(|(key, _)| key.compare(&start).is_ge())
                }
                (None, None) => None,
            };
            Ok(entry.map(|(key, _)| indexed_key(key)))
        }))
    }

    /// Whether a scan at this revision should use `uncovered_records`. The indexes describe only
    /// the newest state.
    #[inline]
    pub fn can_skip_covered<A: Access>(&self, revision: u64, access: A) -> Result<bool, A::Error> {
        Ok(!self.tombstones.is_empty()
            && revision >= self.revision
            && self.first_change_at(revision.saturating_add(1), access)? == self.history.end())
    }

    /// The records of a range that no tombstone covers. An error ends the use of the cursor.
    pub fn uncovered_records<'a, A: Access>(
        &'a self,
        range: ScanRange<'a>,
        access: A,
    ) -> impl Cursor<Item = KeyValue<'a>, Error = A::Error> {
        let keys = &self.tables[KEYS];
        let mut fragments = self.tombstones.split(range).into_iter();
        // The current fragment is read through a tombstone's index, or else scanned.
        let mut indexed_keys = None;
        let mut records = None;

        cursor_from_fn(move || {
            loop {
                if let Some(key) = indexed_keys.as_mut().map_or(Ok(None), Cursor::try_next)? {
                    match keys.first_from(Vec::as_slice(&key), access)? {
                        Some(record) => return Ok(Some(record)),
                        None => continue,
                    }
                }
                if let Some(record) = records.as_mut().map_or(Ok(None), Cursor::try_next)? {
                    return Ok(Some(record));
                }

                indexed_keys = None;
                records = None;
                match fragments.next() {
                    Some((range, Some(tombstone))) => {
                        indexed_keys = Some(self.indexed_keys(tombstone, range, access)?)
                    }
                    Some((range, None)) => records = Some(records_in(keys, range, access)?),
                    None => return Ok(None),
                }
            }
        })
    }

    /// Counts the keys of a range in the newest state, without a scan.
    pub fn count_keys<A: Access>(
        &self,
        range: ScanRange<'_>,
        access: A,
    ) -> Result<KeyCount, A::Error> {
        let meter = access.meter();
        let mut count = KeyCount::default();
        for (range, tombstone) in self.tombstones.split(range) {
            if let Some(tombstone) = tombstone {
                let [start, end] = entry_bounds(tombstone, range, meter);
                count.live += self.tables[META].count_range(&start, Some(&end), meter);
                continue;
            }
            let all = self.tables[KEYS].count_range(range.from, range.end, access)?;
            let deleted = self.count_deleted_keys(range, access)?;
            count.live += all.saturating_sub(deleted);
            count.deleted += deleted;
        }
        Ok(count)
    }
}
