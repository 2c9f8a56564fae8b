//! The machine's tables, for digests, checkpoints and eviction.

use std::sync::Arc;

use quorate_base::checksum::hash128;
use quorate_base::meter::Meter;
use quorate_base::{Index, Nanos};
use quorate_tables::checkpoint::{PartId, StateParts, SummaryFn};
use quorate_tables::snapshot::{HISTORY_TABLE, LoadedPart, Part, SnapshotEncoder};
use quorate_tables::spill::Spiller;
use quorate_tables::table::DirtyStats;
use quorate_tables::{Command, History, PrefetchSet, RealmId, Table};

use super::Machine;
use crate::realm::paging::Paging;
use crate::realm::query::Query;
use crate::realm::{InconsistentState, Realm};
use crate::reject;

/// A number of records, and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateSize {
    pub records: u64,
    pub bytes: u64,
}

/// The tables that digests and snapshots cover, with their numbers.
fn present_tables(realm: &dyn Realm) -> impl Iterator<Item = (usize, &Table)> {
    let tables = realm.tables().iter().enumerate();
    tables.filter(|(index, table)| !table.is_empty() || !realm.is_optional_table(*index))
}

impl Machine {
    /// Brings the tables up to date, so that a checkpoint can begin.
    pub fn flush(&mut self) {
        self.realms.iter_mut().for_each(|(_, realm)| realm.flush(&Meter::unlimited()));
    }

    /// Flushes and visits all realms.
    fn visit_flushed(&mut self, mut visit: impl FnMut(RealmId, &dyn Realm)) {
        for (id, realm) in self.realms.iter_mut() {
            realm.flush(&Meter::unlimited());
            visit(id, realm);
        }
    }

    /// A hash of all realms. Replicas at the same log index have the same hash.
    pub fn digest(&mut self) -> u128 {
        let mut digests = Vec::new();
        self.visit_flushed(|id, realm| {
            for (index, table) in present_tables(realm) {
                digests.extend_from_slice(&[id.0, index as u8]);
                digests.extend_from_slice(&table.digest().to_le_bytes());
            }
            if let Some(history) = realm.history() {
                digests.extend_from_slice(&[id.0, HISTORY_TABLE]);
                digests.extend_from_slice(&history.digest().to_le_bytes());
            }
        });
        hash128(&digests)
    }

    /// Takes a copy-on-write view of all state for a snapshot at `index`. Commands can continue at
    /// once.
    pub fn freeze(&mut self, index: Index) -> SnapshotEncoder {
        let mut parts = Vec::new();
        self.visit_flushed(|id, realm| {
            for (table_index, table) in present_tables(realm) {
                parts.push((id.0, table_index as u8, table.freeze().into()));
            }
            if let Some(history) = realm.history() {
                parts.push((id.0, HISTORY_TABLE, Part::History(history.freeze())));
            }
        });
        SnapshotEncoder::new(index, parts)
    }

    /// Replaces all state with a snapshot's parts, given as (realm, table number, contents).
    /// Missing parts are empty.
    pub fn install(&mut self, parts: Vec<(u8, u8, LoadedPart)>) -> Result<(), InconsistentState> {
        let mut machine = Machine::new(&self.specs);
        for (realm, index, part) in parts {
            if machine.install_part([realm, index], part).is_none() {
                let reason = format!(
                    "it has a table {index} of realm {realm}, which this build does not know"
                );
                return Err(InconsistentState { realm: "machine", reason });
            }
        }

        machine.realms.iter_mut().try_for_each(|(_, realm)| realm.rebuild(&Meter::unlimited()))?;
        *self = machine;
        Ok(())
    }

    /// Returns `None` if the machine has no such part.
    fn install_part(&mut self, id: PartId, part: LoadedPart) -> Option<()> {
        let [realm, _] = id;
        match part {
            LoadedPart::Table(table) => *self.realms.table_mut(id)? = table,
            LoadedPart::History(history) => {
                *self.realms.get_mut(RealmId(realm))?.history_mut()? = history
            }
        }
        Some(())
    }

    /// The id and the summary function of each table, including the unused optional tables.
    pub fn summary_fns(&self) -> Vec<(PartId, Option<SummaryFn>)> {
        let mut tables = Vec::new();
        for (id, realm) in self.realms.iter() {
            for index in 0..realm.tables().len() {
                let summary_fn = realm.paging().and_then(|paging| paging.summary_fn(index));
                tables.push(([id.0, index as u8], summary_fn));
            }
        }
        tables
    }

    /// The history of the realm that has one. It is empty if there is no such realm.
    pub fn history(&self) -> &History {
        self.realms.history()
    }

    pub fn history_mut(&mut self) -> &mut History {
        self.realms.history_mut()
    }

    // Sizes.

    fn all_tables(&self) -> impl Iterator<Item = &Table> {
        self.realms.iter().flat_map(|(_, realm)| realm.tables())
    }

    /// The size of all tables and of the history.
    pub fn size(&self) -> StateSize {
        let StateSize { records, bytes } = self.table_size();
        let history = self.history();
        StateSize { records: records + history.len(), bytes: bytes + history.size_bytes() }
    }

    /// The size of all tables.
    pub fn table_size(&self) -> StateSize {
        self.all_tables().fold(StateSize::default(), |total, table| StateSize {
            records: total.records + table.len(),
            bytes: total.bytes + table.size_bytes(),
        })
    }

    /// See `Table::unevictable_bytes` and `Realm::derived_bytes`.
    pub fn unevictable_bytes(&self) -> u64 {
        let realm_bytes = |realm: &dyn Realm| {
            realm.derived_bytes() + realm.tables().iter().map(Table::unevictable_bytes).sum::<u64>()
        };
        self.realms.iter().map(|(_, realm)| realm_bytes(realm)).sum()
    }

