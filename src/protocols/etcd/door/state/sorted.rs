//! Sorts the records of a long range while they are scanned, so that no single turn has to sort all
//! records.

use std::collections::BTreeMap;

use quorate_api::{Meter, Rate};
use quorate_kv::ops::Record;

use crate::door::codec::range::RangeOptions;

/// The estimated memory of an entry in `SortedRecords`, in addition to its sort key and its record.
const ENTRY_BYTES: usize = 128;

/// The two values of `RangeOptions::sort_key`, and a sequence number that keeps records with equal
/// values in key order.
type SortKey = (u64, Option<Box<[u8]>>, u64);

#[derive(Debug, Default)]
pub struct SortedRecords {
    /// The encoded records.
    records: BTreeMap<SortKey, Box<[u8]>>,
    /// The number of records that were added, including those that were dropped because of the
    /// request's limit.
    pub added_count: u64,
    /// The total size of the encoded records, in bytes.
    pub encoded_len: usize,
    /// The total size of the sort keys.
    sort_key_bytes: usize,
}

impl SortedRecords {
    pub fn memory_bytes(&self) -> usize {
        self.encoded_len + self.sort_key_bytes + self.records.len() * ENTRY_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Adds a record. If the request's limit is then exceeded, drops the record that sorts last.
    /// Returns the number of bytes that the new entry uses.
    pub fn add(
        &mut self,
        options: &RangeOptions,
        record: &Record<'_>,
        kv_bytes: &[u8],
        meter: &Meter,
    ) -> usize {
        let (number, bytes) = options.sort_key(record);
        let sort_key_len = bytes.map_or(0, <[u8]>::len);
        let comparison_count = self.records.len().max(1).ilog2() as usize + 1;
        meter.charge(Rate::RECORD.cost(2) + comparison_count * Rate::STORE.cost(sort_key_len));

        let sequence = if options.is_descending() { !self.added_count } else { self.added_count };
        self.records.insert((number, bytes.map(Box::from), sequence), kv_bytes.into());
        self.added_count += 1;
        self.encoded_len += kv_bytes.len();
        self.sort_key_bytes += sort_key_len;
        if self.added_count > options.records_max() {
            self.pop(!options.is_descending());
        }
        ENTRY_BYTES + sort_key_len + kv_bytes.len()
    }

    /// Removes and returns the record with the greatest sort key if `from_back` is true, and
    /// otherwise the one with the least.
    pub fn pop(&mut self, from_back: bool) -> Option<Box<[u8]>> {
        let (sort_key, kv_bytes) =
            if from_back { self.records.pop_last() } else { self.records.pop_first() }?;
        self.encoded_len -= kv_bytes.len();
        self.sort_key_bytes -= sort_key.1.map_or(0, |bytes| bytes.len());
        Some(kv_bytes)
    }
}
