//! The state of a write that takes several turns. The `write` module executes it.

use super::WatchDetail;
use super::permissions::LeaseChecks;
use super::read::RangeBuilder;

/// The progress of an unfinished command.
#[derive(Default)]
pub(super) struct Execution {
    /// The index of the current operation.
    pub op_index: usize,
    /// The leases whose permission check is pending.
    pub lease_checks: LeaseChecks,
    pub plan: Vec<PlanItem>,
    /// The index of the current item in `plan`.
    pub plan_index: usize,
    /// For each transaction node whose reply is unfinished: the offset of the reply, and whether the node's compares held.
    pub open_replies: Vec<(usize, bool)>,
    pub scan: Option<ScanState>,
    /// The number of keys changed so far in this revision.
    pub sub_revision: u32,
    /// The offset in `Effects::changes` of this revision's group of events, once the group has been started.
    pub group_offset: Option<usize>,
    pub has_omitted_events: bool,
    /// How much detail this revision's events contain. It is fixed when the revision changes its first key.
    pub watch_detail: Option<WatchDetail>,
    /// The revision before the command.
    pub start_revision: u64,
    /// The number of records that the command's reads have scanned so far.
    pub scanned_records: u64,
    /// The number of bytes that the command's reads have copied and then discarded after sorting.
    pub dropped_bytes: usize,
}

impl Execution {
    /// The remaining plan items of the current operation, and the key at which the first item resumes.
    pub fn remaining(&self) -> (&[PlanItem], Option<&[u8]>) {
        (&self.plan[self.plan_index..], self.scan.as_ref().and_then(|scan| scan.next_key.as_deref()))
    }

    /// Returns a fresh execution for the operation at `op_index`. It reuses the buffers of this one.
    pub fn reset(self, op_index: usize, start_revision: u64) -> Execution {
        let Execution { mut lease_checks, mut plan, mut open_replies, .. } = self;
        lease_checks.clear();
        plan.clear();
        open_replies.clear();
        let mut next_execution =
            Execution { op_index, lease_checks, plan, open_replies, start_revision, ..Execution::default() };
        // The limits on reads apply to the whole command.
        if op_index > 0 {
            next_execution.scanned_records = self.scanned_records;
            next_execution.dropped_bytes = self.dropped_bytes;
        }
        next_execution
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

/// The progress of a step that takes several turns.
#[derive(Default)]
pub(super) struct ScanState {
    /// The offset of the step's reply in the output.
    pub reply_offset: usize,
    pub deleted_count: u64,
    pub is_truncated: bool,
    pub builder: Option<RangeBuilder>,
    /// The key at which the scan resumes in the next turn.
    pub next_key: Option<Vec<u8>>,
}
