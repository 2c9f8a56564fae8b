//! Counts the work of an edge, in the unit of `quorate_base::work`.

use quorate_base::work::{CALL_COST, TURN_BUDGET};
use quorate_base::{ConnId, Nanos};

/// The total only grows, and each slice may add `TURN_BUDGET` to it.
pub struct WorkMeter {
    total: usize,
    /// The total at which this slice ends.
    slice_limit: usize,
    /// The most expensive call into a session in this round of the event loop.
    largest_call: Call,
    /// The work that the apply stage and the workers have reported for this edge's requests.
    pub settled: usize,
}

/// One call into a session.
#[derive(Clone, Copy)]
pub struct Call {
    pub time: Nanos,
    pub conn: ConnId,
    /// The work, without the fixed cost of a call.
    pub work: usize,
}

impl WorkMeter {
    pub fn new() -> WorkMeter {
        let no_call = Call { time: Nanos(0), conn: ConnId { slot: 0, generation: 0 }, work: 0 };
        WorkMeter { total: 0, slice_limit: TURN_BUDGET, largest_call: no_call, settled: 0 }
    }

    pub fn total(&self) -> usize {
        self.total
    }

    pub fn largest_call(&self) -> Call {
        self.largest_call
    }

    pub fn begin_slice(&mut self) {
        self.slice_limit = self.new_limit();
    }

    /// The limit for a step that has a budget of its own, so that a busy edge does not starve it.
    pub fn new_limit(&self) -> usize {
        self.total + TURN_BUDGET
    }

    #[inline]
    pub fn has_reached(&self, limit: usize) -> bool {
        self.total >= limit
    }

    #[inline]
    pub fn slice_left(&self) -> usize {
        self.slice_limit.saturating_sub(self.total)
    }

    /// Whether this slice is used up.
    #[inline]
    pub fn is_budget_spent(&self) -> bool {
        self.has_reached(self.slice_limit)
    }

    #[inline]
    pub fn add(&mut self, work: usize) {
        self.total += work;
    }

    #[inline]
    pub fn add_call(&mut self, call: Call) {
        self.total += CALL_COST + call.work;
        if call.work >= self.largest_call.work || call.time != self.largest_call.time {
            self.largest_call = call;
        }
    }
}
