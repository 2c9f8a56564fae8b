//! The permission checks for key and lease operations and for queries, shared by all doors.

use std::ops::Bound;

use quorate_api::level::METER_LEVEL;
use quorate_api::{Meter, Progress, ReadError};
use quorate_frames::reply::Status;
use quorate_tables::access::{Cursor, Fallible};

use super::Kv;
use super::attachments::first_position;
use super::auth::INTERNAL_USER;
use super::auth::ranges::{End, Right, UserPermissions};
use super::move_state::Phase;
use super::ops::{
    self, ArchivedDelete, ArchivedOp, ArchivedQuery, ArchivedStep, ArchivedTxn, PutRef, Query, flag,
};
use super::scan_limit::ScanLimit;
use super::store::LEASES;

fn require(is_allowed: bool) -> Result<(), Status> {
    if is_allowed { Ok(()) } else { Err(Status::Denied) }
}

/// The leases that remain to be checked for an operation. The user needs write permission for every
/// key attached to them. Each lease is checked once, even if several steps refer to it. The check
/// may take several turns.
#[derive(Default)]
pub(super) struct LeaseChecks {
    is_collected: bool,
    pending: Vec<u64>,
    /// The table key at which the check of the last lease in `pending` resumes.
    position: Option<Vec<u8>>,
}

impl LeaseChecks {
    fn add(&mut self, lease: u64) {
        // Skip consecutive duplicates, because most transactions use the same lease in all their
        // steps.
        if lease != 0 && self.pending.last() != Some(&lease) {
            self.pending.push(lease);
        }
    }

    /// Resets the check for the next operation and keeps its buffer.
    pub fn clear(&mut self) {
        self.is_collected = false;
        self.pending.clear();
        self.position = None;
    }
}

/// Checks the requests of a user who is not root.
struct Checker<'a> {
    kv: &'a Kv,
    permissions: UserPermissions<'a>,
    meter: &'a Meter,
}

/// The keys that a request names.
impl Checker<'_> {
    fn require(&self, right: Right, key: &[u8], end: &[u8]) -> Result<(), Status> {
        require(self.permissions.covers(right, (key, end), self.meter))
    }

    /// Also adds the operation's leases to `leases`.
    fn check_op(&self, op: &ArchivedOp, leases: &mut LeaseChecks) -> Result<(), Status> {
        match op {
            ArchivedOp::Put(put) => self.check_put(&put.as_put_ref(), leases)?,
            ArchivedOp::Delete(delete) => self.check_delete(delete)?,
            ArchivedOp::Txn(txn) => self.check_txn(txn, leases)?,
            ArchivedOp::Grant(_) => {}
            ArchivedOp::Revoke { lease } => leases.add(lease.to_native()),
            ArchivedOp::Compact { .. } => return Err(Status::Denied),
        }
        Ok(())
    }

    fn check_put(&self, put: &PutRef<'_>, leases: &mut LeaseChecks) -> Result<(), Status> {
        self.require(Right::Write, put.key, &[])?;
        if put.flags & flag::PREV_KV != 0 {
            self.require(Right::Read, put.key, &[])?;
        }
        leases.add(put.lease);
        Ok(())
    }

    fn check_delete(&self, delete: &ArchivedDelete) -> Result<(), Status> {
        self.require(Right::Write, &delete.key, &delete.end)?;
        if delete.flags.to_native() & flag::PREV_KV != 0 {
            self.require(Right::Read, &delete.key, &delete.end)?;
        }
        Ok(())
    }

    /// Checks all compares, and the steps of both branches, whichever branch will be executed.
    fn check_txn(&self, txn: &ArchivedTxn, leases: &mut LeaseChecks) -> Result<(), Status> {
        for node in txn.nodes.iter() {
            for compare in node.compares.iter() {
                self.require(Right::Read, &compare.key, &compare.end)?;
            }
            for step in node.then.iter().chain(node.otherwise.iter()) {
                match step {
                    ArchivedStep::Range(range) => {
                        self.require(Right::Read, &range.key, &range.end)?
                    }
                    ArchivedStep::Put(put) => self.check_put(&put.as_put_ref(), leases)?,
                    ArchivedStep::Delete(delete) => self.check_delete(delete)?,
                    ArchivedStep::Node(_) => {} // The outer loop checks nested nodes.
                }
            }
        }
        Ok(())
    }
}

