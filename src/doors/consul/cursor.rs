//! The positions that a `Reply` keeps between turns. `lists` and `archive::save` advance them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_wire::filter::Filter;
use quorate_wire::gzip::{Compressor, GzipStream};
use ring::digest::{Context, SHA256};

/// The position in a list that is written over several turns.
#[derive(Debug, Default)]
pub struct ListCursor {
    /// The key of the next record to visit. Empty before the first turn.
    pub next_key: Vec<u8>,
    /// Whether the headers are final, so that the body can be sent as it is written.
    pub has_started: bool,
    pub row_count: u64,
    pub filter: Option<Filter>,
    /// The bytes matched against the filter's patterns. They count towards the turn's budget.
    pub matched_bytes: usize,
    /// The tags collected so far for each service name. See `RowWriter::tags`.
    pub tags: BTreeMap<String, BTreeSet<String>>,
    /// The largest index that `Reply::scan_max_index` has found so far.
    pub max_index: u64,
    /// Whether `Reply::scan_max_index` has found a record that the caller may read.
    pub has_visible_record: bool,
    pub is_scan_complete: bool,
    /// The records in output order, if that differs from the table's order. See `Reply::sort`.
    pub sorted_rows: Vec<SortedRow>,
    pub is_sorted: bool,
    pub sorted_position: usize,
    /// The operations of a read-only transaction, and the offset of the next one.
    pub ops: Vec<u8>,
    pub op_offset: usize,
    /// Whether the transaction has skipped a record that the caller may not read.
    pub has_filtered: bool,
}

/// Memory estimates for an entry of `sorted_rows` or `tags`, and for a filter or one of its patterns.
const ROW_BYTES: usize = 128;
const FILTER_BYTES: usize = 32 << 10;

impl ListCursor {
    pub fn memory_bytes(&self) -> usize {
        let filter_bytes = self.filter.as_ref().map_or(0, |filter| (1 + filter.cost) * FILTER_BYTES);
        self.next_key.len()
            + self.ops.capacity()
            + (self.sorted_rows.len() + self.tags.len()) * ROW_BYTES
            + filter_bytes
    }
}

#[derive(Debug)]
pub struct SortedRow {
    pub rank: Rank,
    pub key: Vec<u8>,
    /// The row's data, for rows that are not in the table.
    pub record: Option<Vec<u8>>,
}

/// An ascending sort key: a distance, then a number that breaks ties.
pub type Rank = (f64, u64);

/// The position in a snapshot archive that is written over several turns.
pub struct ArchiveCursor {
    /// The current table. `next_key` is the next key in it.
    pub table: usize,
    pub next_key: Vec<u8>,
    /// Whether the first pass, which computes `size`, has finished.
    pub is_measured: bool,
    /// The size of `state.bin` in bytes.
    pub size: u64,
    pub hasher: Context,
    pub checksums: String,
    pub gzip: GzipStream,
    pub compressor: Compressor,
}

impl Default for ArchiveCursor {
    fn default() -> ArchiveCursor {
        ArchiveCursor {
            table: 0,
            next_key: Vec::new(),
            is_measured: false,
            size: 0,
            hasher: Context::new(&SHA256),
            checksums: String::new(),
            gzip: GzipStream::default(),
            compressor: Compressor::default(),
        }
    }
}
