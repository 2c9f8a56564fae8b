//! Estimates the memory of a table that eviction cannot free.
//!
//! The estimate depends on how the table was loaded, so it must never decide the outcome of a
//! command. It omits the hundred bytes that each evicted leaf leaves behind.

use super::Table;
use super::page::PAGE_MAX;

/// The estimate ignores this many bytes of each key. Ordinary keys are shorter, and many of them
/// share a leaf.
pub(crate) const SHORT_KEY_BYTES: usize = 128;

/// A key above this length also counts for its deletion. A command that cannot be rejected may delete
/// all such keys, and a realm that keeps versions then lists them in a second table.
const VERY_LONG_KEY_BYTES: usize = 256;

/// A record of this size has a leaf of its own.
const SOLE_RECORD_BYTES: usize = PAGE_MAX / 2;

/// What a long key costs beyond its counted bytes: the ignored ones, the entries of its leaf, and
/// the unused space in pages and allocations.
const KEY_OVERHEAD_MAX: usize = 512;

/// What a realm typically derives from a record that stays in memory, such as a timer.
const DERIVED_BYTES: usize = 64;

/// A key's share of what stays in an inner node or in the checkpoint's index when its leaf is
/// evicted. Only the first key of each leaf stays.
#[inline]
pub(super) fn long_key_bytes(key: &[u8], value_len: usize) -> u64 {
    leaf_key_bytes(key, key.len() + value_len)
}

/// The sum of `long_key_bytes` for records of `record_bytes` in all, which share a leaf and whose
/// keys are as long as its first one.
#[inline]
pub(super) fn leaf_key_bytes(first_key: &[u8], record_bytes: usize) -> u64 {
    let filled_bytes = record_bytes.min(SOLE_RECORD_BYTES);
    (Table::unevictable_key_bytes_max(first_key.len()) * filled_bytes / SOLE_RECORD_BYTES) as u64
}

impl Table {
    /// The most that a key adds to `unevictable_bytes` in an evictable table.
    #[inline]
    pub fn unevictable_key_bytes_max(key_len: usize) -> usize {
        let counted_bytes = key_len.saturating_sub(SHORT_KEY_BYTES);
        let overhead_bytes = (2 * counted_bytes).min(KEY_OVERHEAD_MAX);

        // Half of the longest keys suffices, because a client's quota is half of the memory.
        let excess_bytes = key_len.saturating_sub(VERY_LONG_KEY_BYTES);
        let deletion_bytes = excess_bytes.min(KEY_OVERHEAD_MAX).max(excess_bytes / 2);
        counted_bytes + overhead_bytes + deletion_bytes
    }

    /// The most that a record adds to `unevictable_bytes` in another table, besides its value.
    pub fn unevictable_record_bytes_max(key_len: usize) -> usize {
        key_len + 2 * Table::unevictable_key_bytes_max(key_len) + DERIVED_BYTES
    }

    /// Updates the estimate for a value of another length, which changes its key's share of a leaf.
    #[inline]
    pub(super) fn on_value_resized(&mut self, key: &[u8], old_len: usize, new_len: usize) {
        if key.len() > SHORT_KEY_BYTES {
            let other_bytes = self.long_key_bytes.saturating_sub(long_key_bytes(key, old_len));
            self.long_key_bytes = other_bytes + long_key_bytes(key, new_len);
        }
    }

    /// The memory that the first keys of all leaves take once a checkpoint has them.
    pub fn long_key_bytes(&self) -> u64 {
        self.long_key_bytes
    }

    /// The memory that a checkpoint of all leaves would take for their long keys, at most. It holds
    /// each key in its index, and may hold it in its list of changes and in its undo log.
    pub fn checkpoint_key_bytes(&self) -> u64 {
        3 * self.long_key_bytes
    }

