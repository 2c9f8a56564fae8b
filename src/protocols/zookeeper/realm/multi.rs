//! The multi operation: several changes applied atomically under one zxid, with ZooKeeper's result
//! format.

use std::cmp::Ordering;

use quorate_api::Effects;
use quorate_api::level::LIMITS_LEVEL;

use super::Tree;
use super::acl;
use super::apply::{Outcome, RequestContext};
use super::execution::Task;
use super::jute::Write;
use super::keeper::SubtreeDeletion;
use super::ops::{Change, MultiOp, MultiOps, code, op};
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
    /// The work that the multi has done in earlier turns, in the unit of `work::MULTI_MAX`.
    earlier_work: u64,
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
        self.store.begin_txn();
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
        let mut parts = MultiOps::new(&record[multi.next_part_offset..]);
        // Queries between turns also advance the work meter. Exclude their work, because it differs
        // between replicas.
        let work_start = self.store.work.read().wrapping_sub(multi.earlier_work);
        let is_limited = request.level >= LIMITS_LEVEL;

        while multi.failure.is_none() {
            // Finish counting quota usage first, so that each part sees the effect of the previous
            // part.
            if self.store.is_budget_exhausted() || !quota::count_step(&mut self.store) {
                multi.earlier_work = self.store.work.since(work_start);
                return false;
            }

            let Some(part) = parts.next() else { break };
            let Ok(MultiOp::Change(change)) = part else {
                unreachable!("`start_multi` has validated all parts")
            };
            if matches!(change, Change::DeleteTree(..)) {
                // A deletion in the last part needs no cost limit, because no later part can fail
                // and force a rollback.
                multi.deletion.is_last_part = MultiOps::new(parts.rest()).next().is_none();
                multi.deletion.is_cost_limited = is_limited && !multi.deletion.is_last_part;
            }

            let is_over_limit = is_limited
                && !multi.deletion.has_started
                && self.store.work.since(work_start) > work::MULTI_MAX;
            let outcome = match is_over_limit {
                true => Some(Err(code::BAD_ARGUMENTS)),
                false => {
                    self.apply_write(request, &change, &mut multi.deletion, &mut effects.changes)
                }
            };
            let Some(outcome) = outcome else {
                multi.earlier_work = self.store.work.since(work_start);
                return false;
            };
            self.record_part(&change, outcome, multi, effects);
            multi.next_part_offset = record.len() - parts.rest().len();
        }

        if !self.store.end_txn(multi.failure.is_some()) {
            return false;
        }
        let Some((failed_index, err, path)) = &multi.failure else {
            write_end(&mut effects.reply);
            return true;
        };
        effects.changes.truncate(multi.events_offset);
        effects.reply.truncate(multi.results_offset - 4);
        write_failed(
            multi.executed_parts + parts.count() as i32,
            *failed_index,
            *err,
            path,
            &mut effects.reply,
        );
        true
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
