//! Deletes keys, ranges and leases. A large range gets a tombstone, and all other keys are deleted
//! one by one.

use quorate_api::level::{METER_LEVEL, STORAGE_LEVEL};
use quorate_api::{Effects, Meter, Progress, Rate};
use quorate_frames::reply::{self, Status};
use quorate_tables::access::{Access, AlwaysOk, Required};

use super::attachments::first_position;
use super::execution::{Execution, PlanItem, ScanState, Stage};
use super::limits::REPLY_BYTES_MAX;
use super::ops::{ArchivedDelete, ArchivedOp, ArchivedStep, PREV_KV, flag, reply_flag};
use super::scan_limit::{ReadPhase, ScanLimit};
use super::store::{LATEST, ResumeKey};
use super::tombstones::{KeyCount, TOMBSTONES_MAX, scan_range, shorten_bound};
use super::version::write_deletion;
use super::{Kv, SCAN_RECORDS_MAX, STEP_DELETIONS_MAX, WatchDetail};

/// A key counts as one record for each this many bytes of the average record.
const BYTES_PER_RECORD: u64 = 4 << 10;
/// Skipping this many deleted keys costs as much as deleting one.
const SKIPS_PER_RECORD: u64 = 16;
/// So does reading this many keys.
const READS_PER_RECORD: u64 = 4;
/// The lookups that a range deletion needs to count the keys of each fragment of its range.
const LOOKUPS_PER_FRAGMENT: usize = 8;
/// Skipping this many deleted keys costs as much as one lookup.
const SKIPS_PER_LOOKUP: u64 = 4;

/// What the items of a plan will cost, up to the item `next_item`.
#[derive(Clone, Copy)]
pub(super) struct Estimate {
    next_item: usize,
    /// The cost in the unit of `WorkLimits`, including that of the command's earlier operations.
    cost: u64,
    /// The number of tombstones that `needs_tombstone` expects, and an upper bound of that number.
    tombstone_count: usize,
    tombstone_count_max: usize,
}

impl Kv {
    /// Returns the number of keys in a range, and the cost of deleting them one by one.
    fn deletion_cost(&self, delete: &ArchivedDelete, access: Required<'_>) -> (u64, u64) {
        let count =
            self.store.count_keys(scan_range((&delete.key, &delete.end)), access).always_ok();
        (count.live, if count.live > 0 { self.cost_of(count) } else { 0 })
    }

    fn cost_of(&self, count: KeyCount) -> u64 {
        count.live * (self.store.average_record_bytes() / BYTES_PER_RECORD).max(1)
            + count.deleted / SKIPS_PER_RECORD
    }

    /// Whether a deletion is too cheap for a tombstone, whatever else its command deletes.
    fn is_small_deletion(&self, cost: u64) -> bool {
        cost <= self.limits.tombstone_threshold() / 100
    }

    /// Whether a deletion writes a tombstone. `earlier_cost` is that of the command's earlier
    /// deletions.
    fn needs_tombstone(&self, cost: u64, earlier_cost: u64, tombstone_count: usize) -> bool {
        self.level >= STORAGE_LEVEL
            && earlier_cost + cost > self.limits.tombstone_threshold()
            && !self.is_small_deletion(cost)
            && tombstone_count < TOMBSTONES_MAX
    }

    /// Whether attaching a key would make the lease's expiry exceed the limit.
    pub(super) fn is_lease_full(&self, lease: u64, key: &[u8], meter: &Meter) -> bool {
        self.limits.is_exceeded_by(|| self.store.attached_count(lease, meter) + 1)
            && !self.store.is_attached(key, lease, meter)
    }

    #[inline]
    pub(super) fn begin_estimate(&self, execution: &Execution) -> Estimate {
        let tombstone_count = self.store.tombstones.len();
        let cost = execution.totals.atomic_records;
        Estimate { next_item: 0, cost, tombstone_count, tombstone_count_max: tombstone_count }
    }

    /// Fails if the planned operation would make its command read too many keys, or delete too many
    /// one by one. Returns the operation's next stage.
    pub(super) fn check_plan(
        &self,
        op: &ArchivedOp,
        mut estimate: Estimate,
        execution: &mut Execution,
        access: Required<'_>,
    ) -> Result<Stage, Status> {
        let first_item = estimate.next_item;
        while let Some(item) = execution.plan.get(estimate.next_item) {
            if estimate.next_item > first_item && self.store.should_yield(access.meter()) {
                return Ok(Stage::Check(estimate));
            }

            if let Some(delete) = item.range_deletion(op) {
                self.measure_deletion(delete, &mut estimate, &mut execution.totals.checks, access)?;
            }
            if self.limits.atomic_records_max > 0 {
                self.add_atomic_cost(item, op, &mut estimate, access);
            }
            estimate.next_item += 1;
        }

        let is_too_large = estimate.cost > execution.totals.atomic_records
            && self.limits.is_exceeded_by(|| estimate.cost);
        if is_too_large { Err(Status::TooManyRecords) } else { Ok(Stage::Run) }
    }

