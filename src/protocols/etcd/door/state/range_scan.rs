//! A resumable scan over a long range. `services::long_reads` advances it.

use std::sync::Arc;

use quorate_api::door::UNSENT_BYTES_MAX;
use quorate_api::{Meter, Rate, ReadError};
use quorate_base::Nanos;
use quorate_codecs::etcd::RangeResponse;
use quorate_codecs::protobuf::put_number;
use quorate_kv::ops::{RangeParams, Record, flag};
use quorate_kv::{ReadView, continuation_key, remaining_range};

use crate::door::codec::grpc::RpcResult;
use crate::door::codec::range::RangeOptions;
use crate::door::state::sorted::SortedRecords;

/// How long a scan keeps its read view while the client is stalled. A view pins old pages in
/// memory.
const VIEW_STALL_TIMEOUT: Nanos = Nanos(1_000_000_000);

/// The state of a long range response.
#[derive(Debug)]
pub struct RangeScan {
    /// The read view, or `None` if it was released because the client stopped reading, or because
    /// all records are sorted.
    pub view: Option<Arc<ReadView>>,
    /// The store's revision when the range started.
    pub revision: u64,
    /// The time at which the client stopped reading.
    pub stalled_since: Option<Nanos>,
    key: Vec<u8>,
    pub end: Vec<u8>,
    pub options: RangeOptions,
    params: RangeParams,
    pub started_at: Nanos,
    pub pass: Pass,
    /// The key at which the scan continues: the start of the remaining range, or its end in a
    /// descending scan.
    pub resume_key: Option<Vec<u8>>,
    /// The number of keys in the range that have been counted so far, including those that the
    /// response omits.
    pub count: u64,
    /// The number of records included in the response so far.
    pub returned_count: u64,
    has_more: bool,
    /// The encoded size of the records measured so far.
    pub encoded_len: u64,
    /// The encoded `more` and `count` fields, which `Pass::Write` sends after the records.
    pub tail: Vec<u8>,
    /// The sorted records, if the request asks for an order other than by key.
    sorted_records: SortedRecords,
    /// Whether the scan is still filling `sorted_records`. The work of `pass` begins only
    /// afterwards.
    pub is_sorting: bool,
    /// Set if a part was unreadable. The scan then never ends, and the call must fail.
    pub error: Option<ReadError>,
}

/// What a scan does with each part of the range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Sends each part as a piece of one JSON object.
    Json,
    /// Computes the length of a gRPC response.
    Measure,
    /// Sends the response that `Measure` has measured.
    Write,
    /// Sends each part as one message of a `RangeStream`.
    Stream,
}

impl RangeScan {
    /// The memory that the scan uses, in bytes, without the pages that its read view keeps alive.
    pub fn memory_bytes(&self) -> usize {
        size_of::<RangeScan>()
            + self.view.as_deref().map_or(0, ReadView::memory_bytes)
            + self.key.len()
            + self.end.len()
            + self.sorted_records.memory_bytes()
    }

    pub fn new(
        view: Arc<ReadView>,
        key: &[u8],
        end: &[u8],
        options: RangeOptions,
        now: Nanos,
        pass: Pass,
    ) -> RpcResult<RangeScan> {
        let revision = view.resolve_revision(options.revision.max(0) as u64)?;
        let params = RangeParams { revision, ..options.range_params() };
        Ok(RangeScan {
            revision: view.revision(),
            view: Some(view),
            stalled_since: None,
            key: key.to_vec(),
            end: end.to_vec(),
            options,
            params,
            started_at: now,
            pass,
            resume_key: None,
            count: 0,
            returned_count: 0,
            has_more: false,
            encoded_len: 0,
            tail: Vec::new(),
            sorted_records: SortedRecords::default(),
            is_sorting: !options.is_key_order(),
            error: None,
        })
    }

    /// Resumes with a new read view. Fails if the range's revision has been compacted in the
    /// meantime.
    pub fn resume(&mut self, view: &Arc<ReadView>) -> RpcResult {
        view.resolve_revision(self.params.revision)?;
        self.view = Some(view.clone());
        Ok(())
    }

    /// Records that the client is reading again. Returns the key range if the scan needs a new read
    /// view.
    pub fn clear_stall(&mut self) -> Option<(&[u8], &[u8])> {
        self.stalled_since = None;
        let needs_view = self.is_sorting || self.options.is_key_order();
        (needs_view && self.view.is_none()).then_some((&self.key, &self.end))
    }

    /// Releases the read view if the client has been stalled for `VIEW_STALL_TIMEOUT`. Returns the
    /// time at which to check again, if the scan is stalled and still holds its view.
    pub fn release_if_stalled(&mut self, now: Nanos) -> Option<Nanos> {
        let deadline = self.stalled_since?.plus(VIEW_STALL_TIMEOUT);
        if now >= deadline {
            self.view = None;
        }
        self.view.is_some().then_some(deadline)
    }

