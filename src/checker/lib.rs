//! Checks histories of register operations from the clients' point of view. The simulator and `loadgen` both use this crate.
//!
//! Start with [`Operation`]: a history is a slice of them. [`linearizable`] searches for an order that explains all responses,
//! which can take exponential time. [`in_order_of_revisions`] takes O(n log n), but trusts the revisions that the server reports.

mod search;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::fmt;

pub use search::linearizable;

/// A request to one register. Each register starts at 0, and each write in a history should use a new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    Read,
    Write(u64),
    /// Sets the register to `to` if it holds `from`.
    Swap {
        from: u64,
        to: u64,
    },
}

/// The response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The register's value before the operation. May be `None` for a plain write.
    pub before: Option<u64>,
    /// The realm's revision after a change, or at which the read was answered.
    pub revision: u64,
}

/// One operation as its client saw it.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub client: u32,
    pub register: u32,
    pub ask: Ask,
    /// An operation with an unknown outcome has neither `end` nor `reply`. It may take effect at any time after `start`, or
    /// never.
    pub start: u64,
    pub end: Option<u64>,
    pub reply: Option<Reply>,
}

/// Why a history has not passed a check.
#[derive(Clone, Debug)]
pub enum Refusal {
    /// No order explains this register's operations. The longest valid prefix ends before `stuck`.
    NotLinearizable {
        register: u32,
        stuck: Vec<Operation>,
    },
    /// The search has reached its limit. The history may or may not be linearizable.
    TooHard {
        register: u32,
        operations: usize,
    },
    Revision {
        what: &'static str,
        first: Operation,
        second: Operation,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::NotLinearizable { register, stuck } => {
                write!(f, "register {register} is not linearizable; no order goes past {stuck:?}")
            }
            Refusal::TooHard { register, operations } => {
                write!(f, "register {register}: the search over {operations} operations was given up")
            }
            Refusal::Revision { what, first, second } => write!(f, "{what}: {first:?}, then {second:?}"),
        }
    }
}

/// Checks the history against the revisions that the server reported. Replaying the writes in revision order must produce every
/// response. If one operation ended before another began, the later one must not have a lower revision, and must have a higher
/// one if it changed a register.
pub fn in_order_of_revisions(history: &[Operation]) -> Result<(), Box<Refusal>> {
    let refuse = |what, first: &Operation, second: &Operation| {
        Err(Box::new(Refusal::Revision { what, first: *first, second: *second }))
    };
    let mut known: Vec<(&Operation, Reply)> =
        history.iter().filter_map(|op| op.reply.map(|reply| (op, reply))).collect();
    // Real-time order: for each start, track the highest revision that any client had received before it.
    let mut by_end = known.clone();
    by_end.sort_by_key(|(op, _)| op.end);
    known.sort_by_key(|(op, _)| op.start);
    let (mut ended, mut highest): (usize, Option<(&Operation, Reply)>) = (0, None);
    for &(op, reply) in &known {
        while ended < by_end.len() && by_end[ended].0.end < Some(op.start) {
            if highest.is_none_or(|(_, high)| by_end[ended].1.revision > high.revision) {
                highest = Some(by_end[ended]);
            }
            ended += 1;
        }
        let Some((earlier, high)) = highest else { continue };
        if reply.revision < high.revision {
            return refuse("an answer is older than one that ended before it began", earlier, op);
        }
        if changes(op, reply) && reply.revision == high.revision {
            return refuse("a write has the revision of a response that preceded it", earlier, op);
        }
    }
    // Replay: each response must show the last known write to its register, or a write with an unknown outcome.
    let mut changed: Vec<(&Operation, Reply)> =
        known.iter().filter(|(op, reply)| changes(op, *reply)).copied().collect();
    changed.sort_by_key(|(_, reply)| reply.revision);
    if let Some(pair) = changed.windows(2).find(|pair| pair[0].1.revision == pair[1].1.revision) {
        return refuse("two writes have the same revision", pair[0].0, pair[1].0);
    }
    let unknown = history.iter().filter(|op| op.reply.is_none() && op.ask != Ask::Read);
    let perhaps: HashSet<(u32, u64)> = unknown.map(|op| (op.register, to(op.ask))).collect();
    known.sort_by_key(|(op, reply)| (reply.revision, !changes(op, *reply)));
    let mut last: std::collections::BTreeMap<u32, &Operation> = Default::default();
    for &(op, reply) in &known {
        let expected = last.get(&op.register).map_or(0, |op| to(op.ask));
        if reply.before.is_some_and(|before| before != expected && !perhaps.contains(&(op.register, before)))
        {
            let earlier = last.get(&op.register).copied().unwrap_or(op);
            return refuse("an answer contradicts the changes before its revision", earlier, op);
        }
        if changes(op, reply) {
            last.insert(op.register, op);
        }
    }
    Ok(())
}

fn to(ask: Ask) -> u64 {
    match ask {
        Ask::Write(to) | Ask::Swap { to, .. } => to,
        Ask::Read => 0,
    }
}

fn changes(op: &Operation, reply: Reply) -> bool {
    match op.ask {
        Ask::Read => false,
        Ask::Write(_) => true,
        Ask::Swap { from, .. } => reply.before == Some(from),
    }
}
