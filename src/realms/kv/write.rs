//! Executes write operations. Each has one revision and may take several turns.
//!
//! A put runs at once. A deletion, revocation or transaction becomes a plan of steps, which pauses when a turn's visits run out.
//! Readers do not see partial results, because the store's revision advances only at the end.

use std::ops::Bound;

use quorate_base::planted::{self, Bug};
use quorate_base::work;
use quorate_state::Command;

use super::Kv;
use super::limits::{REPLY_BYTES, SCANNED_MAX};
use super::ops::{
    ArchivedDelete, ArchivedOp, ArchivedSort, ArchivedStep, BEFORE, EVENTS_UNTOLD, GROUP_BYTES, PutRef,
    Write, flag, reply_flag,
};
use super::read::Gather;
use super::run::{Item, Run, Sweep};
use super::store::{ATTACHED, Before, NOW, emit_deletion};
use super::{Detail, SLICE_DELETES, SMALL_VISITS, VISITS};
use crate::reply::{self, Status};
use crate::{BYTES_PER_VISIT, Effects, Flow, Stamp};

impl Kv {
    pub(super) fn write(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow {
        let Some(write) = Write::open(command.payload) else {
            reply::bare(&mut effects.reply, Status::Malformed, self.store.revision);
            return Flow::Done;
        };
        let begun = self.run.take();
        let mut run = begun.unwrap_or_else(|| self.begin_run());
        let mut visits = VISITS;
        while let Some(op) = write.ops.get(run.op) {
            let started = !run.plan.is_empty();
            if !started && (visits == 0 || self.store.should_pause()) {
                self.run = Some(run);
                return Flow::Again;
            }
            let result = match started {
                true => Ok(Flow::Done),
                false => match self.may(command.envelope.principal, op, &mut run.leases, &mut visits) {
                    Ok(Flow::Done) => self.start(at, op, &mut run, &mut visits, effects),
                    other => other,
                },
            };
            match result {
                Err(status) if write.ops.len() == 1 => self.refuse_whole(command, status, effects),
                Err(status) => reply::bare(&mut effects.reply, status, self.store.revision),
                Ok(flow) => {
                    if flow == Flow::Again || self.carry_on(op, &mut run, &mut visits, effects) == Flow::Again
                    {
                        self.run = Some(run);
                        return Flow::Again;
                    }
                    self.commit(&mut run, effects);
                }
            }
            let (next, since) = (run.op + 1, run.since);
            run = run.anew(next, since);
            visits = visits.saturating_sub(4 + self.moved());
        }
        effects.work = (VISITS - visits).saturating_sub(SMALL_VISITS) * work::RECORD;
        self.ended = run;
        // Each write also frees some compacted history.
        self.free(2 * write.ops.len(), 1);
        Flow::Done
    }

    /// Starts a run with the buffers of `ended`. The caller returns them there.
    pub(super) fn begin_run(&mut self) -> Run {
        std::mem::take(&mut self.ended).anew(0, self.store.revision)
    }

    /// Deletes an expired lease and its keys.
    pub(super) fn expire(&mut self, lease: u64, effects: &mut Effects) -> Flow {
        let mut run = match self.run.take() {
            Some(run) => run,
            None if self.lease_ttl(lease).is_some() => {
                self.store.activity.leases_expired += 1;
                Run { plan: vec![Item::Revoke { lease }], since: self.store.revision, ..Run::default() }
            }
            None => {
                reply::bare(&mut effects.reply, Status::LeaseNotFound, self.store.revision);
                return Flow::Done;
            }
        };
        if planted::is(Bug::KeepLeaseKeys) {
            run.plan.clear();
            self.end_lease(lease);
        }
        let mut visits = VISITS;
        while run.at < run.plan.len() {
            if self.revoke(lease, &mut run, &mut visits, effects) == Flow::Again {
                self.run = Some(run);
                return Flow::Again;
            }
            run.at += 1;
        }
        self.commit(&mut run, effects);
        Flow::Done
    }

    /// Checks an operation against the state and either does it or makes its plan.
    fn start(
        &mut self,
        at: &Stamp,
        op: &ArchivedOp,
        run: &mut Run,
        visits: &mut usize,
        effects: &mut Effects,
    ) -> Result<Flow, Status> {
        op.check(self.level)?;
        if !matches!(op, ArchivedOp::Txn(_)) {
            self.admits(op)?;
        }
        match op {
            ArchivedOp::Put(put) => {
                self.may_put(&put.lying())?;
                self.put(&put.lying(), run, effects);
            }
            ArchivedOp::Delete(_) => run.plan.push(Item::Delete),
            ArchivedOp::Txn(txn) => return self.plan_txn(op, txn, &mut run.plan, visits),
            ArchivedOp::Grant(grant) => {
                let granted = self.grant(grant.lease.to_native(), grant.ttl_s.to_native(), at.ticks)?;
                let start = reply::begin(&mut effects.reply);
                effects.reply.extend_from_slice(&granted.0.to_le_bytes());
                effects.reply.extend_from_slice(&granted.1.to_le_bytes());
                reply::finish(&mut effects.reply, start, Status::Ok, 0, self.store.revision);
            }
            ArchivedOp::Revoke { lease } => {
                let lease = lease.to_native();
                self.lease_ttl(lease).ok_or(Status::LeaseNotFound)?;
                run.plan.push(Item::Revoke { lease });
            }
            ArchivedOp::Compact { revision } => {
                self.compact(revision.to_native())?;
                reply::bare(&mut effects.reply, Status::Ok, self.store.revision);
            }
        }
        Ok(Flow::Done)
    }

    pub(super) fn may_put(&self, put: &PutRef<'_>) -> Result<(), Status> {
        if put.lease != 0 && self.lease_ttl(put.lease).is_none() {
            return Err(Status::LeaseNotFound);
        }
        if put.flags & (flag::KEEP_VALUE | flag::KEEP_LEASE) != 0 && self.kept_bytes(put.key).is_none() {
            return Err(Status::KeyNotFound);
        }
        Ok(())
    }

    /// Executes the plan until it is done or `visits` runs out.
    fn carry_on(
        &mut self,
        op: &ArchivedOp,
        run: &mut Run,
        visits: &mut usize,
        effects: &mut Effects,
    ) -> Flow {
        while let Some(item) = run.plan.get(run.at) {
            if *visits == 0 || self.store.should_pause() {
                return Flow::Again;
            }
            let flow = match (item, op) {
                (Item::Enter { succeeded }, _) => {
                    run.open.push((reply::begin(&mut effects.reply), *succeeded));
                    Flow::Done
                }
                (Item::Leave, _) => {
                    if let Some((start, succeeded)) = run.open.pop() {
                        let flags = u16::from(succeeded) * reply_flag::SUCCEEDED;
                        reply::finish(&mut effects.reply, start, Status::Ok, flags, self.now(run));
                    }
                    Flow::Done
                }
                (Item::Delete, ArchivedOp::Delete(delete)) => self.delete(delete, run, visits, effects),
                (Item::Revoke { lease }, _) => self.revoke(*lease, run, visits, effects),
                (Item::Step { node, then, at }, ArchivedOp::Txn(txn)) => {
                    let node = &txn.nodes[*node];
                    match &(if *then { &node.then } else { &node.otherwise })[*at] {
                        ArchivedStep::Put(put) => {
                            self.put(&put.lying(), run, effects);
                            *visits = visits.saturating_sub(4 + self.moved());
                            Flow::Done
                        }
                        ArchivedStep::Delete(delete) => self.delete(delete, run, visits, effects),
                        ArchivedStep::Range(range) => self.range_step(range, run, visits, effects),
                        ArchivedStep::Node(_) => Flow::Done, // Its own items follow.
                    }
                }
                _ => unreachable!("a plan is made for its operation"),
            };
            if flow == Flow::Again {
                return Flow::Again;
            }
            run.at += 1;
        }
        Flow::Done
    }

    /// Converts the bytes copied since the last call into visits.
    pub(super) fn moved(&mut self) -> usize {
        std::mem::take(&mut self.store.moved) / BYTES_PER_VISIT
    }

    /// The revision as the current command sees it.
    fn now(&self, run: &Run) -> u64 {
        self.store.revision + u64::from(run.sub > 0)
    }

    /// Publishes a finished operation by advancing the store's revision.
    pub(super) fn commit(&mut self, run: &mut Run, effects: &mut Effects) {
        if run.sub == 0 {
            return;
        }
        self.store.revision += 1;
        // A new watch needs more detail than was recorded, so send watchers to the history.
        if run.detail.take().is_some_and(|detail| detail != self.watched.get()) {
            (_, run.untold) = (begin_group(run, effects), true);
        }
        if let Some(start) = run.group.take() {
            let mut events = run.sub;
            if run.untold {
                effects.changes.truncate(start + 16);
                events = EVENTS_UNTOLD;
            }
            close_group(self.store.revision, start, events, &mut effects.changes);
        }
    }

    pub(super) fn put(&mut self, put: &PutRef<'_>, run: &mut Run, effects: &mut Effects) {
        let PutRef { key, value, mut lease, flags } = *put;
        let revision = self.store.revision + 1;
        // Feature level 1 does not store sub-revisions.
        let place = (revision, if self.level > 1 { run.sub } else { 0 });
        let before = if flags & (flag::KEEP_VALUE | flag::KEEP_LEASE) == 0 {
            self.store.put(place, key, value, lease)
        } else {
            let kept = self.store.at(key, NOW).map(|old| (old.value().to_vec(), old.lease()));
            let (old_value, old_lease) = kept.unwrap_or_default();
            if flags & flag::KEEP_LEASE != 0 {
                lease = old_lease;
            }
            let value = if flags & flag::KEEP_VALUE != 0 { &old_value } else { value };
            self.store.put(place, key, value, lease)
        };
        self.attach(key, before.map_or(0, |before| before.lease), lease);
        run.sub += 1;
        if effects.is_wanted() {
            let start = reply::begin(&mut effects.reply);
            let is_cut = flags & flag::BEFORE != 0 && start >= REPLY_BYTES;
            if flags & flag::BEFORE != 0 && !is_cut {
                self.emit_before(key, before, 0, &mut effects.reply);
            }
            reply::finish(
                &mut effects.reply,
                start,
                Status::Ok,
                u16::from(is_cut) * reply_flag::PARTIAL,
                revision,
            );
        }
        if self.tells(run, effects) {
            self.store.written().emit(key, true, 0, &mut effects.changes);
            if self.watched.get() == Detail::Before {
                self.emit_before(key, before, BEFORE, &mut effects.changes);
            }
        }
    }

    /// Appends the previous version of a key, if any. Watchers get the version before this revision, even if the key changed
    /// twice in it.
    fn emit_before(&self, key: &[u8], before: Option<Before>, flags: u16, out: &mut Vec<u8>) {
        let now = self.store.revision;
        let former = before.and_then(|before| self.store.former(before));
        let old = match former {
            Some(old) if flags == BEFORE && old.modified() > now => self.store.at(key, now),
            former => former,
        };
        if let Some(old) = old {
            old.emit(key, true, flags, out);
        }
    }

    /// Whether an event should be appended to the changes; begins their group.
    fn tells(&self, run: &mut Run, effects: &mut Effects) -> bool {
        let detail = self.watched.get();
        let is_same = *run.detail.get_or_insert(detail) == detail;
        if detail == Detail::Nothing || run.untold || !is_same {
            return false;
        }
        let start = begin_group(run, effects);
        run.untold = effects.changes.len() - start > GROUP_BYTES;
        !run.untold
    }

    /// Deletes one key that exists.
    pub(super) fn delete_one(&mut self, key: &[u8], keep: bool, run: &mut Run, effects: &mut Effects) {
        let revision = self.store.revision + 1;
        let Some(before) = self.store.delete(revision, key) else { return };
        self.attach(key, before.lease, 0);
        run.sub += 1;
        if let Some(sweep) = &mut run.sweep {
            sweep.deleted += 1;
            if keep && effects.is_wanted() {
                sweep.partial |= effects.reply.len() >= REPLY_BYTES;
                if !sweep.partial {
                    self.emit_before(key, Some(before), 0, &mut effects.reply);
                }
            }
        }
        if self.tells(run, effects) {
            emit_deletion(key, revision, &mut effects.changes);
            if self.watched.get() == Detail::Before {
                self.emit_before(key, Some(before), BEFORE, &mut effects.changes);
            }
        }
    }

    fn begin_sweep(run: &mut Run, effects: &mut Effects) {
        if run.sweep.is_none() {
            let start = reply::begin(&mut effects.reply);
            effects.reply.extend_from_slice(&[0; 8]);
            run.sweep = Some(Sweep { start, deleted: 0, partial: false, gather: None, next: None });
        }
    }

    fn end_sweep(&mut self, run: &mut Run, effects: &mut Effects) {
        if let Some(sweep) = run.sweep.take() {
            let body = sweep.start + reply::HEAD;
            effects.reply[body..body + 8].copy_from_slice(&sweep.deleted.to_le_bytes());
            let flags = u16::from(sweep.partial) * reply_flag::PARTIAL;
            reply::finish(&mut effects.reply, sweep.start, Status::Ok, flags, self.now(run));
        }
    }

    fn delete(
        &mut self,
        delete: &ArchivedDelete,
        run: &mut Run,
        visits: &mut usize,
        effects: &mut Effects,
    ) -> Flow {
        Kv::begin_sweep(run, effects);
        let keep = delete.flags.to_native() & flag::BEFORE != 0;
        let from = run.sweep.as_mut().and_then(|sweep| sweep.next.take());
        let mut keys: Vec<Vec<u8>> = Vec::new();
        let (mut full, mut bytes) = (None, 0);
        let range = (from.as_deref().unwrap_or(&delete.key), delete.end.as_slice());
        if from.is_none() && !delete.end.is_empty() && self.is_all_deleted(range) {
            *visits = visits.saturating_sub(4);
            self.end_sweep(run, effects);
            return Flow::Done;
        }
        let next = self.store.scan(range, NOW, visits, |key, version| {
            if keys.len() == SLICE_DELETES || bytes >= VISITS * BYTES_PER_VISIT {
                full = Some(key.to_vec());
                return false;
            }
            keys.push(key.to_vec());
            bytes += version.value().len();
            true
        });
        let (mut moved, mut rest) = (0, keys.iter());
        while moved < VISITS
            && let Some(key) = rest.next()
        {
            self.delete_one(key, keep, run, effects);
            moved += self.moved();
        }
        let next = rest.next().cloned().or(full).or(next);
        if next.is_some() {
            if planted::is(Bug::DeleteByTurns) {
                self.commit(run, effects);
                run.sub = 0;
            }
            if let Some(sweep) = &mut run.sweep {
                sweep.next = next;
            }
            *visits = 0;
            return Flow::Again;
        }
        *visits = visits.saturating_sub(keys.len());
        self.end_sweep(run, effects);
        Flow::Done
    }

    fn revoke(&mut self, lease: u64, run: &mut Run, visits: &mut usize, effects: &mut Effects) -> Flow {
        Kv::begin_sweep(run, effects);
        let start = lease.to_be_bytes();
        let mut keys = Vec::new();
        // Deleting a key detaches it, so each turn can start at the lease's first key.
        for (stored, _) in self.store.tables[ATTACHED].ascend(Bound::Included(&start)) {
            if !stored.starts_with(&start) || keys.len() == SLICE_DELETES {
                break;
            }
            keys.push(stored.to_vec());
        }
        let mut moved = 0;
        let mut rest = keys.iter();
        while moved < VISITS
            && let Some(key) = rest.next()
        {
            self.delete_one(&key[8..], false, run, effects);
            moved += self.moved();
        }
        if keys.len() == SLICE_DELETES || rest.next().is_some() {
            *visits = 0;
            return Flow::Again;
        }
        self.end_lease(lease);
        self.end_sweep(run, effects);
        Flow::Done
    }

    fn range_step(
        &mut self,
        range: &super::ops::ArchivedRange,
        run: &mut Run,
        visits: &mut usize,
        effects: &mut Effects,
    ) -> Flow {
        if !effects.is_wanted() {
            *visits = visits.saturating_sub(1);
            return Flow::Done;
        }
        if run.sweep.is_none() && !range.end.is_empty() && self.level >= crate::machine::LIMITS_LEVEL {
            if run.scanned >= SCANNED_MAX {
                let back = range.sort == ArchivedSort::Key && range.flags.to_native() & flag::DESCEND != 0;
                let next = if back { range.end.to_vec() } else { range.key.to_vec() };
                Gather::begin(&mut effects.reply).finish(
                    range,
                    Some(next),
                    self.now(run),
                    &mut effects.reply,
                );
                return Flow::Done;
            }
            run.scanned += self.scan_cost(range);
        }
        let length = effects.reply.len();
        let at = match range.revision.to_native() {
            0 => NOW,
            revision => revision,
        };
        let mut sweep = run.sweep.take().unwrap_or_else(|| {
            let start = effects.reply.len();
            let gather = Some(Gather::begin(&mut effects.reply));
            Sweep { start, deleted: 0, partial: false, gather, next: None }
        });
        let from = sweep.next.take();
        let Some(gather) = &mut sweep.gather else { unreachable!("a range's sweep gathers") };
        // Sorting can make a cut reply small enough to be replicated, so earlier levels must cut where they always did.
        gather.full_at = match self.level >= crate::machine::LIMITS_LEVEL {
            true => REPLY_BYTES.saturating_sub(run.dropped),
            false => gather.full_at.min(REPLY_BYTES),
        };
        let (next, full) = gather.slice(&self.store, range, from.as_deref(), at, visits, &mut effects.reply);
        *visits = visits.saturating_sub((effects.reply.len() - length) / BYTES_PER_VISIT);
        if next.is_some() && !full {
            sweep.next = next;
            run.sweep = Some(sweep);
            return Flow::Again;
        }
        if let Some(gather) = sweep.gather {
            let gathered = effects.reply.len();
            gather.finish(range, next, self.now(run), &mut effects.reply);
            run.dropped += gathered.saturating_sub(effects.reply.len());
        }
        Flow::Done
    }
}

/// Where the changes of this revision begin.
pub(super) fn begin_group(run: &mut Run, effects: &mut Effects) -> usize {
    *run.group.get_or_insert_with(|| {
        let start = effects.changes.len();
        effects.changes.extend_from_slice(&[0; 16]);
        start
    })
}

/// Writes the head of a group of changes, whose events follow it up to the end of `out`.
pub(super) fn close_group(revision: u64, start: usize, events: u32, out: &mut [u8]) {
    let length = (out.len() - start - 16) as u32;
    let head = &mut out[start..start + 16];
    head[..8].copy_from_slice(&revision.to_le_bytes());
    head[8..12].copy_from_slice(&events.to_le_bytes());
    head[12..].copy_from_slice(&length.to_le_bytes());
}
