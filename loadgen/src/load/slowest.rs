//! Keeps the slowest writes of a thread, for `--explain`.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use serde::{Deserialize, Serialize};

use crate::drivers::FinishedOp;

/// A thread keeps this many of its slowest writes, a hundredth of 26 million.
const WRITES_MAX: usize = 1 << 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlowWrite {
    pub latency: u64,
    pub intended_at: u64,
    pub sent_at: u64,
}

#[derive(Default)]
pub struct SlowestWrites(BinaryHeap<Reverse<SlowWrite>>);

impl SlowestWrites {
    pub fn add(&mut self, &FinishedOp { op, intended_at, sent_at, finished_at, .. }: &FinishedOp) {
        if op.kind.is_read() {
            return;
        }

        let latency = finished_at.saturating_sub(intended_at);
        let write = Reverse(SlowWrite { latency, intended_at, sent_at });
        if self.0.len() < WRITES_MAX {
            self.0.push(write);
        } else if let Some(mut fastest) = self.0.peek_mut().filter(|fastest| write < **fastest) {
            *fastest = write;
        }
    }

    pub fn into_vec(self) -> Vec<SlowWrite> {
        self.0.into_iter().map(|Reverse(write)| write).collect()
    }
}
