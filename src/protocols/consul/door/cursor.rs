//! The cursors with which a `Reply` resumes its work in the next turn. The modules `lists` and
//! `archive::save` advance them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use quorate_codecs::gzip::{Compressor, GzipStream};
use ring::digest::{Context, SHA256};

use crate::codecs::filter::Filter;

/// The progress of a response that lists many records and is written over several turns.
#[derive(Debug, Default)]
pub struct ListCursor {
    /// The key of the next record to visit. Empty before the first turn.
    pub next_key: Vec<u8>,
    /// Whether the headers are final, so that the body can be sent as it is written.
    pub has_started: bool,
    pub row_count: u64,
    pub filter: Option<Filter>,
    /// The number of bytes that were matched against the filter's regular expressions. They count
    /// towards the work limit of the turn.
    pub matched_bytes: usize,
    /// The tags collected so far for each service name. See `RowWriter::tags`.
    pub tags: BTreeMap<String, BTreeSet<String>>,
    /// The largest index that `Reply::scan_max_index` has found so far.
    pub max_index: u64,
    /// Whether `Reply::scan_max_index` has found a record that the caller may read.
    pub has_visible_record: bool,
    pub is_scan_complete: bool,
    /// The rows in output order, if that order differs from the table's. See `Reply::sort`.
    pub sorted_rows: Vec<SortedRow>,
    pub is_sorted: bool,
    /// The index in `sorted_rows` of the next row to write.
    pub sorted_position: usize,
    /// The encoded operations of a read-only transaction.
    pub ops: Vec<u8>,
    /// The offset in `ops` of the next operation to run.
    pub op_offset: usize,
    /// Whether the transaction has skipped a record that the caller may not read.
    pub has_filtered: bool,
    /// For each user event that has been visited, whether the response includes it.
    pub selected_events: Vec<bool>,
    /// The work that visiting these events has taken.
    pub event_work: usize,
}

/// The estimated size in bytes of an entry of `sorted_rows` or `tags`.
const ROW_BYTES: usize = 128;
/// The estimated memory use in bytes of a filter without its regular expressions.
const FILTER_BYTES: usize = 64 << 10;

impl ListCursor {
    pub fn memory_bytes(&self) -> usize {
        let filter_bytes =
            self.filter.as_ref().map_or(0, |filter| FILTER_BYTES + filter.pattern_bytes);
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
    /// The row's data if the row does not come from the table, and `None` otherwise.
    pub record: Option<Vec<u8>>,
}

/// The key by which rows are sorted in ascending order.
#[derive(Clone, Copy, Debug)]
pub struct Rank {
    pub distance: f64,
    /// Orders the rows that have the same distance.
    pub order: u64,
}

impl Rank {
    pub fn total_cmp(&self, other: &Rank) -> Ordering {
        self.distance.total_cmp(&other.distance).then(self.order.cmp(&other.order))
    }
}

/// The progress of a snapshot archive that is written over several turns.
pub struct ArchiveCursor {
    /// The index in `archive::save::TABLES` of the table that is being written.
    pub table_index: usize,
    /// The key of the next record to write from that table.
    pub next_key: Vec<u8>,
    /// Whether the first pass, which computes `state_bytes`, has finished.
    pub is_measured: bool,
    /// The size of `state.bin` in bytes.
    pub state_bytes: u64,
    pub hasher: Context,
    pub checksums: String,
    pub gzip: GzipStream,
    pub compressor: Compressor,
}

impl Default for ArchiveCursor {
    fn default() -> ArchiveCursor {
        ArchiveCursor {
            table_index: 0,
            next_key: Vec::new(),
            is_measured: false,
            state_bytes: 0,
            hasher: Context::new(&SHA256),
            checksums: String::new(),
            gzip: GzipStream::default(),
            compressor: Compressor::default(),
        }
    }
}
