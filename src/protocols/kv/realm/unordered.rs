//! Yields the same changes as `changes`, in the order in which they are stored. That order needs no
//! random reads from the disk.

use quorate_tables::table::{ScanRange, UnorderedScan};

use super::VISITS_PER_TURN;
use super::changes::KeyChange;
use super::read_view::ReadView;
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
    /// sub-revision restores the order.
    pub fn walk_unordered(
        &self,
        cursor: &mut UnorderedCursor,
        mut visitor: impl FnMut(u64, &KeyChange<'_>),
    ) -> bool {
        let step = |store: &Store| {
            store.walk_unordered(cursor, |number, change| {
                if change.revision.0 <= store.revision && store.is_retained(change.replaced_at) {
                    visitor(number, &change);
                }
            })
        };
        self.with_store(step) == Some(true)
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
        mut visitor: impl FnMut(u64, KeyChange<'_>),
    ) -> bool {
        let keys = &self.tables[KEYS];
        match cursor {
            UnorderedCursor::Keys(scan) => {
                let is_done =
                    scan.step(keys, STEP_BYTES, |key, record| match split_record(record) {
                        (number, version) if version.is_live() => {
                            visitor(number, put(key, version, self.covered_at(key, number)))
                        }
                        _ => {}
                    });
                if is_done {
                    *cursor = UnorderedCursor::History(self.first_unfreed_change);
                }
            }
            UnorderedCursor::History(number) => {
                let mut bytes = 0;
                while bytes < STEP_BYTES && self.history.cache_entry(*number) {
                    let Some(entry) = self.history.entry(*number) else { return true };
                    let change = Change::parse(entry);
                    *number += 1;
                    bytes += entry.bytes;
                    if change.revision <= self.compact_revision {
                        continue;
                    }
                    if let Some(tombstone) = self.tombstones.get(entry.number) {
                        *cursor =
                            UnorderedCursor::Tombstone(entry.number, 0, tombstone.start.to_vec());
                        break;
                    }
                    if let Some((version, previous_number)) =
                        change.superseded().zip(entry.previous)
                    {
                        visitor(
                            previous_number,
                            put(change.key, version, Some(self.superseded_at(&change))),
                        );
                    }
                    if change.is_deletion {
                        visitor(
                            entry.number,
                            KeyChange::deletion((change.revision, 0), change.key, None),
                        );
                    }
                }
            }
            UnorderedCursor::Tombstone(number, count, from) => {
                let tombstone =
                    self.tombstones.get(*number).expect("the previous step has found it");
                let range = ScanRange { from, ..tombstone.range() };
                let mut visits =
                    keys.record_limit(range, VISITS_PER_TURN).unwrap_or(VISITS_PER_TURN);
                if !keys.cache_range(range, visits) {
                    return false;
                }
                let next_key = self.scan_deleted(tombstone, from, &mut visits, |key, _| {
                    visitor(*number, KeyChange::deletion((tombstone.revision, *count), key, None));
                    *count += 1;
                    true
                });
                match next_key {
                    Some(key) => *from = key,
                    None => *cursor = UnorderedCursor::History(*number + 1),
                }
            }
        }
        false
    }
}