    /// Adds a deletion to `phase`, unless that is already exceeded. So one deletion of any size is
    /// allowed, but a command cannot scan the same deleted keys again and again.
    fn measure_deletion(
        &self,
        delete: &ArchivedDelete,
        estimate: &mut Estimate,
        phase: &mut ReadPhase,
        access: Required<'_>,
    ) -> Result<(), Status> {
        if phase.is_exceeded() {
            return Err(Status::RangeTooLarge);
        }
        if !phase.has_limit() {
            return Ok(());
        }

        let range = scan_range((&delete.key, &delete.end));
        let fragment_count = self.store.tombstones.split(range).len();
        let new_tombstone_count = estimate.tombstone_count_max - self.store.tombstones.len();
        phase.add(LOOKUPS_PER_FRAGMENT * fragment_count + new_tombstone_count, 0);

        let count = self.store.count_keys(range, access).always_ok();
        if estimate.tombstone_count_max >= TOMBSTONES_MAX {
            phase.add((count.live + count.deleted) as usize, 0);
            return Ok(());
        }

        // While a tombstone is available, only small ranges can be scanned again and again.
        estimate.tombstone_count_max += 1;
        if count.live > 0 && self.is_small_deletion(self.cost_of(count)) {
            phase.add((count.live + count.deleted / SKIPS_PER_LOOKUP) as usize, 0);
        }
        Ok(())
    }

    fn add_atomic_cost(
        &self,
        item: &PlanItem,
        op: &ArchivedOp,
        estimate: &mut Estimate,
        access: Required<'_>,
    ) {
        if let Some(delete) = item.range_deletion(op) {
            let (_, cost) = self.deletion_cost(delete, access);
            match self.needs_tombstone(cost, estimate.cost, estimate.tombstone_count) {
                true => estimate.tombstone_count += 1,
                false => estimate.cost += cost,
            }
        } else if let Some(ArchivedStep::Range(range)) = item.step(op)
            && !range.end.is_empty()
        {
            estimate.cost += self.scan_cost(range, access) / READS_PER_RECORD;
        } else if let PlanItem::Revoke { lease } = item
            && estimate.cost > 0
        {
            // One revocation is always allowed, because the lease could also expire.
            estimate.cost += self.store.attached_count(*lease, access.meter());
        }
    }

    /// Deletes a key if it exists. With `with_previous`, appends the deleted version to the reply.
    pub(super) fn delete_key(
        &mut self,
        key: &[u8],
        with_previous: bool,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) {
        let access = self.store.required(meter);
        let revision = self.store.revision + 1;
        let Some(previous) = self.store.delete(self.level, revision, key, meter) else { return };
        self.attach(key, previous.lease, 0, meter);
        execution.sub_revision += 1;
        if let Some(scan) = &mut execution.scan {
            scan.deleted_count += 1;
            if with_previous && effects.needs_reply() {
                scan.is_truncated |= effects.reply.len() >= REPLY_BYTES_MAX;
                if !scan.is_truncated {
                    self.write_previous(key, Some(previous), 0, &mut effects.reply, access);
                }
            }
        }
        if self.should_emit_event(execution, effects) {
            write_deletion(key, revision, &mut effects.changes);
            if self.watch_detail.get() == WatchDetail::WithPrevious {
                self.write_previous(key, Some(previous), PREV_KV, &mut effects.changes, access);
            }
        }
    }

    fn begin_deletion(execution: &mut Execution, effects: &mut Effects) {
        if execution.scan.is_none() {
            execution.scan = Some(ScanState {
                reply_offset: reply::begin(&mut effects.reply),
                ..ScanState::default()
            });
            effects.reply.extend_from_slice(&[0; 8]);
        }
    }

    fn finish_deletion(&mut self, execution: &mut Execution, effects: &mut Effects) {
        if let Some(scan) = execution.scan.take() {
            let body_offset = scan.reply_offset + reply::HEADER_BYTES;
            effects.reply[body_offset..body_offset + 8]
                .copy_from_slice(&scan.deleted_count.to_le_bytes());
            let flags = u16::from(scan.is_truncated) * reply_flag::PARTIAL;
            reply::finish(
                &mut effects.reply,
                scan.reply_offset,
                Status::Ok,
                flags,
                self.pending_revision(execution),
            );
        }
    }

