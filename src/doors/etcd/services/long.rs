//! Ranges that are too long for one reply of the realm. They are read from a picture of the keys, at the client's pace.
//!
//! A response starts with its length, so the range is scanned twice: once to measure it and once to write it. Each turn scans
//! only one part, which keeps other calls running and bounds the buffered output.

use quorate_base::Nanos;
use quorate_door::Cx;
use quorate_door::watch::UNREAD_MAX;
use quorate_wire::protobuf::put_message;

use crate::codec::calls::Method;
use crate::codec::grpc::{code, refusal};
use crate::codec::records::Header;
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
        if is_congested || unsent > UNREAD_MAX && !matches!(long.pass, Pass::Measure | Pass::Gather) {
            long.waits.get_or_insert(cx.now);
            conn.alarm = conn.alarm.min(long.release_if_stalled(cx.now).unwrap_or(Nanos::MAX));
            call.phase = Phase::Long(long);
            return self.park(cx, stream);
        }
        let is_over = match long.pass {
            Pass::Measure | Pass::Gather => self.measure(cx, stream, &mut long),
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
        let (options, in_order) = (long.options, long.pass != Pass::Gather);
        let (mut length, mut gathered, mut one) = (0, std::mem::take(&mut long.gathered), Vec::new());
        let start = gathered.len();
        let is_last = long.part(quorate_base::work::TURN, |record| {
            let before = gathered.len();
            if in_order {
                one.clear();
                options.put_one(&mut one, record);
                length += one.len() as u64;
            } else {
                record.write(true, &mut gathered);
            }
            gathered.len() - before
        });
        (long.length, long.gathered) = (long.length + length, gathered);
        cx.spend(length as usize + long.gathered.len() - start);
        if !is_last {
            return false;
        }
        let header = Header::of(cx.standing());
        let revision = long.revision;
        if !in_order {
            // The response is built in one step. Sorted ranges are usually small.
            let is_stream =
                self.conn().server.call(stream).is_some_and(|call| call.method == Method::RangeStream);
            let response = |out: &mut Vec<u8>| {
                header.put(out, revision);
                options.put(out, &long.gathered, long.count);
            };
            self.respond(
                cx,
                stream,
                |out| if is_stream { put_message(out, 1, response) } else { response(out) },
            );
            return true;
        }
        let (mut head, mut tail) = (Vec::new(), Vec::new());
        header.put(&mut head, revision);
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
        long.gathered = tail;
        (long.pass, long.next, long.shown) = (Pass::Write, None, 0);
        false
    }

    fn write_part(&mut self, cx: &mut Cx<'_>, stream: u32, long: &mut RangeScan) -> bool {
        let (mut part, is_last) = long.records();
        if is_last {
            part.append(&mut long.gathered);
        }
        self.send_data(cx, stream, |out| out.extend_from_slice(&part));
        if is_last {
            self.end(cx, stream);
        }
        is_last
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
