//! Validation of requests. These checks do not depend on the state of the store.

use super::ops::{
    ArchivedDelete, ArchivedNode, ArchivedOp, ArchivedRange, ArchivedStep, ArchivedTxn,
    ArchivedWrite, KEY_MAX, PutRef, TTL_S_MAX, TXN_MAX, TXN_STEPS_MAX, flag,
};
use super::write_set::WriteSet;
use crate::reply::Status;

/// A function that collects the keys that one branch of a transaction may change, and fails if two
/// changes conflict.
type WriteSetFn = for<'a> fn(&'a ArchivedTxn, &'a [ArchivedStep]) -> Result<WriteSet<'a>, Status>;

fn check_key_length(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() || key.len() > KEY_MAX { Err(Status::KeyLength) } else { Ok(()) }
}

impl ArchivedWrite {
    /// Validates each operation, and the total number of transaction steps. The edge calls this
    /// before it admits a command to the log. The apply stage checks each operation again. It does
    /// not check the total, because replicas that run different releases must reach the same
    /// result.
    pub fn check(&self) -> Result<(), Status> {
        self.check_total_steps()?;
        self.ops.iter().try_for_each(|op| match op {
            ArchivedOp::Txn(txn) => txn.check_with_keys(ArchivedTxn::strict_write_set),
            op => op.check(),
        })
    }

    /// Like `check`, but with etcd's more lenient rules for duplicate keys.
    /// `ArchivedTxn::write_set` describes them.
    pub fn check_for_etcd(&self) -> Result<(), Status> {
        self.check_total_steps()?;
        self.ops.iter().try_for_each(|op| match op {
            ArchivedOp::Txn(txn) => txn.check_with_keys(ArchivedTxn::write_set),
            op => op.check(),
        })
    }

    fn check_total_steps(&self) -> Result<(), Status> {
        let step_count =
            |op: &ArchivedOp| if let ArchivedOp::Txn(txn) = op { txn.step_count() } else { 0 };
        if self.ops.iter().map(step_count).sum::<usize>() > TXN_STEPS_MAX {
            return Err(Status::TooManyOps);
        }
        Ok(())
    }
}

impl ArchivedOp {
    /// Validates this operation, but does not check a transaction for duplicate keys. The door has
    /// done that before the command enters the log.
    pub fn check(&self) -> Result<(), Status> {
        match self {
            ArchivedOp::Put(put) => put.as_put_ref().check(),
            ArchivedOp::Delete(delete) => delete.check(),
            ArchivedOp::Txn(txn) => txn.check_shape(),
            ArchivedOp::Grant(grant) if grant.ttl_s.to_native() > TTL_S_MAX => {
                Err(Status::LeaseTtlTooLarge)
            }
            ArchivedOp::Grant(_) | ArchivedOp::Revoke { .. } | ArchivedOp::Compact { .. } => Ok(()),
        }
    }
}

impl PutRef<'_> {
    pub fn check(&self) -> Result<(), Status> {
        check_key_length(self.key)?;
        if self.flags & flag::KEEP_VALUE != 0 && !self.value.is_empty() {
            return Err(Status::ValueProvided);
        }
        if self.flags & flag::KEEP_LEASE != 0 && self.lease != 0 {
            return Err(Status::LeaseProvided);
        }
        Ok(())
    }
}

impl ArchivedDelete {
    pub fn check(&self) -> Result<(), Status> {
        check_key_length(&self.key)
    }
}

impl ArchivedRange {
    pub fn check(&self) -> Result<(), Status> {
        check_key_length(&self.key)
    }

    /// Whether the range filters by a minimum or maximum modification or creation revision.
    pub fn has_filters(&self) -> bool {
        [self.min_mod, self.max_mod, self.min_create, self.max_create]
            .iter()
            .any(|bound| *bound != 0)
    }
}

impl ArchivedTxn {
    fn step_count(&self) -> usize {
        let step_count =
            |node: &ArchivedNode| node.compares.len() + node.then.len() + node.otherwise.len();
        self.nodes.iter().map(step_count).sum()
    }

