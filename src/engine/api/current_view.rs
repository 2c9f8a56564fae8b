//! A view of the current keys and znodes, from which an edge serves short reads.
//!
//! Unlike the `ReadView`s of the realms, it has no history and never reads from the disk. It is
//! cheap to create, because the apply stage replaces it after every batch.

use quorate_tables::RealmId;

use crate::kv::CurrentKeys;
use crate::tree::CurrentNodes;
use crate::{Machine, QueryBudget};

pub struct CurrentView {
    /// `None` while the source of a move is the primary.
    pub keys: Option<CurrentKeys>,
    nodes: CurrentNodes,
}

impl CurrentView {
    /// Takes a view of a machine that is not in the middle of a command.
    pub fn new(machine: &Machine) -> CurrentView {
        CurrentView {
            keys: CurrentKeys::new(machine.kv()),
            nodes: CurrentNodes::new(machine.tree()),
        }
    }

    /// Whether views contain data of this realm.
    pub fn covers(realm: u8) -> bool {
        matches!(RealmId::from_byte(realm), Some(RealmId::Kv | RealmId::Tree))
    }

    /// Whether a view can usually serve this kind of query.
    pub fn supports(realm: u8, query: &[u8]) -> bool {
        match RealmId::from_byte(realm) {
            Some(RealmId::Kv) => CurrentKeys::supports(query),
            Some(RealmId::Tree) => CurrentNodes::supports(query),
            _ => false,
        }
    }

    /// Warms the CPU cache with the records that these queries will read.
    pub fn prefetch(&mut self, realm: u8, queries: &[&[u8]]) {
        match (RealmId::from_byte(realm), &mut self.keys) {
            (Some(RealmId::Kv), Some(keys)) => keys.prefetch(queries),
            (Some(RealmId::Tree), _) => self.nodes.prefetch(queries),
            _ => {}
        }
    }

    /// Returns the response that the apply stage would give, or `None` if only that stage can
    /// execute the query.
    pub fn read<'a>(
        &self,
        realm: u8,
        user: u32,
        query: &[u8],
        budget: &mut QueryBudget,
        buffer: &'a mut Vec<u8>,
    ) -> Option<&'a [u8]> {
        buffer.clear();
        let is_served = match RealmId::from_byte(realm)? {
            RealmId::Kv => self.keys.as_ref()?.read(user, query, budget, buffer),
            RealmId::Tree => self.nodes.read(query, budget, buffer),
            _ => false,
        };
        is_served.then_some(buffer)
    }
}
