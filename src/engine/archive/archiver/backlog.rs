//! The records that were read and are not stored yet.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use quorate_wal::Record;

use crate::objects::{Position, Segment};

/// A segment takes no more records once it has this size.
const SEGMENT_BYTES: usize = 4 << 20;

/// The reader pauses while this many segments wait. They take about 256 MiB.
const FULL_SEGMENTS_MAX: usize = 64;

pub struct Backlog(Mutex<Segments>);

struct Segments {
    full: VecDeque<Segment>,
    /// The segment that takes new records. `None` until the first run has begun.
    open: Option<Segment>,
}

impl Backlog {
    pub fn new(end: Option<Position>) -> Backlog {
        let open = end.map(|end| Segment { end, records: Vec::new() });
        Backlog(Mutex::new(Segments { full: VecDeque::new(), open }))
    }

    fn lock(&self) -> MutexGuard<'_, Segments> {
        self.0.lock().expect("no holder of this lock can panic")
    }

    /// Moves the end of the log to `end`, and appends the record that leads there.
    pub fn push(&self, end: Position, record: Option<&Record>) {
        let Segments { full, open } = &mut *self.lock();
        let is_complete =
            |open: &mut Segment| open.records.len() >= SEGMENT_BYTES || open.end.run != end.run;
        full.extend(open.take_if(is_complete));

        let open = open.get_or_insert_default();
        open.end = end;
        record.into_iter().for_each(|record| record.write(&mut open.records));
    }

    pub fn is_full(&self) -> bool {
        self.lock().full.len() >= FULL_SEGMENTS_MAX
    }

    pub fn size_bytes(&self) -> usize {
        let Segments { full, open } = &*self.lock();
        full.iter().chain(open).map(|segment| segment.records.len()).sum()
    }

    /// The position up to which the log has been read.
    pub fn end(&self) -> Option<Position> {
        self.lock().open.as_ref().map(|open| open.end)
    }

    /// Removes the oldest segment, if it is full or `is_due` accepts it.
    pub fn take(&self, is_due: impl FnOnce(&Segment) -> bool) -> Option<Segment> {
        let Segments { full, open } = &mut *self.lock();
        full.pop_front().or_else(|| {
            let open = open.as_mut().filter(|open| is_due(open))?;
            Some(Segment { end: open.end, records: std::mem::take(&mut open.records) })
        })
    }
}
