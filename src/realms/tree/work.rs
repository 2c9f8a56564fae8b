//! Limits the work of a multi. A multi blocks all other writes, and a client can repeat a failing multi indefinitely.
//!
//! The unit of work is one byte copied. Only work that is not bounded by the size of the request counts. The total determines the
//! outcome, so it must be the same on all members, regardless of how they split the command into turns. Changing these constants
//! requires a new feature level.

use std::sync::atomic::{AtomicU64, Ordering};

/// From `LIMITS_LEVEL` on, a multi fails instead of beginning another part after this much work.
pub const MULTI_MAX: u64 = 64 << 20;
/// The fixed cost of deleting and restoring one znode of a subtree.
pub const REMOVAL_COST: u64 = 16 << 10;
/// The work of counting one znode for a quota.
pub const COUNT_COST: u64 = 256;

/// The work of parsing an ACL or a quota. The first 512 bytes are free.
pub fn parse_cost(text: &[u8]) -> u64 {
    16 * text.len().saturating_sub(512) as u64
}

/// A running total of work. Only the difference between two readings is meaningful. The counter is atomic only because read views
/// are shared between threads.
#[derive(Default)]
pub struct WorkMeter(AtomicU64);

impl WorkMeter {
    pub fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn add(&self, work: u64) {
        self.0.store(self.read().wrapping_add(work), Ordering::Relaxed);
    }

    pub fn since(&self, start: u64) -> u64 {
        self.read().wrapping_sub(start)
    }

    /// Returns the work since the reading `start` in visits, the unit of a query's budget. One visit equals 1,024 units of work.
    pub fn visits_since(&self, start: u64) -> usize {
        (self.read().saturating_sub(start) >> 10) as usize
    }
}
