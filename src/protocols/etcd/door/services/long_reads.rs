//! Ranges that are too large for one reply of the realm. They are scanned from a read view, at the
//! client's pace.
//!
//! A gRPC response starts with its length, so the range is scanned twice: once to measure the
//! response and once to write it. Each turn scans only one part of the range, which keeps other
//! calls running and bounds the buffered output. A JSON response needs no length, so the gateway
//! scans the range only once.

use quorate_api::door::Cx;
use quorate_api::loss::ReadError;
use quorate_base::Nanos;
use quorate_codecs::etcd::{RangeResponse, RangeStreamResponse};
use quorate_codecs::json;
use quorate_codecs::protobuf::put_message;
use quorate_codecs::schema::HasSchema;
use quorate_kv::KvStatus;

use crate::door::codec::grpc::{self, TIMED_OUT, code, rpc_error};
use crate::door::codec::methods::Method;
use crate::door::codec::records::Header;
use crate::door::respond::STREAMED_JSON;
use crate::door::state::call::Phase;
use crate::door::state::range_scan::{Pass, RangeScan};
use crate::door::state::session::Session;

/// A range scan that takes longer than this fails with a timeout.
const SCAN_TIMEOUT: Nanos = Nanos(300_000_000_000);
/// The maximum size of a gRPC message.
const MESSAGE_SIZE_MAX: u64 = u32::MAX as u64;

impl Session {
    /// Stores a range or history scan in its call, and queues the scan's next step.
    pub(crate) fn schedule_scan(&mut self, cx: &mut Cx<'_>, stream: u32, scan_phase: Phase) {
        if let Some(call) = self.call(stream) {
            call.phase = scan_phase;
            self.conn().queue_scan(cx, stream);
        }
    }

    /// Runs one step of the next ready scan. The scans of a connection are scheduled round-robin. A
    /// step cannot be repeated, so call this method with a fresh meter.
    pub(crate) fn step_next_scan(&mut self, cx: &mut Cx<'_>) {
        if self.conn().ready_scans.is_empty() || !cx.admit_step() {
            return;
        }

        let Some(stream) = self.conn().ready_scans.pop_front() else { return };
        cx.resume_request(stream.into());
        self.step_scan(cx, stream);

        let phase = self.call(stream).map(|call| &call.phase);
        if matches!(phase, Some(Phase::RangeScan(_) | Phase::HistoryScan(_))) {
            cx.suspend_request(stream.into());
        }
        if !self.conn().ready_scans.is_empty() {
            cx.request_step();
        }
    }

    fn step_scan(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let can_send = self.can_continue_scan(cx, stream);
        let conn = self.conn();
        let is_congested = conn.is_congested(cx);
        let Some(call) = conn.server.call_mut(stream) else { return };

        let mut scan = match std::mem::replace(&mut call.phase, Phase::Pending) {
            Phase::RangeScan(scan) => scan,
            Phase::HistoryScan(history_scan) => {
                return self.resume_history(cx, stream, history_scan);
            }
            _ => return,
        };

        if cx.now.since(scan.started_at) > SCAN_TIMEOUT {
            return self.reject(cx, stream, &TIMED_OUT);
        }
        if is_congested || !can_send && scan.pass != Pass::Measure && !scan.is_sorting {
            scan.stalled_since.get_or_insert(cx.now);
            conn.next_timeout =
                conn.next_timeout.min(scan.release_if_stalled(cx.now).unwrap_or(Nanos::MAX));
            call.phase = Phase::RangeScan(scan);
            return self.park(cx, stream);
        }

        let is_finished = match scan.pass {
            _ if scan.is_sorting => {
                scan.sort_part(cx.meter());
                false
            }
            Pass::Json => self.send_json_part(cx, stream, &mut scan),
            Pass::Measure => self.measure(cx, stream, &mut scan),
            Pass::Write => self.write_part(cx, stream, &mut scan),
            Pass::Stream => self.stream_part(cx, stream, &mut scan),
        };

        if let Some(error) = &scan.error {
            return self.reject_unreadable(cx, stream, error);
        }
        if !is_finished {
            self.schedule_scan(cx, stream, Phase::RangeScan(scan));
        }
    }

    pub(super) fn reject_unreadable(&mut self, cx: &mut Cx<'_>, stream: u32, error: &ReadError) {
        let code = match error {
            ReadError::Repairing => code::UNAVAILABLE,
            ReadError::Exhausted(_) => code::RESOURCE_EXHAUSTED,
            ReadError::Lost(_) => code::DATA_LOSS,
        };
        let error = error.clone().for_client(cx.cluster_view().is_auth_enabled());
        self.reject(cx, stream, &rpc_error(code, error.to_string()));
    }

