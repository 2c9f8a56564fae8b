//! What is wrong with a request whatever the state is.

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
    /// What can be refused without looking at the state. The edge asks before it lets a command into the log. `apply` asks
    /// each operation again, and not for their sum: replicas of two releases must agree.
    pub fn check(&self) -> Result<(), Status> {
        self.check_sum()?;
        self.ops.iter().try_for_each(|op| op.check(1))
    }

    /// The same for etcd's clients, whose transactions may in two cases change a key twice.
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
    /// `level`: the feature level in force. From the second on who has let a transaction in has looked at its keys.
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

    /// Whether keys may be passed over for their revisions.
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
            1 => &mut one[..], // As most are.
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

    /// No branch may put a key twice, or put what it deletes, as far as etcd looks. It does not see a deletion without an
    /// end, nor a key that a nested transaction deletes behind one that puts it: then a key changes twice in a revision.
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

    /// The rule of the first feature level: no key changes twice, whatever way the compares go.
    fn check_keys_once(&self) -> Result<(), Status> {
        let root = &self.nodes[0];
        [&root.then, &root.otherwise].into_iter().try_for_each(|branch| self.touched_once(branch).map(|_| ()))
    }

    /// `budget`: operations that this level may have. Nodes only name later ones, each once: this ends.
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
