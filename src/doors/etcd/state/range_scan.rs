//! A resumable scan over a long range. `services::long` drives it.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_door::watch::UNREAD_MAX;
use quorate_realms::kv::ops::{Bounds, Record, flag};
use quorate_realms::kv::{Picture, part, place};
use quorate_wire::protobuf::put_number;

use crate::codec::grpc::Refusal;
use crate::codec::range::RangeOptions;
use crate::state::sorted::Sorted;

/// The maximum number of records that one turn visits.
const RECORDS_PER_TURN: usize = 1_000;
/// How long a range keeps its picture while the client reads nothing. A picture pins old pages in memory.
const HOLD: Nanos = Nanos(1_000_000_000);

/// The state of a long range response.
#[derive(Debug)]
pub struct RangeScan {
    /// `None` if the picture was released because the client stopped reading, or because all records are sorted.
    pub picture: Option<Arc<Picture>>,
    /// The store's revision when the range started.
    pub revision: u64,
    /// The time at which the client stopped reading.
    pub waits: Option<Nanos>,
    key: Vec<u8>,
    pub end: Vec<u8>,
    pub options: RangeOptions,
    bounds: Bounds,
    pub since: Nanos,
    pub pass: Pass,
    /// The start of the next part, or its end in a descending scan.
    pub next: Option<Vec<u8>>,
    pub count: u64,
    /// The number of records included in the response so far.
    pub shown: u64,
    more: bool,
    /// The encoded size of those records.
    pub length: u64,
    /// The fields that follow the records in `Pass::Write`.
    pub tail: Vec<u8>,
    /// For an order other than by key: the records, and whether they are still being collected. The passes begin afterwards.
    sorted: Sorted,
    pub is_sorting: bool,
}

/// The purpose of the current scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Sends each part as a piece of one JSON object.
    Json,
    Measure,
    Write,
    /// Sends each part as one message of a `RangeStream`.
    Stream,
}

impl RangeScan {
    /// The bytes that the scan holds, without its picture.
    pub fn memory(&self) -> usize {
        size_of::<RangeScan>() + self.key.len() + self.end.len() + self.sorted.memory()
    }

    pub fn new(
        picture: Arc<Picture>,
        key: &[u8],
        end: &[u8],
        options: RangeOptions,
        now: Nanos,
        pass: Pass,
    ) -> Result<RangeScan, Refusal> {
        let at = picture.readable(options.revision.max(0) as u64)?;
        let bounds = Bounds { revision: at, ..options.bounds() };
        Ok(RangeScan {
            revision: picture.revision(),
            picture: Some(picture),
            waits: None,
            key: key.to_vec(),
            end: end.to_vec(),
            options,
            bounds,
            since: now,
            pass,
            next: None,
            count: 0,
            shown: 0,
            more: false,
            length: 0,
            tail: Vec::new(),
            sorted: Sorted::default(),
            is_sorting: !options.is_in_order(),
        })
    }

    /// Resumes with a new picture. Fails if the range's revision has been compacted meanwhile.
    pub fn resume(&mut self, picture: &Arc<Picture>) -> Result<(), Refusal> {
        picture.readable(self.bounds.revision)?;
        self.picture = Some(picture.clone());
        Ok(())
    }

    /// Notes that the client reads again. Returns the range if a new picture is needed.
    pub fn wake(&mut self) -> Option<(&[u8], &[u8])> {
        self.waits = None;
        let scans = self.is_sorting || self.options.is_in_order();
        (scans && self.picture.is_none()).then_some((&self.key, &self.end))
    }

    /// Releases the picture if the client has been stalled for `HOLD`. Returns the time of the next check.
    pub fn release_if_stalled(&mut self, now: Nanos) -> Option<Nanos> {
        let until = self.waits?.plus(HOLD);
        if now >= until {
            self.picture = None;
        }
        self.picture.is_some().then_some(until)
    }

    /// Scans the next part and calls `show` for each record of the response. Returns true after the last part.
    pub fn part(&mut self, room: usize, mut show: impl FnMut(&Record<'_>) -> usize) -> bool {
        let Some(picture) = self.picture.clone() else { return false };
        let most = if self.is_sorting { u64::MAX } else { self.options.shown_max() };
        let (counts_only, writes) = (self.options.counts_only(), self.pass == Pass::Write);
        let (mut count, mut shown, mut more, mut bytes) = (self.count, self.shown, self.more, 0);
        // `full` is where the output filled up. From `rest` on, records are only counted.
        let (mut full, mut rest, mut visits) = (None, None, picture.visits(RECORDS_PER_TURN));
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

    /// Sorts the next part of the range into the earlier ones.
    pub fn sort_part(&mut self) {
        let (options, mut sorted, mut one) = (self.options, std::mem::take(&mut self.sorted), Vec::new());
        let is_last = self.part(quorate_base::work::TURN, |record| {
            one.clear();
            options.put_one(&mut one, record);
            sorted.add(&options, record, &one)
        });
        if is_last {
            (self.is_sorting, self.picture, self.shown) = (false, None, 0);
            (self.length, self.more) = (sorted.length as u64, sorted.added > options.shown_max());
        }
        self.sorted = sorted;
    }

    /// Encodes about `UNREAD_MAX` bytes of records. Also returns whether they were the last.
    pub fn records(&mut self) -> (Vec<u8>, bool) {
        let (options, mut part) = (self.options, Vec::new());
        if !options.is_in_order() {
            while part.len() < UNREAD_MAX
                && let Some(record) = self.sorted.pop(options.descends())
            {
                part.extend_from_slice(&record);
                self.shown += 1;
            }
            return (part, self.sorted.is_empty());
        }
        let is_last = self.part(UNREAD_MAX, |record| {
            let before = part.len();
            options.put_one(&mut part, record);
            part.len() - before
        });
        (part, is_last)
    }

    /// Appends the fields that follow the records.
    pub fn put_tail(&self, out: &mut Vec<u8>) {
        put_number(out, 3, u64::from(self.more && !self.options.counts_only()));
        put_number(out, 4, self.count);
    }
}
