//! The operations that ClickHouse Keeper adds to ZooKeeper's protocol. This file has the writes, and `lists` has the reads.

mod lists;

use std::collections::BTreeSet;
use std::ops::Bound;

pub use lists::Listing;

use super::acl::perm;
use super::apply::{Done, Outcome, Request};
use super::jute::Stat;
use super::node::Node;
use super::ops::{Change, Parts, Versioned, code, op};
use super::store::table::NODES;
use super::{Tree, paths, quota, work};
use crate::Resume;

/// The feature level that adds Keeper's writes.
pub const LEVEL: u16 = 3;

/// The number of znodes of a subtree that one turn examines before any is deleted.
const SCANS: usize = 1000;

pub fn is_op(code: i32) -> bool {
    (op::FILTERED_LIST..=op::LIST_RECURSIVE).contains(&code)
}

/// Whether a request is one of Keeper's, or a multi that contains one.
pub fn is_in(code: i32, record: &[u8]) -> bool {
    is_op(code) || code == op::MULTI && Parts::new(record).flatten().any(|part| is_op(part.code()))
}

/// Whether a change visits all znodes of a subtree: to delete them, or to count them for a new quota.
pub fn scans_subtree(change: &Change<'_>) -> bool {
    match change {
        Change::Create(create) => create.path.and_then(|path| quota::governed(path, quota::STATS)).is_some(),
        _ => matches!(change, Change::DeleteTree(..)),
    }
}

/// Turns the outcome of a check into that of `checkNotExists`.
pub(super) fn absent<T>(check: Result<T, i32>) -> Result<(), i32> {
    match check {
        Ok(_) => Err(code::NODE_EXISTS),
        Err(code::NO_NODE | code::BAD_VERSION) => Ok(()),
        Err(err) => Err(err),
    }
}

/// Turns the outcome of a delete into that of `tryRemove`.
pub(super) fn tried<T>(delete: Result<T, i32>) -> Result<(), i32> {
    match delete {
        Ok(_) | Err(code::NO_NODE | code::BAD_VERSION | code::NOT_EMPTY) => Ok(()),
        Err(err) => Err(err),
    }
}

/// Compares the fields of `wanted` that are not -1.
pub(super) fn expect_stat(found: &Stat, wanted: &Stat) -> Result<(), i32> {
    let fields = |stat: &Stat| {
        let wide = [stat.czxid, stat.mzxid, stat.pzxid, stat.ctime, stat.mtime, stat.ephemeral_owner];
        let narrow = [stat.version, stat.cversion, stat.aversion, stat.data_length, stat.num_children];
        wide.into_iter().chain(narrow.map(i64::from))
    };
    let fits = fields(found).zip(fields(wanted)).all(|(found, wanted)| wanted == -1 || wanted == found);
    if fits { Ok(()) } else { Err(code::BAD_VERSION) }
}

/// The progress of a subtree's deletion.
#[derive(Default)]
pub struct Pruning {
    /// A later part of a multi may roll the deletion back, so it must not exceed `work::MULTI_MAX`.
    pub(super) is_limited: bool,
    /// The deletion is the last part of a multi.
    pub(super) is_last: bool,
    pub(super) has_begun: bool,
    /// `bytes` is the work that the deletion of the scanned znodes would take.
    scan: Resume,
    /// The numbers of the ACLs that have been checked.
    checked: BTreeSet<u32>,
    /// The whole subtree may be deleted, so the operation can no longer fail.
    is_approved: bool,
}

impl Tree {
    pub(super) fn check_stat(&self, request: &Request<'_>, check: &Versioned<'_>, wanted: &Stat) -> Outcome {
        self.check(request, check)?;
        let node = self.store.node(check.path.unwrap_or_default()).ok_or(code::NO_NODE)?;
        expect_stat(&node.stat(), wanted).map(|()| Done::Nothing)
    }

