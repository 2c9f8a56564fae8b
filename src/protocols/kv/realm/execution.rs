//! The state of a write that takes several turns. The `write` module executes it.

use super::WatchDetail;
use super::deletion::Estimate;
use super::ops::{ArchivedDelete, ArchivedOp, ArchivedStep};
use super::permissions::LeaseChecks;
use super::read::RangeBuilder;
use super::scan_limit::ReadPhase;

/// The progress of an unfinished command.
#[derive(Default)]
pub(super) struct Execution {
    /// The index of the current operation, renewal or change.
    pub op_index: usize,
    pub stage: Stage,
    /// The leases whose permission check is pending.
    pub lease_checks: LeaseChecks,
    pub plan: Vec<PlanItem>,
    /// The index of the current item in `plan`.
    pub plan_index: usize,
    /// For each transaction node whose reply is unfinished: the offset of the reply, and whether
    /// the node's compares held.
    pub open_replies: Vec<(usize, bool)>,
    pub scan: Option<ScanState>,
    /// The number of keys changed so far in this revision.
    pub sub_revision: u32,
    /// The offset in `Effects::changes` of this revision's group of events, once the group has been
    /// started.
    pub group_offset: Option<usize>,
    pub has_omitted_events: bool,
    /// How much detail this revision's events contain. It is fixed when the revision changes its
    /// first key.
    pub watch_detail: Option<WatchDetail>,
    pub totals: Totals,
}

/// How far an operation has progressed.
#[derive(Clone, Copy, Default)]
pub(super) enum Stage {
    /// It is authorized and planned.
    #[default]
    Start,
    /// Its plan is checked against the limits.
    Check(Estimate),
    Run,
}

/// What all operations of a command have done so far. The limits apply to these sums.
#[derive(Default)]
pub(super) struct Totals {
    /// The cost of the deletions, in the unit of `WorkLimits`.
    pub atomic_records: u64,
    /// The reads that precede an operation's first change. If they exceed the limit, the operation
    /// is rejected.
    pub checks: ReadPhase,
    /// The number of records that the finished transactions have compared.
    pub compared_records: usize,
    /// The reads for the reply, which not every member builds. If they exceed the limit, the reply
    /// is truncated.
    pub reads: ReadPhase,
    /// Below `METER_LEVEL`, an estimate of the records that those reads have scanned.
    pub scanned_records: u64,
    /// The number of bytes that those reads have copied and then discarded after sorting.
    pub dropped_bytes: usize,
    /// During a move, the first revision that does not continue the copy.
    pub inconsistent_revision: Option<u64>,
}

impl Execution {
    /// The remaining plan items of the current operation, and the key at which the first item
    /// resumes.
    pub fn remaining(&self) -> (&[PlanItem], Option<&[u8]>) {
        (
            &self.plan[self.plan_index..],
            self.scan.as_ref().and_then(|scan| scan.next_key.as_deref()),
        )
    }

    /// Prepares the execution of the operation at `op_index`, and keeps the buffers.
    pub fn reset(&mut self, op_index: usize) {
        self.op_index = op_index;
        self.stage = Stage::Start;
        self.lease_checks.clear();
        self.plan.clear();
        self.plan_index = 0;
        self.open_replies.clear();
        self.scan = None;
        self.sub_revision = 0;
        self.group_offset = None;
        self.has_omitted_events = false;
        self.watch_detail = None;
        if op_index == 0 {
            self.totals = Totals::default();
        }
    }
}

pub(super) enum PlanItem {
    /// The step at `index` in the `then` or `otherwise` branch of a transaction node.
    Step { node: usize, is_then: bool, index: usize },
    /// Begins the reply of a transaction node. `succeeded` is true if its compares held.
    BeginTxn { succeeded: bool },
    /// Finishes the innermost unfinished reply.
    EndTxn,
    /// A delete outside a transaction.
    Delete,
    /// Deletes all keys of a lease, then the lease.
    Revoke { lease: u64 },
}

impl PlanItem {
    /// The step of the transaction `op` that this item names.
    pub fn step<'a>(&self, op: &'a ArchivedOp) -> Option<&'a ArchivedStep> {
        let (&PlanItem::Step { node, is_then, index }, ArchivedOp::Txn(txn)) = (self, op) else {
            return None;
        };
        let node = txn.nodes.get(node)?;
        (if is_then { &node.then } else { &node.otherwise }).get(index)
    }

    /// The deletion that this item executes, unless it names a single key.
    pub fn range_deletion<'a>(&self, op: &'a ArchivedOp) -> Option<&'a ArchivedDelete> {
        let delete = match (self, op, self.step(op)) {
            (PlanItem::Delete, ArchivedOp::Delete(delete), _) => delete,
            (_, _, Some(ArchivedStep::Delete(delete))) => delete,
            _ => return None,
        };
        (!delete.end.is_empty()).then_some(delete)
    }
}

/// The progress of a step that takes several turns.
#[derive(Default)]
pub(super) struct ScanState {
    /// The offset of the step's reply in the output.
    pub reply_offset: usize,
    pub deleted_count: u64,
    /// Whether the step is a deletion that ends with a range tombstone.
    pub has_tombstone: bool,
    pub is_truncated: bool,
    pub builder: Option<RangeBuilder>,
    /// The key at which the scan resumes in the next turn.
    pub next_key: Option<Vec<u8>>,
}
