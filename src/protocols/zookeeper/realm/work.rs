//! Limits the work of a multi. A multi blocks all other writes, and a client can repeat a failing
//! multi indefinitely.
//!
//! The unit of work is one byte copied. Work counts only if the size of the request does not bound
//! it. The total decides whether a multi fails, so it must be the same on all members, however they
//! split the command into turns. Changing these constants requires a new feature level.

use std::sync::atomic::{AtomicU64, Ordering};

/// Once a multi has done more work than this, it fails instead of beginning another part. Applies
/// from the feature level `LIMITS_LEVEL` on.
pub const MULTI_MAX: u64 = 64 << 20;
/// The work of deleting one znode of a subtree and restoring it in a rollback, not counting its
/// data.
pub const REMOVAL_COST: u64 = 16 << 10;
/// The work of counting one znode for a quota.
pub const COUNT_COST: u64 = 256;

/// The work of parsing an ACL or the data of a quota znode. The first 512 bytes are not counted.
pub fn parse_cost(text: &[u8]) -> u64 {
    16 * text.len().saturating_sub(512) as u64
}

/// A running total of work. Only the difference between two readings is meaningful. The counter is
/// atomic only because read views are shared between threads.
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

    /// Returns the work done since `read` returned `start`, converted to record visits. One visit
    /// equals 1,024 units of work.
    pub fn visits_since(&self, start: u64) -> usize {
        (self.read().saturating_sub(start) >> 10) as usize
    }
}