    pub(super) fn delete(
        &mut self,
        delete: &ArchivedDelete,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let access = self.store.required(meter);
        let is_new_range = execution.scan.is_none() && !delete.end.is_empty();
        Kv::begin_deletion(execution, effects);
        let scan = execution.scan.as_mut().expect("the deletion has begun");
        if is_new_range {
            let (key_count, cost) = self.deletion_cost(delete, access);

            if key_count == 0 {
                self.finish_deletion(execution, effects);
                return Progress::Done;
            }
            scan.has_tombstone = self.needs_tombstone(
                cost,
                execution.totals.atomic_records,
                self.store.tombstones.len(),
            );
            match scan.has_tombstone {
                true => scan.deleted_count = key_count,
                false => execution.totals.atomic_records += cost,
            }
        }
        if !scan.has_tombstone {
            return self.delete_one_by_one(delete, execution, effects, meter);
        }
        if delete.flags.to_native() & flag::PREV_KV != 0 && effects.needs_reply() {
            self.copy_previous_versions(delete, scan, &mut effects.reply, access);
            if scan.next_key.is_some() {
                return Progress::Pending;
            }
        }

        let end = if self.level >= METER_LEVEL {
            shorten_bound(&delete.end)
        } else {
            delete.end.as_slice()
        };
        let range = scan_range((&delete.key, end));
        let revision = self.store.revision + 1;
        self.store.add_tombstone(revision, range, scan.deleted_count, self.applied_at, meter);
        execution.sub_revision += scan.deleted_count as u32;
        if self.should_emit_event(execution, effects) {
            execution.has_omitted_events = true;
        }
        self.finish_deletion(execution, effects);
        Progress::Done
    }

    /// Appends the next records of a range to the reply, until that is full.
    fn copy_previous_versions(
        &self,
        delete: &ArchivedDelete,
        scan: &mut ScanState,

        reply: &mut Vec<u8>,
        access: Required<'_>,
    ) {
        let from = scan.next_key.take();
        let range = (from.as_deref().unwrap_or(&delete.key), delete.end.as_slice());
        let mut limit = ScanLimit::new(SCAN_RECORDS_MAX, access.meter());
        let Ok(next_key) = self.store.scan(range, LATEST, &mut limit, access, |key, version| {
            scan.is_truncated = reply.len() >= REPLY_BYTES_MAX;
            if !scan.is_truncated {
                version.write_record(key, true, 0, reply);
            }
            !scan.is_truncated
        });
        scan.next_key = next_key;
    }

    fn delete_one_by_one(
        &mut self,
        delete: &ArchivedDelete,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let access = self.store.required(meter);
        let from = execution.scan.as_mut().and_then(|scan| scan.next_key.take());
        let range = (from.as_deref().unwrap_or(&delete.key), delete.end.as_slice());
        // Collect the keys first, because the table cannot change during a scan.
        let (keys, stop_key) = self.find_keys_to_delete(range, access);

        let with_previous = delete.flags.to_native() & flag::PREV_KV != 0;
        let mut rest = keys.into_iter();
        for key in rest.by_ref() {
            self.delete_key(&key, with_previous, execution, effects, meter);
            if meter.should_yield() {
                break;
            }
        }

        let next_key = rest.next().or(stop_key);
        if let Some(scan) = execution.scan.as_mut().filter(|_| next_key.is_some()) {
            scan.next_key = next_key;
            return Progress::Pending;
        }
        self.finish_deletion(execution, effects);
        Progress::Done
    }

    /// Returns about as many keys as this turn can delete, and the key after them.
    fn find_keys_to_delete(
        &self,
        range: (&[u8], &[u8]),
        access: Required<'_>,
    ) -> (Vec<Vec<u8>>, ResumeKey) {
        let meter = access.meter();
        let mut limit = ScanLimit::new(SCAN_RECORDS_MAX, meter);
        let mut keys = Vec::new();
        let mut stop_key = None;
        let mut bytes = 0;

        let Ok(next_key) = self.store.scan(range, LATEST, &mut limit, access, |key, version| {
            if keys.len() == STEP_DELETIONS_MAX || Rate::STORE.cost(bytes) > meter.slice_left() {
                stop_key = Some(key.to_vec());
                return false;
            }
            keys.push(key.to_vec());
            bytes += key.len() + version.value().len();
            true
        });
        (keys, stop_key.or(next_key))
    }

    pub(super) fn revoke(
        &mut self,
        lease: u64,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        Kv::begin_deletion(execution, effects);
        // An attachment without a key stays in the table, so the walk must keep its position.
        let saved_position = execution.scan.as_mut().and_then(|scan| scan.next_key.take());
        let mut position = saved_position.unwrap_or_else(|| first_position(lease));

        for _ in 0..STEP_DELETIONS_MAX {
            let attachment = self.store.attachment_from(&position, meter);
            let Some(attachment) = attachment.filter(|next| next.lease == lease) else {
                self.remove_lease(lease, meter);
                self.finish_deletion(execution, effects);
                return Progress::Done;
            };

            let key = &attachment.key;
            match self.store.is_covered(key, meter) {
                true => self.store.detach(key, lease, meter),
                false => self.delete_key(key, false, execution, effects, meter),
            }

            position = attachment.into_next_position();
            execution.totals.atomic_records += 1;
            if self.store.should_yield(meter) {
                break;
            }
        }

        execution.scan.as_mut().expect("the deletion has begun").next_key = Some(position);
        Progress::Pending
    }
}
