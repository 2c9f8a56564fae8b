//! The state of a write that takes several turns. `write` executes it.

use super::Detail;
use super::read::Gather;
use super::rights::Leases;

/// The progress of an unfinished command.
#[derive(Default)]
pub(super) struct Run {
    /// The index of the current operation.
    pub op: usize,
    /// The leases whose permission check is pending.
    pub leases: Leases,
    pub plan: Vec<Item>,
    /// The index of the current item in `plan`.
    pub at: usize,
    /// The unfinished replies of transactions: their offsets, and whether their compares held.
    pub open: Vec<(usize, bool)>,
    pub sweep: Option<Sweep>,
    /// Keys changed so far.
    pub sub: u32,
    /// Where the changes' group begins, if it has begun.
    pub group: Option<usize>,
    pub untold: bool,
    /// The detail that watchers wanted when this revision changed its first key.
    pub detail: Option<Detail>,
    /// The revision before the command.
    pub since: u64,
    /// The records that the reads of the command have spanned so far.
    pub scanned: u64,
    /// The bytes that its reads have copied, and then dropped after sorting.
    pub dropped: usize,
}

impl Run {
    /// The items that are left of the current operation, and the key at which the first of them continues.
    pub fn rest(&self) -> (&[Item], Option<&[u8]>) {
        (&self.plan[self.at..], self.sweep.as_ref().and_then(|sweep| sweep.next.as_deref()))
    }

    /// Resets the run for another operation and keeps its buffers.
    pub fn anew(self, op: usize, since: u64) -> Run {
        let Run { mut leases, mut plan, mut open, .. } = self;
        leases.clear();
        plan.clear();
        open.clear();
        let (scanned, dropped) = if op == 0 { (0, 0) } else { (self.scanned, self.dropped) };
        Run { op, leases, plan, open, since, scanned, dropped, ..Run::default() }
    }
}

pub(super) enum Item {
    /// Step `at` in one branch of a transaction's node.
    Step {
        node: usize,
        then: bool,
        at: usize,
    },
    Enter {
        succeeded: bool,
    },
    Leave,
    /// The operation itself is a deletion.
    Delete,
    /// Deletes all keys of a lease, then the lease.
    Revoke {
        lease: u64,
    },
}

/// A step that takes several turns.
pub(super) struct Sweep {
    /// Where its reply begins.
    pub start: usize,
    pub deleted: u64,
    pub partial: bool,
    pub gather: Option<Gather>,
    /// The continuation key.
    pub next: Option<Vec<u8>>,
}
