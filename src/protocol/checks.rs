//! Validation of requests that needs no state.

use super::ops::{
    ArchivedDelete, ArchivedNode, ArchivedOp, ArchivedRange, ArchivedStep, ArchivedTxn, ArchivedWrite,
    KEY_MAX, PutRef, TTL_S_MAX, TXN_MAX, TXN_STEPS_MAX, flag,
};
use super::touched::Touched;
use crate::reply::Status;

fn key_fits(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() || key.len() > KEY_MAX { Err(Status::KeyLength) } else { Ok(()) }
}

impl ArchivedWrite {
    /// The edge runs this check before it admits a command to the log. `apply` checks each operation again, but not the total
    /// number of steps, because replicas of different releases must agree.
    pub fn check(&self) -> Result<(), Status> {
        self.check_sum()?;
        self.ops.iter().try_for_each(|op| op.check(1))
    }

    /// Like `check`, with etcd's rules, which in two cases let a transaction change a key twice.
    pub fn check_for_etcd(&self) -> Result<(), Status> {
        self.check_sum()?;
        self.ops.iter().try_for_each(|op| match op {
            ArchivedOp::Txn(txn) => txn.check_shape().and_then(|()| txn.check_keys()),
            op => op.check(1),
        })
    }

    fn check_sum(&self) -> Result<(), Status> {
        let steps = |op: &ArchivedOp| if let ArchivedOp::Txn(txn) = op { txn.steps() } else { 0 };
        if self.ops.iter().map(steps).sum::<usize>() > TXN_STEPS_MAX {
            return Err(Status::TooManyOps);
        }
        Ok(())
    }
}

impl ArchivedOp {
    /// `level` is the current feature level. From level 2 on, only the door checks a transaction for duplicate keys.
    pub fn check(&self, level: u16) -> Result<(), Status> {
        match self {
            ArchivedOp::Put(put) => put.lying().check(),
            ArchivedOp::Delete(delete) => delete.check(),
            ArchivedOp::Txn(txn) if level > 1 => txn.check_shape(),
            ArchivedOp::Txn(txn) => txn.check_shape().and_then(|()| txn.check_keys_once()),
            ArchivedOp::Grant(grant) if grant.ttl_s.to_native() > TTL_S_MAX => Err(Status::LeaseTooLong),
            ArchivedOp::Grant(_) | ArchivedOp::Revoke { .. } | ArchivedOp::Compact { .. } => Ok(()),
        }
    }
}

impl PutRef<'_> {
    pub fn check(&self) -> Result<(), Status> {
        key_fits(self.key)?;
        if self.flags & flag::KEEP_VALUE != 0 && !self.value.is_empty() {
            return Err(Status::ValueGiven);
        }
        if self.flags & flag::KEEP_LEASE != 0 && self.lease != 0 {
            return Err(Status::LeaseGiven);
        }
        Ok(())
    }
}

impl ArchivedDelete {
    pub fn check(&self) -> Result<(), Status> {
        key_fits(&self.key)
    }
}

impl ArchivedRange {
    pub fn check(&self) -> Result<(), Status> {
        key_fits(&self.key)
    }

    /// Whether any revision filter is set.
    pub fn filters(&self) -> bool {
        [self.min_mod, self.max_mod, self.min_create, self.max_create].iter().any(|bound| *bound != 0)
    }
}

impl ArchivedTxn {
    fn steps(&self) -> usize {
        let steps = |node: &ArchivedNode| node.compares.len() + node.then.len() + node.otherwise.len();
        self.nodes.iter().map(steps).sum()
    }

    fn check_shape(&self) -> Result<(), Status> {
        let (mut one, mut many) = ([false], Vec::new());
        let named = match self.nodes.len() {
            0 => return Err(Status::Malformed),
            1 => &mut one[..], // The common case needs no allocation.
            more => {
                many.resize(more, false);
                &mut many[..]
            }
        };
        named[0] = true;
        if self.steps() > TXN_STEPS_MAX {
            return Err(Status::TooManyOps);
        }
        self.check_node(0, TXN_MAX, named)?;
        if named.contains(&false) { Err(Status::Malformed) } else { Ok(()) }
    }

    /// etcd's rule: a branch must not put a key twice, or put a key that it deletes. etcd overlooks deletions without an upper
    /// bound, and a nested transaction that deletes a key that an earlier one puts. A key then changes twice in one revision.
    fn check_keys(&self) -> Result<(), Status> {
        let root = &self.nodes[0];
        [&root.then, &root.otherwise].into_iter().try_for_each(|branch| self.touched(branch).map(|_| ()))
    }

    fn touched<'a>(&'a self, branch: &'a [ArchivedStep]) -> Result<Touched<'a>, Status> {
        let mut all = Touched::default();
        for step in branch {
            if let ArchivedStep::Delete(delete) = step
                && *delete.end != [0]
            {
                all.add_deletion((&delete.key, &delete.end));
            }
        }
        for step in branch {
            if let ArchivedStep::Node(next) = step {
                let node = &self.nodes[next.to_native() as usize];
                all.nest(self.touched(&node.then)?, self.touched(&node.otherwise)?)?;
            }
        }
        for step in branch {
            if let ArchivedStep::Put(put) = step {
                all.put(&put.key)?;
            }
        }
        Ok(all)
    }

    /// The rule of feature level 1: no key changes twice, for any outcome of the compares.
    fn check_keys_once(&self) -> Result<(), Status> {
        let root = &self.nodes[0];
        [&root.then, &root.otherwise].into_iter().try_for_each(|branch| self.touched_once(branch).map(|_| ()))
    }

    /// `budget` limits the operations at this level. The recursion ends because nodes refer only to later nodes, each once.
    fn check_node(&self, at: usize, budget: usize, named: &mut [bool]) -> Result<(), Status> {
        let node = &self.nodes[at];
        let widest = node.compares.len().max(node.then.len()).max(node.otherwise.len());
        let left = budget.checked_sub(widest).ok_or(Status::TooManyOps)?;
        for compare in node.compares.iter() {
            key_fits(&compare.key)?;
        }
        for step in node.then.iter().chain(node.otherwise.iter()) {
            match step {
                ArchivedStep::Put(put) => put.lying().check()?,
                ArchivedStep::Delete(delete) => delete.check()?,
                ArchivedStep::Range(range) => range.check()?,
                ArchivedStep::Node(next) => {
                    let next = next.to_native() as usize;
                    if next <= at || named.get(next) != Some(&false) {
                        return Err(Status::Malformed);
                    }
                    named[next] = true;
                    self.check_node(next, left, named)?;
                }
            }
        }
        Ok(())
    }

    /// The two branches of a nested node exclude each other.
    fn touched_once<'a>(&'a self, branch: &'a [ArchivedStep]) -> Result<Touched<'a>, Status> {
        let mut touched = Touched::default();
        for step in branch {
            match step {
                ArchivedStep::Put(put) => touched.put(&put.key)?,
                ArchivedStep::Delete(delete) => touched.delete((&delete.key, &delete.end))?,
                ArchivedStep::Range(_) => {}
                ArchivedStep::Node(next) => {
                    let node = &self.nodes[next.to_native() as usize];
                    let mut either = self.touched_once(&node.then)?;
                    either.or(self.touched_once(&node.otherwise)?);
                    touched.join(either)?;
                }
            }
        }
        Ok(touched)
    }
}
