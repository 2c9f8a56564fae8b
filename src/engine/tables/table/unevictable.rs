//! Estimates the memory of a table that eviction cannot free.
//!
//! The estimate depends on how the table was loaded, so it must never decide the outcome of a
//! command. It omits the hundred bytes that each evicted leaf leaves behind.

use super::Table;

/// This many bytes of each key are ignored. Ordinary keys are shorter, and many of them share a leaf.
const SHORT_KEY_BYTES: usize = 128;

/// What a realm typically derives from a record that stays in memory, such as a timer.
const DERIVED_BYTES: u64 = 64;

/// The part of a key that stays in an inner node or in the checkpoint's index when its leaf is
/// evicted.
#[inline]
pub(super) fn long_key_bytes(key: &[u8]) -> u64 {
    key.len().saturating_sub(SHORT_KEY_BYTES) as u64
}

impl Table {
    /// The memory that only deletions can free. See the [module](self).
    #[inline]
    pub fn unevictable_bytes(&self) -> u64 {
        if self.is_evictable {
            self.long_key_bytes
        } else {
            self.bytes + 2 * self.long_key_bytes + DERIVED_BYTES * self.count
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::meter::Meter;

    use super::*;

    #[test]
    fn only_the_long_keys_of_an_evictable_table_count() {
        let meter = Meter::unlimited();
        let mut table = Table { is_evictable: true, ..Table::new() };
        let long_key = [b'k'; SHORT_KEY_BYTES + 500];

        table.put(b"short", &[0; 10_000], &meter);
        table.put(&long_key, &[0; 10_000], &meter);
        assert_eq!((table.unevictable_bytes(), meter.cost().unevictable_bytes), (500, 500));

        table.remove(&long_key, &meter);
        assert_eq!((table.unevictable_bytes(), meter.cost().unevictable_bytes), (0, 0));
    }

    #[test]
    fn the_values_of_other_tables_count() {
        let meter = Meter::unlimited();
        let mut table = Table::new();
        table.put(b"key", &[0; 10_000], &meter);
        assert!(meter.cost().unevictable_bytes > 10_000);
    }
}
