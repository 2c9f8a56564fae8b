//! Deletes keys, ranges and leases. A large range gets a tombstone, and all other keys are deleted
//! one by one.

use quorate_api::level::STORAGE_LEVEL;
use quorate_api::{BYTES_PER_VISIT, Effects, Progress};
use quorate_frames::reply::{self, Status};
use quorate_tables::access::{AlwaysOk, Required};

use super::execution::{Execution, PlanItem, ScanState};
use super::lease::attachment_key;
use super::limits::REPLY_BYTES_MAX;
use super::ops::{ArchivedDelete, ArchivedOp, ArchivedStep, PREV_KV, flag, reply_flag};
use super::store::{LATEST, LEASE_KEYS};
use super::tombstones::{TOMBSTONES_MAX, scan_range};
use super::version::write_deletion;
use super::{DELETES_PER_TURN, Kv, VISITS_PER_TURN, WatchDetail};

/// A key counts as one record for each this many bytes of the average record.
const BYTES_PER_RECORD: u64 = 4 << 10;
/// Skipping this many deleted keys costs as much as deleting one.
const SKIPS_PER_RECORD: u64 = 16;
/// So does reading this many keys.
const READS_PER_RECORD: u64 = 4;

impl Kv {
    /// Returns the number of keys in a range, and the cost of deleting them one by one.
    fn deletion_cost(&self, delete: &ArchivedDelete, access: Required) -> (u64, u64) {
        let count =
            self.store.count_keys(scan_range((&delete.key, &delete.end)), access).always_ok();
        let cost = count.live * (self.store.average_record_bytes() / BYTES_PER_RECORD).max(1)
            + count.deleted / SKIPS_PER_RECORD;
        (count.live, if count.live > 0 { cost } else { 0 })
    }

    /// Whether a deletion writes a tombstone. `earlier_cost` is that of the command's earlier
    /// deletions.
    fn needs_tombstone(&self, cost: u64, earlier_cost: u64, tombstone_count: usize) -> bool {
        let threshold = self.limits.tombstone_threshold();
        self.level >= STORAGE_LEVEL
            && earlier_cost + cost > threshold
            && cost > threshold / 100
            && tombstone_count < TOMBSTONES_MAX
    }

    fn lease_key_count(&self, lease: u64) -> u64 {
        self.store.tables[LEASE_KEYS].count_prefix(&lease.to_be_bytes())
    }

    /// Whether attaching a key would make the lease's expiry exceed the limit.
    pub(super) fn is_lease_full(&self, lease: u64, key: &[u8]) -> bool {
        self.limits.is_exceeded_by(|| self.lease_key_count(lease) + 1)
            && !self.store.tables[LEASE_KEYS].contains(&attachment_key(lease, key))
    }

    /// Fails if the planned operation would make its command read too many keys, or delete too many
    /// one by one.
    pub(super) fn check_atomic_limit(
        &self,
        op: &ArchivedOp,
        execution: &Execution,
        access: Required,
    ) -> Result<(), Status> {
        if self.limits.atomic_records_max == 0 {
            return Ok(());
        }
        let mut total_cost = execution.atomic_records;
        let mut tombstone_count = self.store.tombstones.len();
        for item in &execution.plan {
            let delete = match (item, op) {
                (PlanItem::Delete, ArchivedOp::Delete(delete)) => delete,
                (&PlanItem::Step { node, is_then, index }, ArchivedOp::Txn(txn)) => {
                    let branch =
                        if is_then { &txn.nodes[node].then } else { &txn.nodes[node].otherwise };
                    if let ArchivedStep::Range(range) = &branch[index]
                        && !range.end.is_empty()
                    {
                        total_cost += self.scan_cost(range, access) / READS_PER_RECORD;
                    }
                    let ArchivedStep::Delete(delete) = &branch[index] else { continue };
                    delete
                }
                // One revocation is always allowed, because the lease could also expire.
                (PlanItem::Revoke { lease }, _) if total_cost > 0 => {
                    total_cost += self.lease_key_count(*lease);
                    continue;
                }
                _ => continue,
            };
            let cost = if delete.end.is_empty() { 0 } else { self.deletion_cost(delete, access).1 };
            match self.needs_tombstone(cost, total_cost, tombstone_count) {
                true => tombstone_count += 1,
                false => total_cost += cost,
            }
        }
        let is_too_large =
            total_cost > execution.atomic_records && self.limits.is_exceeded_by(|| total_cost);
        if is_too_large { Err(Status::TooManyRecords) } else { Ok(()) }
    }

