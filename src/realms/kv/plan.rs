//! Evaluates the compares of a transaction and plans its steps.
//!
//! This takes one turn, unless it reads much from the disk. It then pauses, and the next turn repeats it with the results that it
//! has saved. No command runs in between, so the plan does not depend on the pauses.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::ops::{
    ArchivedCompare, ArchivedMust, ArchivedOp, ArchivedStep, ArchivedTarget, ArchivedTxn, TXN_STEPS_MAX, flag,
};
use super::run::Item;
use super::store::{KEYS, NOW, Version};
use super::{Kv, VISITS};
use crate::Flow;
use crate::reply::Status;

/// The records that all compares of a transaction may visit.
const COMPARED_MAX: usize = VISITS + TXN_STEPS_MAX;

#[derive(Default)]
pub(super) struct Planning {
    /// The results of `Kv::kept_bytes`.
    kept: BTreeMap<Vec<u8>, Option<usize>>,
    /// The results of the finished compares, in the order of their evaluation.
    results: Vec<bool>,
    visited: usize,
    /// The key at which the next compare continues, and whether it has found any key.
    paused: Option<(Vec<u8>, bool)>,
}

impl Kv {
    /// Admits a transaction and fills `plan`. The plan stays empty unless the result is `Done`.
    pub(super) fn plan_txn(
        &mut self,
        op: &ArchivedOp,
        txn: &ArchivedTxn,
        plan: &mut Vec<Item>,
        visits: &mut usize,
    ) -> Result<Flow, Status> {
        if self.store.tables[KEYS].away() > 0 && self.read_kept(txn) == Flow::Again {
            return Ok(Flow::Again);
        }
        let result = self.admits(op).and_then(|()| self.choose(txn, 0, plan, &mut 0));
        if result != Ok(Flow::Done) {
            plan.clear();
        }
        if result != Ok(Flow::Again) {
            *visits = visits.saturating_sub(std::mem::take(&mut self.planning.visited));
            self.planning.kept.clear();
            self.planning.results.clear();
        }
        result
    }

    /// The length of a key's value, for a put that keeps the value or the lease.
    pub(super) fn kept_bytes(&self, key: &[u8]) -> Option<usize> {
        let saved = self.planning.kept.get(key).copied();
        saved.unwrap_or_else(|| self.store.at(key, NOW).map(|version| version.value().len()))
    }

    fn read_kept(&mut self, txn: &ArchivedTxn) -> Flow {
        for step in txn.nodes.iter().flat_map(|node| node.then.iter().chain(node.otherwise.iter())) {
            if let ArchivedStep::Put(put) = step
                && put.lying().flags & (flag::KEEP_VALUE | flag::KEEP_LEASE) != 0
                && !self.planning.kept.contains_key(&put.key[..])
            {
                if self.store.should_pause() {
                    return Flow::Again;
                }
                self.planning.kept.insert(put.key.to_vec(), self.kept_bytes(&put.key));
            }
        }
        Flow::Done
    }

    /// Evaluates a node's compares against the state before the transaction, and appends its steps to the plan. `nth` counts
    /// the compares.
    fn choose(
        &mut self,
        txn: &ArchivedTxn,
        node: usize,
        plan: &mut Vec<Item>,
        nth: &mut usize,
    ) -> Result<Flow, Status> {
        let branches = &txn.nodes[node];
        let mut succeeded = true;
        for compare in branches.compares.iter() {
            if *nth == self.planning.results.len() {
                let Some(holds) = self.holds(compare)? else { return Ok(Flow::Again) };
                self.planning.results.push(holds);
            }
            *nth += 1;
            if !self.planning.results[*nth - 1] {
                succeeded = false;
                break;
            }
        }
        plan.push(Item::Enter { succeeded });
        let branch = if succeeded { &branches.then } else { &branches.otherwise };
        for (at, step) in branch.iter().enumerate() {
            match step {
                ArchivedStep::Node(next) => {
                    if self.choose(txn, next.to_native() as usize, plan, nth)? == Flow::Again {
                        return Ok(Flow::Again);
                    }
                }
                ArchivedStep::Put(put) => {
                    self.may_put(&put.lying())?;
                    plan.push(Item::Step { node, then: succeeded, at });
                }
                ArchivedStep::Range(range) => {
                    self.readable(range.revision.to_native())?;
                    plan.push(Item::Step { node, then: succeeded, at });
                }
                ArchivedStep::Delete(_) => plan.push(Item::Step { node, then: succeeded, at }),
            }
        }
        plan.push(Item::Leave);
        Ok(Flow::Done)
    }

    /// Returns `None` if the compare continues in the next turn.
    fn holds(&mut self, compare: &ArchivedCompare) -> Result<Option<bool>, Status> {
        if self.store.should_pause() {
            return Ok(None);
        }
        let judge = |order: Ordering| match compare.must_be {
            ArchivedMust::Equal => order.is_eq(),
            ArchivedMust::Greater => order.is_gt(),
            ArchivedMust::Less => order.is_lt(),
            ArchivedMust::NotEqual => order.is_ne(),
        };
        let against = |version: Option<Version<'_>>| {
            let number = |actual: fn(&Version<'_>) -> u64, wanted: u64| {
                judge(version.as_ref().map_or(0, actual).cmp(&wanted))
            };
            match &compare.target {
                ArchivedTarget::Version(n) => number(|version| version.version(), n.to_native()),
                ArchivedTarget::Create(n) => number(|version| version.create(), n.to_native()),
                ArchivedTarget::Mod(n) => number(|version| version.modified(), n.to_native()),
                ArchivedTarget::Lease(n) if self.level > 1 => {
                    let actual = version.as_ref().map_or(0, Version::lease) as i64;
                    judge(actual.cmp(&(n.to_native() as i64))) // etcd's lease ids are signed.
                }
                ArchivedTarget::Lease(n) => number(|version| version.lease(), n.to_native()),
                // Every value comparison fails for an absent key, even `NotEqual`.
                ArchivedTarget::Value(value) => {
                    version.is_some_and(|version| judge(version.value().cmp(value.as_slice())))
                }
            }
        };
        let paused = self.planning.paused.take();
        let (from, mut any) = paused.as_ref().map_or((&compare.key[..], false), |(key, any)| (key, *any));
        let (mut all, mut left) = (true, COMPARED_MAX - self.planning.visited);
        let judged_at = self.judged_at();
        let next = self.store.scan((from, &compare.end), judged_at, &mut left, |_, version| {
            any = true;
            all &= against(Some(version));
            all
        });
        self.planning.visited = COMPARED_MAX - left;
        match next {
            None => Ok(Some(if any { all } else { against(None) })),
            Some(_) if left == 0 => Err(Status::RangeTooLarge),
            Some(next) => {
                self.planning.paused = Some((next, any));
                Ok(None)
            }
        }
    }
}
