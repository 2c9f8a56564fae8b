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
    /// The cost of the command's deletions so far, in the unit of `WorkLimits`.
    pub atomic_records: u64,
    /// The number of records that the command's reads have scanned so far.
    pub scanned_records: u64,
    /// The number of records that the command's finished transactions have compared.
    pub compared_records: usize,
    /// The number of bytes that the command's reads have copied and then discarded after sorting.
    pub dropped_bytes: usize,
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
        self.lease_checks.clear();
        self.plan.clear();
        self.plan_index = 0;
        self.open_replies.clear();
        self.scan = None;
        self.sub_revision = 0;
        self.group_offset = None;
        self.has_omitted_events = false;
        self.watch_detail = None;
        // The limits apply to the whole command.
        if op_index == 0 {
            self.atomic_records = 0;
            self.scanned_records = 0;
            self.compared_records = 0;
            self.dropped_bytes = 0;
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
