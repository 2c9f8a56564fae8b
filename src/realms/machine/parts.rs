//! The machine as checkpoints see it, and the leaves that its commands and queries need.

use quorate_state::checkpoint::{Note, PartId, Parts};
use quorate_state::snapshot::TRAIL;
use quorate_state::table::Changed;
use quorate_state::{Command, Table, Trail, Wants};

use super::Machine;
use crate::register::Registers;
use crate::{Realm, kv, tree};

impl Machine {
    /// Brings the tables up to date, so that a checkpoint can begin.
    pub fn settle(&mut self) {
        self.all_mut().into_iter().for_each(|(_, realm)| realm.settle());
    }

    /// The leaves that the next checkpoint has to write.
    pub fn changed(&self) -> Changed {
        let tables = self.all().into_iter().flat_map(|(_, realm)| realm.tables()).map(Table::changed);
        tables.fold(Changed::default(), |sum, one| Changed {
            leaves: sum.leaves + one.leaves,
            bytes: sum.bytes + one.bytes,
        })
    }

    /// Records and their bytes, without the history.
    pub fn table_size(&self) -> (u64, u64) {
        let tables = self.all().into_iter().flat_map(|(_, realm)| realm.tables());
        tables.fold((0, 0), |sum, table| (sum.0 + table.len(), sum.1 + table.bytes()))
    }

    /// See `Realm::wants`.
    pub fn wants(&self, command: &Command<'_>, wants: &mut Wants) -> bool {
        self.realm(command.envelope.realm)
            .is_none_or(|realm| command.envelope.refused == 0 && realm.wants(command, wants))
    }

    /// See `Realm::query_wants`. A query that `user` may not ask needs no leaves.
    pub fn query_wants(&self, realm: u8, user: u32, query: &[u8], wants: &mut Wants) -> bool {
        let before = wants.len();
        let is_single = self.realm(realm).is_some_and(|realm| realm.query_wants(query, wants));
        if wants.len() > before && self.may_ask(realm, user, query, &mut 0).is_err() {
            wants.truncate(before);
        }
        is_single
    }

    pub fn registers(&self) -> &Registers {
        &self.registers
    }

    /// The tables whose leaves may be away.
    fn paged(&self) -> [&Table; 3] {
        [&self.kv.tables()[kv::KEYS], &self.tree.tables()[tree::NODES], self.registers.table()]
    }

    /// The number of leaves that are on disk only.
    pub fn away(&self) -> u64 {
        self.paged().map(Table::away).iter().sum()
    }

    /// See `Table::superseded`.
    pub fn superseded(&self, realm: u8) -> u64 {
        let Some(realm) = self.realm(realm) else { return 0 };
        realm.tables().iter().map(Table::superseded).chain(realm.trail().map(Trail::superseded)).sum()
    }

    /// See `Table::loans`.
    pub fn loans(&self) -> usize {
        self.paged().map(Table::loans).iter().sum()
    }

    /// See `Table::trim_loans`.
    pub fn trim_loans(&mut self) -> bool {
        self.kv.tables_mut()[kv::KEYS].trim_loans() | self.tree.tables_mut()[tree::NODES].trim_loans()
    }

    pub fn return_loans(&mut self) {
        self.kv.tables_mut()[kv::KEYS].return_loans();
        self.tree.tables_mut()[tree::NODES].return_loans();
        self.registers.tables_mut()[0].return_loans();
    }
}

impl Parts for Machine {
    fn tables(&self) -> Vec<(PartId, Option<Note>)> {
        let all = self.all().into_iter();
        all.flat_map(|(id, realm)| {
            (0..realm.tables().len()).map(move |at| ([id as u8, at as u8], realm.note(at)))
        })
        .collect()
    }

    fn table(&mut self, [realm, at]: PartId) -> &mut Table {
        &mut self.realm_mut(realm).expect("the id is one of `tables`").tables_mut()[usize::from(at)]
    }

    fn trails(&self) -> Vec<(PartId, &Trail)> {
        self.all().into_iter().filter_map(|(id, realm)| Some(([id as u8, TRAIL], realm.trail()?))).collect()
    }

    fn is_busy(&self) -> bool {
        self.running
    }
}
