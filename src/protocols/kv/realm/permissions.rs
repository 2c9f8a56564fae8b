//! The permission checks for key and lease operations and for queries, shared by all doors.

use std::ops::Bound;

use quorate_api::Progress;
use quorate_frames::reply::Status;

use super::auth::{INTERNAL_USER, Permission};
use super::lease::attachment_key;
use super::move_state::Phase;
use super::ops::{
    self, ArchivedDelete, ArchivedOp, ArchivedQuery, ArchivedStep, ArchivedTxn, PutRef, Query, flag,
};
use super::store::{LEASE_KEYS, LEASES};
use super::{Kv, VISITS_PER_TURN};

/// A half-open range of keys. An end of `None` means no upper bound.
type KeyRange = (Vec<u8>, Option<Vec<u8>>);

/// The merged permissions of a user's roles. The ranges are sorted and neither overlap nor adjoin.
#[derive(Clone, Default)]
pub struct UserPermissions {
    pub is_root: bool,
    read: Vec<KeyRange>,
    write: Vec<KeyRange>,
}

impl UserPermissions {
    pub fn can_read(&self, range: &ops::ArchivedRange) -> bool {
        self.is_root || covers(&self.read, &range.key, &range.end)
    }

    pub fn can_write_some_key(&self) -> bool {
        self.is_root || !self.write.is_empty()
    }

    pub fn new<'a>(
        is_root: bool,
        permissions: impl Iterator<Item = &'a Permission>,
    ) -> UserPermissions {
        let mut result = UserPermissions { is_root, ..UserPermissions::default() };
        for permission in permissions {
            if permission.kind != 1 {
                merge_range(&mut result.read, permission);
            }
            if permission.kind != 0 {
                merge_range(&mut result.write, permission);
            }
        }
        result
    }
}

/// Inserts a range and merges it with all overlapping or adjacent ranges.
fn merge_range(ranges: &mut Vec<KeyRange>, permission: &Permission) {
    let mut from = permission.key.clone();
    let mut end = match &permission.end[..] {
        [] => Some([&permission.key[..], &[0]].concat()),
        [0] => None,
        end => Some(end.to_vec()),
    };
    ranges.retain(|(start, range_end)| {
        let is_disjoint = range_end.as_ref().is_some_and(|range_end| *range_end < from)
            || end.as_ref().is_some_and(|end| start > end);
        if !is_disjoint {
            from = from.clone().min(start.clone());
            end = end.take().and_then(|end| range_end.clone().map(|range_end| end.max(range_end)));
        }
        is_disjoint
    });
    let index = ranges.partition_point(|(start, _)| *start < from);
    ranges.insert(index, (from, end));
}

/// Returns the end of the last range that starts at or before `key`, or `None` if there is no such
/// range.
fn range_end_for<'a>(ranges: &'a [KeyRange], key: &[u8]) -> Option<&'a Option<Vec<u8>>> {
    let next_index = ranges.partition_point(|(start, _)| **start <= *key);
    Some(&ranges[next_index.checked_sub(1)?].1)
}

/// Whether one of the ranges contains all of `key..end`.
fn covers(ranges: &[KeyRange], key: &[u8], end: &[u8]) -> bool {
    let Some(range_end) = range_end_for(ranges, key) else { return false };
    match (end, range_end) {
        (_, None) => true,
        ([], Some(range_end)) => key < &range_end[..],
        ([0], Some(_)) => false,
        (end, Some(range_end)) => end <= &range_end[..],
    }
}

fn require(is_allowed: bool) -> Result<(), Status> {
    if is_allowed { Ok(()) } else { Err(Status::Denied) }
}

fn authorize_delete(permissions: &UserPermissions, delete: &ArchivedDelete) -> Result<(), Status> {
    let needs_read = delete.flags.to_native() & flag::PREV_KV != 0;
    require(covers(&permissions.write, &delete.key, &delete.end))?;
    require(!needs_read || covers(&permissions.read, &delete.key, &delete.end))
}

fn authorize_put(
    permissions: &UserPermissions,
    put: &PutRef<'_>,
    leases: &mut LeaseChecks,
) -> Result<(), Status> {
    require(covers(&permissions.write, put.key, &[]))?;
    require(put.flags & flag::PREV_KV == 0 || covers(&permissions.read, put.key, &[]))?;
    leases.add(put.lease);
    Ok(())
}

/// Checks the permissions for all compares, and for the steps of both branches, whichever branch
/// will be executed.
fn authorize_txn(
    permissions: &UserPermissions,
    txn: &ArchivedTxn,
    leases: &mut LeaseChecks,
) -> Result<(), Status> {
    for node in txn.nodes.iter() {
        for compare in node.compares.iter() {
            require(covers(&permissions.read, &compare.key, &compare.end))?;
        }
        for step in node.then.iter().chain(node.otherwise.iter()) {
            match step {
                ArchivedStep::Range(range) => {
                    require(covers(&permissions.read, &range.key, &range.end))?
                }
                ArchivedStep::Put(put) => authorize_put(permissions, &put.as_put_ref(), leases)?,
                ArchivedStep::Delete(delete) => authorize_delete(permissions, delete)?,
                ArchivedStep::Node(_) => {} // The outer loop checks nested nodes.
            }
        }
    }
    Ok(())
}

