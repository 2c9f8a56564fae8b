//! Evaluates the compares of a transaction and plans its steps.
//!
//! Planning pauses when it has compared many records, or when its meter says so. The
//! next turn plans again and reuses the saved results. No command runs in between, so the plan does
//! not depend on the pauses.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use quorate_api::level::{LOCKS_LEVEL, METER_LEVEL};
use quorate_api::{Meter, Progress};
use quorate_frames::reply::Status;
use quorate_tables::access::{Access, AlwaysOk, Required};

use super::Kv;
use super::execution::{Execution, PlanItem};
use super::ops::{
    ArchivedCompare, ArchivedCompareOp, ArchivedOp, ArchivedStep, ArchivedTarget, ArchivedTxn,
    PutRef, flag,
};
use super::scan_limit::{ReadPhase, ScanLimit};
use super::store::LATEST;
use super::tombstones::{scan_range, shorten_bound};
use super::version::Version;

/// Below `LOCKS_LEVEL`, the maximum number of records that the compares of one transaction may
/// visit.
const OLD_COMPARED_RECORDS_MAX: usize = 3_048;
/// The same for the compares of one command, at `LOCKS_LEVEL`. From `METER_LEVEL` on, a phase
/// bounds their records and bytes.
const COMPARED_RECORDS_MAX: u32 = 1_000_000;

/// Whether a put must read the key's record before the operation's first change.
pub(super) fn keeps_old_record(put: &PutRef<'_>) -> bool {
    put.flags & (flag::KEEP_VALUE | flag::KEEP_LEASE) != 0
}

/// A compare that continues in the next turn.
pub(super) struct PausedCompare {
    pub next_key: Vec<u8>,
    pub end: Vec<u8>,
    has_found_key: bool,
}

#[derive(Default)]
pub(super) struct PlanState {
    /// Whether `admit` has run. It changes the state, and members pause at different records, so it
    /// must run only once.
    is_admitted: bool,
    /// The cached value lengths of the keys whose value or lease a put keeps. `None` means that the
    /// key does not exist.
    value_lengths: BTreeMap<Vec<u8>, Option<usize>>,
    /// The results of the finished compares, in the order of their evaluation.
    compare_results: Vec<bool>,
    /// The number of records that the transaction's compares have visited, and the number that they
    /// may visit.
    visited_records: usize,
    records_max: usize,
    /// The number of records that the compares may still visit in this turn.
    turn_records: usize,
    /// A copy of `Totals::checks`, during a call of `plan_txn`.
    phase: ReadPhase,
    pub paused_compare: Option<PausedCompare>,
}

impl PlanState {
    fn count_visits(&mut self, record_count: usize) {
        self.visited_records += record_count;
        self.turn_records = self.turn_records.saturating_sub(record_count);
    }
}

impl Kv {
    /// Checks a transaction with `admit` and fills `execution.plan` with the steps to execute. The
    /// plan stays empty unless the result is `Done`.
    pub(super) fn plan_txn(
        &mut self,
        op: &ArchivedOp,
        txn: &ArchivedTxn,
        execution: &mut Execution,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        self.plan_state.records_max = self.compare_limit(execution);
        self.plan_state.turn_records = self.page_sizes.compared_records;
        self.plan_state.phase = execution.totals.checks;

        let result = self.advance_plan(op, txn, &mut execution.plan, meter);
        execution.totals.checks = self.plan_state.phase;
        if result != Ok(Progress::Done) {
            execution.plan.clear();
        }

        if result != Ok(Progress::Pending) {
            let state = &mut self.plan_state;
            execution.totals.compared_records += std::mem::take(&mut state.visited_records);
            state.is_admitted = false;
            state.value_lengths.clear();
            state.compare_results.clear();
        }
        result
    }

    fn advance_plan(
        &mut self,
        op: &ArchivedOp,
        txn: &ArchivedTxn,
        plan: &mut Vec<PlanItem>,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        if !self.plan_state.is_admitted {
            if self.load_value_lengths(txn, meter)? == Progress::Pending {
                return Ok(Progress::Pending);
            }
            self.admit(op, meter)?;
            self.plan_state.is_admitted = true;
        }
        self.plan_node(txn, 0, plan, &mut 0, meter)
    }

