//! The permission checks for key and lease operations and for queries, shared by all doors.

use std::ops::Bound;

use quorate_base::planted::{self, Bug};

use super::auth::{ITSELF, Permission};
use super::lease::attached;
use super::ops::{
    self, ArchivedDelete, ArchivedOp, ArchivedQuery, ArchivedStep, ArchivedTxn, PutRef, Query, flag,
};
use super::source::Phase;
use super::store::{ATTACHED, LEASES};
use super::{Kv, VISITS};
use crate::Flow;
use crate::reply::Status;

/// A half-open range of keys. An end of `None` means no upper bound.
type Span = (Vec<u8>, Option<Vec<u8>>);

/// The merged permissions of a user's roles. The ranges are sorted and neither overlap nor adjoin.
#[derive(Default)]
pub struct Rights {
    pub is_root: bool,
    read: Vec<Span>,
    write: Vec<Span>,
}

impl Rights {
    pub fn may_write_some_key(&self) -> bool {
        self.is_root || !self.write.is_empty()
    }

    pub fn new<'a>(is_root: bool, permissions: impl Iterator<Item = &'a Permission>) -> Rights {
        let mut rights = Rights { is_root, ..Rights::default() };
        for permission in permissions {
            if permission.kind != 1 {
                join(&mut rights.read, permission);
            }
            if permission.kind != 0 {
                join(&mut rights.write, permission);
            }
        }
        rights
    }
}

/// Inserts a range and merges it with those that overlap or adjoin it.
fn join(all: &mut Vec<Span>, permission: &Permission) {
    let (mut from, mut end) = (
        permission.key.clone(),
        match &permission.end[..] {
            [] => Some([&permission.key[..], &[0]].concat()),
            [0] => None,
            end => Some(end.to_vec()),
        },
    );
    all.retain(|(start, stop)| {
        let apart =
            stop.as_ref().is_some_and(|stop| *stop < from) || end.as_ref().is_some_and(|end| start > end);
        if !apart {
            from = from.clone().min(start.clone());
            end = end.take().and_then(|end| stop.clone().map(|stop| end.max(stop)));
        }
        apart
    });
    let at = all.partition_point(|(start, _)| *start < from);
    all.insert(at, (from, end));
}

/// The end of the last range that starts at or before `key`.
fn end_from<'a>(all: &'a [Span], key: &[u8]) -> Option<&'a Option<Vec<u8>>> {
    let next = all.partition_point(|(start, _)| **start <= *key);
    Some(&all[next.checked_sub(1)?].1)
}

/// Whether one of the ranges contains all of `key..end`.
fn covers(all: &[Span], key: &[u8], end: &[u8]) -> bool {
    let Some(stop) = end_from(all, key) else { return false };
    match (end, stop) {
        (_, None) => true,
        ([], Some(stop)) => key < &stop[..],
        ([0], Some(_)) => false,
        (end, Some(stop)) => end <= &stop[..],
    }
}

fn check(allowed: bool) -> Result<(), Status> {
    if allowed { Ok(()) } else { Err(Status::Denied) }
}

fn may_delete(rights: &Rights, delete: &ArchivedDelete) -> Result<(), Status> {
    let reads = delete.flags.to_native() & flag::BEFORE != 0;
    check(covers(&rights.write, &delete.key, &delete.end))?;
    check(!reads || covers(&rights.read, &delete.key, &delete.end))
}

fn may_set(rights: &Rights, put: &PutRef<'_>, leases: &mut Leases) -> Result<(), Status> {
    check(covers(&rights.write, put.key, &[]))?;
    check(put.flags & flag::BEFORE == 0 || covers(&rights.read, put.key, &[]))?;
    leases.add(put.lease);
    Ok(())
}

/// Checks both branches, regardless of the outcome of the compares.
fn may_all(rights: &Rights, txn: &ArchivedTxn, leases: &mut Leases) -> Result<(), Status> {
    for node in txn.nodes.iter() {
        for compare in node.compares.iter() {
            check(covers(&rights.read, &compare.key, &compare.end))?;
        }
        for step in node.then.iter().chain(node.otherwise.iter()) {
            match step {
                ArchivedStep::Range(range) => check(covers(&rights.read, &range.key, &range.end))?,
                ArchivedStep::Put(put) => may_set(rights, &put.lying(), leases)?,
                ArchivedStep::Delete(delete) => may_delete(rights, delete)?,
                ArchivedStep::Node(_) => {} // The outer loop checks nested nodes.
            }
        }
    }
    Ok(())
}

