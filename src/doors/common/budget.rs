//! Limits the memory that the node holds for clients but does not charge to a connection, such as that of forwarded requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The largest charge that counts as small. The last eighth of a budget is reserved for small charges, so that large ones cannot
/// block all others. A large charge may use the reserve only while nothing else is charged.
const SMALL_CHARGE_MAX: usize = 64 << 10;

/// A memory limit in bytes that several threads share. All clones count against the same limit. The default budget is unlimited.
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
    /// Raises this charge to `bytes` in total. Returns false, and changes nothing, if the budget has too little left.
    #[must_use]
    pub fn grow_to(&mut self, bytes: usize) -> bool {
        let (Budget { limit, used }, extra_bytes) = (&self.budget, bytes.saturating_sub(self.bytes));
        let try_add = |used: usize| {
            let reserve = if bytes > SMALL_CHARGE_MAX && used > self.bytes { limit / 8 } else { 0 };
            Some(used + extra_bytes).filter(|sum| *sum <= limit - reserve)
        };
        let fits = extra_bytes == 0 || used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, try_add).is_ok();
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