/// The leases that remain to be checked for an operation. The user needs write permission for every
/// key attached to them. Each lease is checked once, even if several steps refer to it. The check
/// may take several turns.
#[derive(Default)]
pub(super) struct LeaseChecks {
    is_collected: bool,
    pending: Vec<u64>,
    /// The key at which the check of the last lease in `pending` resumes.
    resume_key: Vec<u8>,
}

impl LeaseChecks {
    fn add(&mut self, lease: u64) {
        // Skip consecutive duplicates, because most transactions use the same lease in all their
        // steps.
        if lease != 0 && self.pending.last() != Some(&lease) {
            self.pending.push(lease);
        }
    }

    /// Resets the check for the next operation and keeps its buffers.
    pub fn clear(&mut self) {
        self.is_collected = false;
        self.pending.clear();
        self.resume_key.clear();
    }
}

impl Kv {
    /// The permissions of a user, or `None` if the user is unrestricted.
    fn restrictions(&self, user: u32) -> Result<Option<&UserPermissions>, Status> {
        if !self.auth.is_enabled() || user == INTERNAL_USER {
            return Ok(None);
        }
        self.auth
            .permissions(user)
            .map(|permissions| Some(permissions).filter(|permissions| !permissions.is_root))
    }

    /// Checks that `user` may execute `op`. Returns `Pending` if the check needs another turn.
    pub(super) fn authorize(
        &self,
        user: u32,
        op: &ArchivedOp,
        leases: &mut LeaseChecks,
        visits: &mut usize,
    ) -> Result<Progress, Status> {
        let Some(permissions) = self.restrictions(user)? else { return Ok(Progress::Done) };
        if !leases.is_collected {
            match op {
                ArchivedOp::Put(put) => authorize_put(permissions, &put.as_put_ref(), leases)?,
                ArchivedOp::Delete(delete) => authorize_delete(permissions, delete)?,
                ArchivedOp::Txn(txn) => authorize_txn(permissions, txn, leases)?,
                ArchivedOp::Grant(_) => {}
                ArchivedOp::Revoke { lease } => leases.add(lease.to_native()),
                ArchivedOp::Compact { .. } => return Err(Status::Denied),
            }
        }
        self.authorize_leases(permissions, leases, visits)
    }

    pub(super) fn authorize_key_write(&self, user: u32, key: &[u8]) -> Result<(), Status> {
        require(
            self.restrictions(user)?.is_none_or(|permissions| covers(&permissions.write, key, &[])),
        )
    }

    /// Like `authorize`, but for a guarded put. Its check of the mod revision also requires read
    /// permission.
    pub(super) fn authorize_guarded_put(
        &self,
        user: u32,
        put: &PutRef<'_>,
        leases: &mut LeaseChecks,
        visits: &mut usize,
    ) -> Result<Progress, Status> {
        let Some(permissions) = self.restrictions(user)? else { return Ok(Progress::Done) };
        if !leases.is_collected {
            require(covers(&permissions.read, put.key, &[]))?;
            authorize_put(permissions, put, leases)?;
        }
        self.authorize_leases(permissions, leases, visits)
    }

    pub(super) fn authorize_renew(
        &self,
        user: u32,
        lease: u64,
        leases: &mut LeaseChecks,
        visits: &mut usize,
    ) -> Result<Progress, Status> {
        if !self.auth.is_enabled() {
            return Ok(Progress::Done);
        }
        let permissions = self.auth.permissions(user)?;
        if permissions.is_root {
            return Ok(Progress::Done);
        }
        if !leases.is_collected {
            leases.add(lease);
        }
        self.authorize_leases(permissions, leases, visits)
    }

    /// Requires write permission for every key attached to the leases, because a key is deleted
    /// when its lease ends.
    fn authorize_leases(
        &self,
        permissions: &UserPermissions,
        leases: &mut LeaseChecks,
        visits: &mut usize,
    ) -> Result<Progress, Status> {
        if !leases.is_collected {
            leases.is_collected = true;
            leases.pending.sort_unstable();
            leases.pending.dedup();
        }
        while let Some(&lease) = leases.pending.last() {
            if self.check_lease_keys(&permissions.write, lease, &mut leases.resume_key, visits)?
                == Progress::Pending
            {
                return Ok(Progress::Pending);
            }
            leases.pending.pop();
            leases.resume_key.clear();
        }
        Ok(Progress::Done)
    }