    fn check_shape(&self) -> Result<(), Status> {
        let mut visited_on_stack = [false];
        let mut visited_on_heap = Vec::new();
        let visited = match self.nodes.len() {
            0 => return Err(Status::Malformed),
            1 => &mut visited_on_stack[..], // The common case needs no allocation.
            count => {
                visited_on_heap.resize(count, false);
                &mut visited_on_heap[..]
            }
        };
        visited[0] = true;
        if self.step_count() > TXN_STEPS_MAX {
            return Err(Status::TooManyOps);
        }
        self.check_node(0, TXN_MAX, visited)?;
        if visited.contains(&false) { Err(Status::Malformed) } else { Ok(()) }
    }

    /// Validates the structure of the transaction, and then uses `write_set` to check each of its
    /// two branches for duplicate keys.
    fn check_with_keys(&self, write_set: WriteSetFn) -> Result<(), Status> {
        self.check_shape()?;
        let root = &self.nodes[0];
        [&root.then, &root.otherwise]
            .into_iter()
            .try_for_each(|branch| write_set(self, branch).map(|_| ()))
    }

    /// Collects the keys that `branch` may change, and checks etcd's rule that a branch must not
    /// put a key twice, or put a key that it also deletes. Like etcd, the check misses two cases: a
    /// deletion without an upper bound, and a nested transaction that deletes a key that an earlier
    /// nested transaction puts. In those cases, a key changes twice in one revision.
    fn write_set<'a>(&'a self, branch: &'a [ArchivedStep]) -> Result<WriteSet<'a>, Status> {
        let mut writes = WriteSet::default();
        for step in branch {
            if let ArchivedStep::Delete(delete) = step
                && *delete.end != [0]
            {
                writes.add_deletion((&delete.key, &delete.end));
            }
        }
        for step in branch {
            if let ArchivedStep::Node(next) = step {
                let node = &self.nodes[next.to_native() as usize];
                writes.add_nested(self.write_set(&node.then)?, self.write_set(&node.otherwise)?)?;
            }
        }
        for step in branch {
            if let ArchivedStep::Put(put) = step {
                writes.put(&put.key)?;
            }
        }
        Ok(writes)
    }

    /// Validates the node at `index` and its nested nodes, and marks the nested nodes in `visited`.
    /// `width_max` limits the number of compares and of steps in each branch. A nested node gets
    /// what its parent leaves of that limit. The recursion ends because a node may refer only to
    /// later nodes, and to each only once.
    fn check_node(
        &self,
        index: usize,
        width_max: usize,
        visited: &mut [bool],
    ) -> Result<(), Status> {
        let node = &self.nodes[index];
        let width = node.compares.len().max(node.then.len()).max(node.otherwise.len());
        let nested_width_max = width_max.checked_sub(width).ok_or(Status::TooManyOps)?;
        for compare in node.compares.iter() {
            check_key_length(&compare.key)?;
        }
        for step in node.then.iter().chain(node.otherwise.iter()) {
            match step {
                ArchivedStep::Put(put) => put.as_put_ref().check()?,
                ArchivedStep::Delete(delete) => delete.check()?,
                ArchivedStep::Range(range) => range.check()?,
                ArchivedStep::Node(next) => {
                    let next = next.to_native() as usize;
                    if next <= index || visited.get(next) != Some(&false) {
                        return Err(Status::Malformed);
                    }
                    visited[next] = true;
                    self.check_node(next, nested_width_max, visited)?;
                }
            }
        }
        Ok(())
    }

    /// Collects the keys that `branch` may change, and fails if a key could change twice. The two
    /// branches of a nested node are mutually exclusive, so they may change the same key.
    fn strict_write_set<'a>(&'a self, branch: &'a [ArchivedStep]) -> Result<WriteSet<'a>, Status> {
        let mut writes = WriteSet::default();
        for step in branch {
            match step {
                ArchivedStep::Put(put) => writes.put(&put.key)?,
                ArchivedStep::Delete(delete) => writes.delete((&delete.key, &delete.end))?,
                ArchivedStep::Range(_) => {}
                ArchivedStep::Node(next) => {
                    let node = &self.nodes[next.to_native() as usize];
                    let mut nested_writes = self.strict_write_set(&node.then)?;
                    nested_writes.union(self.strict_write_set(&node.otherwise)?);
                    writes.try_merge(nested_writes)?;
                }
            }
        }
        Ok(writes)
    }
}
