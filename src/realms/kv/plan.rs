//! Evaluates the compares of a transaction and plans its steps.
//!
//! Planning takes one turn, unless it has to read many leaves from the disk. In that case it pauses, and the next turn plans
//! again and reuses the saved results. No command runs in between, so the plan does not depend on the pauses.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::execution::PlanItem;
use super::ops::{
    ArchivedCompare, ArchivedCompareOp, ArchivedOp, ArchivedStep, ArchivedTarget, ArchivedTxn, TXN_STEPS_MAX, flag,
};
use super::store::{KEYS, LATEST};
use super::version::Version;
use super::{Kv, VISITS_PER_TURN};
use crate::Progress;
use crate::reply::Status;

/// The maximum number of records that all compares of a transaction may visit.
const COMPARED_RECORDS_MAX: usize = VISITS_PER_TURN + TXN_STEPS_MAX;

#[derive(Default)]
pub(super) struct PlanState {
    /// Whether `admit` has run. It changes the state, and members pause at different records, so it must run only once.
    is_admitted: bool,
    /// The cached value lengths of the keys whose value or lease a put keeps. `None` means that the key does not exist.
    value_lengths: BTreeMap<Vec<u8>, Option<usize>>,
    /// The results of the finished compares, in the order of their evaluation.
    compare_results: Vec<bool>,
    visited_record_count: usize,
    /// The key at which a paused compare resumes, and whether that compare has found any key so far.
    resume_point: Option<(Vec<u8>, bool)>,
}

impl Kv {
    /// Checks a transaction with `admit` and fills `plan` with the steps to execute. The plan stays empty unless the result is
    /// `Done`. Subtracts the records that the compares visited from `visits`.
    pub(super) fn plan_txn(
        &mut self,
        op: &ArchivedOp,
        txn: &ArchivedTxn,
        plan: &mut Vec<PlanItem>,
        visits: &mut usize,
    ) -> Result<Progress, Status> {
        if self.store.tables[KEYS].evicted_count() > 0 && self.load_value_lengths(txn) == Progress::Pending {
            return Ok(Progress::Pending);
        }
        let admission = if self.plan_state.is_admitted { Ok(()) } else { self.admit(op) };
        let result = admission.and_then(|()| self.plan_node(txn, 0, plan, &mut 0));
        self.plan_state.is_admitted = result == Ok(Progress::Pending);
        if result != Ok(Progress::Done) {
            plan.clear();
        }
        if result != Ok(Progress::Pending) {
            *visits = visits.saturating_sub(std::mem::take(&mut self.plan_state.visited_record_count));
            self.plan_state.value_lengths.clear();
            self.plan_state.compare_results.clear();
        }
        result
    }

    /// The length of a key's current value, or `None` if the key does not exist. Puts that keep the value or the lease need it.
    pub(super) fn current_value_len(&self, key: &[u8]) -> Option<usize> {
        let cached_len = self.plan_state.value_lengths.get(key).copied();
        cached_len.unwrap_or_else(|| self.store.get_at(key, LATEST).map(|version| version.value().len()))
    }

    fn load_value_lengths(&mut self, txn: &ArchivedTxn) -> Progress {
        for step in txn.nodes.iter().flat_map(|node| node.then.iter().chain(node.otherwise.iter())) {
            if let ArchivedStep::Put(put) = step
                && put.as_put_ref().flags & (flag::KEEP_VALUE | flag::KEEP_LEASE) != 0
                && !self.plan_state.value_lengths.contains_key(&put.key[..])
            {
                if self.store.should_pause() {
                    return Progress::Pending;
                }
                self.plan_state.value_lengths.insert(put.key.to_vec(), self.current_value_len(&put.key));
            }
        }
        Progress::Done
    }