    /// The number of records that the compares of the command's next transaction may visit.
    fn compare_limit(&self, execution: &Execution) -> usize {
        if self.level < LOCKS_LEVEL {
            return OLD_COMPARED_RECORDS_MAX;
        }

        let records_max = if self.level < METER_LEVEL { COMPARED_RECORDS_MAX } else { u32::MAX };
        let command_limit = self.limits.cap(records_max) as usize;
        command_limit
            .saturating_sub(execution.totals.compared_records)
            .max(OLD_COMPARED_RECORDS_MAX)
    }

    /// The length of a key's current value, or `None` if the key does not exist. Puts that keep the
    /// value or the lease need it.
    pub(super) fn current_value_len(&self, key: &[u8], access: Required<'_>) -> Option<usize> {
        let cached_len = self.plan_state.value_lengths.get(key).copied();
        cached_len.unwrap_or_else(|| {
            self.store.get_at(key, LATEST, access).always_ok().map(|version| version.value().len())
        })
    }

    /// Adds the record that a put reads in advance to `phase`. Fails instead if the command has
    /// already read too much.
    #[inline]
    pub(super) fn measure_kept_record(
        &self,
        put: &PutRef<'_>,
        phase: &mut ReadPhase,
        access: Required<'_>,
    ) -> Result<(), Status> {
        if !keeps_old_record(put) || !phase.has_limit() {
            return Ok(());
        }
        if phase.is_exceeded() {
            return Err(Status::TooLarge);
        }

        phase.add(1, self.current_value_len(put.key, access).unwrap_or(0));
        Ok(())
    }

    /// Fills `PlanState::value_lengths`, so that the checks that cannot yield read no record.
    fn load_value_lengths(&mut self, txn: &ArchivedTxn, meter: &Meter) -> Result<Progress, Status> {
        let access = self.store.required(meter);
        let initial_len = self.plan_state.value_lengths.len();

        for step in txn.nodes.iter().flat_map(|node| node.then.iter().chain(node.otherwise.iter()))
        {
            let ArchivedStep::Put(put) = step else { continue };
            let put = put.as_put_ref();
            let lengths = &self.plan_state.value_lengths;
            if !keeps_old_record(&put) || lengths.contains_key(put.key) {
                continue;
            }
            if lengths.len() > initial_len && self.store.should_yield(meter) {
                return Ok(Progress::Pending);
            }
            if self.plan_state.phase.is_exceeded() {
                return Err(Status::TooLarge);
            }

            let value_len = self.current_value_len(put.key, access);
            self.plan_state.phase.add(1, value_len.unwrap_or(0));
            self.plan_state.value_lengths.insert(put.key.to_vec(), value_len);
        }
        Ok(Progress::Done)
    }

    /// Evaluates a node's compares against the state before the transaction, and appends the steps
    /// of the chosen branch to the plan. `compare_index` is the position of the next compare in
    /// `PlanState::compare_results`.
    fn plan_node(
        &mut self,
        txn: &ArchivedTxn,
        node: usize,
        plan: &mut Vec<PlanItem>,
        compare_index: &mut usize,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        let access = self.store.required(meter);
        let branches = &txn.nodes[node];
        let mut succeeded = true;
        for compare in branches.compares.iter() {
            if *compare_index == self.plan_state.compare_results.len() {
                let Some(is_satisfied) = self.evaluate_compare(compare, meter)? else {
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
                    if self.plan_node(txn, next.to_native() as usize, plan, compare_index, meter)?
                        == Progress::Pending
                    {
                        return Ok(Progress::Pending);
                    }
                    continue;
                }
                ArchivedStep::Put(put) => self.check_put(&put.as_put_ref(), access)?,
                ArchivedStep::Range(range) => {
                    _ = self.resolve_revision(range.revision.to_native())?
                }
                ArchivedStep::Delete(_) => {}
            }
            plan.push(PlanItem::Step { node, is_then: succeeded, index });
        }
        plan.push(PlanItem::EndTxn);
        Ok(Progress::Done)
    }

