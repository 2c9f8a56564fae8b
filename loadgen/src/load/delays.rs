//! Remembers when operations were slow or sends were late, to compare that with the machine's
//! pauses.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::clock::periods::length;

/// Waits that overlap in time, and thus probably have the same cause.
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
        let Some(last) = self.0.last_mut().filter(|last| wait.start <= last.end) else {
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
