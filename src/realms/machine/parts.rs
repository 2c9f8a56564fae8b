//! The machine's interface for checkpoints, and for prefetching the leaves that commands and
//! queries need.

use quorate_tables::checkpoint::{PartId, StateParts, SummaryFn};
use quorate_tables::snapshot::HISTORY_TABLE;
use quorate_tables::table::DirtyStats;
use quorate_tables::{Command, History, PrefetchSet, Table};

use super::Machine;
use crate::catalog::tables::TableId;
use crate::register::Registers;
use crate::{Realm, kv, tree};

impl Machine {
    /// Brings the tables up to date, so that a checkpoint can begin.
    pub fn flush(&mut self) {
        self.realms_mut().into_iter().for_each(|(_, realm)| realm.flush());
    }

    /// The number and size of the changed leaves, which the next checkpoint has to write.
    pub fn dirty_stats(&self) -> DirtyStats {
        let tables =
            self.realms().into_iter().flat_map(|(_, realm)| realm.tables()).map(Table::dirty_stats);
        tables.fold(DirtyStats::default(), |total, stats| DirtyStats {
            leaves: total.leaves + stats.leaves,
            bytes: total.bytes + stats.bytes,
        })
    }

    /// The number of records and their size in bytes, excluding the history.
    pub fn table_size(&self) -> (u64, u64) {
        let tables = self.realms().into_iter().flat_map(|(_, realm)| realm.tables());
        tables.fold((0, 0), |total, table| (total.0 + table.len(), total.1 + table.size_bytes()))
    }

    /// See `Realm::request_leaves`.
    pub fn request_leaves(&self, command: &Command<'_>, prefetch: &mut PrefetchSet) -> bool {
        self.realm(command.envelope.realm).is_none_or(|realm| {
            command.envelope.rejected_replies == 0 && realm.request_leaves(command, prefetch)
        })
    }

    /// See `Realm::request_query_leaves`. Requests no leaves if `user` lacks permission for the
    /// query.
    pub fn request_query_leaves(
        &self,
        realm: u8,
        user: u32,
        query: &[u8],
        prefetch: &mut PrefetchSet,
    ) -> bool {
        let start_len = prefetch.len();
        let reads_single_leaf =
            self.realm(realm).is_some_and(|realm| realm.request_query_leaves(query, prefetch));
        if prefetch.len() > start_len && self.authorize_query(realm, user, query, &mut 0).is_err() {
            prefetch.truncate(start_len);
        }
        reads_single_leaf
    }

    /// The history of the `kv` realm. No other realm has one.
    pub fn history(&self) -> &History {
        self.kv.history().expect("`kv` has a history")
    }

    pub fn history_mut(&mut self) -> &mut History {
        self.kv.history_mut().expect("`kv` has a history")
    }

    pub fn registers(&self) -> &Registers {
        &self.registers
    }

    /// Whether an unfinished command may undo changes to leaves, even those that the checkpoint stage
    /// has requested.
    pub fn may_roll_back(&self) -> bool {
        self.catalog.may_roll_back()
    }

    /// The tables whose leaves can be evicted.
    fn paged_tables(&self) -> [&Table; 4] {
        [
            &self.kv.tables()[kv::KEYS],
            &self.tree.tables()[tree::NODES],
            &self.catalog.tables()[TableId::Keys as usize],
            self.registers.table(),
        ]
    }

    /// The number of leaves that are on disk only.
    pub fn evicted_count(&self) -> u64 {
        self.paged_tables().map(Table::evicted_count).iter().sum()
    }

    /// The size of the leaves and history blocks in memory. Visits all leaves.
    pub fn resident_bytes(&self) -> u64 {
        let tables = self.realms().into_iter().flat_map(|(_, realm)| realm.tables());
        tables.map(Table::resident_bytes).sum::<usize>() as u64 + self.history().resident_bytes()
    }

    /// See `Table::superseded_bytes`.
    pub fn superseded_bytes(&self, realm: u8) -> u64 {
        let Some(realm) = self.realm(realm) else { return 0 };
        realm
            .tables()
            .iter()
            .map(Table::superseded_bytes)
            .chain(realm.history().map(History::superseded_bytes))
            .sum()
    }

    /// See `Table::cached_pages`.
    pub fn read_cache_len(&self) -> usize {
        self.paged_tables().map(Table::cached_pages).iter().sum()
    }

    /// See `Table::trim_read_cache`.
    pub fn trim_read_cache(&mut self) -> bool {
        self.kv.tables_mut()[kv::KEYS].trim_read_cache()
            | self.tree.tables_mut()[tree::NODES].trim_read_cache()
            | self.history_mut().trim_read_cache()
    }

    pub fn clear_read_cache(&mut self) {
        self.kv.tables_mut()[kv::KEYS].clear_read_cache();
        self.tree.tables_mut()[tree::NODES].clear_read_cache();
        self.catalog.tables_mut()[TableId::Keys as usize].clear_read_cache();
        self.registers.tables_mut()[0].clear_read_cache();
    }

    /// Like `StateParts::tables`, for a cluster at this feature level.
    pub fn tables_at(&self, level: u16) -> Vec<(PartId, Option<SummaryFn>)> {
        let tables = self.realms().into_iter().flat_map(|(id, realm)| {
            // An older release may open this checkpoint, and cannot handle Consul keys that stay on
            // disk.
            let may_evict = id != quorate_tables::RealmId::Catalog || level >= super::STORAGE_LEVEL;
            (0..realm.tables().len()).map(move |index| {
                ([id as u8, index as u8], realm.summary_fn(index).filter(|_| may_evict))
            })
        });
        tables.collect()
    }
}

impl StateParts for Machine {
    fn tables(&self) -> Vec<(PartId, Option<SummaryFn>)> {
        self.tables_at(self.core.level())
    }

    fn table(&mut self, [realm, index]: PartId) -> &mut Table {
        &mut self.realm_mut(realm).expect("the id is one of `tables`").tables_mut()
            [usize::from(index)]
    }

    fn histories(&self) -> Vec<(PartId, &History)> {
        let realms = self.realms().into_iter();
        realms
            .filter_map(|(id, realm)| Some(([id as u8, HISTORY_TABLE], realm.history()?)))
            .collect()
    }

    fn is_busy(&self) -> bool {
        self.is_mid_command
    }
}
