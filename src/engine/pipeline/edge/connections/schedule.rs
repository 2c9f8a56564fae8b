//! Tracks what each connection waits for: a flush, a retry of its input, a permit, a timer, or the
//! end of a send.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::mem::{replace, take};

use quorate_api::door::Link;
use quorate_base::{ConnId, Nanos};

/// One connection's entries in the `Schedule`.
pub struct Waits {
    is_dirty: bool,
    is_retrying: bool,
    /// Whether the session itself waits for a permit, as opposed to its input.
    is_parked: bool,
    /// Whether a send has completed that the session was waiting for. If so, the session is called
    /// in the next turn, even if it has since rescheduled its timer.
    is_woken: bool,
    /// Whether more output, blocked input or a close is waiting for the send in flight.
    is_blocked_on_send: bool,
    /// The deadline of this connection's earliest entry in `Schedule::timers`.
    timer_at: Nanos,
}

impl Waits {
    pub fn new() -> Waits {
        Waits {
            is_dirty: false,
            is_retrying: false,
            is_parked: false,
            is_woken: false,
            is_blocked_on_send: false,
            timer_at: Nanos::MAX,
        }
    }

    /// Call this for each connection from `Schedule::take_dirty`.
    pub fn on_flush(&mut self) {
        self.is_dirty = false;
    }

    /// Call this for each connection from `Schedule::take_retries`.
    pub fn on_retry(&mut self) {
        self.is_retrying = false;
    }

    /// Ends the session's wait for a permit. Returns false if only input was waiting.
    pub fn unpark_session(&mut self) -> bool {
        take(&mut self.is_parked)
    }

    /// Consumes an expired timer. Returns false if an earlier timer has superseded it.
    pub fn on_timer(&mut self, timer: Timer) -> bool {
        let is_current = self.timer_at == timer.deadline;
        if is_current {
            self.timer_at = Nanos::MAX;
        }
        is_current
    }

    pub fn take_wake_up(&mut self) -> bool {
        take(&mut self.is_woken)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timer {
    pub deadline: Nanos,
    pub conn: ConnId,
}

/// The queues of waiting connections. A connection's `Waits` keeps it from being listed twice as
/// dirty or for a retry. The queues may still name connections that have closed.
#[derive(Default)]
pub struct Schedule {
    /// Connections whose session was called, or that have output or are about to close.
    dirty: Vec<ConnId>,
    /// Connections whose blocked input should be retried.
    retries: Vec<ConnId>,
    /// Connections that wait because the edge has too many requests in flight, the oldest first.
    parked: VecDeque<ConnId>,
    timers: BinaryHeap<Reverse<Timer>>,
    /// The number of connections with `Waits::is_blocked_on_send` set.
    send_blocked_count: usize,
}

impl Schedule {
    #[inline]
    pub fn mark_dirty(&mut self, conn: ConnId, waits: &mut Waits) {
        if !replace(&mut waits.is_dirty, true) {
            self.dirty.push(conn);
        }
    }

    pub fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Takes the connections to flush. Pass the list to `end_flush` afterwards.
    pub fn take_dirty(&mut self) -> Vec<ConnId> {
        take(&mut self.dirty)
    }

    /// Reuses the list's memory. A flush marks no connection as dirty.
    pub fn end_flush(&mut self, mut list: Vec<ConnId>) {
        list.clear();
        self.dirty = list;
    }

    #[inline]
    pub fn retry(&mut self, conn: ConnId, waits: &mut Waits) {
        if !replace(&mut waits.is_retrying, true) {
            self.retries.push(conn);
        }
    }

    pub fn has_retries(&self) -> bool {
        !self.retries.is_empty()
    }

    /// Takes the connections to retry. Pass the list to `end_retries` afterwards.
    pub fn take_retries(&mut self) -> Vec<ConnId> {
        take(&mut self.retries)
    }

    /// Reuses the list's memory. Connections that were added in between wait for the next turn.
    pub fn end_retries(&mut self, mut list: Vec<ConnId>) {
        list.clear();
        list.append(&mut self.retries);
        self.retries = list;
    }

    /// Puts a connection at the end of the queue for permits.
    pub fn park(&mut self, conn: ConnId) {
        self.parked.push_back(conn);
    }

    pub fn pop_parked(&mut self) -> Option<ConnId> {
        self.parked.pop_front()
    }

    pub fn parked(&self) -> &VecDeque<ConnId> {
        &self.parked
    }

    /// Queues the permit and the alarm that a session has asked for.
    #[inline]
    pub fn add_alarms(&mut self, conn: ConnId, waits: &mut Waits, link: &mut Link) {
        if take(&mut link.awaits_permit) && !replace(&mut waits.is_parked, true) {
            self.park(conn);
        }
        if link.alarm < waits.timer_at {
            self.set_timer(conn, waits, link.alarm);
        }
    }

    /// Fires the session's alarm in the next turn.
    pub fn wake(&mut self, conn: ConnId, waits: &mut Waits, now: Nanos) {
        waits.is_woken = true;
        self.set_timer(conn, waits, now);
    }

    fn set_timer(&mut self, conn: ConnId, waits: &mut Waits, deadline: Nanos) {
        waits.timer_at = deadline;
        self.timers.push(Reverse(Timer { deadline, conn }));
    }

    pub fn pop_expired_timer(&mut self, now: Nanos) -> Option<Timer> {
        self.timers.peek().filter(|Reverse(timer)| timer.deadline <= now)?;
        self.timers.pop().map(|Reverse(timer)| timer)
    }

    /// The deadline of the earliest timer.
    pub fn deadline(&self) -> Nanos {
        self.timers.peek().map_or(Nanos::MAX, |Reverse(timer)| timer.deadline)
    }

    pub fn block_on_send(&mut self, waits: &mut Waits) {
        if !replace(&mut waits.is_blocked_on_send, true) {
            self.send_blocked_count += 1;
        }
    }

    pub fn unblock_from_send(&mut self, waits: &mut Waits) {
        if take(&mut waits.is_blocked_on_send) {
            self.send_blocked_count -= 1;
        }
    }

    pub fn is_blocked_on_send(&self) -> bool {
        self.send_blocked_count > 0
    }
}
