//! Tracks the output that clients have not read, and finds the sends that have stalled.

use std::mem::take;
use std::ops::Range;

use quorate_base::Nanos;

use super::scan::Scan;

/// A connection may be closed while a send of up to this size is in flight. The network layer
/// completes the send.
const CLOSABLE_SEND_BYTES_MAX: usize = 16 << 10;

/// The send of one connection. A connection has at most one in flight.
#[derive(Default)]
pub struct SendState {
    /// The length of the send in flight, or 0 if there is none.
    bytes: usize,
    /// The memory that the send in flight occupies.
    capacity: usize,
    started_at: Nanos,
}

impl SendState {
    pub fn is_in_flight(&self) -> bool {
        self.bytes > 0
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }
}

/// The sends of all connections. A check for stalled sends is scheduled while any is in flight.
pub struct Sends {
    stall_timeout: Nanos,
    in_flight_count: usize,
    /// Bytes of output that are buffered or in flight.
    unsent_bytes: usize,
    next_stall_check_at: Nanos,
    stall_check: Scan,
}

impl Sends {
    pub fn new(stall_timeout: Nanos) -> Sends {
        Sends {
            stall_timeout,
            in_flight_count: 0,
            unsent_bytes: 0,
            next_stall_check_at: Nanos::MAX,
            stall_check: Scan::default(),
        }
    }

    pub fn unsent_bytes(&self) -> usize {
        self.unsent_bytes
    }

    #[inline]
    pub fn on_output(&mut self, bytes: usize) {
        self.unsent_bytes += bytes;
    }

    /// Accounts for buffered output that will never be sent.
    pub fn on_discarded(&mut self, bytes: usize) {
        self.unsent_bytes -= bytes;
    }

    pub fn start(&mut self, send: &mut SendState, now: Nanos, bytes: usize, capacity: usize) {
        *send = SendState { bytes, capacity, started_at: now };
        self.in_flight_count += 1;
        if self.next_stall_check_at == Nanos::MAX {
            self.next_stall_check_at = now.plus(self.stall_timeout);
        }
    }

    /// Ends the send in flight, and returns the memory that it has occupied.
    pub fn finish(&mut self, send: &mut SendState) -> usize {
        self.unsent_bytes -= take(&mut send.bytes);
        self.in_flight_count -= 1;
        take(&mut send.capacity)
    }

    pub fn has_stalled(&self, send: &SendState, now: Nanos) -> bool {
        send.is_in_flight() && now.since(send.started_at) >= self.stall_timeout
    }

    /// Whether a close must wait for this send. The buffer of a large send must keep counting
    /// towards the memory limit until the send completes.
    pub fn delays_close(&self, send: &SendState, now: Nanos) -> bool {
        send.bytes > CLOSABLE_SEND_BYTES_MAX && !self.has_stalled(send, now)
    }

    /// Returns the slots to check for a stalled send in this turn.
    pub fn advance_stall_check(&mut self, now: Nanos, slot_count: usize) -> Range<usize> {
        if !self.stall_check.is_running() {
            if now < self.next_stall_check_at {
                return 0..0;
            }
            self.stall_check.restart();
        }

        let slots = self.stall_check.advance(slot_count);
        if !self.stall_check.is_running() {
            self.next_stall_check_at = match self.in_flight_count {
                0 => Nanos::MAX,
                _ => now.plus(Nanos(self.stall_timeout.0 / 2)),
            };
        }
        slots
    }

    pub fn is_checking_stalls(&self) -> bool {
        self.stall_check.is_running()
    }

    pub fn deadline(&self) -> Nanos {
        self.next_stall_check_at
    }
}
