//! Sorts the records of a long range while they are scanned, so that no turn handles all of them.

use std::collections::BTreeMap;

use quorate_realms::kv::ops::Record;

use crate::codec::range::RangeOptions;

/// The memory of an entry in the map, apart from its bytes.
const ENTRY_BYTES: usize = 128;

/// The sort key, and a number that keeps equal records in key order.
type Rank = (u64, Box<[u8]>, u64);

#[derive(Debug, Default)]
pub struct Sorted {
    /// The encoded records.
    all: BTreeMap<Rank, Box<[u8]>>,
    /// The number of records that were added, including those beyond the limit.
    pub added: u64,
    /// The bytes of the records, and of their sort keys.
    pub length: usize,
    key_bytes: usize,
}

impl Sorted {
    pub fn memory(&self) -> usize {
        self.length + self.key_bytes + self.all.len() * ENTRY_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Adds a record, and drops the last one if the limit is exceeded. Returns the bytes that it has copied.
    pub fn add(&mut self, options: &RangeOptions, record: &Record<'_>, encoded: &[u8]) -> usize {
        let (number, bytes) = options.sort_key(record);
        let nth = if options.descends() { !self.added } else { self.added };
        self.all.insert((number, bytes.into(), nth), encoded.into());
        self.added += 1;
        self.length += encoded.len();
        self.key_bytes += bytes.len();
        if self.added > options.shown_max() {
            self.pop(!options.descends());
        }
        ENTRY_BYTES + bytes.len() + encoded.len()
    }

    /// Removes the greatest or the least record.
    pub fn pop(&mut self, greatest: bool) -> Option<Box<[u8]>> {
        let (rank, encoded) = if greatest { self.all.pop_last() } else { self.all.pop_first() }?;
        self.length -= encoded.len();
        self.key_bytes -= rank.1.len();
        Some(encoded)
    }
}
