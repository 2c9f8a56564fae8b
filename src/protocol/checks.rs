//! Checks of requests that do not depend on the state.

use super::ops::{
    ArchivedDelete, ArchivedNode, ArchivedOp, ArchivedRange, ArchivedStep, ArchivedTxn, ArchivedWrite, KEY_MAX, PutRef,
    TTL_S_MAX, TXN_MAX, TXN_STEPS_MAX, flag,
};
use super::write_set::WriteSet;
use crate::reply::Status;

/// Collects the keys that a branch of a transaction may change. Fails if they conflict.
type WriteSetFn = for<'a> fn(&'a ArchivedTxn, &'a [ArchivedStep]) -> Result<WriteSet<'a>, Status>;

fn check_key_length(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() || key.len() > KEY_MAX { Err(Status::KeyLength) } else { Ok(()) }
}

impl ArchivedWrite {
    /// Validates each operation and the total number of steps. The edge calls this before it admits a command to the log. The
    /// apply stage checks each operation again, but not the total, because replicas of different releases must reach the same
    /// result.
    pub fn check(&self) -> Result<(), Status> {
        self.check_total_steps()?;
        self.ops.iter().try_for_each(|op| op.check(1))
    }

    /// Like `check`, with etcd's rules, which in two cases let a transaction change a key twice.
    pub fn check_for_etcd(&self) -> Result<(), Status> {
        self.check_total_steps()?;
        self.ops.iter().try_for_each(|op| match op {
            ArchivedOp::Txn(txn) => txn.check_with_keys(ArchivedTxn::write_set),
            op => op.check(1),
        })
    }

    fn check_total_steps(&self) -> Result<(), Status> {
        let step_count = |op: &ArchivedOp| if let ArchivedOp::Txn(txn) = op { txn.step_count() } else { 0 };
        if self.ops.iter().map(step_count).sum::<usize>() > TXN_STEPS_MAX {
            return Err(Status::TooManyOps);
        }
        Ok(())
    }
}

impl ArchivedOp {
    /// Validates this operation under the rules of feature level `level`. From level 2 on, only the door checks a transaction for
    /// duplicate keys.
    pub fn check(&self, level: u16) -> Result<(), Status> {
        match self {
            ArchivedOp::Put(put) => put.as_put_ref().check(),
            ArchivedOp::Delete(delete) => delete.check(),
            ArchivedOp::Txn(txn) if level > 1 => txn.check_shape(),
            ArchivedOp::Txn(txn) => txn.check_with_keys(ArchivedTxn::strict_write_set),
            ArchivedOp::Grant(grant) if grant.ttl_s.to_native() > TTL_S_MAX => Err(Status::LeaseTtlTooLarge),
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

    /// Whether any revision filter is set.
    pub fn has_filters(&self) -> bool {
        [self.min_mod, self.max_mod, self.min_create, self.max_create].iter().any(|bound| *bound != 0)
    }
}

impl ArchivedTxn {
    fn step_count(&self) -> usize {
        let step_count = |node: &ArchivedNode| node.compares.len() + node.then.len() + node.otherwise.len();
        self.nodes.iter().map(step_count).sum()
    }

    fn check_shape(&self) -> Result<(), Status> {
        let (mut inline_flags, mut heap_flags) = ([false], Vec::new());
        let visited = match self.nodes.len() {
            0 => return Err(Status::Malformed),
            1 => &mut inline_flags[..], // The common case needs no allocation.
            count => {
                heap_flags.resize(count, false);
                &mut heap_flags[..]
            }
        };
        visited[0] = true;
        if self.step_count() > TXN_STEPS_MAX {
            return Err(Status::TooManyOps);
        }
        self.check_node(0, TXN_MAX, visited)?;
        if visited.contains(&false) { Err(Status::Malformed) } else { Ok(()) }
    }

    /// Validates the shape of the transaction, and then the keys of both branches.
    fn check_with_keys(&self, write_set: WriteSetFn) -> Result<(), Status> {
        self.check_shape()?;
        let root = &self.nodes[0];
        [&root.then, &root.otherwise].into_iter().try_for_each(|branch| write_set(self, branch).map(|_| ()))
    }

    /// Checks etcd's rule that a branch must not put a key twice, or put a key that it deletes. Like etcd, it overlooks deletions
    /// without an upper bound, and a nested transaction that deletes a key that an earlier nested transaction puts. In those
    /// cases, a key changes twice in one revision.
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

    /// Validates the node at `index` and its nested nodes, and marks the nested nodes in `visited`. `budget` limits the
    /// operations at this level. The recursion ends because nodes refer only to later nodes, each once.
    fn check_node(&self, index: usize, budget: usize, visited: &mut [bool]) -> Result<(), Status> {
        let node = &self.nodes[index];
        let width = node.compares.len().max(node.then.len()).max(node.otherwise.len());
        let remaining_budget = budget.checked_sub(width).ok_or(Status::TooManyOps)?;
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
                    self.check_node(next, remaining_budget, visited)?;
                }
            }
        }
        Ok(())
    }

    /// Collects the keys that `branch` may change, and fails if a key could change twice. The two branches of a nested node are
    /// mutually exclusive, so they may change the same key.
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
