//! Measures the data that cannot be evicted, for the memory quota of the edges.

use quorate_api::door::MemoryUse;
use quorate_base::Nanos;
use quorate_base::meter::Cost;

use super::context::Context;

/// Bounds the delay for changes that no command's cost shows, such as the load of a checkpoint.
const UPDATE_INTERVAL: Nanos = Nanos(10_000_000);

/// The computation visits all tables, and most writes do not change its result.
#[derive(Default)]
pub(super) struct CachedMemoryUse {
    unevictable_bytes: Option<u64>,
    expires_at: Nanos,
}

impl CachedMemoryUse {
    #[inline]
    pub fn on_command(&mut self, cost: Cost) {
        if cost.unevictable_bytes != 0 || cost.result_bytes != 0 {
            self.unevictable_bytes = None;
        }
    }

    pub fn get(&mut self, cx: &Context) -> MemoryUse {
        if cx.now >= self.expires_at {
            self.unevictable_bytes = None;
            self.expires_at = cx.now.plus(UPDATE_INTERVAL);
        }

        let compute = || cx.machine.unevictable_bytes();
        MemoryUse {
            budget_bytes: cx.config.limits.memory_budget,
            unevictable_bytes: *self.unevictable_bytes.get_or_insert_with(compute),
        }
    }
}