/// The keys of leases.
impl Checker<'_> {
    /// Requires write permission for every key attached to the leases, because a key is deleted
    /// when its lease ends. Returns `Pending` after one slice of work.
    fn check_leases(&self, leases: &mut LeaseChecks) -> Result<Progress, Status> {
        if !leases.is_collected {
            leases.is_collected = true;
            leases.pending.sort_unstable();
            leases.pending.dedup();
        }

        let limit = ScanLimit::new(usize::MAX, self.meter);
        while let Some(&lease) = leases.pending.last() {
            if limit.is_out_of_time(self.meter) {
                return Ok(Progress::Pending);
            }

            let position = leases.position.take().unwrap_or_else(|| first_position(lease));
            leases.position = self.check_next_key(Right::Write, lease, &position)?;
            if leases.position.is_none() {
                leases.pending.pop();
            }
        }
        Ok(Progress::Done)
    }

    /// Checks the lease's first key at or after a table key. Returns the position of the next key
    /// to check, if there is one. It skips the other keys of the same range, so a lease costs one
    /// step for each range that holds some of its keys.
    fn check_next_key(
        &self,
        right: Right,
        lease: u64,
        position: &[u8],
    ) -> Result<Option<Vec<u8>>, Status> {
        let Checker { kv, ref permissions, meter } = *self;
        let attachment = kv.store.attachment_from(position, meter);
        let Some(attachment) = attachment.filter(|next| next.lease == lease) else {
            return Ok(None);
        };

        let key = &attachment.key[..];
        match permissions.reach(right, attachment.lower_bound(), meter) {
            Some(End::Unbounded) => return Ok(None),
            Some(End::At(end)) if key < end => return Ok(Some(attachment.skip_to(end))),
            _ => {}
        }

        // A range may begin between a long key and its lower bound.
        if permissions.covers(right, (key, &[]), meter) {
            return Ok(Some(attachment.into_next_position()));
        }

        require(kv.store.is_covered(key, meter))?;
        let next_key = kv.store.skip_covered(attachment.lower_bound(), meter);
        Ok(next_key.map(|next_key| attachment.skip_to(&next_key)))
    }

    fn can_read_lease_keys(&self, lease: u64) -> Result<bool, ReadError> {
        let mut position = first_position(lease);
        loop {
            self.meter.check()?;
            match self.check_next_key(Right::Read, lease, &position) {
                Ok(Some(next_position)) => position = next_position,
                result => return Ok(result.is_ok()),
            }
        }
    }

    /// Whether the user may list the next page of leases, whose ids are above `after`. The user
    /// needs read permission for all keys of the listed leases.
    fn can_list_leases(&self, after: u64) -> Result<bool, ReadError> {
        let table = &self.kv.store.tables[LEASES];
        let access = Fallible::retry(self.meter);
        let mut leases = table.ascend(Bound::Excluded(&after.to_be_bytes()), access)?;

        for _ in 0..super::SCAN_RECORDS_MAX {
            let Some((key, _)) = leases.try_next()? else { break };
            let lease = key.to_vec().try_into().map_or(0, u64::from_be_bytes);
            if !self.can_read_lease_keys(lease)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn can_query(&self, query: &[u8]) -> Result<bool, ReadError> {
        let can_read = |key: &[u8], end: &[u8]| self.require(Right::Read, key, end).is_ok();
        Ok(match Query::open(ops::strip_view_prefix(query).unwrap_or(query)) {
            None => false,
            Some(ArchivedQuery::Range(range)) => can_read(&range.key, &range.end),
            Some(ArchivedQuery::HistoryQuery(history)) => {
                history.key.is_empty() || can_read(&history.key, &history.end)
            }
            Some(ArchivedQuery::Lease { lease, keys, .. }) => {
                !keys || self.can_read_lease_keys(lease.to_native())?
            }
            Some(ArchivedQuery::Leases { after }) => self.can_list_leases(after.to_native())?,
            Some(ArchivedQuery::Totals) => true,
        })
    }
}

impl Kv {
    /// The checker for a command. Returns `None` if the user is unrestricted.
    #[inline]
    fn checker<'a>(&'a self, user: u32, meter: &'a Meter) -> Result<Option<Checker<'a>>, Status> {
        self.checker_at(self.level, user, meter)
    }

    #[inline(always)]
    fn checker_at<'a>(
        &'a self,
        level: u16,
        user: u32,
        meter: &'a Meter,
    ) -> Result<Option<Checker<'a>>, Status> {
        if !self.auth.is_enabled() || user == INTERNAL_USER {
            return Ok(None);
        }
        self.checker_with_auth(level, user, meter)
    }

    fn checker_with_auth<'a>(
        &'a self,
        level: u16,
        user: u32,
        meter: &'a Meter,
    ) -> Result<Option<Checker<'a>>, Status> {
        let permissions = self.auth.permissions_at(level, user, meter)?;
        Ok((!permissions.is_root()).then_some(Checker { kv: self, permissions, meter }))
    }

    /// Checks that `user` may execute `op`. Returns `Pending` if the check needs another turn.
    pub(super) fn authorize(
        &self,
        user: u32,
        op: &ArchivedOp,
        leases: &mut LeaseChecks,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        let Some(checker) = self.checker(user, meter)? else { return Ok(Progress::Done) };
        if !leases.is_collected {
            checker.check_op(op, leases)?;
        }
        checker.check_leases(leases)
    }

    /// Whether `authorize` would fail before it has checked more than one key of a lease.
    pub(super) fn is_denied_at_once(&self, user: u32, op: &ArchivedOp, meter: &Meter) -> bool {
        let check = |checker: Checker<'_>| {
            let mut leases = LeaseChecks::default();
            checker.check_op(op, &mut leases)?;

            let Some(&lease) = leases.pending.last() else { return Ok(()) };
            checker.check_next_key(Right::Write, lease, &first_position(lease)).map(drop)
        };
        self.checker(user, meter).and_then(|checker| checker.map_or(Ok(()), check)).is_err()
    }

    #[inline]
    pub(super) fn authorize_key_write(
        &self,
        user: u32,
        key: &[u8],
        meter: &Meter,
    ) -> Result<(), Status> {
        self.checker(user, meter)?.map_or(Ok(()), |checker| checker.require(Right::Write, key, &[]))
    }

    /// Like `authorize`, but for a guarded put. Its check of the mod revision also requires read
    /// permission.
    pub(super) fn authorize_guarded_put(
        &self,
        user: u32,
        put: &PutRef<'_>,
        leases: &mut LeaseChecks,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        let Some(checker) = self.checker(user, meter)? else { return Ok(Progress::Done) };
        if !leases.is_collected {
            checker.require(Right::Read, put.key, &[])?;
            checker.check_put(put, leases)?;
        }
        checker.check_leases(leases)
    }

    pub(super) fn authorize_renew(
        &self,
        user: u32,
        lease: u64,
        leases: &mut LeaseChecks,
        meter: &Meter,
    ) -> Result<Progress, Status> {
        if self.auth.is_enabled() && user == INTERNAL_USER {
            return Err(Status::BadToken);
        }

        let Some(checker) = self.checker(user, meter)? else { return Ok(Progress::Done) };
        if !leases.is_collected {
            leases.add(lease);
        }
        checker.check_leases(leases)
    }

    /// Checks that `user` may run a query. The inner error is the reply. The outer one means that
    /// the check itself is too expensive.
    pub(super) fn authorize_query(
        &self,
        user: u32,
        query: &[u8],
        meter: &Meter,
    ) -> Result<Result<(), Status>, ReadError> {
        if self.move_state.phase == Phase::Loading && user != INTERNAL_USER {
            return Ok(Err(Status::Loading));
        }
        if self.move_state.is_diverged() && user != INTERNAL_USER {
            return Ok(Err(Status::Diverged));
        }

        // A query is not replayed, so it always follows the newest rules.
        match self.checker_at(METER_LEVEL, user, meter) {
            Ok(Some(checker)) => checker.can_query(query).map(require),
            result => Ok(result.map(drop)),
        }
    }
}
