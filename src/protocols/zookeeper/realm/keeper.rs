//! The operations that ClickHouse Keeper adds to ZooKeeper's protocol. This file implements the
//! writes, and the module `lists` the reads.

mod lists;

use std::collections::BTreeSet;

pub use lists::ListRequest;
use quorate_api::{Meter, QueryCursor, Rate};
use quorate_tables::access::{Access, AlwaysOk};

use super::acl::perm;
use super::apply::{OpResult, RequestContext, STEP};
use super::failure::Failure;
use super::jute::Stat;
use super::node::NodeMeta;
use super::ops::{Change, VersionedPath, code, op};
use super::permissions::Permissions;
use super::store::Slice;
use super::{Tree, paths, quota, work};

/// An upper bound of what a deletion adds to the changes of a command, besides its path.
const EVENT_BYTES: usize = 24;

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
    /// Whether the deletion is part of a multi that may still fail afterwards.
    pub(super) has_later_parts: bool,
    pub(super) has_started: bool,
    /// The position of the scan that validates the subtree, and then that of the deletion.
    cursor: QueryCursor,
    /// The number of descendants that the scan has found.
    descendant_count: u64,
    /// The sum of `Tree::removal_cost`, if `work::MULTI_MAX` limits it.
    cost: Option<u64>,
    /// The ids of the ACLs that have already been checked.
    checked_acls: BTreeSet<u32>,
    /// Whether the whole subtree has passed validation, after which the operation cannot fail.
    is_validated: bool,
}

impl Tree {
    pub(super) fn check_stat<A: Access>(
        &self,
        permissions: &Permissions<'_>,
        check: &VersionedPath<'_>,
        expected: &Stat,
        access: A,
    ) -> Result<OpResult, Failure<A::Error>> {
        self.check(permissions, check, access)?;
        expect_stat(&self.node_meta(check.path.unwrap_or_default(), access)?.stat(), expected)?;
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
        if !paths::is_valid(path) || paths::is_builtin(path) {
            return Err(code::BAD_ARGUMENTS);
        }
        if !deletion.has_started && !self.begin_deletion(request, path, deletion)? {
            return Ok(Some(OpResult::Empty));
        }

        if !deletion.is_validated {
            let node_limit = request.limits.cap(node_limit);
            if !self.validate_subtree(request, path, node_limit, deletion)? {
                return Ok(None);
            }
            deletion.is_validated = true;
            self.store.work.copies += deletion.descendant_count * work::REMOVAL_COST;
        }

        // If nothing can fail any more, the subtree need not fit into the buffer of a multi.
        let is_done = (deletion.has_later_parts || self.store.commit(request.meter))
            && self.delete_validated(path, &mut deletion.cursor.key, events, request.meter);
        Ok(is_done.then_some(OpResult::Empty))
    }

    /// Checks the permissions on the subtree's root and on its parent. Returns false if one of them
    /// does not exist.
    fn begin_deletion(
        &mut self,
        request: &RequestContext<'_>,
        path: &[u8],
        deletion: &mut SubtreeDeletion,
    ) -> Result<bool, i32> {
        let access = self.store.required(request.meter);
        let Ok(parent) = self.node_meta(paths::split(path).0, access) else { return Ok(false) };
        request.permissions.check(&self.store, parent.acl, perm::DELETE)?;
        let Ok(root) = self.node_meta(path, access) else { return Ok(false) };
        request.permissions.check(&self.store, root.acl, perm::DELETE)?;

        let is_cost_limited = deletion.has_later_parts && work::has_copy_limit(request.level);
        deletion.cost =
            is_cost_limited.then(|| self.removal_cost(path.len(), &root, request.meter));
        deletion.has_started = true;
        Ok(true)
    }

    /// Checks the number and the ACLs of a znode's descendants. Returns false if the check needs
    /// another turn. The first failure in key order determines the error, so the result does not
    /// depend on the length of a turn.
    fn validate_subtree(
        &mut self,
        request: &RequestContext<'_>,
        path: &[u8],
        node_limit: u32,
        deletion: &mut SubtreeDeletion,
    ) -> Result<bool, i32> {
        if node_limit == 0 {
            return Err(code::NOT_EMPTY);
        }

        let access = self.store.required(request.meter);
        let SubtreeDeletion { cursor, descendant_count, cost, checked_acls, .. } = deletion;
        let buffer_cost = if deletion.has_later_parts { work::REMOVAL_COST } else { 0 };
        let mut phase = self.store.work.phase;

        let result = self.store.scan_descendants(path, cursor, access, |path_len, node| {
            request.meter.charge_each(Rate::ITEM, 1);
            let Some(node) = node else {
                phase.add(1, work::SCAN_COST + path_len as u64);
                return Ok(());
            };

            *descendant_count += 1;
            phase.add(1, buffer_cost + work::RETAINED_BYTE_COST * (path_len + EVENT_BYTES) as u64);
            if let Some(cost) = cost {
                *cost += self.removal_cost(path_len, &node, request.meter);
            }

            let is_too_large = *descendant_count >= u64::from(node_limit)
                || cost.is_some_and(|cost| cost > work::MULTI_MAX)
                || phase.is_exceeded();
            if is_too_large {
                return Err(code::NOT_EMPTY);
            }
            if checked_acls.insert(node.acl) {
                request.permissions.check(&self.store, node.acl, perm::DELETE)?;
            }
            Ok(())
        });

        self.store.work.phase = phase;
        result
    }

    /// The work of deleting a znode below `METER_LEVEL`. The size of its data counts once for
    /// itself and once for each child.
    fn removal_cost(&self, path_len: usize, node: &NodeMeta, meter: &Meter) -> u64 {
        let data_cost = u64::from(node.data_len) * (1 + u64::from(node.children));
        work::REMOVAL_COST + data_cost + (path_len + self.store.acl(node.acl, meter).len()) as u64
    }

    /// Deletes the descendants in descending key order, in which each comes before its parent, and
    /// then the znode itself. Returns false if that needs another turn with `last_key`.
    fn delete_validated(
        &mut self,
        path: &[u8],
        last_key: &mut Vec<u8>,
        events: &mut Vec<u8>,
        meter: &Meter,
    ) -> bool {
        let access = self.store.required(meter);
        while !self.store.awaits_repair(access, |access| self.read_next(path, last_key, access)) {
            let key = self.store.previous_descendant(path, last_key, access).always_ok();
            let descendant = key.as_deref().map(paths::key_to_new_path);
            let next_path = descendant.as_deref().unwrap_or(path);
            meter.charge(STEP.cost(1) + Rate::PARSE.cost(next_path.len()));

            if let Ok(node) = self.node_meta(next_path, access) {
                let parent = self.node_meta(paths::split(next_path).0, access);
                self.unlink(next_path, &node, parent.expect("a node has a parent"), events, meter);
            }

            let Some(key) = key else { return true };
            *last_key = key;
            if self.store.should_yield(Slice::of(meter)) {
                break;
            }
        }
        false
    }

    /// Reads what the next step of `delete_validated` needs.
    fn read_next<A: Access>(
        &self,
        path: &[u8],
        last_key: &[u8],
        access: A,
    ) -> Result<(), A::Error> {
        if let Some(key) = self.store.previous_descendant(path, last_key, access)? {
            self.store.node(paths::split(&paths::key_to_new_path(&key)).0, access)?;
        }
        Ok(())
    }
}
