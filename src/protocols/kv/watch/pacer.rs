//! Keeps the events of all watches on an edge from delaying other clients.
//!
//! Responses wait for the events before them, and commands wait for the reads of the history. So
//! the live watches share an allowance, and a watch that finds it used up reads the history later.
//! Only a few such reads are pending at once, and the connections take turns. Events that make
//! their sessions read a range have a second allowance.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};

use super::WatchSet;

/// The bytes of events that may be sent without a pause. Their work stands for about 60 ms.
const BURST_BYTES: u64 = 128 << 20;

/// The allowance refills by one byte in this time, which is 500 MB a second.
const NANOS_PER_BYTE: u64 = 2;

/// The bytes that a message takes from the allowance besides its events.
const MESSAGE_BYTES: u64 = 256;

/// How many events may cause a read without a pause, and the time in which one grows back.
const BURST_READS: u64 = 128;
const NANOS_PER_READ: u64 = 20_000;

/// The maximum number of pending history reads of all connections.
const READS_MAX: u32 = 32;

/// Pending reads stop counting after this time, because a closing connection gets no results.
const READ_TIMEOUT: Nanos = Nanos(100_000_000);

#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// The time at which the allowance is full again, in nanoseconds.
    refilled_at: u64,
    /// The same for the events that cause a read.
    reads_refilled_at: u64,
    pending_reads: u32,
    /// The time at which the pending reads stop counting, in nanoseconds.
    reads_expire_at: u64,
    /// The connections that wait for their turn to read the history.
    waiting: VecDeque<ConnId>,
    /// Whether a connection is having its turn.
    is_in_turn: bool,
}

/// Takes `duration` from an allowance that holds `burst`. Returns false if too little is left.
#[inline]
fn try_take(refilled_at: &mut u64, now: Nanos, duration: u64, burst: u64) -> bool {
    let later = (*refilled_at).max(now.0).saturating_add(duration);
    if later - now.0 > burst {
        return false;
    }

    *refilled_at = later;
    true
}

impl Pacer {
    /// Takes a message from the allowance. Returns false if too little is left.
    pub fn try_send(&mut self, now: Nanos, event_bytes: usize) -> bool {
        let duration = (MESSAGE_BYTES + event_bytes as u64) * NANOS_PER_BYTE;
        try_take(&mut self.refilled_at, now, duration, BURST_BYTES * NANOS_PER_BYTE)
    }

    /// Like `try_send`, for the read that an event causes.
    pub fn try_cause_read(&mut self, now: Nanos) -> bool {
        try_take(&mut self.reads_refilled_at, now, NANOS_PER_READ, BURST_READS * NANOS_PER_READ)
    }

    /// Whether the current connection may read the history. If not, it must call `wait`.
    pub fn may_read(&self) -> bool {
        self.pending_reads < READS_MAX && (self.is_in_turn || self.waiting.is_empty())
    }

    pub fn begin_read(&mut self, now: Nanos) {
        self.pending_reads += 1;
        self.reads_expire_at = now.plus(READ_TIMEOUT).0;
    }

    pub fn end_reads(&mut self, count: u16) {
        self.pending_reads = self.pending_reads.saturating_sub(count.into());
    }

    /// Queues a connection that has suspended watches.
    pub fn wait(&mut self, conn: ConnId, watch_set: &mut WatchSet) {
        if !std::mem::replace(&mut watch_set.is_waiting, true) {
            self.waiting.push_back(conn);
        }
    }

    /// The time at which the next connection can have its turn.
    pub fn deadline(&self) -> Nanos {
        if self.waiting.is_empty() {
            Nanos::MAX
        } else if self.pending_reads < READS_MAX {
            Nanos(0)
        } else {
            Nanos(self.reads_expire_at)
        }
    }

    /// Returns the connection whose turn it is, if it can read now. Call `end_turn` afterwards.
    pub fn begin_turn(&mut self, now: Nanos) -> Option<ConnId> {
        if self.deadline() > now {
            return None;
        }
        if self.pending_reads >= READS_MAX {
            self.pending_reads = 0;
        }

        let conn = self.waiting.pop_front()?;
        self.is_in_turn = true;
        Some(conn)
    }

    pub fn end_turn(&mut self) {
        self.is_in_turn = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_ends_a_burst_and_grows_back() {
        let mut pacer = Pacer::default();
        let sent_count = (0..900).filter(|_| pacer.try_send(Nanos(0), 1 << 20)).count();
        assert_eq!(sent_count, 127);

        assert!(pacer.try_send(Nanos(0), 100));
        assert!(pacer.try_send(Nanos::from_millis(3), 1 << 20));
    }

    #[test]
    fn reads_without_a_result_do_not_block_others_forever() {
        let conn = ConnId { slot: 1, generation: 1 };
        let mut pacer = Pacer::default();
        (0..READS_MAX).for_each(|_| pacer.begin_read(Nanos(0)));
        pacer.wait(conn, &mut WatchSet::default());

        assert_eq!(pacer.begin_turn(Nanos(1)), None);
        assert_eq!(pacer.begin_turn(READ_TIMEOUT), Some(conn));
        assert!(pacer.may_read());
    }
}