    /// Checks that all keys of a lease lie in `ranges`. The check starts at the key `from`, and
    /// advances `from` as it goes. After it finds a key in a range, it skips to that range's end,
    /// so it costs one visit for each range that holds keys of the lease.
    fn check_lease_keys(
        &self,
        ranges: &[KeyRange],
        lease: u64,
        from: &mut Vec<u8>,
        visits: &mut usize,
    ) -> Result<Progress, Status> {
        while *visits > 0 {
            *visits -= 1;
            let next_attachment = self.store.tables[LEASE_KEYS]
                .ascend(Bound::Included(&attachment_key(lease, from)))
                .next();
            let Some((key, _)) =
                next_attachment.filter(|(key, _)| key.starts_with(&lease.to_be_bytes()))
            else {
                return Ok(Progress::Done);
            };
            let key = &key.to_vec()[8..];
            match range_end_for(ranges, key) {
                Some(None) => return Ok(Progress::Done),
                Some(Some(end)) if key < &end[..] => from.clone_from(end),
                _ if !self.store.is_covered(key) => return Err(Status::Denied),
                _ => match self.store.skip_covered(key) {
                    Some(next_key) => *from = next_key,
                    None => return Ok(Progress::Done),
                },
            }
        }
        Ok(Progress::Pending)
    }

    /// Whether the user may list the next page of leases, whose ids are above `after`. The user
    /// needs read permission for all keys of the listed leases.
    fn can_list_leases(
        &self,
        permissions: &UserPermissions,
        after: u64,
        visit_count: &mut usize,
    ) -> bool {
        let leases = self.store.tables[LEASES]
            .ascend(Bound::Excluded(&after.to_be_bytes()))
            .take(VISITS_PER_TURN);
        let mut ids =
            leases.filter_map(|(key, _)| key.to_vec().try_into().ok().map(u64::from_be_bytes));
        ids.all(|lease| self.can_read_lease_keys(permissions, lease, visit_count))
    }

    fn can_read_lease_keys(
        &self,
        permissions: &UserPermissions,
        lease: u64,
        visit_count: &mut usize,
    ) -> bool {
        let mut remaining_visits = usize::MAX;
        let is_allowed = self
            .check_lease_keys(&permissions.read, lease, &mut Vec::new(), &mut remaining_visits)
            .is_ok();
        *visit_count += usize::MAX - remaining_visits;
        is_allowed
    }

    /// Checks that `user` may run a query. Adds the number of records that the check reads to
    /// `visit_count`.
    pub fn authorize_query(
        &self,
        user: u32,
        query: &[u8],
        visit_count: &mut usize,
    ) -> Result<(), Status> {
        if self.move_state.phase == Phase::Loading && user != INTERNAL_USER {
            return Err(Status::Loading);
        }
        if self.move_state.is_diverged() && user != INTERNAL_USER {
            return Err(Status::Diverged);
        }
        if !self.auth.is_enabled() || user == INTERNAL_USER {
            return Ok(());
        }
        let permissions = self.auth.permissions(user)?;
        let query = ops::strip_view_prefix(query).unwrap_or(query);
        let is_allowed = permissions.is_root
            || match Query::open(query) {
                None => false,
                Some(ArchivedQuery::Range(range)) => permissions.can_read(range),
                Some(ArchivedQuery::HistoryQuery(history)) => {
                    history.key.is_empty() || covers(&permissions.read, &history.key, &history.end)
                }
                Some(ArchivedQuery::Lease { lease, keys, .. }) => {
                    !keys || self.can_read_lease_keys(permissions, lease.to_native(), visit_count)
                }
                Some(ArchivedQuery::Leases { after }) => {
                    self.can_list_leases(permissions, after.to_native(), visit_count)
                }
                _ => true,
            };
        require(is_allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(key: &str, end: &str) -> Permission {
        Permission { key: key.into(), end: end.into(), kind: 0 }
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let ranges = [
            permission("a", "c"),
            permission("x", ""),
            permission("c", "e"),
            permission("m", "\0"),
        ];
        let can_read = |key: &str, end: &str, granted: &[Permission]| {
            covers(
                &UserPermissions::new(false, granted.iter()).read,
                key.as_bytes(),
                end.as_bytes(),
            )
        };
        assert!(
            can_read("a", "", &ranges)
                && can_read("b", "d", &ranges)
                && can_read("a", "e", &ranges)
        );
        assert!(
            !can_read("a", "f", &ranges)
                && !can_read("e", "", &ranges)
                && !can_read("a", "\0", &ranges)
        );
        assert!(can_read("m", "\0", &ranges) && can_read("z", "zz", &ranges));
        let single_key = &ranges[1..2];
        assert!(
            can_read("x", "", single_key)
                && !can_read("x", "y", single_key)
                && !can_read("x", "\0", single_key)
        );
        assert!(!can_read("a", "", &[]));
    }
}
