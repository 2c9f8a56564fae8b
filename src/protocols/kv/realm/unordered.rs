//! Yields the same changes as `changes`, in the order in which they are stored. That order needs no
//! random reads from the disk.

use quorate_api::Meter;
use quorate_tables::access::{Access, Fallible, ReadError};
use quorate_tables::table::{ScanRange, UnorderedScan};

use super::SCAN_RECORDS_MAX;
use super::changes::KeyChange;
use super::read_view::ReadView;
use super::scan_limit::ScanLimit;
use super::store::{KEYS, Store};
use super::version::{Change, Version, split_record};

/// One step yields about this many bytes.
const STEP_BYTES: usize = 256 << 10;

pub enum UnorderedCursor {
    Keys(UnorderedScan),
    /// The number of the next change.
    History(u64),
    /// The change number of a tombstone, the number of its keys so far, and the next key.
    Tombstone(u64, u32, Vec<u8>),
}

impl Default for UnorderedCursor {
    fn default() -> UnorderedCursor {
        UnorderedCursor::Keys(UnorderedScan::default())
    }
}

impl ReadView {
    /// Passes the next changes to `visitor`, each with its change number. Returns true when the
    /// walk is complete. A sub-revision may be too low, but sorting by change number and
    /// sub-revision restores the order. An error ends the use of `cursor`.
    pub fn walk_unordered(
        &self,
        cursor: &mut UnorderedCursor,
        meter: &Meter,
        mut visitor: impl FnMut(u64, &KeyChange<'_>),
    ) -> Result<bool, ReadError> {
        let step = |store: &Store| {
            store.walk_unordered(cursor, Fallible::retry(meter), |number, change| {
                if change.revision.0 <= store.revision && store.is_retained(change.replaced_at) {
                    visitor(number, &change);
                }
            })
        };
        self.store.run_step(step)
    }
}

fn put<'a>(key: &'a [u8], version: Version<'a>, replaced_at: Option<u64>) -> KeyChange<'a> {
    KeyChange {
        replaced_at,
        ..KeyChange::new((version.mod_revision(), version.sub_revision()), version.record(key))
    }
}

impl Store {
    fn walk_unordered(
        &self,
        cursor: &mut UnorderedCursor,
        access: Fallible<'_>,
        mut visitor: impl FnMut(u64, KeyChange<'_>),
    ) -> Result<bool, ReadError> {
        match cursor {
            UnorderedCursor::Keys(scan) => {
                let is_done =
                    scan.step(&self.tables[KEYS], STEP_BYTES, access, |key, record| {
                        let (number, version) = split_record(record);
                        if version.is_live() {
                            visitor(number, put(key, version, self.covered_at(key, number)));
                        }
                    })?;
                if is_done {
                    *cursor = UnorderedCursor::History(self.first_unfreed_change);
                }
            }
            UnorderedCursor::History(number) => {
                match self.visit_entries(*number, access, visitor)? {
                    Some(next) => *cursor = next,
                    None => return Ok(true),
                }
            }
            UnorderedCursor::Tombstone(number, count, from) => {
                if self.visit_deletions(*number, count, from, access, visitor)? {
                    *cursor = UnorderedCursor::History(*number + 1);
                }
            }
        }
        Ok(false)
    }

    /// Visits the history from entry `number` on, up to the next tombstone. Returns the next
    /// position, or `None` at the end of the history.
    fn visit_entries(
        &self,
        mut number: u64,
        access: Fallible<'_>,
        mut visitor: impl FnMut(u64, KeyChange<'_>),
    ) -> Result<Option<UnorderedCursor>, ReadError> {
        let mut bytes = 0;
        while bytes < STEP_BYTES && self.history.cache_entry(number, access.meter()) {
            let Some(entry) = self.history.entry(number, access)? else { return Ok(None) };
            let change = Change::parse(entry);
            number += 1;
            bytes += entry.bytes;
            if change.revision <= self.compact_revision {
                continue;
            }

            if let Some(tombstone) = self.tombstones.get(entry.number) {
                let start = tombstone.start.to_vec();
                return Ok(Some(UnorderedCursor::Tombstone(entry.number, 0, start)));
            }
            if let Some((version, previous_number)) = change.superseded().zip(entry.previous) {
                let replaced_at = Some(self.superseded_at(&change));
                visitor(previous_number, put(change.key, version, replaced_at));
            }
            if change.is_deletion {
                visitor(entry.number, KeyChange::deletion((change.revision, 0), change.key, None));
            }
        }
        Ok(Some(UnorderedCursor::History(number)))
    }

    /// Visits the next keys that the tombstone `number` has deleted, and advances `count` and
    /// `from`. Returns true after the last key.
    fn visit_deletions(
        &self,
        number: u64,
        count: &mut u32,
        from: &mut Vec<u8>,
        access: Fallible<'_>,
        mut visitor: impl FnMut(u64, KeyChange<'_>),
    ) -> Result<bool, ReadError> {
        let keys = &self.tables[KEYS];
        let tombstone = self.tombstones.get(number).expect("the previous step has found it");
        let range = ScanRange { from, ..tombstone.range() };
        let max_records = keys.record_limit(range, SCAN_RECORDS_MAX).unwrap_or(SCAN_RECORDS_MAX);
        if !keys.cache_range(range, max_records, access.meter()) {
            return Ok(false);
        }

        let mut limit = ScanLimit::new(max_records, access.meter());
        let next_key = self.scan_deleted(tombstone, from, &mut limit, access, |key, _| {
            visitor(number, KeyChange::deletion((tombstone.revision, *count), key, None));
            *count += 1;
            true
        })?;
        let Some(next_key) = next_key else { return Ok(true) };
        *from = next_key;
        Ok(false)
    }
}
