//! The operations that ClickHouse Keeper adds to ZooKeeper's protocol. This file implements the
//! writes, and the module `lists` the reads.

mod lists;

use std::collections::BTreeSet;
use std::ops::Bound;

pub use lists::ListRequest;
use quorate_api::QueryCursor;
use quorate_tables::access::{Access, AlwaysOk, Cursor, Required};

use super::acl::perm;
use super::apply::{OpResult, RequestContext};
use super::failure::Failure;
use super::jute::Stat;
use super::node::Node;
use super::ops::{Change, VersionedPath, code, op};
use super::store::table::NODES;
use super::{Tree, paths, quota, work};

/// The number of znodes that one turn checks while it validates the deletion of a subtree.
const SCANS_PER_TURN: usize = 1000;

pub fn is_op(opcode: i32) -> bool {
    (op::FILTERED_LIST..=op::LIST_RECURSIVE).contains(&opcode)
}

/// Whether a change visits all znodes of a subtree: to delete them, or to count them for a new
/// quota.
pub fn scans_subtree(change: &Change<'_>) -> bool {
    match change {
        Change::Create(create) => {
            create.path.and_then(|path| quota::target_path(path, quota::STATS_NODE)).is_some()
        }
        _ => matches!(change, Change::DeleteTree(..)),
    }
}

/// Converts the result of a `check` operation to the result of Keeper's `checkNotExists`.
pub(super) fn check_not_exists_result<T>(check: Result<T, i32>) -> Result<(), i32> {
    match check {
        Ok(_) => Err(code::NODE_EXISTS),
        Err(code::NO_NODE | code::BAD_VERSION) => Ok(()),
        Err(err) => Err(err),
    }
}

/// Converts the result of a `delete` operation to the result of Keeper's `tryRemove`.
pub(super) fn try_remove_result<T>(delete: Result<T, i32>) -> Result<(), i32> {
    match delete {
        Ok(_) | Err(code::NO_NODE | code::BAD_VERSION | code::NOT_EMPTY) => Ok(()),
        Err(err) => Err(err),
    }
}

/// Fails with `BAD_VERSION` unless `actual` matches every field of `expected` that is not -1.
pub(super) fn expect_stat(actual: &Stat, expected: &Stat) -> Result<(), i32> {
    let list_fields = |stat: &Stat| {
        let i64_fields =
            [stat.czxid, stat.mzxid, stat.pzxid, stat.ctime, stat.mtime, stat.ephemeral_owner];
        let i32_fields =
            [stat.version, stat.cversion, stat.aversion, stat.data_length, stat.num_children];
        i64_fields.into_iter().chain(i32_fields.map(i64::from))
    };
    let is_match = list_fields(actual)
        .zip(list_fields(expected))
        .all(|(actual, expected)| expected == -1 || expected == actual);
    if is_match { Ok(()) } else { Err(code::BAD_VERSION) }
}

/// The progress of a subtree's deletion.
#[derive(Default)]
pub struct SubtreeDeletion {
    /// Whether the deletion's cost is limited to `work::MULTI_MAX`, because a later part of a multi
    /// may roll it back.
    pub(super) is_cost_limited: bool,
    /// Whether the deletion is the last part of a multi.
    pub(super) is_last_part: bool,
    pub(super) has_started: bool,
    /// The position of the scan that validates the subtree. Its `bytes` field accumulates the cost
    /// of deleting the scanned znodes.
    scan: QueryCursor,
    /// The ids of the ACLs that have already been checked.
    checked_acls: BTreeSet<u32>,
    /// Whether the whole subtree has passed validation, after which the operation cannot fail.
    is_validated: bool,
}

impl Tree {
    pub(super) fn check_stat<A: Access>(
        &self,
        request: &RequestContext<'_>,
        check: &VersionedPath<'_>,
        expected: &Stat,
        access: A,
    ) -> Result<OpResult, Failure<A::Error>> {
        self.check(request, check, access)?;
        let node =
            self.store.node(check.path.unwrap_or_default(), access).map_err(Failure::Read)?;
        expect_stat(&node.ok_or(code::NO_NODE)?.stat(), expected)?;
        Ok(OpResult::Empty)
    }

