//! The realm's `CurrentView`, from which the edges serve short reads of znodes.

use quorate_api::{CurrentView, Meter, Progress, Query, Realm};
use quorate_base::work::{RECORD_COST, TURN_BUDGET};
use quorate_tables::StoredValue;

use super::Tree;
use super::node::Node;
use super::ops::op;
use super::prefetch::first_path;
use super::read_view::is_listing;
use super::store::table::{NODES, VALUES};
use super::store::{Slice, with_key};

/// A listing that needs more work than this goes to the apply stage.
const SLICE: usize = TURN_BUDGET / 8;

/// The znodes and their ACLs, without the indexes that are derived from them.
pub(super) struct CurrentNodes(Tree);

fn reads_one_node(opcode: i32) -> bool {
    matches!(opcode, op::EXISTS | op::GET_DATA | op::GET_ACL | op::SYNC)
}

fn first_path_of(query: &[u8]) -> Option<&[u8]> {
    Tree::query_record(query).and_then(first_path)
}

impl CurrentNodes {
    pub fn new(tree: &Tree) -> CurrentNodes {
        CurrentNodes(tree.view())
    }

    pub fn supports(query: &[u8]) -> bool {
        Tree::query_opcode(query).is_some_and(|opcode| reads_one_node(opcode) || is_listing(opcode))
    }

    fn lists_many_children(&self, opcode: i32, query: &Query<'_>) -> bool {
        let has_many_children = |path| {
            let node = self.0.store.node(path, query.access());
            matches!(node, Ok(Some(node)) if node.children() as usize >= SLICE / RECORD_COST)
        };
        is_listing(opcode) && first_path_of(query.bytes).is_some_and(has_many_children)
    }

    fn may_need_disk(&self, opcode: i32, query: &Query<'_>) -> bool {
        let store = &self.0.store;
        match opcode {
            _ if !store.has_evicted_leaves() => false,
            op::GET_CHILDREN | op::GET_CHILDREN2 | op::FILTERED_LIST => {
                store.tables[NODES].evicted_count() > 0
            }
            _ if is_listing(opcode) => true,
            _ => first_path_of(query.bytes).is_none_or(|path| {
                !with_key(path, |key| self.is_resident(key, opcode == op::GET_DATA, query.meter))
            }),
        }
    }

    fn is_resident(&self, key: &[u8], needs_data: bool, meter: &Meter) -> bool {
        let tables = &self.0.store.tables;
        let Some((record, _)) = tables[NODES].get_resident(key, meter) else { return false };
        match record.filter(|_| needs_data).and_then(|record| Node::new(record).data()) {
            Some(StoredValue::Large(_)) => tables[VALUES].get_resident(key, meter).is_some(),
            _ => true,
        }
    }
}

impl CurrentView for CurrentNodes {
    fn prefetch(&mut self, queries: &[&[u8]]) {
        self.0.prefetch_reads(queries);
    }

    fn read(&self, query: &Query<'_>, out: &mut Vec<u8>) -> bool {
        let Some(opcode) = Tree::query_opcode(query.bytes) else { return false };
        if !(reads_one_node(opcode) || is_listing(opcode))
            || self.may_need_disk(opcode, query)
            || self.lists_many_children(opcode, query)
        {
            return false;
        }

        let slice = Slice::with_length(query.meter, SLICE);
        let progress = self.0.execute_query(query.bytes, &mut None, slice, query.access(), out);
        progress == Ok(Progress::Done)
    }
}