    /// Deletes a subtree of at most `limit` znodes, children first. Returns `None` if it needs another turn.
    pub(super) fn prune(
        &mut self,
        request: &Request<'_>,
        path: &[u8],
        limit: u32,
        pruning: &mut Pruning,
        events: &mut Vec<u8>,
    ) -> Result<Option<Done>, i32> {
        self.store.spend(1);
        if !paths::is_valid(path) || paths::is_special(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        if !std::mem::replace(&mut pruning.has_begun, true) {
            let Ok(parent) = self.head(paths::split(path).0) else { return Ok(Some(Done::Nothing)) };
            self.allow(parent.acl, perm::DELETE, request.ids)?;
            let Some(top) = self.store.node(path) else { return Ok(Some(Done::Nothing)) };
            self.allow(top.acl(), perm::DELETE, request.ids)?;
            pruning.scan.bytes = self.work_of_removal(path.len(), top);
        }
        if !pruning.is_approved {
            if !self.approve(request, path, limit, pruning)? {
                self.store.spend(usize::MAX);
                return Ok(None);
            }
            pruning.is_approved = true;
            if pruning.is_last {
                self.store.drop_undo();
            }
            self.store.work.add(pruning.scan.count * work::REMOVAL);
        }
        while !self.store.is_tired() {
            let last = self.last_descendant(path);
            let next = last.as_deref().unwrap_or(path);
            let (node, parent) = (self.head(next)?, self.head(paths::split(next).0)?);
            self.unlink(next, &node, parent, request.zxid, events);
            if last.is_none() {
                return Ok(Some(Done::Nothing));
            }
        }
        Ok(None)
    }

    /// Checks the number and the ACLs of a znode's descendants. Returns false if it needs another turn. The first obstacle in the
    /// order of keys decides the error, so it does not depend on the length of a turn.
    fn approve(
        &self,
        request: &Request<'_>,
        path: &[u8],
        limit: u32,
        pruning: &mut Pruning,
    ) -> Result<bool, i32> {
        let Pruning { scan, checked, is_limited, .. } = pruning;
        let mut visits = self.store.tables[NODES].visits(SCANS);
        let mut verdict = if limit == 0 { Err(code::NOT_EMPTY) } else { Ok(()) };
        for start in paths::descendants_starts(path).iter().skip(scan.pass) {
            let is_through = self.store.visit(start, scan, &mut visits, |scan, key, node| {
                scan.count += 1;
                scan.bytes += self.work_of_removal(key.len(), node);
                let fits = scan.count < u64::from(limit) && (!*is_limited || scan.bytes <= work::MULTI_MAX);
                verdict = verdict.and_then(|()| match fits {
                    true if !checked.insert(node.acl()) => Ok(()),
                    true => self.allow(node.acl(), perm::DELETE, request.ids),
                    false => Err(code::NOT_EMPTY),
                });
                self.store.spend(1);
                if verdict.is_ok() { self.cost_of_acl(node) } else { SCANS }
            });
            verdict?;
            if !is_through {
                return Ok(false);
            }
            scan.pass += 1;
        }
        Ok(true)
    }

    /// The deletion of each child rewrites the znode's data.
    fn work_of_removal(&self, path_bytes: usize, node: Node<'_>) -> u64 {
        let data = node.data().map_or(0, <[u8]>::len) as u64 * (1 + u64::from(node.children()));
        work::REMOVAL + data + (path_bytes + self.store.acl_list(node.acl()).len()) as u64
    }

    /// The descendant with the highest key. It has no children.
    fn last_descendant(&self, path: &[u8]) -> Option<Vec<u8>> {
        paths::descendants_starts(path).into_iter().rev().find_map(|start| {
            let mut end = start.clone();
            *end.last_mut()? += 1;
            let (key, _) = self.store.tables[NODES].descend(Bound::Excluded(&end)).next()?;
            key.starts_with(&start).then(|| {
                paths::path_of(&key.to_vec(), &mut end);
                end.clone()
            })
        })
    }
}
