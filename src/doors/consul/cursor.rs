//! The positions that a `Reply` keeps between turns. `lists` and `archive::save` advance them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_wire::filter::Filter;
use quorate_wire::gzip::{Gzip, Press};
use ring::digest::{Context, SHA256};

/// The position in a list that is written over several turns.
#[derive(Debug, Default)]
pub struct ListCursor {
    /// The key of the next record to visit. Empty before the first turn.
    pub next: Vec<u8>,
    /// The headers are final, so the body can be sent as it is written.
    pub has_begun: bool,
    pub rows: u64,
    pub filter: Option<Filter>,
    /// The bytes matched against the filter's patterns. They count towards the turn's budget.
    pub tried: usize,
    /// See `Rows::tags`.
    pub tags: BTreeMap<String, BTreeSet<String>>,
    /// See `Reply::largest`.
    pub largest: u64,
    pub is_seen: bool,
    pub is_measured: bool,
    /// The records in output order, if that differs from the table's order. See `Reply::sort`.
    pub sorted: Vec<Sorted>,
    pub is_sorted: bool,
    pub shown: usize,
    /// The operations of a read-only transaction, and the offset of the next one.
    pub ops: Vec<u8>,
    pub op_offset: usize,
    /// The transaction has skipped a record that the caller may not read.
    pub has_hidden: bool,
}

/// Estimates for an entry of `sorted` or `tags`, and for a filter or one of its patterns.
const ROW_BYTES: usize = 128;
const FILTER_BYTES: usize = 32 << 10;

impl ListCursor {
    pub fn memory(&self) -> usize {
        let filter = self.filter.as_ref().map_or(0, |filter| (1 + filter.cost) * FILTER_BYTES);
        self.next.len() + self.ops.capacity() + (self.sorted.len() + self.tags.len()) * ROW_BYTES + filter
    }
}

#[derive(Debug)]
pub struct Sorted {
    pub rank: Rank,
    pub place: Vec<u8>,
    /// The row's data, for rows that are not in the table.
    pub record: Option<Vec<u8>>,
}

/// An ascending sort key: a distance, then a number that breaks ties.
pub type Rank = (f64, u64);

/// The position in a snapshot archive that is written over several turns.
pub struct ArchiveCursor {
    /// The current table. `next` is the next key in it.
    pub table: usize,
    pub next: Vec<u8>,
    pub is_measured: bool,
    pub size: u64,
    pub sum: Context,
    pub sums: String,
    pub gzip: Gzip,
    pub press: Press,
}

impl Default for ArchiveCursor {
    fn default() -> ArchiveCursor {
        ArchiveCursor {
            table: 0,
            next: Vec::new(),
            is_measured: false,
            size: 0,
            sum: Context::new(&SHA256),
            sums: String::new(),
            gzip: Gzip::default(),
            press: Press::default(),
        }
    }
}

impl std::fmt::Debug for ArchiveCursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "an archive at table {}", self.table)
    }
}
