//! Limits memory that clients cause, but that belongs to no connection of an edge.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Only charges up to this size may use the last eighth of a budget, so large ones cannot block all others. A larger
/// charge may use it while nothing else is charged.
const SMALL_CHARGE_MAX: usize = 64 << 10;

/// A number of bytes that threads share. A clone refers to the same bytes. The default has no limit.
#[derive(Clone, Debug)]
pub struct Budget {
    limit: usize,
    used: Arc<AtomicUsize>,
}

/// Bytes that are taken from a budget until this value is dropped.
#[derive(Debug)]
pub struct Charge {
    budget: Budget,
    bytes: usize,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget::new(usize::MAX)
    }
}

impl Budget {
    pub fn new(limit: usize) -> Budget {
        Budget { limit, used: Arc::default() }
    }

    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Starts a charge of zero bytes.
    pub fn charge(&self) -> Charge {
        Charge { budget: self.clone(), bytes: 0 }
    }
}

impl Charge {
    /// Returns false, and changes nothing, if the budget is too low.
    #[must_use]
    pub fn grow_to(&mut self, bytes: usize) -> bool {
        let (Budget { limit, used }, extra_bytes) = (&self.budget, bytes.saturating_sub(self.bytes));
        let add = |used: usize| {
            let reserve = if bytes > SMALL_CHARGE_MAX && used > self.bytes { limit / 8 } else { 0 };
            Some(used + extra_bytes).filter(|sum| *sum <= limit - reserve)
        };
        let fits = extra_bytes == 0 || used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok();
        if fits {
            self.bytes += extra_bytes;
        }
        fits
    }

    /// Moves the bytes to a new charge.
    pub fn take(&mut self) -> Charge {
        std::mem::replace(self, self.budget.charge())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