    /// Deletes a key if it exists. With `with_previous`, appends the deleted version to the reply.
    pub(super) fn delete_key(
        &mut self,
        key: &[u8],
        with_previous: bool,
        execution: &mut Execution,
        effects: &mut Effects,
    ) {
        let access = self.store.required();
        let revision = self.store.revision + 1;
        let Some(previous) = self.store.delete(revision, key) else { return };
        self.attach(key, previous.lease, 0);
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
        visits: &mut usize,
        effects: &mut Effects,
    ) -> Progress {
        let access = self.store.required();
        let is_new_range = execution.scan.is_none() && !delete.end.is_empty();
        Kv::begin_deletion(execution, effects);
        let scan = execution.scan.as_mut().expect("the deletion has begun");
        if is_new_range {
            let (key_count, cost) = self.deletion_cost(delete, access);
            *visits = visits.saturating_sub(4 + 2 * self.store.tombstones.len());
            if key_count == 0 {
                self.finish_deletion(execution, effects);
                return Progress::Done;
            }
            scan.has_tombstone =
                self.needs_tombstone(cost, execution.atomic_records, self.store.tombstones.len());
            match scan.has_tombstone {
                true => scan.deleted_count = key_count,
                false => execution.atomic_records += cost,
            }
        }
        if !scan.has_tombstone {
            return self.delete_one_by_one(delete, execution, visits, effects);
        }
        if delete.flags.to_native() & flag::PREV_KV != 0 && effects.needs_reply() {
            self.copy_previous_versions(delete, scan, visits, &mut effects.reply, access);
            if scan.next_key.is_some() {
                return Progress::Pending;
            }
        }
        self.store.add_tombstone(
            self.store.revision + 1,
            scan_range((&delete.key, &delete.end)),
            scan.deleted_count,
            self.applied_at,
        );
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
        visits: &mut usize,
        reply: &mut Vec<u8>,
        access: Required,
    ) {
        let from = scan.next_key.take();
        let range = (from.as_deref().unwrap_or(&delete.key), delete.end.as_slice());
        let Ok(next_key) = self.store.scan(range, LATEST, visits, access, |key, version| {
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
        visits: &mut usize,
        effects: &mut Effects,
    ) -> Progress {
        let access = self.store.required();
        let with_previous = delete.flags.to_native() & flag::PREV_KV != 0;
        let from = execution.scan.as_mut().and_then(|scan| scan.next_key.take());
        let mut keys: Vec<Vec<u8>> = Vec::new();
        let mut stop_key = None;
        let mut value_bytes = 0;
        let range = (from.as_deref().unwrap_or(&delete.key), delete.end.as_slice());
        // Collect the keys first, because the table cannot change during a scan.
        let Ok(next) = self.store.scan(range, LATEST, visits, access, |key, version| {
            if keys.len() == DELETES_PER_TURN || value_bytes >= VISITS_PER_TURN * BYTES_PER_VISIT {
                stop_key = Some(key.to_vec());
                return false;
            }
            keys.push(key.to_vec());
            value_bytes += version.value().len();
            true
        });
        let mut copy_cost = 0;
        let mut rest = keys.iter();
        while copy_cost < VISITS_PER_TURN
            && let Some(key) = rest.next()
        {
            self.delete_key(key, with_previous, execution, effects);
            copy_cost += self.take_copy_cost();
        }
        // Continue at the first key that was not deleted. It is a collected key that the loop did
        // not reach, or else the key at which collecting or scanning stopped.
        let next = rest.next().cloned().or(stop_key).or(next);
        if next.is_some() {
            if let Some(scan) = &mut execution.scan {
                scan.next_key = next;
            }
            *visits = 0;
            return Progress::Pending;
        }
        *visits = visits.saturating_sub(keys.len() + copy_cost);
        self.finish_deletion(execution, effects);
        Progress::Done
    }

    pub(super) fn revoke(
        &mut self,
        lease: u64,
        execution: &mut Execution,
        visits: &mut usize,
        effects: &mut Effects,
    ) -> Progress {
        Kv::begin_deletion(execution, effects);
        let lease_prefix = lease.to_be_bytes();
        // Deleting a key detaches it, so each turn can start at the lease's first key.
        let attachments =
            self.store.tables[LEASE_KEYS].scan_prefix(&lease_prefix).take(DELETES_PER_TURN);
        let keys: Vec<_> = attachments.map(|(key, _)| key.to_vec()).collect();
        let mut copy_cost = 0;
        let mut rest = keys.iter();
        while copy_cost < VISITS_PER_TURN
            && let Some(key) = rest.next()
        {
            match self.store.is_covered(&key[8..]) {
                true => self.store.detach(&key[8..], lease),
                false => self.delete_key(&key[8..], false, execution, effects),
            }
            execution.atomic_records += 1;
            copy_cost += self.take_copy_cost();
        }
        if keys.len() == DELETES_PER_TURN || rest.next().is_some() {
            *visits = 0;
            return Progress::Pending;
        }
        *visits =
            visits.saturating_sub(keys.len() * (VISITS_PER_TURN / DELETES_PER_TURN) + copy_cost);
        self.remove_lease(lease);
        self.finish_deletion(execution, effects);
        Progress::Done
    }
}
