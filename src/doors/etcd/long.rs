//! Ranges that are too long for one answer: read from a picture of the keys, as fast as their client reads.
//!
//! A response begins with its length, so a range is gone through twice: measured first, then written. Neither holds up
//! anybody, since a turn goes through a part only, and memory holds no more than the client is about to read.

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

/// Records that one turn looks at.
const VISITS: usize = 1_000;
/// A client that reads more slowly is told to begin again.
const LIFE: Nanos = Nanos(300_000_000_000);
/// A picture keeps old pages in memory: so long for a client that reads nothing. Then it takes another one to go on.
const HOLD: Nanos = Nanos(1_000_000_000);
/// The largest message that gRPC has.
const LENGTH_MAX: u64 = u32::MAX as u64;

/// A range on its way out.
#[derive(Debug)]
pub struct Long {
    /// `None`: its client has not read for a while, and nobody keeps old pages in memory for it.
    picture: Option<Arc<Picture>>,
    /// That it was begun at.
    revision: u64,
    /// Since when its client has read nothing.
    waits: Option<Nanos>,
    key: Vec<u8>,
    end: Vec<u8>,
    want: Want,
    bounds: Bounds,
    since: Nanos,
    pass: Pass,
    /// Where the next part begins; or ends, if it goes down.
    next: Option<Vec<u8>>,
    count: u64,
    /// Records that are shown, so far.
    shown: u64,
    more: bool,
    /// Bytes of their fields; or the records themselves, if they are sorted in the end.
    length: u64,
    gathered: Vec<u8>,
}

/// What a turn does with a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// All of it first: to be sorted, or because the gateway says a response in one piece.
    Gather,
    Measure,
    Write,
    /// Messages of a stream, each a part.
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

    /// Another picture, of the same keys as they were. They may be compacted by now.
    pub fn take_up(&mut self, picture: &Arc<Picture>) -> Result<(), Refusal> {
        picture.readable(self.bounds.revision)?;
        self.picture = Some(picture.clone());
        Ok(())
    }

    /// Its client reads again. `Some`: it needs another picture, for this range.
    pub fn wake(&mut self) -> Option<(&[u8], &[u8])> {
        self.waits = None;
        self.picture.is_none().then_some((&self.key, &self.end))
    }

    /// If its client does not read: lets go of the picture after a while. When to look again.
    pub fn rest(&mut self, now: Nanos) -> Option<Nanos> {
        let until = self.waits?.plus(HOLD);
        if now >= until {
            self.picture = None;
        }
        self.picture.is_some().then_some(until)
    }

    /// Goes through the next part: `show` hears of the records that the response has. True: it was the last.
    fn part(&mut self, room: usize, mut show: impl FnMut(&Record<'_>) -> usize) -> bool {
        let Some(picture) = self.picture.clone() else { return false };
        let most = if self.pass == Pass::Gather { u64::MAX } else { self.want.shown_max() };
        let (counts_only, writes) = (self.want.counts_only(), self.pass == Pass::Write);
        let (mut count, mut shown, mut more, mut bytes) = (self.count, self.shown, self.more, 0);
        // Where all that follow are only counted.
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
            !(writes && shown == most) // What is behind the last one was counted before.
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

    /// The fields of the next records, as many as a client may have unread. True: those were the last.
    fn records(&mut self) -> (Vec<u8>, bool) {
        let (want, mut part) = (self.want, Vec::new());
        let is_last = self.part(UNREAD_MAX, |record| {
            let before = part.len();
            want.put_one(&mut part, record);
            part.len() - before
        });
        (part, is_last)
    }

    /// The fields behind the records.
    fn put_tail(&self, out: &mut Vec<u8>) {
        put_number(out, 3, u64::from(self.more && !self.want.counts_only()));
        put_number(out, 4, self.count);
    }
}

impl Session {
    /// The picture that a range was waiting for has come.
    pub(super) fn begin_long(&mut self, cx: &mut Cx<'_>, stream: u32, long: Long) {
        if let Some(call) = self.grpc().server.call(stream) {
            call.doing = Doing::Long(Box::new(long));
            self.grpc().long.push_back(stream);
            self.set_alarm(cx);
        }
    }

    /// A part of the long range that has waited longest. Others have their turn in between.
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
            // Sorted, it is made in one go: whoever sorts wants few.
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
