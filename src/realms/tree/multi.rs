//! The multi operation: several changes applied atomically under one zxid, with ZooKeeper's result format.

use quorate_base::planted::{self, Bug};

use super::Tree;
use super::acl;
use super::apply::Request;
use super::jute::Write;
use super::keeper::Pruning;
use super::ops::{Change, Part, Parts, code, op};
use super::run::Task;
use super::{quota, work};
use crate::Effects;
use crate::machine::LIMITS_LEVEL;

/// The progress of a multi.
pub struct Multi {
    /// The number of record bytes already executed. `count` is the number of parts in them.
    pub(super) done: usize,
    count: i32,
    /// The index, error code and path of the part that failed.
    failed: Option<(i32, i32, Vec<u8>)>,
    /// Where results and changes begin.
    results: usize,
    events: usize,
    /// The progress of the current part, if it deletes a subtree.
    pruning: Pruning,
    /// The work of the earlier turns.
    work: u64,
}

impl Tree {
    /// Starts a multi. The reply header says OK even if a part fails. The results carry the errors.
    pub fn multi(&mut self, record: &[u8], effects: &mut Effects) {
        effects.reply.put_i64(self.zxid as i64);
        if Parts::check(record) != Ok(false) {
            return effects.reply.put_i32(code::MARSHALLING_ERROR);
        }
        effects.reply.put_i32(code::OK);
        let (results, events) = (effects.reply.len(), effects.changes.len());
        self.store.begin();
        self.task = Task::Multi(Multi {
            done: 0,
            count: 0,
            failed: None,
            results,
            events,
            pruning: Pruning::default(),
            work: 0,
        });
    }

    /// Executes as many parts as the turn allows. Returns true when the multi has finished.
    pub(super) fn multi_on(
        &mut self,
        request: &Request<'_>,
        record: &[u8],
        multi: &mut Multi,
        effects: &mut Effects,
    ) -> bool {
        let mut parts = Parts::new(&record[multi.done..]);
        // Reads between two turns also move the meter, and must not count.
        let start = self.store.work.read().wrapping_sub(multi.work);
        let is_limited = request.level >= LIMITS_LEVEL;
        while multi.failed.is_none() {
            // Finish counting quota usage first, so that each part sees the effect of the previous one.
            if self.store.is_tired() || !quota::count_on(&mut self.store) {
                multi.work = self.store.work.since(start);
                return false;
            }
            let Some(part) = parts.next() else { break };
            let Ok(Part::Change(change)) = part else { unreachable!("checked when it began") };
            if matches!(change, Change::DeleteTree(..)) {
                // The last part is never rolled back.
                multi.pruning.is_last = Parts::new(parts.rest()).next().is_none();
                multi.pruning.is_limited = is_limited && !multi.pruning.is_last;
            }
            let is_too_much =
                is_limited && !multi.pruning.has_begun && self.store.work.since(start) > work::MULTI_MAX;
            let outcome = match is_too_much {
                true => Some(Err(code::BAD_ARGUMENTS)),
                false => self.change(request, &change, &mut multi.pruning, &mut effects.changes),
            };
            let Some(outcome) = outcome else {
                multi.work = self.store.work.since(start);
                return false;
            };
            match outcome {
                Ok(_) if !effects.is_wanted() => {}
                Ok(done) => {
                    let code = code_of(&change);
                    header(code, code::OK, &mut effects.reply);
                    self.write_done(code, &done, &mut effects.reply);
                }
                Err(err) => {
                    multi.failed = Some((multi.count, err, change.path().unwrap_or_default().to_vec()))
                }
            }
            multi.count += 1;
            multi.done = record.len() - parts.rest().len();
        }
        if !self.store.end(multi.failed.is_some()) {
            return false;
        }
        let Some((culprit, err, path)) = &multi.failed else {
            end(&mut effects.reply);
            return true;
        };
        if !planted::is(Bug::TellFailedMulti) {
            effects.changes.truncate(multi.events);
        }
        effects.reply.truncate(multi.results - 4);
        write_failed(multi.count + parts.count() as i32, *culprit, *err, path, &mut effects.reply);
        true
    }
}

/// Writes the error code and the results of a multi with `count` parts, of which the one at index `culprit` has failed.
pub(super) fn write_failed(count: i32, culprit: i32, err: i32, path: &[u8], out: &mut Vec<u8>) {
    if err == code::MARSHALLING_ERROR {
        // ZooKeeper fails the whole request in this case, without results for the parts.
        return out.put_i32(err);
    }
    out.put_i32(code::OK);
    for at in 0..count {
        let err = match at {
            _ if at < culprit => code::OK,
            _ if at == culprit => err,
            _ => code::RUNTIME_INCONSISTENCY,
        };
        failure(err, out);
    }
    end(out);
    if err == code::NO_AUTH {
        acl::note(path, out);
    }
}

/// The type code of a successful result. Every create except the plain one returns a Stat.
pub fn code_of(change: &Change<'_>) -> i32 {
    match change {
        // A plain `create` with container or TTL flags responds like `createContainer` or `createTTL`.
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

pub fn header(code: i32, err: i32, out: &mut Vec<u8>) {
    out.put_i32(code);
    out.put_bool(false);
    out.put_i32(err);
}

pub fn failure(err: i32, out: &mut Vec<u8>) {
    header(op::ERROR, err, out);
    out.put_i32(err);
}

pub fn end(out: &mut Vec<u8>) {
    out.put_i32(-1);
    out.put_bool(true);
    out.put_i32(-1);
}
