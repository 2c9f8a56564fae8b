//! Limits the memory that the node holds for clients but cannot attribute to one connection, such
//! as forwarded requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size in bytes up to which a charge counts as small. The last eighth of a `Budget` is
/// reserved for small charges, so that large charges cannot starve them. A large charge may use
/// this reserve only while it is the only charge.
const SMALL_CHARGE_MAX: usize = 64 << 10;

/// A memory limit in bytes that several threads share. All clones count against the same limit. The
/// default budget is unlimited.
#[derive(Clone, Debug)]
pub struct Budget {
    limit_bytes: usize,
    used_bytes: Arc<AtomicUsize>,
}

/// A number of bytes that count against a `Budget` until this value is dropped.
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
    pub fn new(limit_bytes: usize) -> Budget {
        Budget { limit_bytes, used_bytes: Arc::default() }
    }

    pub fn limit(&self) -> usize {
        self.limit_bytes
    }

    pub fn used(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Starts a charge of zero bytes.
    pub fn charge(&self) -> Charge {
        Charge { budget: self.clone(), bytes: 0 }
    }
}

impl Charge {
    /// Raises this charge to `bytes` in total. Returns false, and changes nothing, if the budget
    /// has too little left.
    #[must_use]
    pub fn grow_to(&mut self, bytes: usize) -> bool {
        let Budget { limit_bytes, used_bytes } = &self.budget;
        let extra_bytes = bytes.saturating_sub(self.bytes);
        let try_add = |used_bytes: usize| {
            let is_only_charge = used_bytes <= self.bytes;
            let may_use_reserve = bytes <= SMALL_CHARGE_MAX || is_only_charge;
            let reserve = if may_use_reserve { 0 } else { limit_bytes / 8 };
            Some(used_bytes + extra_bytes).filter(|sum| *sum <= limit_bytes - reserve)
        };

        let fits = extra_bytes == 0
            || used_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, try_add).is_ok();
        if fits {
            self.bytes += extra_bytes;
        }
        fits
    }

    /// Moves all charged bytes to a new charge, and leaves this charge at zero.
    pub fn take(&mut self) -> Charge {
        std::mem::replace(self, self.budget.charge())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