    /// Runs one step of the `Measure` pass, which computes the length of the response. Returns true
    /// when the call has ended.
    fn measure(&mut self, cx: &mut Cx<'_>, stream: u32, scan: &mut RangeScan) -> bool {
        let options = scan.options;
        let mut length = 0;
        let mut scratch = Vec::new();
        // If the records have been sorted, the sort has already measured them.
        let is_last = !options.is_key_order()
            || scan.scan_part(usize::MAX, cx.meter(), |record| {
                scratch.clear();
                options.put_kv(&mut scratch, record);
                length += scratch.len();
                scratch.len()
            });

        scan.encoded_len += length as u64;
        if !is_last {
            return false;
        }

        let mut head = Vec::new();
        let mut tail = Vec::new();
        Header::new(cx.cluster_view()).put(&mut head, scan.revision);
        scan.put_tail(&mut tail);
        let length = (head.len() + tail.len()) as u64 + scan.encoded_len;
        if length > MESSAGE_SIZE_MAX {
            let text =
                format!("trying to send message larger than max ({length} vs. {MESSAGE_SIZE_MAX})");
            self.reject(cx, stream, &rpc_error(code::RESOURCE_EXHAUSTED, text));
            return true;
        }

        self.conn().metrics.on_response(Method::Range);
        self.send_data(cx, stream, |out| {
            grpc::put_prefix(out, length as usize);
            out.extend_from_slice(&head);
        });

        scan.tail = tail;
        scan.pass = Pass::Write;
        scan.resume_key = None;
        scan.returned_count = 0;
        false
    }

    /// Sends the next part of the response whose length `measure` has computed. Returns true when
    /// the call has ended.
    fn write_part(&mut self, cx: &mut Cx<'_>, stream: u32, scan: &mut RangeScan) -> bool {
        let (mut part, is_last) = scan.encode_part(cx.meter());
        if is_last {
            part.append(&mut scan.tail);
        }
        self.send_data(cx, stream, |out| out.extend_from_slice(&part));
        if is_last {
            self.finish_call(cx, stream);
        }
        is_last
    }

    /// Sends the next part of a range as JSON. Each part is encoded as a whole response, and its
    /// brackets are then trimmed so that the parts join into one response. Returns true when the
    /// call has ended.
    fn send_json_part(&mut self, cx: &mut Cx<'_>, stream: u32, scan: &mut RangeScan) -> bool {
        let is_first = scan.returned_count == 0;
        let (mut part, is_last) = scan.encode_part(cx.meter());
        let has_records = !part.is_empty();
        if !has_records && !is_last {
            return false;
        }

        if is_first {
            Header::new(cx.cluster_view()).put(&mut part, scan.revision);
        }
        if is_last {
            scan.put_tail(&mut part);
        }
        if is_first && is_last {
            self.respond(cx, stream, |out| out.append(&mut part));
            return true;
        }

        let mut text = json::from_protobuf(RangeResponse::schema(), &part, cx.meter());
        match (is_first, has_records) {
            (true, _) => self.begin_json(cx, stream, scan),
            (false, true) => text.replace_range(..r#"{"kvs":["#.len(), ","),
            // The comma is valid, because the count always follows.
            (false, false) => text.replace_range(..1, "],"),
        }
        if !is_last {
            text.truncate(text.len() - "]}".len());
        }

        match &self.conn().http1 {
            Some(http1) if http1.websocket.is_some() => quorate_codecs::websocket::put_fragment(
                cx.out(),
                text.as_bytes(),
                is_first,
                is_last,
            ),
            _ => self.send_http_chunk(cx, stream, text.as_bytes()),
        }

        if is_last {
            self.conn().record_call_end(Some(cx.now), stream, code::OK);
            self.finish_http(cx, stream);
        }
        is_last
    }

    fn begin_json(&mut self, cx: &mut Cx<'_>, stream: u32, scan: &RangeScan) {
        self.conn().metrics.on_response(Method::Range);
        self.send_http_head(cx, stream, STREAMED_JSON);
        if let Some(call) = self.call(stream) {
            // Extend the deadline, because the ordinary request timeout does not allow for the time
            // that the client needs to read.
            call.deadline = scan.started_at.plus(SCAN_TIMEOUT);
            call.headers_sent = true;
        }
    }

    /// Sends the next part of a range as one `RangeStream` message. Returns true when the call has
    /// ended.
    fn stream_part(&mut self, cx: &mut Cx<'_>, stream: u32, scan: &mut RangeScan) -> bool {
        let (part, is_last) = scan.encode_part(cx.meter());
        if part.is_empty() && !is_last {
            return false;
        }
        let header = Header::new(cx.cluster_view());
        self.send_message(cx, stream, |out| {
            put_message(out, RangeStreamResponse::RANGE_RESPONSE, |out| {
                if is_last {
                    header.put(out, scan.revision);
                }
                out.extend_from_slice(&part);
                if is_last {
                    scan.put_tail(out);
                }
            });
        });
        if is_last {
            self.finish_call(cx, stream);
        }
        is_last
    }
}
