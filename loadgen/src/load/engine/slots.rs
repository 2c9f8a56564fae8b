//! The outstanding operations of one connection.

use std::ops::Range;

use crate::drivers::Op;

#[derive(Clone, Copy, Debug)]
pub struct PendingOp {
    pub op: Op,
    pub intended_at: u64,
    pub sent_at: u64,
    /// The time of the latest send. It differs from `sent_at` if the operation was rejected and
    /// retried.
    last_sent_at: u64,
}

/// A fixed number of slots, each for one operation. A slot's index is the tag that the driver
/// returns with the response. `free_tags` lists exactly the empty slots.
pub struct Slots {
    slots: Vec<Option<PendingOp>>,
    free_tags: Vec<u32>,
    /// A lower bound on the send times of the outstanding operations.
    oldest_sent_at: u64,
}

impl Slots {
    pub fn new(count: usize) -> Slots {
        let free_tags = (0..count as u32).rev().collect();
        Slots { slots: vec![None; count], free_tags, oldest_sent_at: 0 }
    }

    pub fn tags(&self) -> Range<u32> {
        0..self.slots.len() as u32
    }

    pub fn in_flight(&self) -> usize {
        self.slots.len() - self.free_tags.len()
    }

    pub fn get(&self, tag: u32) -> Option<PendingOp> {
        self.slots[tag as usize]
    }

    /// Stores an operation that is sent now, and returns its tag.
    pub fn insert(&mut self, op: Op, intended_at: u64, now: u64) -> u32 {
        if self.in_flight() == 0 {
            self.oldest_sent_at = now;
        }

        let tag = self.free_tags.pop().expect("the link has a free slot");
        self.slots[tag as usize] =
            Some(PendingOp { op, intended_at, sent_at: now, last_sent_at: now });
        tag
    }

    pub fn remove(&mut self, tag: u32) {
        if self.slots[tag as usize].take().is_some() {
            self.free_tags.push(tag);
        }
    }

    /// Restarts the timeout of an operation that is sent again. Returns `None` if it has ended.
    pub fn resend(&mut self, tag: u32, now: u64) -> Option<Op> {
        let pending = self.slots[tag as usize].as_mut()?;
        pending.last_sent_at = now;
        Some(pending.op)
    }

    /// Returns whether an outstanding operation has timed out. Scans the slots only if
    /// `oldest_sent_at` is older than the timeout.
    pub fn is_overdue(&mut self, now: u64, timeout: u64) -> bool {
        if self.in_flight() == 0 || now.saturating_sub(self.oldest_sent_at) <= timeout {
            return false;
        }

        let send_times = self.slots.iter().flatten().map(|pending| pending.last_sent_at);
        self.oldest_sent_at = send_times.min().unwrap_or(now);
        now.saturating_sub(self.oldest_sent_at) > timeout
    }
}