    /// Evaluates a node's compares against the state before the transaction, and appends the steps of the chosen branch to the
    /// plan. `compare_index` is the position of the next compare in `PlanState::compare_results`.
    fn plan_node(
        &mut self,
        txn: &ArchivedTxn,
        node: usize,
        plan: &mut Vec<PlanItem>,
        compare_index: &mut usize,
    ) -> Result<Progress, Status> {
        let branches = &txn.nodes[node];
        let mut succeeded = true;
        for compare in branches.compares.iter() {
            if *compare_index == self.plan_state.compare_results.len() {
                let Some(is_satisfied) = self.evaluate_compare(compare)? else {
                    return Ok(Progress::Pending);
                };
                self.plan_state.compare_results.push(is_satisfied);
            }
            *compare_index += 1;
            if !self.plan_state.compare_results[*compare_index - 1] {
                succeeded = false;
                break;
            }
        }
        plan.push(PlanItem::BeginTxn { succeeded });
        let branch = if succeeded { &branches.then } else { &branches.otherwise };
        for (index, step) in branch.iter().enumerate() {
            match step {
                ArchivedStep::Node(next) => {
                    if self.plan_node(txn, next.to_native() as usize, plan, compare_index)? == Progress::Pending {
                        return Ok(Progress::Pending);
                    }
                    continue;
                }
                ArchivedStep::Put(put) => self.check_put(&put.as_put_ref())?,
                ArchivedStep::Range(range) => _ = self.resolve_revision(range.revision.to_native())?,
                ArchivedStep::Delete(_) => {}
            }
            plan.push(PlanItem::Step { node, is_then: succeeded, index });
        }
        plan.push(PlanItem::EndTxn);
        Ok(Progress::Done)
    }

    /// Returns whether a compare holds, or `None` if its evaluation continues in the next turn.
    fn evaluate_compare(&mut self, compare: &ArchivedCompare) -> Result<Option<bool>, Status> {
        if self.store.should_pause() {
            return Ok(None);
        }
        let satisfies_operator = |order: Ordering| match compare.op {
            ArchivedCompareOp::Equal => order.is_eq(),
            ArchivedCompareOp::Greater => order.is_gt(),
            ArchivedCompareOp::Less => order.is_lt(),
            ArchivedCompareOp::NotEqual => order.is_ne(),
        };
        let matches_version = |version: Option<Version<'_>>| {
            let compare_number = |actual: fn(&Version<'_>) -> u64, expected: u64| {
                satisfies_operator(version.as_ref().map_or(0, actual).cmp(&expected))
            };
            match &compare.target {
                ArchivedTarget::Version(n) => compare_number(|version| version.version(), n.to_native()),
                ArchivedTarget::Create(n) => compare_number(|version| version.create_revision(), n.to_native()),
                ArchivedTarget::Mod(n) => compare_number(|version| version.mod_revision(), n.to_native()),
                ArchivedTarget::Lease(n) if self.level > 1 => {
                    let actual = version.as_ref().map_or(0, Version::lease) as i64;
                    satisfies_operator(actual.cmp(&(n.to_native() as i64))) // etcd's lease ids are signed.
                }
                ArchivedTarget::Lease(n) => compare_number(|version| version.lease(), n.to_native()),
                // Every value comparison fails for an absent key, even `NotEqual`.
                ArchivedTarget::Value(value) => {
                    version.is_some_and(|version| satisfies_operator(version.value().cmp(value.as_slice())))
                }
            }
        };
        let resume_point = self.plan_state.resume_point.take();
        let (from, mut found_any) =
            resume_point.as_ref().map_or((&compare.key[..], false), |(key, found_any)| (key, *found_any));
        let (mut all_match, mut remaining_visits) = (true, COMPARED_RECORDS_MAX - self.plan_state.visited_record_count);
        let next_key = self.store.scan((from, &compare.end), LATEST, &mut remaining_visits, |_, version| {
            found_any = true;
            all_match &= matches_version(Some(version));
            all_match
        });
        self.plan_state.visited_record_count = COMPARED_RECORDS_MAX - remaining_visits;
        match next_key {
            None => Ok(Some(if found_any { all_match } else { matches_version(None) })),
            Some(_) if remaining_visits == 0 => Err(Status::RangeTooLarge),
            Some(next_key) => {
                self.plan_state.resume_point = Some((next_key, found_any));
                Ok(None)
            }
        }
    }
}
