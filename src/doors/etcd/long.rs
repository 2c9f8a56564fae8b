//! Ranges that are too long for one reply of the realm. They are read from a picture of the keys, at the client's pace.
//!
//! A response starts with its length, so the range is scanned twice: once to measure it and once to write it. Each turn scans
//! only one part, which keeps other calls running and bounds the buffered output.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_door::Cx;
use quorate_door::watch::UNREAD_MAX;
use quorate_realms::kv::ops::{Bounds, Record, flag};
use quorate_realms::kv::{Picture, part, place};
use quorate_wire::protobuf::{put_message, put_number};

use super::grpc::{Refusal, code, refusal};
use super::maintain::Work;
use super::range::Want;
use super::records::Header;
use super::session::{Doing, Session};

/// The maximum number of records that one turn visits.
const VISITS: usize = 1_000;
/// A range that takes longer than this fails with a timeout.
const LIFE: Nanos = Nanos(300_000_000_000);
/// How long a range keeps its picture while the client reads nothing. A picture pins old pages in memory.
const HOLD: Nanos = Nanos(1_000_000_000);
/// The maximum size of a gRPC message.
const LENGTH_MAX: u64 = u32::MAX as u64;

/// The state of a long range response.
#[derive(Debug)]
pub struct Long {
    /// `None` if the picture was released because the client stopped reading.
    picture: Option<Arc<Picture>>,
    /// The store's revision when the range started.
    revision: u64,
    /// The time at which the client stopped reading.
    waits: Option<Nanos>,
    key: Vec<u8>,
    end: Vec<u8>,
    want: Want,
    bounds: Bounds,
    since: Nanos,
    pass: Pass,
    /// The start of the next part, or its end in a descending scan.
    next: Option<Vec<u8>>,
    count: u64,
    /// The number of records included in the response so far.
    shown: u64,
    more: bool,
    /// The encoded size of those records.
    length: u64,
    gathered: Vec<u8>,
}

/// The purpose of the current scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Collects all records, either to sort them or because the gateway needs the whole response.
    Gather,
    Measure,
    Write,
    /// Sends each part as one message of a `RangeStream`.
    Pour,
}

impl Long {
    pub fn new(
        picture: Arc<Picture>,
        key: &[u8],
        end: &[u8],
        want: Want,
        now: Nanos,
        pass: Pass,
    ) -> Result<Long, Refusal> {
        let at = picture.readable(want.revision.max(0) as u64)?;
        let bounds = Bounds { revision: at, ..want.bounds() };
        Ok(Long {
            revision: picture.revision(),
            picture: Some(picture),
            waits: None,
            key: key.to_vec(),
            end: end.to_vec(),
            want,
            bounds,
            since: now,
            pass,
            next: None,
            count: 0,
            shown: 0,
            more: false,
            length: 0,
            gathered: Vec::new(),
        })
    }

    /// Resumes with a new picture. Fails if the range's revision has been compacted meanwhile.
    pub fn take_up(&mut self, picture: &Arc<Picture>) -> Result<(), Refusal> {
        picture.readable(self.bounds.revision)?;
        self.picture = Some(picture.clone());
        Ok(())
    }

    /// Notes that the client reads again. Returns the range if a new picture is needed.
    pub fn wake(&mut self) -> Option<(&[u8], &[u8])> {
        self.waits = None;
        self.picture.is_none().then_some((&self.key, &self.end))
    }

    /// Releases the picture if the client has been stalled for `HOLD`. Returns the time of the next check.
    pub fn rest(&mut self, now: Nanos) -> Option<Nanos> {
        let until = self.waits?.plus(HOLD);
        if now >= until {
            self.picture = None;
        }
        self.picture.is_some().then_some(until)
    }

    /// Scans the next part and calls `show` for each record of the response. Returns true after the last part.
    fn part(&mut self, room: usize, mut show: impl FnMut(&Record<'_>) -> usize) -> bool {
        let Some(picture) = self.picture.clone() else { return false };
        let most = if self.pass == Pass::Gather { u64::MAX } else { self.want.shown_max() };
        let (counts_only, writes) = (self.want.counts_only(), self.pass == Pass::Write);
        let (mut count, mut shown, mut more, mut bytes) = (self.count, self.shown, self.more, 0);
        // `full` is where the output filled up. From `rest` on, records are only counted.
        let (mut full, mut rest, mut visits) = (None, None, VISITS);
        let (back, filters) = (self.bounds.flags & flag::DESCEND != 0, self.bounds.filters());
        let range = part(&self.key, &self.end, back, self.next.as_deref());
        let mut next = picture.scan(range, &self.bounds, &mut visits, |record, passes| {
            let is_shown = passes && !counts_only && shown < most;
            if is_shown && bytes >= room {
                full = Some(place(record.key, back));
                return false;
            }
            more |= passes && !is_shown;
            if !is_shown && !filters {
                rest = Some(place(record.key, back));
                return false;
            }
            count += 1;
            if is_shown {
                bytes += show(record);
                shown += 1;
            }
            !(writes && shown == most) // The first scan has counted the remaining records.
        });
        if let Some(rest) = rest {
            let range = part(&self.key, &self.end, back, Some(&rest));
            let counted = picture.count(range, &self.bounds, &mut visits);
            count += counted.0;
            next = counted.1;
        }
        (self.count, self.shown, self.more) = (count, shown, more);
        self.next = full.or(next);
        self.next.is_none()
    }

    /// Encodes about `UNREAD_MAX` bytes of records. Also returns whether they were the last.
    fn records(&mut self) -> (Vec<u8>, bool) {
        let (want, mut part) = (self.want, Vec::new());
        let is_last = self.part(UNREAD_MAX, |record| {
            let before = part.len();
            want.put_one(&mut part, record);
            part.len() - before
        });
        (part, is_last)
    }

    /// Appends the fields that follow the records.
    fn put_tail(&self, out: &mut Vec<u8>) {
        put_number(out, 3, u64::from(self.more && !self.want.counts_only()));
        put_number(out, 4, self.count);
    }
}

impl Session {
    /// Schedules a long range whose picture has arrived.
    pub(super) fn begin_long(&mut self, cx: &mut Cx<'_>, stream: u32, long: Long) {
        if let Some(call) = self.grpc().server.call(stream) {
            call.doing = Doing::Long(Box::new(long));
            self.grpc().long.push_back(stream);
            self.set_alarm(cx);
        }
    }