    /// See `Table::long_key_bytes`.
    pub fn long_key_bytes(&self) -> u64 {
        self.all_tables().map(Table::long_key_bytes).sum()
    }

    /// See `Table::checkpoint_key_bytes`.
    pub fn checkpoint_key_bytes(&self) -> u64 {
        self.all_tables().map(Table::checkpoint_key_bytes).sum()
    }

    /// The number and size of the changed leaves, which the next checkpoint has to write.
    pub fn dirty_stats(&self) -> DirtyStats {
        let table_stats = self.all_tables().map(Table::dirty_stats);
        table_stats.fold(DirtyStats::default(), |total, stats| DirtyStats {
            leaves: total.leaves + stats.leaves,
            bytes: total.bytes + stats.bytes,
        })
    }

    /// The number of leaves that are on disk only.
    pub fn evicted_count(&self) -> u64 {
        self.realms.paged_tables().map(Table::evicted_count).sum()
    }

    /// The number of leaves that are in a temporary file.
    pub fn spilled_count(&self) -> u64 {
        self.realms.paged_tables().map(Table::spilled_count).sum()
    }

    /// The size of the changed leaves that can be evicted after the next checkpoint.
    pub fn evictable_dirty_bytes(&self) -> u64 {
        self.realms.paged_tables().map(|table| table.dirty_stats().bytes).sum()
    }

    /// The size of the leaves and history blocks in memory. Visits all leaves.
    pub fn resident_bytes(&self) -> u64 {
        let leaf_bytes: usize = self.all_tables().map(Table::resident_bytes).sum();
        leaf_bytes as u64 + self.history().resident_bytes()
    }

    /// See `Table::superseded_bytes`.
    pub fn superseded_bytes(&self, realm: RealmId) -> u64 {
        let Some(realm) = self.realms.get(realm) else { return 0 };
        let table_bytes: u64 = realm.tables().iter().map(Table::superseded_bytes).sum();
        table_bytes + realm.history().map_or(0, History::superseded_bytes)
    }

    // Paging.

    fn paged_realms(&mut self) -> impl Iterator<Item = &mut dyn Paging> {
        self.realms.iter_mut().filter_map(|(_, realm)| realm.paging_mut())
    }

    /// See `Paging::request_leaves`.
    pub fn request_leaves(
        &self,
        command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) -> bool {
        if reject::is_rejection(command) {
            return false;
        }
        let paging = self.realms.paging(command.envelope.realm);
        paging.is_none_or(|paging| paging.request_leaves(command, prefetch, meter))
    }

    /// See `Paging::request_query_leaves`.
    pub fn request_query_leaves(
        &self,
        realm: RealmId,
        query: &Query<'_>,
        prefetch: &mut PrefetchSet,
    ) -> bool {
        let paging = self.realms.paging(realm);
        paging.is_some_and(|paging| paging.request_query_leaves(query, prefetch))
    }

    /// See `Table::cached_pages`.
    pub fn read_cache_len(&self) -> usize {
        self.realms.paged_tables().map(Table::cached_pages).sum()
    }

    /// See `Paging::trim_read_cache`.
    pub fn trim_read_cache(&mut self) -> bool {
        self.paged_realms().fold(false, |was_full, paging| was_full | paging.trim_read_cache())
    }

    pub fn clear_read_cache(&mut self) {
        self.realms.for_each_paged_table(Table::clear_read_cache);
    }

    /// Lets the evictable tables spill their changed leaves. A command may replace a table, so
    /// repeat the call in each turn.
    pub fn set_spiller(&mut self, spiller: &Arc<Spiller>) {
        self.realms.for_each_paged_table(|table| table.set_spiller(spiller));
    }

    /// See `Table::limit_memory`.
    pub fn retry_spilling(&mut self) {
        self.realms.for_each_paged_table(Table::limit_memory);
    }

    /// See `Paging::may_roll_back`.
    pub fn may_roll_back(&self) -> bool {
        self.busy_realm().and_then(Realm::paging).is_some_and(Paging::may_roll_back)
    }

    /// See `Paging::holds_views`.
    pub fn holds_views(&self) -> bool {
        self.realms.iter().filter_map(|(_, realm)| realm.paging()).any(Paging::holds_views)
    }

    /// See `Paging::release_views`.
    pub fn release_views(&mut self, now: Nanos, is_space_needed: bool) {
        self.paged_realms().for_each(|paging| paging.release_views(now, is_space_needed));
    }
}

impl StateParts for Machine {
    fn tables(&self) -> Vec<(PartId, Option<SummaryFn>)> {
        let is_listed = |[realm, index]: PartId| {
            let realm = self.realms.get(RealmId(realm)).expect("the realm has a table");
            let table = &realm.tables()[usize::from(index)];
            !realm.is_optional_table(index.into()) || !table.is_empty() || table.is_in_checkpoint()
        };

        let mut tables = self.summary_fns();
        tables.retain(|(id, _)| is_listed(*id));
        tables
    }

    fn table(&mut self, id: PartId) -> &mut Table {
        self.realms.table_mut(id).expect("the id is one of `tables`")
    }

    fn histories(&self) -> Vec<(PartId, &History)> {
        let owner = self.realms.history_owner();
        Vec::from_iter(owner.map(|id| ([id.0, HISTORY_TABLE], self.history())))
    }

    fn is_busy(&self) -> bool {
        self.busy_realm.is_some()
    }
}
