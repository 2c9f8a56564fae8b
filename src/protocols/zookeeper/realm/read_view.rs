//! A copy-on-write view of the tree for reads that take more than one turn. Any thread can read the
//! view while writes continue. A view is cheap to create, but later writes must copy the pages that
//! they touch.

use std::fmt;
use std::sync::Arc;

use quorate_api::{Progress, QueryBudget};
use quorate_tables::access::{Fallible, ReadError};

use super::Tree;
use super::node::Node;
use super::ops::op;
use super::read::internal_op;
use super::session::{self, Session};
use super::store::table;

pub struct ReadView {
    tree: Tree,
    /// The maximum number of records that one turn visits.
    visits_per_turn: usize,
}

impl fmt::Debug for ReadView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a read view at zxid {}", self.tree.zxid)
    }
}

/// Whether a query reads many znodes, and needs none of the derived indexes.
pub(super) fn is_listing(opcode: i32) -> bool {
    matches!(
        opcode,
        op::GET_CHILDREN
            | op::GET_CHILDREN2
            | op::GET_ALL_CHILDREN_NUMBER
            | op::MULTI_READ
            | op::FILTERED_LIST
            | op::LIST_WITH_DATA
            | op::LIST_RECURSIVE
            | internal_op::KEEPER_MULTI_READ
    )
}

impl Tree {
    /// Returns a view on which to run this query, or `None` if the operation cannot run on a view.
    pub(super) fn view_for_query(
        &self,
        query: &[u8],
        visits_per_turn: usize,
    ) -> Option<Arc<ReadView>> {
        is_listing(Tree::query_opcode(query)?)
            .then(|| Arc::new(ReadView { visits_per_turn, ..self.admin_view() }))
    }

    /// Returns a view for the dashboard, which reads znodes without checking ACLs.
    pub fn admin_view(&self) -> ReadView {
        ReadView { tree: Tree::from_store(self.store.view(), self.zxid), visits_per_turn: 0 }
    }
}

impl ReadView {
    /// A znode and its ACL. Like `children`, this blocks while a leaf is being repaired.
    pub fn node(&self, path: &[u8]) -> Result<Option<(Node<'_>, &[u8])>, ReadError> {
        let node = self.tree.store.node(path, Fallible::WAIT)?;
        Ok(node.map(|node| (node, self.tree.store.acl(node.acl()))))
    }

    /// Calls `visitor` for the children of a znode whose names sort after `after`, in order, until
    /// `visitor` returns false.
    pub fn children(
        &self,
        path: &[u8],
        after: &[u8],
        visitor: impl FnMut(&[u8], Node<'_>) -> bool,
    ) -> Result<(), ReadError> {
        self.tree.store.children_after(path, after, Fallible::WAIT, visitor)
    }

    pub fn session(&self, id: u64) -> Option<Session> {
        Session::decode(self.tree.store.tables[table::SESSIONS].get(&id.to_be_bytes())?)
    }

    /// The number of sessions, and their ids in order.
    pub fn sessions(&self) -> (u64, impl Iterator<Item = u64>) {
        let sessions = &self.tree.store.tables[table::SESSIONS];
        (sessions.len(), session::ids(sessions))
    }

    pub fn zxid(&self) -> u64 {
        self.tree.zxid
    }

    /// Executes one turn of a query. See `Realm::query`.
    pub fn read_step(&self, query: &[u8], budget: &mut QueryBudget, out: &mut Vec<u8>) -> Progress {
        // A temporary view frees the leaves that this turn reads from the disk.
        let is_paged = self.tree.store.tables[table::NODES].evicted_count() > 0;
        let temporary_tree =
            is_paged.then(|| Tree::from_store(self.tree.store.view(), self.tree.zxid));
        let tree = temporary_tree.as_ref().unwrap_or(&self.tree);

        budget.visits = self.visits_per_turn;
        match budget
            .run_turn(out, |budget, out| tree.execute_query(query, budget, out, Fallible::RETRY))
        {
            Ok(progress) => progress,
            Err(ReadError::Repairing) => Progress::Pending,
            Err(ReadError::Lost(_)) => {
                tree.write_inconsistency(out);
                Progress::Done
            }
        }
    }
}
