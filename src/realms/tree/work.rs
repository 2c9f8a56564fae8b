//! Limits the work of a multi. All other writes wait for it, and a client can repeat one that fails as often as it likes.
//!
//! The unit is one byte copied. Only work that does not depend on the size of the request counts. The sum decides the outcome, so it
//! must be the same on all members, however they divide the command into turns. A change of these numbers needs a feature level.

use std::sync::atomic::{AtomicU64, Ordering};

/// From `LIMITS_LEVEL` on, a multi fails instead of beginning another part after this much work.
pub const MULTI_MAX: u64 = 64 << 20;
/// The work of deleting and restoring one znode of a subtree, apart from its bytes.
pub const REMOVAL: u64 = 16 << 10;
/// The work of counting one znode for a quota.
pub const COUNT: u64 = 256;

/// The work of parsing an ACL or a quota. Those of ordinary length are free.
pub fn of_parsing(text: &[u8]) -> u64 {
    16 * text.len().saturating_sub(512) as u64
}

/// A running sum of work, of which only differences matter. Atomic only because pictures are shared between threads.
#[derive(Default)]
pub struct Meter(AtomicU64);

impl Meter {
    pub fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn add(&self, work: u64) {
        self.0.store(self.read().wrapping_add(work), Ordering::Relaxed);
    }

    pub fn since(&self, reading: u64) -> u64 {
        self.read().wrapping_sub(reading)
    }

    /// The same in visits, by which reads are divided into turns.
    pub fn visits_since(&self, reading: u64) -> usize {
        (self.read().saturating_sub(reading) >> 10) as usize
    }
}
