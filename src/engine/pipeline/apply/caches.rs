//! Makes the realms and the doors clear their caches when eviction does not free enough memory.

use quorate_base::Nanos;

use super::context::Context;

const SHED_INTERVAL: Nanos = Nanos(250_000_000);

#[derive(Default)]
pub(super) struct CacheShedder {
    next_shed_at: Nanos,
}

impl CacheShedder {
    /// The threshold is a quarter of the excess at which the node begins to reject writes.
    pub fn poll(&mut self, cx: &mut Context) {
        let limits = &cx.config.limits;
        if cx.now < self.next_shed_at
            || limits.memory_budget == 0
            || limits.excess_bytes() <= limits.memory_budget / 32
        {
            return;
        }

        self.next_shed_at = cx.now.plus(SHED_INTERVAL);
        cx.machine.unshared_mut().shed_caches();
        cx.edges.shed_caches();
    }
}
