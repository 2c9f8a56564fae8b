//! Derives the realm's state from its tables and its history, after they have been loaded.

use std::ops::Bound;

use quorate_api::Meter;
use quorate_tables::Table;
use quorate_tables::access::AlwaysOk;

use super::auth::Auth;
use super::auto_compaction::AutoCompactor;
use super::lease::{LeaseRecord, ttl_nanos};
use super::maintenance::Maintenance;
use super::move_state::{Comparison, MoveState};
use super::store::{KEYS, LEASES, META};
use super::tombstones::Tombstones;
use super::{Kv, LeaderState};

/// The error names the part of the state that is inconsistent.
type LoadResult = Result<(), &'static str>;

impl Kv {
    /// Keeps only the tables, the history, and the settings that belong to this node.
    pub(super) fn reset_derived_state(&mut self) {
        let old_kv = std::mem::take(self);
        self.store.tables = old_kv.store.tables;
        self.store.history = old_kv.store.history;
        self.level = old_kv.level;
        self.watch_detail = old_kv.watch_detail;
        self.page_sizes = old_kv.page_sizes;
        self.leader =
            LeaderState { proposed_compaction: 0, pending_compact_steps: 0, ..old_kv.leader };
    }

    pub(super) fn derive_state(&mut self, meter: &Meter) -> LoadResult {
        let Some(record) = self.store.tables[META].get(b"m", meter).map(<[u8]>::to_vec) else {
            let is_empty =
                self.store.tables.iter().all(Table::is_empty) && self.store.history.is_empty();
            return if is_empty { Ok(()) } else { Err("its counters are missing") };
        };
        let (counters, []) = record.as_chunks() else { return Err("its counters' size") };

        self.load_settings(meter)?;
        self.load_counters(counters)?;
        self.load_deletions(meter)?;
        if self.store.revision < self.store.compact_revision {
            return Err("its revision is below the compacted one");
        }
        self.start_lease_timers(meter)
    }

    fn load_settings(&mut self, meter: &Meter) -> LoadResult {
        let access = self.store.required(meter);
        let meta = &self.store.tables[META];
        self.auth = Auth::rebuild(meta, access).ok_or("users and roles")?.into();
        self.maintenance = Maintenance::rebuild(meta, meter).ok_or("the alarms and the quota")?;
        self.move_state = MoveState::rebuild(meta, meter).ok_or("the record of a move")?;
        self.comparison = Comparison::rebuild(meta, meter);
        self.auto_compactor = AutoCompactor::new(self.maintenance.policy.retention);
        Ok(())
    }

    /// Loads the counters that `flush` has stored, and checks them against the history.
    fn load_counters(&mut self, counters: &[[u8; 8]]) -> LoadResult {
        let mut counters = counters.iter().map(|word| u64::from_le_bytes(*word));
        let mut next_counter = || counters.next().ok_or("its counters' size");
        let store = &mut self.store;

        // The order of the counters is part of the snapshot format.
        store.revision = next_counter()?;
        store.compact_revision = next_counter()?;
        store.live_keys = next_counter()?;
        store.live_bytes = next_counter()?;
        self.history_bytes_max = next_counter()?;
        self.lease_id_counter = next_counter()?;
        self.is_freeing_history = next_counter()? == 1;
        store.first_unfreed_change = next_counter()?;
        let history_end = next_counter()?;

        let history = &mut store.history;
        if history.is_empty() {
            history.start_at(history_end);
        }
        history.bound_lost_blocks(store.revision.to_le_bytes());
        if history.end() != history_end
            || !(history.first()..=history_end).contains(&store.first_unfreed_change)
        {
            return Err("the numbers of its changes");
        }
        store.change_bytes = history.bytes_from(store.first_unfreed_change);
        Ok(())
    }

    /// Finds the deleted keys and the range tombstones, and checks their counts.
    fn load_deletions(&mut self, meter: &Meter) -> LoadResult {
        let store = &mut self.store;
        store.rebuild_old_deleted_keys(meter);
        let access = store.required(meter);
        store.tombstones =
            Tombstones::load(&store.tables[META], access).ok_or("its range tombstones")?;

        let uncovered_count = store.deleted_key_count() + store.live_keys;
        let covered_max = store.tombstones.iter().map(|tombstone| tombstone.key_count).sum();
        match store.tables[KEYS].len().checked_sub(uncovered_count) {
            Some(covered_count) if covered_count <= covered_max => Ok(()),
            _ => Err("the number of its deleted keys"),
        }
    }

    fn start_lease_timers(&mut self, meter: &Meter) -> LoadResult {
        let access = self.store.required(meter);
        for (key, value) in self.store.tables[LEASES].ascend(Bound::Unbounded, access).always_ok() {
            let lease = key.to_vec().try_into().map(u64::from_be_bytes);
            let (Ok(lease), Some(record)) = (lease, LeaseRecord::decode(value)) else {
                return Err("a lease's record");
            };
            self.timers.set(lease, ttl_nanos(record.ttl_s), record.renewed_at);
        }
        Ok(())
    }
}