    /// Returns whether a compare holds, or `None` if its evaluation continues in the next turn.
    fn evaluate_compare(
        &mut self,
        compare: &ArchivedCompare,
        meter: &Meter,
    ) -> Result<Option<bool>, Status> {
        let access = self.store.required(meter);
        let turn_records = self.plan_state.turn_records;
        let has_advanced = turn_records < self.page_sizes.compared_records;
        if turn_records == 0 || has_advanced && self.store.should_yield(meter) {
            return Ok(None);
        }

        let paused = self.plan_state.paused_compare.take();
        if paused.is_none() {
            // A range may cross the fragments of all tombstones without finding a record.
            let tombstone_count = self.store.tombstones.len();
            self.plan_state.phase.add(if compare.end.is_empty() { 0 } else { tombstone_count }, 0);
            if self.plan_state.phase.is_exceeded() {
                return Err(Status::RangeTooLarge);
            }
            if self.is_empty_range(compare, access) {
                self.plan_state.count_visits(1 + tombstone_count);
                return Ok(Some(self.holds_for(compare, None)));
            }
        }
        self.scan_compare(compare, paused, access)
    }

    /// Runs the next step of a compare. Its result is that of `evaluate_compare`.
    fn scan_compare(
        &mut self,
        compare: &ArchivedCompare,
        paused: Option<PausedCompare>,
        access: Required<'_>,
    ) -> Result<Option<bool>, Status> {
        let from = paused.as_ref().map_or(&compare.key[..], |paused| &paused.next_key);
        let mut has_found_key = paused.as_ref().is_some_and(|paused| paused.has_found_key);
        let mut all_match = true;
        let allowed_records =
            self.plan_state.records_max.saturating_sub(self.plan_state.visited_records);
        let max_records = allowed_records.min(self.plan_state.turn_records);

        let mut limit = ScanLimit::for_phase(self.plan_state.phase, max_records, access.meter());
        let next_key = self
            .store
            .scan((from, &compare.end), LATEST, &mut limit, access, |_, version| {
                has_found_key = true;
                all_match &= self.holds_for(compare, Some(version));
                all_match
            })
            .always_ok();
        let visited_records = limit.visited_records().min(max_records);
        self.plan_state.phase = limit.phase;
        self.plan_state.count_visits(visited_records);

        match next_key {
            _ if limit.phase.is_exceeded() => Err(Status::RangeTooLarge),
            None => Ok(Some(if has_found_key { all_match } else { self.holds_for(compare, None) })),
            Some(_) if visited_records == allowed_records => Err(Status::RangeTooLarge),
            Some(next_key) => {
                let end = shorten_bound(&compare.end).to_vec();
                self.plan_state.paused_compare =
                    Some(PausedCompare { next_key, end, has_found_key });
                Ok(None)
            }
        }
    }

    /// Whether a compare names a range in which no key exists. This needs no scan, however many
    /// deleted keys the range has.
    fn is_empty_range(&self, compare: &ArchivedCompare, access: Required<'_>) -> bool {
        self.level >= LOCKS_LEVEL
            && !compare.end.is_empty()
            && self
                .store
                .count_keys(scan_range((&compare.key, &compare.end)), access)
                .always_ok()
                .live
                == 0
    }

    /// Whether a compare holds for a key with this version, or for an absent key.
    fn holds_for(&self, compare: &ArchivedCompare, version: Option<Version<'_>>) -> bool {
        let satisfies_operator = |order: Ordering| match compare.op {
            ArchivedCompareOp::Equal => order.is_eq(),
            ArchivedCompareOp::Greater => order.is_gt(),
            ArchivedCompareOp::Less => order.is_lt(),
            ArchivedCompareOp::NotEqual => order.is_ne(),
        };
        let compare_number = |actual: fn(&Version<'_>) -> u64, expected: u64| {
            satisfies_operator(version.as_ref().map_or(0, actual).cmp(&expected))
        };

        match &compare.target {
            ArchivedTarget::Version(n) => {
                compare_number(|version| version.version(), n.to_native())
            }
            ArchivedTarget::Create(n) => {
                compare_number(|version| version.create_revision(), n.to_native())
            }
            ArchivedTarget::Mod(n) => {
                compare_number(|version| version.mod_revision(), n.to_native())
            }
            ArchivedTarget::Lease(n) => {
                let actual = version.as_ref().map_or(0, Version::lease) as i64;
                // etcd's lease ids are signed.
                satisfies_operator(actual.cmp(&(n.to_native() as i64)))
            }
            // Every value comparison fails for an absent key, even `NotEqual`.
            ArchivedTarget::Value(value) => version
                .is_some_and(|version| satisfies_operator(version.value().cmp(value.as_slice()))),
        }
    }
}