    /// Runs one part of the long call that has waited longest. Long calls take turns.
    pub(super) fn go_on_long(&mut self, cx: &mut Cx<'_>) {
        let Some(stream) = self.grpc().long.pop_front() else { return };
        let grpc = self.grpc();
        let unsent = grpc.server.unsent_of(stream) + cx.out_len();
        let is_crowded = grpc.is_crowded(cx);
        let Some(call) = grpc.server.call(stream) else { return };
        let mut long = match std::mem::replace(&mut call.doing, Doing::Asked) {
            Doing::Long(long) => long,
            Doing::Work(work) => return self.go_on_with_work(cx, stream, work),
            _ => return,
        };
        if cx.now.since(long.since) > LIFE {
            let text = "etcdserver: request timed out";
            return self.refuse(cx, stream, &refusal(code::UNAVAILABLE, text));
        }
        if is_crowded || unsent > UNREAD_MAX && !matches!(long.pass, Pass::Measure | Pass::Gather) {
            long.waits.get_or_insert(cx.now);
            grpc.alarm = grpc.alarm.min(long.rest(cx.now).unwrap_or(Nanos::MAX));
            call.doing = Doing::Long(long);
            return self.park(cx, stream);
        }
        let is_over = match long.pass {
            Pass::Measure | Pass::Gather => self.measure(cx, stream, &mut long),
            Pass::Write => self.write_part(cx, stream, &mut long),
            Pass::Pour => self.pour(cx, stream, &mut long),
        };
        if is_over {
            return;
        }
        if let Some(call) = self.grpc().server.call(stream) {
            call.doing = Doing::Long(long);
            self.grpc().long.push_back(stream);
        }
    }

    fn go_on_with_work(&mut self, cx: &mut Cx<'_>, stream: u32, mut work: Box<Work>) {
        let may = self.may_work(cx, stream);
        if may && self.go_on_work(cx, stream, &mut work) {
            return;
        }
        let Some(call) = self.grpc().server.call(stream) else { return };
        call.doing = Doing::Work(work);
        match may {
            true => self.grpc().long.push_back(stream),
            false => self.park(cx, stream),
        }
    }

    fn measure(&mut self, cx: &mut Cx<'_>, stream: u32, long: &mut Long) -> bool {
        let (want, in_order) = (long.want, long.pass != Pass::Gather);
        let (mut length, mut gathered, mut one) = (0, std::mem::take(&mut long.gathered), Vec::new());
        let is_last = long.part(usize::MAX, |record| {
            if in_order {
                one.clear();
                want.put_one(&mut one, record);
                length += one.len() as u64;
            } else {
                record.write(true, &mut gathered);
            }
            0
        });
        (long.length, long.gathered) = (long.length + length, gathered);
        cx.spend(length as usize);
        if !is_last {
            return false;
        }
        let header = Header::of(cx.standing());
        let revision = long.revision;
        if !in_order {
            // The response is built in one step. Sorted ranges are usually small.
            self.respond(cx, stream, |out| {
                header.put(out, revision);
                want.put(out, &long.gathered, long.count);
            });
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
        self.say_content(cx, stream, |out| {
            out.push(0);
            out.extend_from_slice(&(length as u32).to_be_bytes());
            out.extend_from_slice(&head);
        });
        long.gathered = tail;
        (long.pass, long.next, long.shown) = (Pass::Write, None, 0);
        false
    }

    fn write_part(&mut self, cx: &mut Cx<'_>, stream: u32, long: &mut Long) -> bool {
        let (mut part, is_last) = long.records();
        if is_last {
            part.append(&mut long.gathered);
        }
        self.say_content(cx, stream, |out| out.extend_from_slice(&part));
        if is_last {
            self.end(cx, stream);
        }
        is_last
    }

    fn pour(&mut self, cx: &mut Cx<'_>, stream: u32, long: &mut Long) -> bool {
        let (part, is_last) = long.records();
        if part.is_empty() && !is_last {
            return false;
        }
        let header = Header::of(cx.standing());
        self.say(cx, stream, |out| {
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
