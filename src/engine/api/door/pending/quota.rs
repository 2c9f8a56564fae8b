//! Keeps a few clients from filling the memory with data that cannot be evicted.
//!
//! The leader rejects the writes of all clients once the memory is full. Long before that, an edge
//! rejects the writes of the clients that have added most of that data. See
//! `src/decisions/memory-quota.md`.

use quorate_base::Nanos;
use quorate_observe::Throttle;
use quorate_tables::{Command, Envelope};

use crate::accounts::{Account, ClientId};
use crate::{AddedData, Realms, reject};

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
        // Simulations set the budget to 0 in order to evict all leaves.
        self.budget_bytes > 0 && self.unevictable_bytes > self.budget_bytes / 2
    }

    /// How much unevictable data one client may have added.
    ///
    /// A single client can fill half of the budget. The quota then shrinks, so that many clients
    /// fill three quarters. A small quota remains for sessions and locks.
    fn client_bytes_max(self) -> u64 {
        if !self.is_short() {
            return u64::MAX;
        }

        let free_bytes = (self.budget_bytes / 4 * 3).saturating_sub(self.unevictable_bytes);
        (2 * free_bytes).max(self.budget_bytes / 4096)
    }

    /// Whether no client may add further unevictable data.
    pub fn is_used_up(self) -> bool {
        self.is_short() && self.unevictable_bytes > self.budget_bytes / 8 * 7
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
    /// The last report of the apply stage. The next two fields are derived from it.
    memory_use: MemoryUse,
    client_bytes_max: u64,
    is_used_up: bool,
    pub realms: Realms,
    throttle: Throttle<ClientId>,
}

impl MemoryQuota {
    pub(super) fn new() -> MemoryQuota {
        MemoryQuota {
            memory_use: MemoryUse::default(),
            client_bytes_max: u64::MAX,
            is_used_up: false,
            realms: Realms::default(),
            throttle: Throttle::default(),
        }
    }

    pub fn update(&mut self, memory_use: MemoryUse) {
        self.memory_use = memory_use;
        self.client_bytes_max = memory_use.client_bytes_max();
        self.is_used_up = memory_use.is_used_up();
    }

    pub(crate) fn memory_use(&self) -> MemoryUse {
        self.memory_use
    }

    /// Whether `replace` must examine the writes of this client.
    #[inline]
    pub(crate) fn restricts(&self, account: &Account) -> bool {
        self.is_exceeded_by(account) || self.is_used_up
    }

    #[inline]
    fn is_exceeded_by(&self, account: &Account) -> bool {
        account.unevictable_bytes() + account.result_bytes() > self.client_bytes_max
    }

    /// For the command of a restricted client, returns the entry that must replace it in the log,
    /// if any.
    #[cold]
    pub(crate) fn replace(
        &mut self,
        now: Nanos,
        account: &Account,
        command: &Command<'_>,
    ) -> Option<Vec<u8>> {
        let envelope = command.envelope;
        let spec = self.realms.get(envelope.realm)?;
        let is_heavy = self.is_exceeded_by(account);
        let is_node = *account.client() == ClientId::Node;
        let added_data = (spec.added_data)(command);
        if !is_heavy && (is_node || added_data != AddedData::Unevictable) {
            return None;
        }

        let stores_result = spec.is_exactly_once && envelope.session != 0;
        let has_many_results = is_heavy && account.result_bytes() > self.client_bytes_max / 2;
        let mut entry = Vec::new();
        if stores_result && has_many_results {
            // Even a rejection would store a result. An entry without the session must not report a
            // failure, because another member may have executed the same request.
            reject::write_expired(envelope, &mut entry);
        } else if added_data == AddedData::Negligible {
            return None;
        } else {
            let rejected_replies @ 1.. = (spec.rejection_count)(command) else { return None };
            reject::write_no_space(Envelope { rejected_replies, ..envelope }, &mut entry);
        }

        if is_heavy {
            self.log_client(now, account)
        } else {
            self.log_used_up(now)
        }
        Some(entry)
    }

    fn log_used_up(&mut self, now: Nanos) {
        if self.throttle.record(now, "used up", ClientId::Others).is_some() {
            tracing::warn!(
                "the data that cannot be evicted nearly fills the memory: all requests that add \
                 such data are rejected; delete leases, sessions, services or long keys, or raise \
                 --memory"
            );
        }
    }

    fn log_client(&mut self, now: Nanos, account: &Account) {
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
    use quorate_base::{BootCount, ConnId, NodeId, Origin};
    use quorate_tables::RealmId;

    use super::*;
    use crate::door::{Cx, Link, PendingRequests, RequestLimits, WriteHeader};
    use crate::register::Registers;
    use crate::{Meter, RealmSpec};

    #[test]
    fn the_quota_shrinks_once_half_of_the_budget_is_taken() {
        let uses = [4096, 4100, 6000, 9000]
            .map(|unevictable_bytes| MemoryUse { budget_bytes: 8192, unevictable_bytes });
        assert_eq!(uses.map(MemoryUse::client_bytes_max), [u64::MAX, 4088, 288, 2]);
        assert_eq!(uses.map(MemoryUse::is_used_up), [false, false, false, true]);
    }

    #[test]
    fn a_new_client_can_add_only_evictable_data_to_a_full_memory() {
        let realm = RealmId(1);
        let origin = Origin::new(NodeId(1), 0, BootCount(1));
        let mut pending = PendingRequests::new(origin, RequestLimits::default());
        pending.quota.update(MemoryUse { budget_bytes: 8192, unevictable_bytes: 8000 });
        pending.quota.realms = Realms::new([RealmSpec {
            added_data: |command| AddedData::evictable_if(command.envelope.kind == 1),
            ..RealmSpec::new(realm, "test", Registers::default)
        }]);

        let account = pending.ledger.accounts.of_address([10, 0, 0, 1].into());
        pending.ledger.begin_call(account.into(), 0);
        let conn = ConnId { slot: 0, generation: 1 };
        let mut link = Link::default();
        let meter = Meter::unlimited();
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending, &meter);
        for kind in [1, 2] {
            cx.write(&WriteHeader::new(realm, kind), 0, |_| {});
        }

        let commands = pending.writes.take_unsent().commands;
        let verdicts = Command::decode_all(&commands).map(|command| reject::is_rejection(&command));
        assert!(verdicts.eq([false, true]));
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
