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
    memory_use: Option<MemoryUse>,
    expires_at: Nanos,
}

impl CachedMemoryUse {
    #[inline]
    pub fn on_command(&mut self, cost: Cost) {
        if cost.unevictable_bytes != 0 || cost.result_bytes != 0 {
            self.memory_use = None;
        }
    }

    pub fn get(&mut self, cx: &Context) -> MemoryUse {
        if cx.now >= self.expires_at {
            self.memory_use = None;
            self.expires_at = cx.now.plus(UPDATE_INTERVAL);
        }

        let budget_bytes = cx.config.limits.memory_budget;
        let compute =
            || MemoryUse { budget_bytes, unevictable_bytes: cx.machine.unevictable_bytes() };
        *self.memory_use.get_or_insert_with(compute)
    }
}
