//! Ranges that are too long for one reply of the realm. They are read from a picture of the keys, at the client's pace.
//!
//! A response starts with its length, so the range is scanned twice: once to measure it and once to write it. Each turn scans
//! only one part, which keeps other calls running and bounds the buffered output. The gateway needs no length, and scans once.

use quorate_base::Nanos;
use quorate_door::Cx;
use quorate_door::watch::UNREAD_MAX;
use quorate_wire::json;
use quorate_wire::protobuf::put_message;

use crate::codec::calls::Method;
use crate::codec::grpc::{code, refusal};
use crate::codec::records::Header;
use crate::codec::schema::RANGED;
use crate::respond::{JSON, JSON_BYTE};
use crate::state::call::Phase;
use crate::state::history_scan::HistoryScan;
use crate::state::range_scan::{Pass, RangeScan};
use crate::state::session::Session;

/// A range that takes longer than this fails with a timeout.
const SCAN_TIMEOUT: Nanos = Nanos(300_000_000_000);
/// The maximum size of a gRPC message.
const LENGTH_MAX: u64 = u32::MAX as u64;

impl Session {
    /// Schedules a long range whose picture has arrived.
    pub(crate) fn begin_long(&mut self, cx: &mut Cx<'_>, stream: u32, long: RangeScan) {
        if let Some(call) = self.conn().server.call(stream) {
            call.phase = Phase::Long(Box::new(long));
            self.conn().long.push_back(stream);
            self.set_alarm(cx);
        }
    }

    /// Runs one part of the long call that has waited longest. Long calls take turns.
    pub(crate) fn step_long(&mut self, cx: &mut Cx<'_>) {
        let Some(stream) = self.conn().long.pop_front() else { return };
        let conn = self.conn();
        let unsent = conn.server.unsent_of(stream) + cx.out_len();
        let is_congested = conn.is_congested(cx);
        let Some(call) = conn.server.call(stream) else { return };
        let mut long = match std::mem::replace(&mut call.phase, Phase::Pending) {
            Phase::Long(long) => long,
            Phase::Work(work) => return self.resume_history(cx, stream, work),
            _ => return,
        };
        if cx.now.since(long.since) > SCAN_TIMEOUT {
            let text = "etcdserver: request timed out";
            return self.refuse(cx, stream, &refusal(code::UNAVAILABLE, text));
        }
        if is_congested || unsent > UNREAD_MAX && long.pass != Pass::Measure && !long.is_sorting {
            long.waits.get_or_insert(cx.now);
            conn.alarm = conn.alarm.min(long.release_if_stalled(cx.now).unwrap_or(Nanos::MAX));
            call.phase = Phase::Long(long);
            return self.park(cx, stream);
        }
        let is_over = match long.pass {
            _ if long.is_sorting => {
                long.sort_part();
                cx.spend(quorate_base::work::TURN);
                false
            }
            Pass::Json => self.json_part(cx, stream, &mut long),
            Pass::Measure => self.measure(cx, stream, &mut long),
            Pass::Write => self.write_part(cx, stream, &mut long),
            Pass::Stream => self.stream_part(cx, stream, &mut long),
        };
        if is_over {
            return;
        }
        if let Some(call) = self.conn().server.call(stream) {
            call.phase = Phase::Long(long);
            self.conn().long.push_back(stream);
        }
    }

    fn resume_history(&mut self, cx: &mut Cx<'_>, stream: u32, mut work: Box<HistoryScan>) {
        let may = self.may_work(cx, stream);
        if may && self.step_history(cx, stream, &mut work) {
            return;
        }
        let Some(call) = self.conn().server.call(stream) else { return };
        call.phase = Phase::Work(work);
        match may {
            true => self.conn().long.push_back(stream),
            false => self.park(cx, stream),
        }
    }

