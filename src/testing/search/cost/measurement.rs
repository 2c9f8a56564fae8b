//! The measured cost of a step.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cost {
    pub name: String,
    /// The duration of the longest turn, as `Meter` measures it. `total_time` is the sum over all
    /// turns.
    pub longest_turn: Duration,
    pub total_time: Duration,
    /// The highest CPU time of any turn, and a description of that turn.
    pub slowest_turn: (Duration, String),
    /// `total_time` plus the time spent generating the requests.
    pub elapsed: Duration,
    /// The time that the apply stage spent on writes that left the size of the state unchanged.
    pub wasted_time: Duration,
    /// The time that it spent on all writes.
    pub write_time: Duration,
    /// The work that the stages have counted, in the unit of `quorate_base::work`.
    pub work: usize,
    pub requests: usize,
    pub lacks_permission: bool,
    pub sent_bytes: usize,
    pub received_bytes: usize,
    pub logged_bytes: usize,
    /// The heap bytes that the node held before the step. `peak_bytes` is the maximum during the
    /// step.
    pub allocated_bytes: usize,
    pub peak_bytes: usize,
    /// The bytes that the step has allocated and not freed.
    pub retained_bytes: usize,
    /// The size of the replicated state before the step.
    pub state_bytes: u64,
    pub added_records: u64,
    /// An estimate of the number of requests that got no response although their connection is
    /// still open.
    pub pending_requests: usize,
}

impl Cost {
    /// The number of bytes by which the node's peak memory exceeded its memory before the step.
    pub fn memory_growth_bytes(&self) -> usize {
        self.peak_bytes.saturating_sub(self.allocated_bytes)
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} requests; bytes: {} sent, {} received, ",
            self.requests, self.sent_bytes, self.received_bytes
        )?;
        write!(f, "{} logged, {} at the peak; ", self.logged_bytes, self.peak_bytes)?;
        write!(f, "{:.1?} in total; {}", self.total_time, self.slowest_turn.1)
    }
}
