//! Computes what the clients may still add to the data that cannot be evicted.

use quorate_api::door::Allowance;
use quorate_base::Nanos;
use quorate_base::meter::Cost;

use super::context::Context;

/// Bounds the delay for changes that no command's cost shows, such as the load of a checkpoint.
const UPDATE_INTERVAL: Nanos = Nanos(10_000_000);

/// The computation visits all tables, and most writes do not change its result.
#[derive(Default)]
pub(super) struct CachedAllowance {
    allowance: Option<Allowance>,
    expires_at: Nanos,
}

impl CachedAllowance {
    #[inline]
    pub fn on_command(&mut self, cost: Cost) {
        if cost.unevictable_bytes != 0 || cost.result_bytes != 0 {
            self.allowance = None;
        }
    }

    pub fn get(&mut self, cx: &Context) -> Allowance {
        if cx.now >= self.expires_at {
            self.allowance = None;
            self.expires_at = cx.now.plus(UPDATE_INTERVAL);
        }

        let budget_bytes = cx.config.limits.memory_budget;
        let compute = || Allowance::new(budget_bytes, cx.machine.unevictable_bytes());
        *self.allowance.get_or_insert_with(compute)
    }
}