    /// The memory that only deletions can free. See the [module](self).
    #[inline]
    pub fn unevictable_bytes(&self) -> u64 {
        if self.is_evictable {
            self.long_key_bytes
        } else if self.pool.shares_long_prefixes {
            // A long separator implies a long common prefix, which the leaves store only once.
            self.bytes + DERIVED_BYTES as u64 * self.count
        } else {
            self.bytes + 2 * self.long_key_bytes + DERIVED_BYTES as u64 * self.count
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::meter::Meter;

    use super::*;
    use crate::TableKey;

    #[test]
    fn only_the_long_keys_of_an_evictable_table_count() {
        let meter = Meter::unlimited();
        let mut table = Table { is_evictable: true, ..Table::new() };
        let long_key = [b'k'; SHORT_KEY_BYTES + 5000];

        table.put(b"short", &[0; 10_000], &meter);
        table.put(&long_key, &[0; 10_000], &meter);
        assert_eq!((table.unevictable_bytes(), meter.cost().unevictable_bytes), (7948, 7948));

        table.remove(&long_key, &meter);
        assert_eq!((table.unevictable_bytes(), meter.cost().unevictable_bytes), (0, 0));
    }

    #[test]
    fn keys_that_share_a_leaf_count_once() {
        let key = [b'k'; 300];
        let sole_key_bytes = long_key_bytes(&key, SOLE_RECORD_BYTES);
        assert!(6 * long_key_bytes(&key, 0) < sole_key_bytes);
        assert_eq!(leaf_key_bytes(&key, 50 * key.len()), sole_key_bytes);
    }

    #[test]
    fn a_long_key_with_its_own_leaf_costs_more_than_its_length() {
        for len in [256, 600, 16_000] {
            assert!(long_key_bytes(&vec![b'k'; len], SOLE_RECORD_BYTES) > len as u64 + 100);
        }
    }

    #[test]
    fn a_key_counts_in_full_while_its_value_fills_the_leaf() {
        let meter = Meter::unlimited();
        let mut table = Table { is_evictable: true, ..Table::new() };
        let key = [b'k'; SHORT_KEY_BYTES + 500];

        table.put(&key, b"", &meter);
        assert!(table.unevictable_bytes() < 500);
        table.put(&key, &[0; 1500], &meter);
        assert_eq!(table.unevictable_bytes(), 1384);

        table.remove(&key, &meter);
        assert_eq!(table.unevictable_bytes(), 0);
    }

    #[test]
    fn the_bounds_hold_for_a_record_with_its_own_leaf() {
        for key_len in [10, 200, 5000] {
            let [mut table, mut evictable_table] =
                [false, true].map(|is_evictable| Table { is_evictable, ..Table::new() });
            for table in [&mut table, &mut evictable_table] {
                let key = vec![b'k'; key_len];
                table.put(
                    TableKey::new(&key).unwrap(),
                    &[0; SOLE_RECORD_BYTES],
                    &Meter::unlimited(),
                );
            }

            let record_bytes = Table::unevictable_record_bytes_max(key_len) + SOLE_RECORD_BYTES;
            assert_eq!(table.unevictable_bytes(), record_bytes as u64);
            let key_bytes = Table::unevictable_key_bytes_max(key_len);
            assert_eq!(evictable_table.unevictable_bytes(), key_bytes as u64);
        }
    }

    #[test]
    fn an_index_shares_a_long_prefix_even_if_long_tails_follow() {
        let key = |number: usize| format!("{number:4000}{number:4000}").into_bytes();
        let mut table = Table::for_index();
        let mut builder = crate::table::Builder::for_index();
        for number in 0..100 {
            table.put(TableKey::new(&key(number * 37 % 100)).unwrap(), b"", &Meter::unlimited());
            builder.push(&key(number), b"").unwrap();
        }

        for table in [table, builder.finish()] {
            assert!(table.resident_bytes() < 100 * 5500, "{} bytes", table.resident_bytes());
            assert!((0..100).all(|number| table.raw_get(&key(number)).is_some()));
        }
    }

    #[test]
    fn the_values_of_other_tables_count() {
        let meter = Meter::unlimited();
        let mut table = Table::new();
        table.put(b"key", &[0; 10_000], &meter);
        assert!(meter.cost().unevictable_bytes > 10_000);
    }
}