/// The leases that remain to be checked for an operation. Its user needs write permission for all their keys. Each lease is
/// checked once, even if several steps name it. The check may take several turns.
#[derive(Default)]
pub(super) struct Leases {
    are_known: bool,
    all: Vec<u64>,
    /// The key at which the check of the last lease in `all` continues.
    from: Vec<u8>,
}

impl Leases {
    fn add(&mut self, lease: u64) {
        // Most transactions name the same lease in all their steps.
        if lease != 0 && (self.all.last() != Some(&lease) || planted::is(Bug::LeaseCheckPerPut)) {
            self.all.push(lease);
        }
    }

    /// Resets the check for the next operation and keeps its buffers.
    pub fn clear(&mut self) {
        self.are_known = false;
        self.all.clear();
        self.from.clear();
    }
}

impl Kv {
    /// The permissions of a user, or `None` if the user is unrestricted.
    fn bounds(&self, user: u32) -> Result<Option<&Rights>, Status> {
        if !self.auth.is_on() || user == ITSELF {
            return Ok(None);
        }
        self.auth.rights(user).map(|rights| Some(rights).filter(|rights| !rights.is_root))
    }

    /// Checks that `user` may execute `op`. Returns `Again` if the check needs another turn.
    pub(super) fn may(
        &self,
        user: u32,
        op: &ArchivedOp,
        leases: &mut Leases,
        visits: &mut usize,
    ) -> Result<Flow, Status> {
        let Some(rights) = self.bounds(user)? else { return Ok(Flow::Done) };
        if !leases.are_known {
            match op {
                ArchivedOp::Put(put) => may_set(rights, &put.lying(), leases)?,
                ArchivedOp::Delete(delete) => may_delete(rights, delete)?,
                ArchivedOp::Txn(txn) => may_all(rights, txn, leases)?,
                ArchivedOp::Grant(_) => {}
                ArchivedOp::Revoke { lease } => leases.add(lease.to_native()),
                ArchivedOp::Compact { .. } => return Err(Status::Denied),
            }
        }
        self.may_touch(rights, leases, visits)
    }

    /// Like `may`, for a guarded put. The comparison requires read permission.
    pub(super) fn may_update(
        &self,
        user: u32,
        put: &PutRef<'_>,
        leases: &mut Leases,
        visits: &mut usize,
    ) -> Result<Flow, Status> {
        let Some(rights) = self.bounds(user)? else { return Ok(Flow::Done) };
        if !leases.are_known {
            check(covers(&rights.read, put.key, &[]))?;
            may_set(rights, put, leases)?;
        }
        self.may_touch(rights, leases, visits)
    }

    pub(super) fn may_renew(
        &self,
        user: u32,
        lease: u64,
        leases: &mut Leases,
        visits: &mut usize,
    ) -> Result<Flow, Status> {
        if !self.auth.is_on() {
            return Ok(Flow::Done);
        }
        let rights = self.auth.rights(user)?;
        if rights.is_root {
            return Ok(Flow::Done);
        }
        if !leases.are_known {
            leases.add(lease);
        }
        self.may_touch(rights, leases, visits)
    }

    /// A user may change a lease only with write access to all its keys, since they end with it.
    fn may_touch(&self, rights: &Rights, leases: &mut Leases, visits: &mut usize) -> Result<Flow, Status> {
        while let Some(lease) = leases.all.pop_if(|_| planted::is(Bug::LeaseCheckPerPut)) {
            let start = lease.to_be_bytes();
            let keys =
                self.store.tables[ATTACHED].ascend(Bound::Included(&start)).map(|(key, _)| key.to_vec());
            check(
                keys.take_while(|key| key.starts_with(&start))
                    .all(|key| covers(&rights.write, &key[8..], &[])),
            )?;
        }
        if !leases.are_known {
            leases.are_known = true;
            leases.all.sort_unstable();
            leases.all.dedup();
        }
        while let Some(&lease) = leases.all.last() {
            if self.are_within(&rights.write, lease, &mut leases.from, visits)? == Flow::Again {
                return Ok(Flow::Again);
            }
            leases.all.pop();
            leases.from.clear();
        }
        Ok(Flow::Done)
    }

