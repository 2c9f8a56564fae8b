//! The tree as it was at one moment, for reads that are more than a turn's work: they are answered at leisure, on any thread,
//! and writes go on meanwhile. Making one costs next to nothing; a write behind it copies the pages that it touches.

use std::fmt;
use std::sync::Arc;

use super::Tree;
use super::acl::Ids;
use super::jute::Reader;
use super::node::Node;
use super::ops::op;
use super::session::{self, Session};
use super::store::table;
use crate::{Flow, Mark};

pub struct Picture {
    tree: Tree,
    /// Records that a turn looks at.
    visits: usize,
}

impl fmt::Debug for Picture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a picture of zxid {}", self.tree.zxid)
    }
}

impl Tree {
    /// To answer this query from. `None`: what it looks at lies in no table.
    pub fn picture(&self, query: &[u8], visits: usize) -> Option<Arc<Picture>> {
        let (_, rest) = Ids::take(query.get(8..)?)?;
        match Reader::new(rest).i32().ok()? {
            op::GET_CHILDREN | op::GET_CHILDREN2 | op::GET_ALL_CHILDREN_NUMBER | op::MULTI_READ => {
                Some(Arc::new(Picture { tree: Tree::of(self.store.view(), self.zxid), visits }))
            }
            _ => None,
        }
    }
}

impl Tree {
    /// To look around in, whatever the lists of the nodes allow.
    pub fn look(&self) -> Picture {
        Picture { tree: Tree::of(self.store.view(), self.zxid), visits: 0 }
    }
}

impl Picture {
    /// A node and its list.
    pub fn node(&self, path: &[u8]) -> Option<(Node<'_>, &[u8])> {
        let node = self.tree.store.node(path)?;
        Some((node, self.tree.store.acl_list(node.acl())))
    }

    /// The children of a node behind this name, in order, until `each` says false.
    pub fn children(&self, path: &[u8], after: &[u8], each: impl FnMut(&[u8], Node<'_>) -> bool) {
        self.tree.store.children_after(path, after, each);
    }

    pub fn session(&self, id: u64) -> Option<Session> {
        Session::open(self.tree.store.tables[table::SESSIONS].get(&id.to_be_bytes())?)
    }

    /// All of them, in the order of their ids, and how many there are.
    pub fn sessions(&self) -> (u64, impl Iterator<Item = u64>) {
        let sessions = &self.tree.store.tables[table::SESSIONS];
        (sessions.len(), session::ids(sessions))
    }

    pub fn zxid(&self) -> u64 {
        self.tree.zxid
    }

    /// A turn's share of the answer: see `Realm::read_on`.
    pub fn read_on(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        mark.visits = self.visits;
        self.tree.answer(query, mark, out)
    }
}