    /// Scans the next part of the range, and calls `emit` for each record that belongs in the
    /// response. `emit` returns the record's encoded size, and the part ends once these sizes add
    /// up to `bytes_max`. Returns true after the last part.
    pub fn scan_part(
        &mut self,
        bytes_max: usize,
        meter: &Meter,
        emit: impl FnMut(&Record<'_>) -> usize,
    ) -> bool {
        self.try_scan_part(bytes_max, meter, emit).unwrap_or_else(|error| {
            self.error = Some(error);
            false
        })
    }

    fn try_scan_part(
        &mut self,
        bytes_max: usize,
        meter: &Meter,
        mut emit: impl FnMut(&Record<'_>) -> usize,
    ) -> Result<bool, ReadError> {
        let Some(view) = self.view.clone() else { return Ok(false) };
        let limit = if self.is_sorting { u64::MAX } else { self.options.records_max() };
        let is_count_only = self.options.count_only;
        let is_write_pass = self.pass == Pass::Write;
        let mut emitted_bytes = 0;

        // `overflow_key` is the key at which the output reached `bytes_max`. From `count_start_key`
        // on, records are counted but not emitted.
        let mut overflow_key = None;
        let mut count_start_key = None;
        let is_descending = self.params.flags & flag::DESCEND != 0;
        let has_filters = self.params.has_filters();
        let range =
            remaining_range(&self.key, &self.end, is_descending, self.resume_key.as_deref());

        let mut next_key = view.scan(range, &self.params, meter, |record, is_match| {
            let is_included = is_match && !is_count_only && self.returned_count < limit;
            if is_included && emitted_bytes >= bytes_max {
                overflow_key = Some(continuation_key(record.key, is_descending));
                return false;
            }
            self.has_more |= is_match && !is_included;
            if !is_included && !has_filters {
                count_start_key = Some(continuation_key(record.key, is_descending));
                return false;
            }
            self.count += 1;
            if is_included {
                let size_bytes = emit(record);
                meter.charge_each(Rate::STORE, size_bytes);
                emitted_bytes += size_bytes;
                self.returned_count += 1;
            }
            // The `Measure` pass has already counted the rest.
            !(is_write_pass && self.returned_count == limit)
        })?;

        if let Some(count_start_key) = count_start_key {
            let range =
                remaining_range(&self.key, &self.end, is_descending, Some(&count_start_key));
            let (count, resume_key) = view.count(range, &self.params, usize::MAX, meter)?;
            self.count += count;
            next_key = resume_key;
        }

        self.resume_key = overflow_key.or(next_key);
        Ok(self.resume_key.is_none())
    }

    /// Scans the next part of the range and adds its records to `sorted_records`.
    pub fn sort_part(&mut self, meter: &Meter) {
        let options = self.options;
        let mut sorted_records = std::mem::take(&mut self.sorted_records);
        let mut kv_bytes = Vec::new();
        let is_last = self.scan_part(usize::MAX, meter, |record| {
            kv_bytes.clear();
            options.put_kv(&mut kv_bytes, record);
            sorted_records.add(&options, record, &kv_bytes, meter)
        });
        if is_last {
            self.is_sorting = false;
            self.view = None;
            self.returned_count = 0;
            self.encoded_len = sorted_records.encoded_len as u64;
            self.has_more = sorted_records.added_count > options.records_max();
        }
        self.sorted_records = sorted_records;
    }

    /// Encodes about `UNSENT_BYTES_MAX` bytes of records. Also returns whether this part is the
    /// last.
    pub fn encode_part(&mut self, meter: &Meter) -> (Vec<u8>, bool) {
        let options = self.options;
        let mut part = Vec::new();
        if !options.is_key_order() {
            while part.len() < UNSENT_BYTES_MAX
                && let Some(record) = self.sorted_records.pop(options.is_descending())
            {
                meter.charge_each(Rate::RECORD, 1);
                part.extend_from_slice(&record);
                self.returned_count += 1;
            }
            return (part, self.sorted_records.is_empty());
        }
        let is_last = self.scan_part(UNSENT_BYTES_MAX, meter, |record| {
            let start_len = part.len();
            options.put_kv(&mut part, record);
            part.len() - start_len
        });
        (part, is_last)
    }

    /// Appends the fields that follow the records.
    pub fn put_tail(&self, out: &mut Vec<u8>) {
        put_number(out, RangeResponse::MORE, u64::from(self.has_more && !self.options.count_only));
        put_number(out, RangeResponse::COUNT, self.count);
    }
}
