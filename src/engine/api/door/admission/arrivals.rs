//! Tells how long the buffered input of a delayed connection has waited.

use quorate_base::Nanos;

use super::DELAY_MAX;

/// A byte is overdue at most this long after `DELAY_MAX`, besides the interval between two checks.
const RESOLUTION: Nanos = Nanos(50_000_000);

#[derive(Debug, Default)]
pub struct Arrivals {
    /// The number of bytes that have arrived.
    received_bytes: u64,
    /// Earlier values of `received_bytes` with their times, oldest first.
    marks: Vec<(Nanos, u64)>,
    /// The overdue bytes at the start of the input, while the edge offers them to the session.
    pub overdue_bytes: usize,
}

impl Arrivals {
    #[inline]
    pub fn add(&mut self, byte_count: usize) {
        self.received_bytes += byte_count as u64;
    }

    /// Call this regularly while the connection is delayed. Returns how many of the buffered bytes
    /// have waited for `DELAY_MAX`.
    pub fn check(&mut self, now: Nanos, buffered_bytes: usize) -> usize {
        if self.marks.last().is_none_or(|(time, _)| now.since(*time) >= RESOLUTION) {
            self.marks.push((now, self.received_bytes));
        }

        let old_count = self.marks.partition_point(|(time, _)| now.since(*time) >= DELAY_MAX);
        let Some(position) = old_count.checked_sub(1) else { return 0 };
        self.marks.drain(..position);

        let (_, old_bytes) = self.marks[0];
        buffered_bytes.saturating_sub((self.received_bytes - old_bytes) as usize)
    }
}
