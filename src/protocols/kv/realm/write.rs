//! Executes write operations. An operation advances the revision by at most one, and may take
//! several turns.
//!
//! A put runs at once. A deletion, revocation or transaction becomes a plan of steps, which yields
//! by the command's meter. Readers do not see partial results, because the store's revision
//! advances only at the end.

use quorate_api::level::{LIMITS_LEVEL, METER_LEVEL};
use quorate_api::{ApplyContext, Effects, Meter, Progress, Rate};
use quorate_frames::reply::{self, Status};
use quorate_tables::Command;
use quorate_tables::access::{Access, AlwaysOk, Fallible, ReadError, Required};

use super::execution::{Execution, PlanItem, ScanState, Stage, Totals};
use super::limits::{REPLY_BYTES_MAX, SCANNED_RECORDS_MAX};
use super::ops::{
    ArchivedOp, ArchivedRange, ArchivedStep, EVENTS_OMITTED, PREV_KV, PutRef, Write, WriteOps,
    flag, reply_flag,
};
use super::read::{RangeBuilder, initial_key};
use super::scan_limit::{ReadPhase, ScanLimit};
use super::store::{LATEST, PreviousRef, ResumeKey};
use super::{Kv, SCAN_RECORDS_MAX, WatchDetail};

/// The events of one command may be this many times as large as those of one revision. Watches read
/// further revisions from the history.
const COMMAND_EVENTS_FACTOR: usize = 4;

impl Kv {
    /// Starts or continues a `WRITE`. Each operation is authorized, planned, executed and committed
    /// before the next one starts. If the command yields, `self.execution` keeps the progress for
    /// the next call.
    pub(super) fn apply_write(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let Some(ops) = self.open_write(command.payload) else {
            reply::write_status(&mut effects.reply, Status::Malformed, self.store.revision);
            return Progress::Done;
        };
        let mut execution = self.execution.take().unwrap_or_else(|| {
            let mut execution = self.begin_execution();
            execution.totals.checks = ReadPhase::begin(ctx);
            execution.totals.reads = ReadPhase::begin(ctx);
            execution
        });

        let user = command.envelope.principal;
        let op_count = ops.count();
        while execution.op_index < op_count {
            let op = ops.get(execution.op_index).expect("the first turn has validated the write");
            match self.run_op(user, op, &mut execution, effects, meter) {
                Ok(Progress::Pending) => break,
                Ok(Progress::Done) => self.commit(&mut execution, effects),
                Err(status) if op_count == 1 => self.reject_command(command, status, effects),
                Err(status) => reply::write_status(&mut effects.reply, status, self.store.revision),
            }

            execution.reset(execution.op_index + 1);
            meter.charge_each(Rate::RECORD, 1);
            if self.store.should_yield(meter) {
                break;
            }
        }

        if execution.op_index < op_count {
            self.execution = Some(execution);
            return Progress::Pending;
        }

        self.spare_execution = Some(execution);
        // Each write also frees some compacted history.
        self.free_history(2 * op_count, 1, meter);
        Progress::Done
    }