    /// Deletes a subtree, children first. Fails if the subtree has more than `node_limit` znodes.
    /// Returns `Ok(None)` if the deletion needs another turn.
    pub(super) fn delete_subtree(
        &mut self,
        request: &RequestContext<'_>,
        path: &[u8],
        node_limit: u32,
        deletion: &mut SubtreeDeletion,
        events: &mut Vec<u8>,
    ) -> Result<Option<OpResult>, i32> {
        let access = self.store.required();
        self.store.spend(1);
        if !paths::is_valid(path) || paths::is_builtin(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        if !std::mem::replace(&mut deletion.has_started, true) {
            let Ok(parent) = self.node_meta(paths::split(path).0, access) else {
                return Ok(Some(OpResult::Empty));
            };
            self.check_acl(parent.acl, perm::DELETE, request.ids)?;
            let Some(root) = self.store.node(path, access).always_ok() else {
                return Ok(Some(OpResult::Empty));
            };
            self.check_acl(root.acl(), perm::DELETE, request.ids)?;
            deletion.scan.bytes = self.removal_cost(path.len(), root);
        }
        if !deletion.is_validated {
            if !self.validate_subtree(
                request,
                path,
                request.limits.cap(node_limit),
                deletion,
                access,
            )? {
                self.store.spend(usize::MAX);
                return Ok(None);
            }
            deletion.is_validated = true;
            if deletion.is_last_part {
                self.store.drop_undo();
            }
            self.store.work.add(deletion.scan.count * work::REMOVAL_COST);
        }
        let awaits_repair = |tree: &Tree| {
            tree.store.awaits_repair(access, |access| match tree.last_descendant(path, access)? {
                Some(descendant) => tree.store.node(paths::split(&descendant).0, access),
                None => Ok(None),
            })
        };
        while !self.store.is_budget_exhausted() && !awaits_repair(self) {
            let descendant = self.last_descendant(path, access).always_ok();
            let next_path = descendant.as_deref().unwrap_or(path);
            let node = self.node_meta(next_path, access)?;
            let parent = self.node_meta(paths::split(next_path).0, access)?;
            self.unlink(next_path, &node, parent, request.zxid, events);
            if descendant.is_none() {
                return Ok(Some(OpResult::Empty));
            }
        }
        Ok(None)
    }

    /// Checks the number and the ACLs of a znode's descendants. Returns false if the check needs
    /// another turn. The first failure in key order determines the error, so the result does not
    /// depend on the length of a turn.
    fn validate_subtree(
        &self,
        request: &RequestContext<'_>,
        path: &[u8],
        node_limit: u32,
        deletion: &mut SubtreeDeletion,
        access: Required,
    ) -> Result<bool, i32> {
        let SubtreeDeletion { scan, checked_acls, is_cost_limited, .. } = deletion;
        let mut visits = self.store.tables[NODES].visit_limit(SCANS_PER_TURN);
        let mut result = if node_limit == 0 { Err(code::NOT_EMPTY) } else { Ok(()) };
        for prefix in paths::descendant_prefixes(path).iter().skip(scan.finished_scans) {
            let Ok(is_done) =
                self.store.scan_prefix(prefix, scan, &mut visits, access, |scan, key, node| {
                    scan.count += 1;
                    scan.bytes += self.removal_cost(key.len(), node);
                    let is_within_limit = scan.count < u64::from(node_limit)
                        && (!*is_cost_limited || scan.bytes <= work::MULTI_MAX);
                    result = result.and_then(|()| match is_within_limit {
                        true if !checked_acls.insert(node.acl()) => Ok(()),
                        true => self.check_acl(node.acl(), perm::DELETE, request.ids),
                        false => Err(code::NOT_EMPTY),
                    });
                    self.store.spend(1);
                    if result.is_ok() { self.acl_cost(node) } else { SCANS_PER_TURN }
                });
            result?;
            if !is_done {
                return Ok(false);
            }
            scan.finished_scans += 1;
        }
        Ok(true)
    }

    /// Estimates the work of deleting a znode. The size of its data counts once for itself and once
    /// for each child, because deleting a child rewrites the parent's record.
    fn removal_cost(&self, path_bytes: usize, node: Node<'_>) -> u64 {
        let data_cost =
            node.data().map_or(0, <[u8]>::len) as u64 * (1 + u64::from(node.children()));
        work::REMOVAL_COST + data_cost + (path_bytes + self.store.acl(node.acl()).len()) as u64
    }

    /// Returns the path of the descendant with the highest key. That descendant never has children.
    fn last_descendant<A: Access>(
        &self,
        path: &[u8],
        access: A,
    ) -> Result<Option<Vec<u8>>, A::Error> {
        for prefix in paths::descendant_prefixes(path).into_iter().rev() {
            let mut end = prefix.clone();
            let Some(last_byte) = end.last_mut() else { continue };
            *last_byte += 1;

            let mut records = self.store.tables[NODES].descend(Bound::Excluded(&end), access)?;
            if let Some((key, _)) = records.try_next()?
                && key.starts_with(&prefix)
            {
                return Ok(Some(paths::key_to_new_path(&key.to_vec())));
            }
        }
        Ok(None)
    }
}