    fn measure(&mut self, cx: &mut Cx<'_>, stream: u32, long: &mut RangeScan) -> bool {
        let (options, mut length, mut one) = (long.options, 0, Vec::new());
        // Sorting has measured the records already.
        let is_last = !options.is_in_order()
            || long.part(quorate_base::work::TURN, |record| {
                one.clear();
                options.put_one(&mut one, record);
                length += one.len();
                one.len()
            });
        long.length += length as u64;
        cx.spend(length);
        if !is_last {
            return false;
        }
        let (mut head, mut tail) = (Vec::new(), Vec::new());
        Header::of(cx.standing()).put(&mut head, long.revision);
        long.put_tail(&mut tail);
        let length = (head.len() + tail.len()) as u64 + long.length;
        if length > LENGTH_MAX {
            let text = format!("trying to send message larger than max ({length} vs. {LENGTH_MAX})");
            self.refuse(cx, stream, &refusal(code::RESOURCE_EXHAUSTED, text));
            return true;
        }
        self.conn().counts.on_response(Method::Range);
        self.send_data(cx, stream, |out| {
            out.push(0);
            out.extend_from_slice(&(length as u32).to_be_bytes());
            out.extend_from_slice(&head);
        });
        long.tail = tail;
        (long.pass, long.next, long.shown) = (Pass::Write, None, 0);
        false
    }

    fn write_part(&mut self, cx: &mut Cx<'_>, stream: u32, long: &mut RangeScan) -> bool {
        let (mut part, is_last) = long.records();
        if is_last {
            part.append(&mut long.tail);
        }
        self.send_data(cx, stream, |out| out.extend_from_slice(&part));
        if is_last {
            self.end(cx, stream);
        }
        is_last
    }

    /// Converts one part to a JSON object, and sends it without the brackets that would separate it from its neighbours.
    fn json_part(&mut self, cx: &mut Cx<'_>, stream: u32, long: &mut RangeScan) -> bool {
        let is_first = long.shown == 0;
        let (mut part, is_last) = long.records();
        let has_records = !part.is_empty();
        if !has_records && !is_last {
            return false;
        }
        if is_first {
            Header::of(cx.standing()).put(&mut part, long.revision);
        }
        if is_last {
            long.put_tail(&mut part);
        }
        if is_first && is_last {
            self.respond(cx, stream, |out| out.append(&mut part));
            return true;
        }
        let mut text = json::write(&RANGED, &part);
        cx.spend(text.len() * JSON_BYTE);
        match (is_first, has_records) {
            (true, _) => self.begin_json(cx, stream, long),
            (false, true) => text.replace_range(..r#"{"kvs":["#.len(), ","),
            (false, false) => text.replace_range(..1, "],"), // At least the count follows.
        }
        if !is_last {
            text.truncate(text.len() - "]}".len());
        }
        match &self.conn().http1 {
            Some(http1) if http1.socket.is_some() => {
                quorate_wire::websocket::put_fragment(cx.out(), text.as_bytes(), is_first, is_last)
            }
            _ => self.put_part(cx, stream, text.as_bytes()),
        }
        if is_last {
            self.conn().count_end(Some(cx.now), stream, code::OK);
            self.put_end(cx, stream);
        }
        is_last
    }

    fn begin_json(&mut self, cx: &mut Cx<'_>, stream: u32, long: &RangeScan) {
        self.conn().counts.on_response(Method::Range);
        self.put_head(cx, stream, 200, JSON, None);
        if let Some(call) = self.conn().server.call(stream) {
            // The request timeout does not cover the time that the client needs to read.
            (call.begun, call.until) = (true, long.since.plus(SCAN_TIMEOUT));
        }
    }

    fn stream_part(&mut self, cx: &mut Cx<'_>, stream: u32, long: &mut RangeScan) -> bool {
        let (part, is_last) = long.records();
        if part.is_empty() && !is_last {
            return false;
        }
        let header = Header::of(cx.standing());
        self.send_message(cx, stream, |out| {
            put_message(out, 1, |out| {
                if is_last {
                    header.put(out, long.revision);
                }
                out.extend_from_slice(&part);
                if is_last {
                    long.put_tail(out);
                }
            });
        });
        if is_last {
            self.end(cx, stream);
        }
        is_last
    }
}
