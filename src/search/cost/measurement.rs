//! The measured cost of a step.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The measurements of one step.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cost {
    pub name: String,
    /// The longest turn and the sum of all turns, according to the meter.
    pub longest: Duration,
    pub total: Duration,
    /// The highest CPU time of any turn, and a description of that turn.
    pub slowest: (Duration, String),
    /// `total` plus the time spent generating the requests.
    pub spent: Duration,
    /// The time that the apply stage spent on writes that left the size of the state unchanged.
    pub wasted: Duration,
    pub work: usize,
    pub requests: usize,
    pub lacks_permission: bool,
    pub sent: usize,
    pub received: usize,
    pub logged: usize,
    /// The bytes that the node had allocated before the step. `peak` is the maximum during the step.
    pub allocated: usize,
    pub peak: usize,
    /// The bytes that the step has allocated and not freed.
    pub retained: usize,
    /// The size of the state before the step, in bytes. `added` counts the records that the step added.
    pub stored: u64,
    pub added: u64,
    /// The requests that got no response although their connection is still open.
    pub pending: usize,
}

impl Cost {
    pub fn growth(&self) -> usize {
        self.peak.saturating_sub(self.allocated)
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cost { requests, sent, received, logged, peak, total, slowest: (_, turn), .. } = self;
        write!(
            f,
            "{requests} requests; bytes: {sent} sent, {received} received, {logged} logged, {peak} at the peak; "
        )?;
        write!(f, "{total:.1?} in total; {turn}")
    }
}
