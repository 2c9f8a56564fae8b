//! A copy-on-write view of the tree for reads that take more than one turn. Any thread can read it while writes continue. It is
//! cheap to create, but later writes must copy the pages that they touch.

use std::fmt;
use std::sync::Arc;

use super::Tree;
use super::acl::Ids;
use super::jute::Reader;
use super::node::Node;
use super::ops::op;
use super::read::own;
use super::session::{self, Session};
use super::store::table;
use crate::{Flow, Mark};

pub struct Picture {
    tree: Tree,
    /// The maximum number of records that one turn visits.
    visits: usize,
}

impl fmt::Debug for Picture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a picture of zxid {}", self.tree.zxid)
    }
}

impl Tree {
    /// A picture for answering this query, or `None` if its operation cannot run on a picture.
    pub fn picture(&self, query: &[u8], visits: usize) -> Option<Arc<Picture>> {
        let (_, rest) = Ids::take(query.get(8..)?)?;
        match Reader::new(rest).i32().ok()? {
            op::GET_CHILDREN
            | op::GET_CHILDREN2
            | op::GET_ALL_CHILDREN_NUMBER
            | op::MULTI_READ
            | op::FILTERED_LIST
            | op::LIST_WITH_DATA
            | op::LIST_RECURSIVE
            | own::KEEPER_MULTI_READ => {
                Some(Arc::new(Picture { tree: Tree::of(self.store.view(), self.zxid), visits }))
            }
            _ => None,
        }
    }
}

impl Tree {
    /// A picture for the admin pages, which ignore ACLs.
    pub fn look(&self) -> Picture {
        Picture { tree: Tree::of(self.store.view(), self.zxid), visits: 0 }
    }
}

impl Picture {
    /// A znode and its ACL.
    pub fn node(&self, path: &[u8]) -> Option<(Node<'_>, &[u8])> {
        let node = self.tree.store.node(path)?;
        Some((node, self.tree.store.acl_list(node.acl())))
    }

    /// Visits a znode's children after the name `after`, in order, until `each` returns false.
    pub fn children(&self, path: &[u8], after: &[u8], each: impl FnMut(&[u8], Node<'_>) -> bool) {
        self.tree.store.children_after(path, after, each);
    }

    pub fn session(&self, id: u64) -> Option<Session> {
        Session::open(self.tree.store.tables[table::SESSIONS].get(&id.to_be_bytes())?)
    }

    /// The number of sessions, and their ids in order.
    pub fn sessions(&self) -> (u64, impl Iterator<Item = u64>) {
        let sessions = &self.tree.store.tables[table::SESSIONS];
        (sessions.len(), session::ids(sessions))
    }

    pub fn zxid(&self) -> u64 {
        self.tree.zxid
    }

    /// Works on the answer for one turn. See `Realm::read_on`.
    pub fn read_on(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        mark.visits = self.visits;
        match self.tree.store.tables[table::NODES].away() {
            0 => self.tree.answer(query, mark, out),
            // The leaves that this turn reads from the disk are freed with the view.
            _ => Tree::of(self.tree.store.view(), self.tree.zxid).answer(query, mark, out),
        }
    }
}
