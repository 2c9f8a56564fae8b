//! Keeps a few clients from filling the memory with data that cannot be evicted.
//!
//! The leader rejects the writes of all clients once the memory is full. Long before that, an edge
//! rejects those of the clients that have added most of that data. See `src/decisions/memory-quota.md`.

use quorate_base::Nanos;
use quorate_observe::Throttle;
use quorate_tables::{Command, Envelope};

use crate::accounts::{Account, ClientId};
use crate::{Realms, reject};

/// How much of a node's heap is taken by data that cannot be evicted.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryUse {
    /// The size that the heap may reach, or 0 for no limit.
    pub budget_bytes: u64,
    pub unevictable_bytes: u64,
}

impl MemoryUse {
    /// Whether clients have a quota.
    pub fn is_short(self) -> bool {
        MemoryQuota::bytes_max_for(self.budget_bytes, self.unevictable_bytes) < u64::MAX
    }

    /// Whether an operator's task, which has no quota, may add `total_bytes`. The state already has
    /// `stored_bytes` of them.
    ///
    /// The task must leave each client a quota of an eighth of the budget. A small task is always
    /// allowed, because it may be the way to free the memory.
    pub fn has_room_for(self, total_bytes: u64, stored_bytes: u64) -> bool {
        let other_bytes = self.unevictable_bytes.saturating_sub(stored_bytes);
        let free_bytes = (self.budget_bytes / 16 * 11).saturating_sub(other_bytes);
        self.budget_bytes == 0 || total_bytes <= free_bytes.max(self.budget_bytes / 16)
    }
}

/// Decides which writes of a client an edge rejects.
#[derive(Debug)]
pub struct MemoryQuota {
    /// How much unevictable data one client may have added.
    bytes_max: u64,
    /// The last report of the apply stage.
    pub(crate) memory_use: MemoryUse,
    pub realms: Realms,
    throttle: Throttle<ClientId>,
}

impl MemoryQuota {
    pub(super) fn new() -> MemoryQuota {
        MemoryQuota {
            bytes_max: u64::MAX,
            memory_use: MemoryUse::default(),
            realms: Realms::default(),
            throttle: Throttle::default(),
        }
    }

    pub fn update(&mut self, memory_use: MemoryUse) {
        let MemoryUse { budget_bytes, unevictable_bytes } = memory_use;
        self.bytes_max = MemoryQuota::bytes_max_for(budget_bytes, unevictable_bytes);
        self.memory_use = memory_use;
    }

    /// The quota of each client on a node whose heap may take `budget_bytes`, and whose state has
    /// `unevictable_bytes`.
    ///
    /// A single client can fill half of the budget. The quota then shrinks, so that many clients
    /// fill three quarters. A small quota always remains, which suffices for sessions and locks.
    pub fn bytes_max_for(budget_bytes: u64, unevictable_bytes: u64) -> u64 {
        // Simulations set the budget to 0 in order to evict all leaves.
        if budget_bytes == 0 || unevictable_bytes <= budget_bytes / 2 {
            return u64::MAX;
        }

        let free_bytes = (budget_bytes / 4 * 3).saturating_sub(unevictable_bytes);
        (2 * free_bytes).max(budget_bytes / 4096)
    }

    #[inline]
    pub(crate) fn is_exceeded_by(&self, account: &Account) -> bool {
        account.unevictable_bytes() + account.result_bytes() > self.bytes_max
    }

    /// For the command of a client above its quota, returns the entry that must replace it in the
    /// log, if any.
    #[cold]
    pub(crate) fn replace(
        &mut self,
        now: Nanos,
        account: &Account,
        command: &Command<'_>,
    ) -> Option<Vec<u8>> {
        let envelope = command.envelope;
        let spec = self.realms.get(envelope.realm)?;
        let stores_result = spec.is_exactly_once && envelope.session != 0;

        let mut entry = Vec::new();
        if stores_result && account.result_bytes() > self.bytes_max / 2 {
            // Even a rejection would store a result. An entry without the session must not report a
            // failure, because another member may have executed the same request.
            reject::write_expired(envelope, &mut entry);
        } else if (spec.is_exempt_from_quota)(command) {
            return None;
        } else {
            let rejected_replies @ 1.. = (spec.rejection_count)(command) else { return None };
            reject::write_no_space(Envelope { rejected_replies, ..envelope }, &mut entry);
        }

        self.log(now, account);
        Some(entry)
    }

    fn log(&mut self, now: Nanos, account: &Account) {
        if self.throttle.record(now, "quota", *account.client()).is_some() {
            tracing::warn!(
                "client \"{}\" has added {} KiB that cannot be evicted, and memory is short: its \
                 requests that add data are rejected; delete leases, sessions, services or long \
                 keys, or raise --memory",
                account.name(),
                (account.unevictable_bytes() + account.result_bytes()) >> 10,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_shrinks_once_half_of_the_budget_is_taken() {
        let quotas = [4096, 4100, 6000, 9000].map(|bytes| MemoryQuota::bytes_max_for(8192, bytes));
        assert_eq!(quotas, [u64::MAX, 4088, 288, 2]);
    }

    #[test]
    fn a_task_without_a_quota_leaves_room_for_the_clients() {
        let memory_use = MemoryUse { budget_bytes: 1600, unevictable_bytes: 500 };
        assert!(memory_use.has_room_for(800, 200));
        assert!(!memory_use.has_room_for(801, 200));

        let memory_use = MemoryUse { unevictable_bytes: 1500, ..memory_use };
        assert!(memory_use.has_room_for(100, 50));
        assert!(!memory_use.has_room_for(101, 50));
    }
}
