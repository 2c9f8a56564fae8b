//! Checks histories of register operations from the clients' point of view. The simulator and
//! `loadgen` both use this crate.
//!
//! A history is a slice of [`Operation`]s, so start with that type. [`check_linearizable`] searches
//! for an order that explains all responses, which can take exponential time.
//! [`check_revision_order`] takes O(n log n), but trusts the revisions that the server reports.

mod search;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};

pub use search::check_linearizable;

/// A request to one register. Each register starts at 0, and each write in a history should use a
/// new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterOp {
    Read,
    Write(u64),
    /// Sets the register to `to` if it holds `from`.
    CompareAndSwap {
        from: u64,
        to: u64,
    },
}

/// The response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The register's value before the operation. May be `None` for a plain write.
    pub previous: Option<u64>,
    /// The server's revision after a write, or the revision at which a read was served.
    pub revision: u64,
}

/// One operation as its client saw it.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub client: u32,
    pub register: u32,
    pub request: RegisterOp,
    /// The time at which the client sent the request.
    pub start: u64,
    /// The time at which the response arrived. An operation with an unknown outcome has neither
    /// `end` nor `reply`, and may take effect at any time after `start`, or never.
    pub end: Option<u64>,
    pub reply: Option<Reply>,
}

/// The reason why a history failed a check.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CheckError {
    /// No order explains this register's operations. `next_ops` are the first operations missing
    /// from the longest valid order.
    #[error("register {register} is not linearizable; no order goes past {next_ops:?}")]
    NotLinearizable { register: u32, next_ops: Vec<Operation> },
    /// The search has visited the maximum number of states. The history may or may not be
    /// linearizable.
    #[error("register {register}: the search over {operations} operations was abandoned")]
    SearchLimitReached { register: u32, operations: usize },
    /// The revisions of two operations contradict either the operations' values or their order in
    /// real time.
    #[error("{reason}: {first:?}, then {second:?}")]
    RevisionOrder { reason: &'static str, first: Operation, second: Operation },
}

/// Checks the history against the revisions that the server reported. Replaying the writes in
/// revision order must produce every response. If one operation ended before another began, the
/// later operation must not have a lower revision. Its revision must be higher if it changed a
/// register.
pub fn check_revision_order(history: &[Operation]) -> Result<(), Box<CheckError>> {
    let fail = |reason, first: &Operation, second: &Operation| {
        Err(Box::new(CheckError::RevisionOrder { reason, first: *first, second: *second }))
    };
    let mut completed_ops: Vec<(&Operation, Reply)> =
        history.iter().filter_map(|op| op.reply.map(|reply| (op, reply))).collect();
    // Check the real-time order. Compare each operation with the highest revision that any client
    // had received before the operation began.
    let mut ops_by_end = completed_ops.clone();
    ops_by_end.sort_by_key(|(op, _)| op.end);
    completed_ops.sort_by_key(|(op, _)| op.start);
    let mut ops_by_end = ops_by_end.into_iter().peekable();
    let mut newest_op = None::<(&Operation, Reply)>;
    for &(op, reply) in &completed_ops {
        while let Some((earlier_op, earlier_reply)) =
            ops_by_end.next_if(|(earlier_op, _)| earlier_op.end < Some(op.start))
        {
            if newest_op
                .is_none_or(|(_, newest_reply)| earlier_reply.revision > newest_reply.revision)
            {
                newest_op = Some((earlier_op, earlier_reply));
            }
        }
        let Some((earlier_op, newest_reply)) = newest_op else { continue };
        if reply.revision < newest_reply.revision {
            return fail("a response is older than one that ended before it began", earlier_op, op);
        }
        if is_mutation(op, reply) && reply.revision == newest_reply.revision {
            return fail("a write has the revision of a response that preceded it", earlier_op, op);
        }
    }
    // Replay the writes in revision order. Each response must show the value of the last
    // acknowledged write to its register, or the value of a write with an unknown outcome.
    let mut writes: Vec<(&Operation, Reply)> =
        completed_ops.iter().filter(|(op, reply)| is_mutation(op, *reply)).copied().collect();
    writes.sort_by_key(|(_, reply)| reply.revision);
    if let Some(pair) = writes.windows(2).find(|pair| pair[0].1.revision == pair[1].1.revision) {
        return fail("two writes have the same revision", pair[0].0, pair[1].0);
    }
    let unknown_writes =
        history.iter().filter(|op| op.reply.is_none() && op.request != RegisterOp::Read);
    let possible_writes: HashSet<(u32, u64)> =
        unknown_writes.map(|op| (op.register, written_value(op.request))).collect();
    completed_ops.sort_by_key(|(op, reply)| (reply.revision, !is_mutation(op, *reply)));
    let mut last_writes: BTreeMap<u32, &Operation> = BTreeMap::new();
    for &(op, reply) in &completed_ops {
        let expected_value =
            last_writes.get(&op.register).map_or(0, |op| written_value(op.request));
        let is_unexplained =
            |value| value != expected_value && !possible_writes.contains(&(op.register, value));
        if reply.previous.is_some_and(is_unexplained) {
            let earlier_op = last_writes.get(&op.register).copied().unwrap_or(op);
            return fail("a response contradicts the changes before its revision", earlier_op, op);
        }
        if is_mutation(op, reply) {
            last_writes.insert(op.register, op);
        }
    }
    Ok(())
}

fn written_value(request: RegisterOp) -> u64 {
    match request {
        RegisterOp::Write(to) | RegisterOp::CompareAndSwap { to, .. } => to,
        RegisterOp::Read => 0,
    }
}

fn is_mutation(op: &Operation, reply: Reply) -> bool {
    match op.request {
        RegisterOp::Read => false,
        RegisterOp::Write(_) => true,
        RegisterOp::CompareAndSwap { from, .. } => reply.previous == Some(from),
    }
}
