//! The multi operation: several changes applied atomically under one zxid, with ZooKeeper's result
//! format.

use std::cmp::Ordering;

use quorate_api::{Effects, Rate};

use super::Tree;
use super::acl;
use super::apply::{Outcome, RequestContext, STEP};
use super::execution::Task;
use super::jute::Write;
use super::keeper::SubtreeDeletion;
use super::ops::{Change, MultiOp, MultiOps, code, op};
use super::permissions::AclChecks;
use super::store::Slice;
use super::{quota, work};

/// The progress of a multi.
#[derive(Default)]
pub struct MultiState {
    /// The offset in the request record of the next part to execute.
    pub(super) next_part_offset: usize,
    /// The number of parts that have been executed.
    executed_parts: i32,
    /// The index, error code and path of the part that failed.
    failure: Option<(i32, i32, Vec<u8>)>,
    /// The offset of the multi's results in the reply. `events_offset` is the offset of its events
    /// in the changes.
    results_offset: usize,
    events_offset: usize,
    /// The progress of the current part, if it deletes a subtree.
    deletion: SubtreeDeletion,
    /// The checks of the earlier turns.
    acl_checks: AclChecks,
}

impl Tree {
    /// Starts a multi. The reply header reports OK even if a part fails, because the individual
    /// results carry the errors.
    pub fn start_multi(&mut self, record: &[u8], effects: &mut Effects) {
        effects.reply.put_i64(self.zxid as i64);
        if MultiOps::check(record) != Ok(false) {
            return effects.reply.put_i32(code::MARSHALLING_ERROR);
        }
        effects.reply.put_i32(code::OK);
        let results_offset = effects.reply.len();
        let events_offset = effects.changes.len();
        self.store.begin_multi();
        self.task =
            Task::Multi(MultiState { results_offset, events_offset, ..MultiState::default() });
    }

    /// Executes as many parts as the turn allows. Returns true when the multi has finished.
    pub(super) fn multi_step(
        &mut self,
        request: &RequestContext<'_>,
        record: &[u8],
        multi: &mut MultiState,
        effects: &mut Effects,
    ) -> bool {
        request.permissions.swap_checks(&mut multi.acl_checks);
        let has_outcome = self.execute_parts(request, record, multi, effects);
        request.permissions.swap_checks(&mut multi.acl_checks);
        if !has_outcome {
            return false;
        }

        let Some((failed_index, err, path)) = &multi.failure else {
            let is_committed = self.store.commit(request.meter);
            if is_committed {
                write_end(&mut effects.reply);
            }
            return is_committed;
        };
        if !self.store.abort(request.meter) {
            return false;
        }

        let skipped_parts = MultiOps::new(&record[multi.next_part_offset..]).count();
        request.meter.charge_each(Rate::ITEM, skipped_parts);
        let part_count = multi.executed_parts + skipped_parts as i32;

        effects.changes.truncate(multi.events_offset);
        effects.reply.truncate(multi.results_offset - 4);
        write_failed(part_count, *failed_index, *err, path, &mut effects.reply);
        true
    }

    /// Returns true once all parts have succeeded, or one has failed.
    fn execute_parts(
        &mut self,
        request: &RequestContext<'_>,
        record: &[u8],
        multi: &mut MultiState,
        effects: &mut Effects,
    ) -> bool {
        let meter = request.meter;
        let mut parts = MultiOps::new(&record[multi.next_part_offset..]);

        while multi.failure.is_none() {
            // Finish counting quota usage first, so that each part sees the effect of the previous
            // part.
            if !quota::count_step(&mut self.store, meter) {
                return false;
            }

            let Some(part) = parts.next() else { break };
            let Ok(MultiOp::Change(change)) = part else {
                unreachable!("`start_multi` has validated all parts")
            };
            meter.charge_each(STEP, 1);
            if matches!(change, Change::DeleteTree(..)) {
                multi.deletion.has_later_parts = MultiOps::new(parts.rest()).next().is_some();
            }

            let outcome = match !multi.deletion.has_started && self.is_over_limit(request) {
                true => Some(Err(code::BAD_ARGUMENTS)),
                false => {
                    self.apply_write(request, &change, &mut multi.deletion, &mut effects.changes)
                }
            };
            let Some(outcome) = outcome else { return false };
            self.record_part(&change, outcome, multi, effects);
            multi.next_part_offset = record.len() - parts.rest().len();

            if self.store.should_yield(Slice::of(meter)) {
                return false;
            }
        }
        true
    }

