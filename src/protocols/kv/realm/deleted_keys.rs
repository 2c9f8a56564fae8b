//! The set of keys whose record in `KEYS` is a deletion. It lets the realm count a range without a
//! scan.
//!
//! Deletions are never rejected, and a key stays in the set until its deletion is compacted. The set
//! can therefore outgrow the memory. From `METER_LEVEL` on, a deletion adds its key to the evictable
//! table `DELETED_KEYS`. Earlier and imported deletions are in a derived index, which stays in memory.

use quorate_api::Meter;
use quorate_api::level::METER_LEVEL;
use quorate_api::loss::KeyRange;
use quorate_tables::Table;
use quorate_tables::access::{Access, AlwaysOk, Cursor, Fallible};
use quorate_tables::table::ScanRange;

use super::store::{DELETED_KEYS, KEYS, Store, table_key};
use super::version::{HAS_SUB_REVISION, Version, split_record, version_header};

/// Whether this version is a deletion that the derived index lists. A deletion in `DELETED_KEYS`
/// differs only in that it stores its sub-revision of 0.
pub(super) fn is_old_deletion(version: Version<'_>) -> bool {
    !version.is_live() && !version.has_sub_revision()
}

/// Like the method of `Store`, for a key that borrows from the store's history.
pub(super) fn remove_deleted_key(
    old_deleted_keys: &mut Table,
    tables: &mut [Table],
    key: &[u8],
    meter: &Meter,
) {
    if old_deleted_keys.is_empty() || !old_deleted_keys.remove(key, meter) {
        tables[DELETED_KEYS].remove(key, meter);
    }
}

impl Store {
    /// Appends the version of a deletion to `record`, and adds its key to the set.
    pub(super) fn add_deleted_key(
        &mut self,
        level: u16,
        revision: u64,
        key: &[u8],
        record: &mut Vec<u8>,
        meter: &Meter,
    ) {
        if level >= METER_LEVEL {
            record.extend_from_slice(&version_header(revision, 0, HAS_SUB_REVISION, 0));
            record.extend_from_slice(&0u32.to_le_bytes());
            self.tables[DELETED_KEYS].put(table_key(key), &[], meter);
        } else {
            record.extend_from_slice(&version_header(revision, 0, 0, 0));
            self.old_deleted_keys.put(table_key(key), &[], meter);
        }
    }

    pub(super) fn remove_deleted_key(&mut self, key: &[u8], meter: &Meter) {
        remove_deleted_key(&mut self.old_deleted_keys, &mut self.tables, key, meter);
    }

    pub(super) fn deleted_key_count(&self) -> u64 {
        self.old_deleted_keys.len() + self.tables[DELETED_KEYS].len()
    }

    pub(super) fn count_deleted_keys<A: Access>(
        &self,
        ScanRange { from, end, .. }: ScanRange<'_>,
        access: A,
    ) -> Result<u64, A::Error> {
        let mut count = 0;
        if !self.old_deleted_keys.is_empty() {
            count += self.old_deleted_keys.count_range(from, end, access.meter());
        }
        if !self.tables[DELETED_KEYS].is_empty() {
            count += self.tables[DELETED_KEYS].count_range(from, end, access)?;
        }
        Ok(count)
    }

    pub(super) fn is_deleted<A: Access>(&self, key: &[u8], access: A) -> Result<bool, A::Error> {
        Ok(self.old_deleted_keys.contains(key, access.meter())
            || self.tables[DELETED_KEYS].get(key, access)?.is_some())
    }

    /// Like `is_deleted`, but returns `None` instead of reading from the disk.
    pub(super) fn is_deleted_in_memory(&self, key: &[u8], meter: &Meter) -> Option<bool> {
        if self.old_deleted_keys.contains(key, meter) {
            return Some(true);
        }
        self.tables[DELETED_KEYS].get_resident(key, meter).map(|(record, _)| record.is_some())
    }

    /// Also returns true if a leaf is unreadable.
    pub(super) fn may_have_deleted_key_in(&self, keys: &KeyRange, meter: &Meter) -> bool {
        let end = (!keys.end.is_empty()).then_some(&keys.end[..]);
        let range = ScanRange { from: &keys.start, end, reverse: false };
        self.count_deleted_keys(range, Fallible::retry(meter)) != Ok(0)
    }

    /// Rebuilds the derived index after the tables and the history have been loaded.
    pub(super) fn rebuild_old_deleted_keys(&mut self, meter: &Meter) {
        if let Some(summaries) = self.tables[KEYS].take_summaries() {
            self.old_deleted_keys = summaries;
            return;
        }

        let access = self.required(meter);
        let other_count = self.live_keys + self.tables[DELETED_KEYS].len();
        let expected_count = self.tables[KEYS].len().saturating_sub(other_count);
        let mut deleted_keys = Table::for_index();
        for (number, change) in self.changes(self.first_unfreed_change, access).into_items() {
            if deleted_keys.len() == expected_count {
                break;
            }

            let is_own_record = |record: &[u8]| {
                let (record_number, version) = split_record(record);
                record_number == number && is_old_deletion(version)
            };
            if change.is_deletion
                && self.tables[KEYS].get(change.key, access).always_ok().is_some_and(is_own_record)
            {
                deleted_keys.put(table_key(change.key), &[], meter);
            }
        }
        self.old_deleted_keys = deleted_keys;
    }

    /// Removes the records of all deleted keys.
    pub(super) fn purge_deleted_keys(&mut self, meter: &Meter) {
        let access = self.required(meter);
        let old_keys = std::mem::replace(&mut self.old_deleted_keys, Table::for_index());
        let new_keys = std::mem::take(&mut self.tables[DELETED_KEYS.position()]);

        let keys = &mut self.tables[KEYS];
        for deleted_keys in [old_keys, new_keys] {
            let Ok(()) = deleted_keys.as_paged().for_each_record(access, |key, _| {
                keys.remove(key, meter);
                keys.trim_read_cache();
            });
        }
    }
}
