//! The realm's `CurrentView`, from which the edges serve short reads of znodes.

use quorate_api::{CurrentView, Progress, Query, QueryBudget, Realm};

use super::Tree;
use super::ops::op;
use super::prefetch::first_path;
use super::read_view::is_listing;
use super::store::{table, with_key};

/// A query that needs more record visits goes to the apply stage.
const VISITS_MAX: usize = 500;

/// The znodes and their ACLs, without the indexes that are derived from them.
pub(super) struct CurrentNodes(Tree);

fn reads_one_node(opcode: i32) -> bool {
    matches!(opcode, op::EXISTS | op::GET_DATA | op::GET_ACL | op::SYNC)
}

impl CurrentNodes {
    pub fn new(tree: &Tree) -> CurrentNodes {
        CurrentNodes(Tree::from_store(tree.store.view(), tree.zxid))
    }

    pub fn supports(query: &[u8]) -> bool {
        Tree::query_opcode(query).is_some_and(|opcode| reads_one_node(opcode) || is_listing(opcode))
    }

    fn lists_many_children(&self, query: &Query<'_>) -> bool {
        let has_many_children = |path| {
            let node = self.0.store.node(path, query.access());
            matches!(node, Ok(Some(node)) if node.children() as usize >= VISITS_MAX)
        };
        Tree::query_opcode(query.bytes).is_some_and(is_listing)
            && Tree::query_record(query.bytes).and_then(first_path).is_some_and(has_many_children)
    }

    fn may_need_disk(&self, query: &[u8]) -> bool {
        let nodes = &self.0.store.tables[table::NODES];
        if nodes.evicted_count() == 0 {
            return false;
        }
        let path = Tree::query_record(query).and_then(first_path);
        !Tree::query_opcode(query).is_some_and(reads_one_node)
            || path.is_none_or(|path| with_key(path, |key| nodes.get_resident(key).is_none()))
    }
}

impl CurrentView for CurrentNodes {
    fn prefetch(&mut self, queries: &[&[u8]]) {
        self.0.prefetch_reads(queries);
    }

    fn read(&self, query: &Query<'_>, budget: &mut QueryBudget, out: &mut Vec<u8>) -> bool {
        if !CurrentNodes::supports(query.bytes)
            || self.may_need_disk(query.bytes)
            || self.lists_many_children(query)
        {
            return false;
        }
        let mut query_budget = QueryBudget { visits: VISITS_MAX, resume: None };
        let work_start = self.0.store.work.read();
        let progress = self.0.execute_query(query.bytes, &mut query_budget, out, query.access());
        budget.spend(VISITS_MAX - query_budget.visits, 0);
        if query_budget.visits == 0 {
            // A large ACL or value may have cost far more than the limit.
            budget.spend(self.0.store.work.visits_since(work_start), out.len());
        }
        progress == Ok(Progress::Done)
    }
}
