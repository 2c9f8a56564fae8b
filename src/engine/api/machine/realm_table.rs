//! Owns the instances of a machine's realms.

use std::iter::once;

use quorate_tables::checkpoint::PartId;
use quorate_tables::{History, RealmId, Table};

use crate::core::Core;
use crate::realm::paging::Paging;
use crate::realm::{LongCommands, NodeEvent, Realm};
use crate::realms::Realms;

/// Finds a realm by its id in constant time. Iterators yield the realms in the order of their ids,
/// which digests and checkpoints rely on.
pub(super) struct RealmTable {
    /// Each command passes through this realm, so it has a field of its own.
    core: Core,
    /// The other realms, indexed by id.
    entries: Vec<Option<Entry>>,
    /// The only realm with a history.
    history_owner: Option<RealmId>,
    /// Takes the place of the history if no realm has one. It stays empty.
    no_history: History,
    /// The tables whose leaves can be evicted.
    paged_tables: Vec<PartId>,
}

struct Entry {
    realm: Box<dyn Realm>,
    /// The results of `Realm::supports`, indexed by kind. They save an indirect call for each
    /// command.
    supported_kinds: Box<[bool; 1 << u8::BITS]>,
    /// Saves the indirect call of `Realm::long_commands` for most realms.
    has_long_commands: bool,
}

impl RealmTable {
    pub fn new(specs: &Realms) -> RealmTable {
        let mut table = RealmTable {
            core: Core::default(),
            entries: Vec::new(),
            history_owner: None,
            no_history: History::default(),
            paged_tables: Vec::new(),
        };
        for spec in specs.iter() {
            table.push(spec.id, (spec.new)());
        }
        table
    }

    /// Adds a realm whose id is above all others.
    fn push(&mut self, id: RealmId, realm: Box<dyn Realm>) {
        if realm.history().is_some() {
            assert!(self.history_owner.is_none(), "only one realm can have a history");
            self.history_owner = Some(id);
        }

        if let Some(paging) = realm.paging() {
            let indexes = (0..realm.tables().len()).filter(|&i| paging.summary_fn(i).is_some());
            self.paged_tables.extend(indexes.map(|index| [id.0, index as u8]));
        }

        let supported_kinds = Box::new(std::array::from_fn(|kind| realm.supports(kind as u8)));
        let has_long_commands = realm.long_commands().is_some();
        self.entries.resize_with(id.index(), || None);
        self.entries.push(Some(Entry { realm, supported_kinds, has_long_commands }));
    }

    #[inline]
    pub fn core(&self) -> &Core {
        &self.core
    }

    #[inline]
    pub fn core_mut(&mut self) -> &mut Core {
        &mut self.core
    }

    #[inline]
    pub fn get(&self, id: RealmId) -> Option<&dyn Realm> {
        if id == RealmId::CORE {
            return Some(&self.core);
        }
        let entry = self.entries.get(id.index())?.as_ref()?;
        Some(&*entry.realm)
    }

    #[inline]
    pub fn get_mut(&mut self, id: RealmId) -> Option<&mut dyn Realm> {
        if id == RealmId::CORE {
            return Some(&mut self.core);
        }
        let entry = self.entries.get_mut(id.index())?.as_mut()?;
        Some(&mut *entry.realm)
    }

    #[inline]
    pub fn long_commands(&self, id: RealmId) -> Option<&dyn LongCommands> {
        let entry = self.entries.get(id.index())?.as_ref()?;
        if entry.has_long_commands { entry.realm.long_commands() } else { None }
    }

    #[inline]
    pub fn supports(&self, id: RealmId, kind: u8) -> bool {
        match self.entries.get(id.index()) {
            Some(Some(entry)) => entry.supported_kinds[usize::from(kind)],
            _ => id == RealmId::CORE && self.core.supports(kind),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (RealmId, &dyn Realm)> {
        let entries = self.entries.iter().enumerate();
        let others =
            entries.filter_map(|(id, entry)| Some((RealmId(id as u8), &*entry.as_ref()?.realm)));
        once((RealmId::CORE, &self.core as &dyn Realm)).chain(others)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (RealmId, &mut dyn Realm)> {
        let entries = self.entries.iter_mut().enumerate();
        let others = entries
            .filter_map(|(id, entry)| Some((RealmId(id as u8), &mut *entry.as_mut()?.realm)));
        once((RealmId::CORE, &mut self.core as &mut dyn Realm)).chain(others)
    }

    pub fn broadcast(&mut self, event: NodeEvent<'_>) {
        self.iter_mut().for_each(|(_, realm)| realm.on_event(event));
    }

    pub fn paging(&self, id: RealmId) -> Option<&dyn Paging> {
        self.get(id)?.paging()
    }

    pub fn paging_mut(&mut self, id: RealmId) -> Option<&mut dyn Paging> {
        self.get_mut(id)?.paging_mut()
    }

    pub fn table_mut(&mut self, [realm, index]: PartId) -> Option<&mut Table> {
        self.get_mut(RealmId(realm))?.tables_mut().get_mut(usize::from(index))
    }

    /// Returns `None` unless the table's leaves can be evicted.
    pub fn paged_table(&self, id: PartId) -> Option<&Table> {
        let [realm, index] = id;
        let table = self.get(RealmId(realm))?.tables().get(usize::from(index));
        table.filter(|_| self.paged_tables.contains(&id))
    }

    pub fn paged_tables(&self) -> impl Iterator<Item = &Table> {
        self.paged_tables.iter().filter_map(|&id| self.paged_table(id))
    }

    pub fn for_each_paged_table(&mut self, mut visit: impl FnMut(&mut Table)) {
        for position in 0..self.paged_tables.len() {
            visit(self.table_mut(self.paged_tables[position]).expect("the table exists"));
        }
    }

    pub fn history_owner(&self) -> Option<RealmId> {
        self.history_owner
    }

    pub fn history(&self) -> &History {
        let owner = self.history_owner.and_then(|id| self.get(id));
        owner.and_then(Realm::history).unwrap_or(&self.no_history)
    }

    pub fn history_mut(&mut self) -> &mut History {
        let owner = self.history_owner.and_then(|id| self.entries[id.index()].as_mut());
        owner.and_then(|entry| entry.realm.history_mut()).unwrap_or(&mut self.no_history)
    }
}