    /// Checks that all keys of a lease, starting at `from`, lie in these ranges. After one key in a range the check skips to the
    /// range's end, so it costs one visit for each range that holds keys of the lease.
    fn are_within(
        &self,
        all: &[Span],
        lease: u64,
        from: &mut Vec<u8>,
        visits: &mut usize,
    ) -> Result<Flow, Status> {
        while *visits > 0 {
            *visits -= 1;
            let next = self.store.tables[ATTACHED].ascend(Bound::Included(&attached(lease, from))).next();
            let Some((key, _)) = next.filter(|(key, _)| key.starts_with(&lease.to_be_bytes())) else {
                return Ok(Flow::Done);
            };
            let key = &key.to_vec()[8..];
            match end_from(all, key) {
                Some(None) => return Ok(Flow::Done),
                Some(Some(end)) if key < &end[..] => from.clone_from(end),
                _ => return Err(Status::Denied),
            }
        }
        Ok(Flow::Again)
    }

    /// Listing leases requires read permission for all their keys. Each page of the list is checked separately.
    fn may_list_leases(&self, rights: &Rights, after: u64, visited: &mut usize) -> bool {
        let leases = self.store.tables[LEASES].ascend(Bound::Excluded(&after.to_be_bytes())).take(VISITS);
        let mut ids = leases.filter_map(|(key, _)| key.to_vec().try_into().ok().map(u64::from_be_bytes));
        planted::is(Bug::ListAllLeases) || ids.all(|lease| self.may_read_keys_of(rights, lease, visited))
    }

    fn may_read_keys_of(&self, rights: &Rights, lease: u64, visited: &mut usize) -> bool {
        let mut left = usize::MAX;
        let allowed = self.are_within(&rights.read, lease, &mut Vec::new(), &mut left).is_ok();
        *visited += usize::MAX - left;
        allowed
    }

    /// Checks the permission for a query, and adds the records that the check has read to `visited`.
    pub fn may_ask(&self, user: u32, query: &[u8], visited: &mut usize) -> Result<(), Status> {
        if self.source.phase == Phase::Loading && user != ITSELF {
            return Err(Status::Loading);
        }
        if !self.auth.is_on() || user == ITSELF {
            return Ok(());
        }
        let rights = self.auth.rights(user)?;
        let query = ops::strip_picture(query).unwrap_or(query);
        let allowed = rights.is_root
            || match Query::open(query) {
                None => false,
                Some(ArchivedQuery::Range(range)) => covers(&rights.read, &range.key, &range.end),
                Some(ArchivedQuery::History(history)) => {
                    history.key.is_empty() || covers(&rights.read, &history.key, &history.end)
                }
                Some(ArchivedQuery::Lease { lease, keys, .. }) => {
                    !keys || self.may_read_keys_of(rights, lease.to_native(), visited)
                }
                Some(ArchivedQuery::Leases { after }) => {
                    self.may_list_leases(rights, after.to_native(), visited)
                }
                _ => true,
            };
        check(allowed)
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
        let all = [permission("a", "c"), permission("x", ""), permission("c", "e"), permission("m", "\0")];
        let may = |key: &str, end: &str, given: &[Permission]| {
            covers(&Rights::new(false, given.iter()).read, key.as_bytes(), end.as_bytes())
        };
        assert!(may("a", "", &all) && may("b", "d", &all) && may("a", "e", &all));
        assert!(!may("a", "f", &all) && !may("e", "", &all) && !may("a", "\0", &all));
        assert!(may("m", "\0", &all) && may("z", "zz", &all));
        assert!(may("x", "", &all[1..2]) && !may("x", "y", &all[1..2]) && !may("x", "\0", &all[1..2]));
        assert!(!may("a", "", &[]));
    }
}
