//! Remembers when operations were slow or sends were late, to compare that with the machine's
//! pauses.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::clock::MILLI;
use crate::clock::periods::length;

/// While a backlog drains, its waits end at most this far apart. A longer gap is a new delay.
const GAP_MAX: u64 = 10 * MILLI;

/// Waits that overlap in time and end in quick succession, and thus probably have the same cause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delay {
    pub longest_wait: Range<u64>,
    pub count: u64,
    end: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Delays(Vec<Delay>);

impl Delays {
    /// Adds a wait when it has ended.
    pub fn add(&mut self, wait: Range<u64>) {
        let is_part = |delay: &Delay| wait.start <= delay.end && wait.end <= delay.end + GAP_MAX;
        let Some(last) = self.0.last_mut().filter(|last| is_part(last)) else {
            return self.0.push(Delay { end: wait.end, longest_wait: wait, count: 1 });
        };

        last.end = last.end.max(wait.end);
        last.count += 1;
        if length(&wait) > length(&last.longest_wait) {
            last.longest_wait = wait;
        }
    }

    pub fn extend(&mut self, other: &Delays) {
        self.0.extend_from_slice(&other.0);
    }

    pub fn iter(&self) -> impl Iterator<Item = &Delay> {
        self.0.iter()
    }
}
