//! The cursors with which a `Reply` resumes its work in the next turn. The modules `lists` and
//! `archive::save` advance them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use quorate_base::meter::{Exhausted, Meter};
use quorate_codecs::gzip::{Compressor, GzipStream};
use ring::digest::{Context, SHA256};

use crate::codecs::filter::Filter;
use crate::door::instance_health::NodeHealth;
use crate::door::json::escaped_len;
use crate::realm::Reader;

/// The progress of a response that lists many records and is written over several turns.
#[derive(Debug, Default)]
pub struct ListCursor {
    /// The key of the next record to visit. Empty before the first turn.
    pub next_key: Vec<u8>,
    /// Whether the headers are final, so that the body can be sent as it is written.
    pub has_started: bool,
    pub row_count: u64,
    pub filter: Option<Filter>,
    /// The tags collected so far for each service name. See `RowWriter::tags`.
    pub tags: TagsByService,
    pub last_node: NodeHealth,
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
    /// The encoded results of a transaction that writes, until the body has them all.
    pub results: Vec<u8>,
    /// The offset in `results` of the next one to write.
    pub result_offset: usize,
    /// Whether the transaction has skipped a record that the caller may not read.
    pub has_filtered: bool,
    /// The size of `sorted_rows`.
    pub sorted_bytes: usize,
}

/// The estimated size in bytes of a sorted row or a collected tag, without its texts.
const ROW_BYTES: usize = 128;

/// The distinct tags of the instances of each service.
#[derive(Debug, Default)]
pub struct TagsByService {
    tags: BTreeMap<String, BTreeSet<String>>,
    /// Counts each text with its length in JSON, because one step writes them all.
    size_bytes: usize,
}

impl TagsByService {
    /// Adding the same tags again has no effect.
    pub fn add(
        &mut self,
        service: &str,
        tags: Vec<String>,
        meter: &Meter,
    ) -> Result<(), Exhausted> {
        let is_new = !self.tags.contains_key(service);
        self.size_bytes += if is_new { ROW_BYTES + escaped_len(service) } else { 0 };

        let known_tags = self.tags.entry(service.into()).or_default();
        for tag in tags {
            let tag_bytes = ROW_BYTES + escaped_len(&tag);
            self.size_bytes += if known_tags.insert(tag) { tag_bytes } else { 0 };
        }
        meter.check_memory(self.size_bytes)
    }

    pub fn take(&mut self) -> BTreeMap<String, BTreeSet<String>> {
        std::mem::take(self).tags
    }
}

impl ListCursor {
    pub fn memory_bytes(&self) -> usize {
        self.next_key.len()
            + self.ops.capacity()
            + self.results.capacity()
            + self.sorted_bytes
            + self.tags.size_bytes
            + self.filter.as_ref().map_or(0, Filter::memory_bytes)
    }

    pub fn push_sorted_row(&mut self, row: SortedRow, meter: &Meter) -> Result<(), Exhausted> {
        self.sorted_bytes += ROW_BYTES + row.key.len() + row.record.as_ref().map_or(0, Vec::len);
        self.sorted_rows.push(row);
        meter.check_memory(self.sorted_bytes)
    }
}

#[derive(Clone, Debug)]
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

/// A step of a response on an event loop ends after this many bytes.
pub const PART_BYTES: usize = 64 << 10;

/// The same on a worker, where a step has a higher fixed cost.
pub const WORKER_PART_BYTES: usize = 1 << 20;

/// Decides when a loop over records must leave the rest to the next step.
pub struct StepLimit<'a> {
    state: Reader<'a>,
    /// The work that the handler has done before the loop. It does so again in each step.
    setup_work: usize,
    end_len: usize,
    has_progressed: bool,
}

impl<'a> StepLimit<'a> {
    /// The loop may fill its output up to the length `end_len`.
    pub fn new(state: Reader<'a>, end_len: usize) -> StepLimit<'a> {
        StepLimit { state, setup_work: state.meter().work(), end_len, has_progressed: false }
    }

    /// Whether the next record must wait. The output has the length `len`. The first record never
    /// waits.
    pub fn is_reached(&mut self, len: usize) -> bool {
        let meter = self.state.meter();
        let has_used_slice = meter.should_yield() && meter.work() >= 2 * self.setup_work;

        std::mem::replace(&mut self.has_progressed, true)
            && (has_used_slice || len >= self.end_len || self.state.should_pause())
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::meter::CancelFlag;

    use super::*;

    #[test]
    fn tags_count_with_their_escapes() {
        let meter = Meter::for_job(5000, CancelFlag::default());
        let add = |text: &str| TagsByService::default().add("web", vec![text.repeat(1000)], &meter);
        assert_eq!(add("a"), Ok(()));
        assert_eq!(add("<"), Err(Exhausted::Memory));
    }
}