    /// Validates a whole write, unless a command is unfinished and has thus passed that check.
    #[inline]
    pub(super) fn open_write<'a>(&self, payload: &'a [u8]) -> Option<WriteOps<'a>> {
        if self.execution.is_some() {
            return Some(WriteOps::Lazy(payload));
        }
        Write::open(payload).map(|write| WriteOps::Validated(write.ops.as_slice()))
    }

    /// Advances an operation through its stages. It can fail only before its first change.
    fn run_op(
        &mut self,
        user: u32,
        op: &ArchivedOp,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        if let Stage::Start = execution.stage {
            if self.authorize(user, op, &mut execution.lease_checks, meter)? == Progress::Pending
                || self.start_op(op, execution, effects, meter)? == Progress::Pending
            {
                return Ok(Progress::Pending);
            }
            execution.stage = Stage::Check(self.begin_estimate(execution));
        }

        if let Stage::Check(estimate) = execution.stage {
            let access = self.store.required(meter);
            execution.stage = self.check_plan(op, estimate, execution, access)?;
        }

        Ok(match execution.stage {
            Stage::Run => self.execute_plan(op, execution, effects, meter),
            _ => Progress::Pending,
        })
    }

    /// Starts an execution that uses the buffers of `spare_execution`. The caller must store it
    /// back there when it ends.
    pub(super) fn begin_execution(&mut self) -> Box<Execution> {
        let mut execution = self.spare_execution.take().unwrap_or_default();
        execution.reset(0);
        execution
    }

    /// Deletes an expired lease and its keys.
    pub(super) fn expire(&mut self, lease: u64, effects: &mut Effects, meter: &Meter) -> Progress {
        let mut execution = match self.execution.take() {
            Some(execution) => execution,
            None if self.lease_ttl(lease, meter).is_some() => {
                self.store.activity.leases_expired += 1;
                self.begin_execution()
            }
            None => {
                reply::write_status(&mut effects.reply, Status::LeaseNotFound, self.store.revision);
                return Progress::Done;
            }
        };

        if self.revoke(lease, &mut execution, effects, meter) == Progress::Pending {
            self.execution = Some(execution);
            return Progress::Pending;
        }
        self.commit(&mut execution, effects);
        self.spare_execution = Some(execution);
        Progress::Done
    }

    /// Validates an operation, and then either executes it or builds its plan.
    fn start_op(
        &mut self,
        op: &ArchivedOp,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        let access = self.store.required(meter);
        op.check()?;
        if let ArchivedOp::Put(put) = op {
            self.measure_kept_record(&put.as_put_ref(), &mut execution.totals.checks, access)?;
        }
        if !matches!(op, ArchivedOp::Txn(_)) {
            self.admit(op, meter)?;
        }
        match op {
            ArchivedOp::Put(put) => {
                self.check_put(&put.as_put_ref(), access)?;
                self.put(&put.as_put_ref(), execution, effects, meter);
            }
            ArchivedOp::Delete(_) => execution.plan.push(PlanItem::Delete),
            ArchivedOp::Txn(txn) => return self.plan_txn(op, txn, execution, meter),
            ArchivedOp::Grant(grant) => {
                let (lease, ttl_s) = self.grant(
                    grant.lease.to_native(),
                    grant.ttl_s.to_native(),
                    self.applied_at,
                    meter,
                )?;
                let start = reply::begin(&mut effects.reply);
                effects
                    .reply
                    .extend_from_slice([lease, ttl_s].map(u64::to_le_bytes).as_flattened());
                reply::finish(&mut effects.reply, start, Status::Ok, 0, self.store.revision);
            }
            ArchivedOp::Revoke { lease } => {
                let lease = lease.to_native();
                self.lease_ttl(lease, meter).ok_or(Status::LeaseNotFound)?;
                execution.plan.push(PlanItem::Revoke { lease });
            }
            ArchivedOp::Compact { revision } => {
                self.retain_history(revision.to_native());
                self.compact(revision.to_native())?;
                reply::write_status(&mut effects.reply, Status::Ok, self.store.revision);
            }
        }
        Ok(Progress::Done)
    }

    pub(super) fn check_put(&self, put: &PutRef<'_>, access: Required<'_>) -> Result<(), Status> {
        if put.lease != 0 && self.lease_ttl(put.lease, access.meter()).is_none() {
            return Err(Status::LeaseNotFound);
        }
        if put.lease != 0 && self.is_lease_full(put.lease, put.key, access.meter()) {
            return Err(Status::TooManyRecords);
        }
        if super::plan::keeps_old_record(put) && self.current_value_len(put.key, access).is_none() {
            return Err(Status::KeyNotFound);
        }
        Ok(())
    }

    /// Executes the plan until it is done or must yield.
    fn execute_plan(
        &mut self,
        op: &ArchivedOp,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let first_index = execution.plan_index;
        while let Some(item) = execution.plan.get(execution.plan_index) {
            if execution.plan_index > first_index && self.store.should_yield(meter) {
                return Progress::Pending;
            }
            let progress = match (item, op) {
                (PlanItem::BeginTxn { succeeded }, _) => {
                    execution.open_replies.push((reply::begin(&mut effects.reply), *succeeded));
                    Progress::Done
                }
                (PlanItem::EndTxn, _) => {
                    if let Some((start, succeeded)) = execution.open_replies.pop() {
                        let flags = u16::from(succeeded) * reply_flag::SUCCEEDED;
                        reply::finish(
                            &mut effects.reply,
                            start,
                            Status::Ok,
                            flags,
                            self.pending_revision(execution),
                        );
                    }
                    Progress::Done
                }
                (PlanItem::Delete, ArchivedOp::Delete(delete)) => {
                    self.delete(delete, execution, effects, meter)
                }
                (PlanItem::Revoke { lease }, _) => self.revoke(*lease, execution, effects, meter),
                (PlanItem::Step { node, is_then, index }, ArchivedOp::Txn(txn)) => {
                    let node = &txn.nodes[*node];
                    match &(if *is_then { &node.then } else { &node.otherwise })[*index] {
                        ArchivedStep::Put(put) => {
                            self.put(&put.as_put_ref(), execution, effects, meter);

                            Progress::Done
                        }
                        ArchivedStep::Delete(delete) => {
                            self.delete(delete, execution, effects, meter)
                        }
                        ArchivedStep::Range(range) => {
                            self.range_step(range, execution, effects, meter)
                        }
                        // A nested node has its own plan items.
                        ArchivedStep::Node(_) => Progress::Done,
                    }
                }
                _ => unreachable!("a plan is made for its operation"),
            };
            if progress == Progress::Pending {
                return Progress::Pending;
            }
            execution.plan_index += 1;
        }
        Progress::Done
    }

    /// The revision as the current operation sees it. Once the operation has changed a key, this is
    /// the store's next revision.
    pub(super) fn pending_revision(&self, execution: &Execution) -> u64 {
        self.store.revision + u64::from(execution.sub_revision > 0)
    }

    /// Publishes a finished operation by advancing the store's revision.
    pub(super) fn commit(&mut self, execution: &mut Execution, effects: &mut Effects) {
        if execution.sub_revision == 0 {
            return;
        }
        self.store.revision += 1;
        // A watch that started during this operation needs more detail than was recorded, so make
        // watchers read the history instead.
        if execution.watch_detail.take().is_some_and(|detail| detail != self.watch_detail.get()) {
            begin_group(execution, effects);
            execution.has_omitted_events = true;
        }
        if let Some(start) = execution.group_offset.take() {
            let mut event_count = execution.sub_revision;
            if execution.has_omitted_events {
                effects.changes.truncate(start + 16);
                event_count = EVENTS_OMITTED;
                self.expect_history_reads(self.store.revision);
            }
            close_group(self.store.revision, start, event_count, &mut effects.changes);
        }
    }

    pub(super) fn put(
        &mut self,
        put: &PutRef<'_>,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) {
        let access = self.store.required(meter);
        let PutRef { key, value, mut lease, flags } = *put;
        let revision = self.store.revision + 1;
        let position = (revision, execution.sub_revision);
        let previous = if flags & (flag::KEEP_VALUE | flag::KEEP_LEASE) == 0 {
            self.store.put(position, key, value, lease, None, meter)
        } else {
            let current_version = self
                .store
                .get_at(key, LATEST, access)
                .always_ok()
                .map(|old| (old.value().to_vec(), old.lease()));
            let (old_value, old_lease) = current_version.unwrap_or_default();
            if flags & flag::KEEP_LEASE != 0 {
                lease = old_lease;
            }
            let value = if flags & flag::KEEP_VALUE != 0 { &old_value } else { value };
            self.store.put(position, key, value, lease, None, meter)
        };
        self.attach(key, previous.map_or(0, |previous| previous.lease), lease, meter);
        execution.sub_revision += 1;
        if effects.needs_reply() {
            let start = reply::begin(&mut effects.reply);
            let is_truncated = flags & flag::PREV_KV != 0 && start >= REPLY_BYTES_MAX;
            if flags & flag::PREV_KV != 0 && !is_truncated {
                self.write_previous(key, previous, 0, &mut effects.reply, access);
            }
            let reply_flags = u16::from(is_truncated) * reply_flag::PARTIAL;
            reply::finish(&mut effects.reply, start, Status::Ok, reply_flags, revision);
        }
        if self.should_emit_event(execution, effects) {
            self.store.last_written().write_record(key, true, 0, &mut effects.changes);
            if self.watch_detail.get() == WatchDetail::WithPrevious {
                self.write_previous(key, previous, PREV_KV, &mut effects.changes, access);
            }
        }
    }

    /// Appends the previous version of a key, if any. In an event for watchers (`flags` is
    /// `PREV_KV`), this is the version from before the current revision, even if the key changed
    /// twice in that revision.
    pub(super) fn write_previous(
        &self,
        key: &[u8],
        previous: Option<PreviousRef>,
        flags: u16,
        out: &mut Vec<u8>,
        access: Required<'_>,
    ) {
        let revision = self.store.revision;
        let replaced_version =
            previous.and_then(|previous| self.store.previous_version(previous, access).always_ok());
        let old_version = match replaced_version {
            Some(old_version) if flags == PREV_KV && old_version.mod_revision() > revision => {
                self.store.get_at(key, revision, access).always_ok()
            }
            replaced_version => replaced_version,
        };
        if let Some(old_version) = old_version {
            old_version.write_record(key, true, flags, out);
        }
    }

    /// Whether the caller should append an event to `effects.changes`. Starts the event group if
    /// necessary.
    pub(super) fn should_emit_event(
        &self,
        execution: &mut Execution,
        effects: &mut Effects,
    ) -> bool {
        let detail = self.watch_detail.get();
        let is_same_detail = *execution.watch_detail.get_or_insert(detail) == detail;
        if detail == WatchDetail::Off || execution.has_omitted_events || !is_same_detail {
            return false;
        }
        let start = begin_group(execution, effects);
        let bytes_max = self.page_sizes.event_bytes;
        execution.has_omitted_events =
            effects.changes.len() - start > bytes_max || start > COMMAND_EVENTS_FACTOR * bytes_max;
        !execution.has_omitted_events
    }

    fn range_step(
        &mut self,
        range: &ArchivedRange,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        if !effects.needs_reply() {
            return Progress::Done;
        }

        let access = self.store.required(meter);
        let reply = &mut effects.reply;
        if execution.scan.is_none() && !self.admit_read(range, &mut execution.totals, access) {
            let revision = self.pending_revision(execution);
            RangeBuilder::begin(reply).finish(
                range,
                Some(initial_key(range)),
                revision,
                reply,
                meter,
            );
            return Progress::Done;
        }

        let mut scan = execution.scan.take().unwrap_or_default();
        let builder = scan.builder.get_or_insert_with(|| RangeBuilder::begin(reply));
        // Older feature levels must keep their original size limit, or replicas could diverge.
        // Sorting can shrink a truncated reply so much that an exactly-once session stores it, and
        // stored replies are replicated state.
        builder.len_limit = match self.level >= LIMITS_LEVEL {
            true => REPLY_BYTES_MAX.saturating_sub(execution.totals.dropped_bytes),
            false => builder.len_limit.min(REPLY_BYTES_MAX),
        };

        let from = scan.next_key.as_deref();
        let mut limit = ScanLimit::for_phase(execution.totals.reads, SCAN_RECORDS_MAX, meter);
        let Some((next_key, is_full)) =
            self.scan_range_part(builder, range, from, &mut limit, reply, access)
        else {
            execution.scan = Some(scan);
            return Progress::Pending;
        };
        execution.totals.reads = limit.phase;
        if next_key.is_some() && !is_full && !limit.phase.is_exceeded() {
            execution.scan = Some(ScanState { next_key, ..scan });
            return Progress::Pending;
        }

        if let Some(mut builder) = scan.builder {
            // A stored key may be much longer than the request, so a full reply takes no more.
            let next_key = match is_full && self.level >= METER_LEVEL {
                true => builder.rewind_if_empty(range).or(next_key),
                false => next_key,
            };

            let unsorted_len = reply.len();
            builder.finish(range, next_key, self.pending_revision(execution), reply, meter);
            execution.totals.dropped_bytes += unsorted_len.saturating_sub(reply.len());
        }
        Progress::Done
    }

    /// Whether the command may begin another read. If not, the read gets a partial result without
    /// records, from which the client can continue.
    fn admit_read(&self, range: &ArchivedRange, totals: &mut Totals, access: Required<'_>) -> bool {
        let is_single_key = range.end.is_empty();
        if totals.reads.has_limit() {
            // A range may cross the fragments of all tombstones without finding a record.
            totals.reads.add(if is_single_key { 0 } else { self.store.tombstones.len() }, 0);
            return !totals.reads.is_exceeded();
        }

        if is_single_key || self.level < LIMITS_LEVEL {
            return true;
        }
        if totals.scanned_records >= SCANNED_RECORDS_MAX {
            return false;
        }
        totals.scanned_records += self.scan_cost(range, access);
        true
    }

    /// Runs `RangeBuilder::scan_step`. Returns `None`, and leaves the reply as it was, while a page
    /// is being repaired.
    fn scan_range_part(
        &self,
        builder: &mut RangeBuilder,
        range: &ArchivedRange,
        from: Option<&[u8]>,
        limit: &mut ScanLimit,
        out: &mut Vec<u8>,
        access: Required<'_>,
    ) -> Option<(ResumeKey, bool)> {
        let revision = match range.revision.to_native() {
            0 => LATEST,
            revision => revision,
        };
        let initial_builder = builder.clone();
        let initial_len = out.len();
        let initial_limit = *limit;

        // The history is not prefetched, so this read may be the first to find damage.
        let error = match builder.scan_step(
            &self.store,
            range,
            from,
            revision,
            limit,
            out,
            Fallible::retry(access.meter()),
        ) {
            Ok(result) => return Some(result),
            Err(error) => error,
        };

        *builder = initial_builder;
        out.truncate(initial_len);
        if error == ReadError::Repairing {
            return None;
        }
        *limit = initial_limit;
        Some(builder.scan_step(&self.store, range, from, revision, limit, out, access).always_ok())
    }
}

/// Starts this revision's event group if necessary, and returns its offset.
pub(super) fn begin_group(execution: &mut Execution, effects: &mut Effects) -> usize {
    *execution.group_offset.get_or_insert_with(|| {
        let start = effects.changes.len();
        effects.changes.extend_from_slice(&[0; 16]);
        start
    })
}

/// Fills in the header of the event group that extends from `start` to the end of `out`.
pub(super) fn close_group(revision: u64, start: usize, event_count: u32, out: &mut [u8]) {
    let length = (out.len() - start - 16) as u32;
    let header = &mut out[start..start + 16];
    header[..8].copy_from_slice(&revision.to_le_bytes());
    header[8..12].copy_from_slice(&event_count.to_le_bytes());
    header[12..].copy_from_slice(&length.to_le_bytes());
}