    /// Whether the earlier parts have done so much that no other part may begin.
    fn is_over_limit(&self, request: &RequestContext<'_>) -> bool {
        let copies = self.store.work.copies + request.permissions.parse_cost();
        self.store.work.phase.is_exceeded()
            || work::has_copy_limit(request.level) && copies > work::MULTI_MAX
    }

    /// Writes the result of a part, or remembers its failure.
    #[inline]
    fn record_part(
        &self,
        change: &Change<'_>,
        outcome: Outcome,
        multi: &mut MultiState,
        effects: &mut Effects,
    ) {
        match outcome {
            Ok(_) if !effects.needs_reply() => {}
            Ok(result) => {
                let opcode = result_opcode(change);
                write_header(opcode, code::OK, &mut effects.reply);
                self.write_result(opcode, &result, &mut effects.reply);
            }
            Err(err) => {
                multi.failure =
                    Some((multi.executed_parts, err, change.path().unwrap_or_default().to_vec()))
            }
        }
        multi.executed_parts += 1;
    }
}

/// Writes the error code and the results of a failed multi with `part_count` parts. The part at
/// `failed_index` failed with `err` on `path`.
pub(super) fn write_failed(
    part_count: i32,
    failed_index: i32,
    err: i32,
    path: &[u8],
    out: &mut Vec<u8>,
) {
    if err == code::MARSHALLING_ERROR {
        // ZooKeeper fails the whole request in this case, without results for the parts.
        return out.put_i32(err);
    }
    out.put_i32(code::OK);
    for index in 0..part_count {
        let err = match index.cmp(&failed_index) {
            Ordering::Less => code::OK,
            Ordering::Equal => err,
            Ordering::Greater => code::RUNTIME_INCONSISTENCY,
        };
        write_error(err, out);
    }
    write_end(out);
    if err == code::NO_AUTH {
        acl::append_denied_path(path, out);
    }
}

/// The opcode with which a multi's reply reports a successful change. A plain `create` and
/// `createIfNotExists` report their own opcodes. All other creates report `CREATE2`, whose result
/// includes a `Stat`.
pub fn result_opcode(change: &Change<'_>) -> i32 {
    match change {
        // Flags from 4 on mean a container or a TTL. Such a `create` responds with `CREATE2`, as
        // `createContainer` does.
        Change::Create(create) if create.op == op::CREATE && create.flags < 4 => op::CREATE,
        Change::Create(create) if create.op == op::CREATE_IF_NOT_EXISTS => create.op,
        Change::Create(_) => op::CREATE2,
        Change::Delete(_) => op::DELETE,
        Change::SetData(_) => op::SET_DATA,
        Change::SetAcl(_) => op::SET_ACL,
        Change::Check(_) => op::CHECK,
        Change::CheckAbsent(_) => op::CHECK_NOT_EXISTS,
        Change::CheckStat(..) => op::CHECK_STAT,
        Change::TryDelete(_) => op::TRY_REMOVE,
        Change::DeleteTree(..) => op::REMOVE_RECURSIVE,
    }
}

pub fn write_header(opcode: i32, err: i32, out: &mut Vec<u8>) {
    out.put_i32(opcode);
    out.put_bool(false);
    out.put_i32(err);
}

pub fn write_error(err: i32, out: &mut Vec<u8>) {
    write_header(op::ERROR, err, out);
    out.put_i32(err);
}

pub fn write_end(out: &mut Vec<u8>) {
    out.put_i32(-1);
    out.put_bool(true);
    out.put_i32(-1);
}
