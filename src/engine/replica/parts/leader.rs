//! The state that a node has only while it leads.

use std::collections::VecDeque;

use quorate_base::{Index, Nanos, NodeId};

use super::lease::Lease;
use super::read_index::{PendingRead, ReadId, ReadQueue};
use crate::leader_change::ChangeReason;

/// The state of a leader in its epoch.
///
/// No read gets an index before the epoch's first batch is committed. The lease is renewed only by
/// read rounds that were sent after it last ended.
#[derive(Clone, Debug)]
pub struct LeaderState {
    start_index: Index,
    /// The local time at the start of the epoch.
    elected_at: Nanos,
    /// The cluster time at the start of the epoch.
    start_cluster_time: Nanos,
    tick_at: Nanos,
    /// Until this time, heartbeats have the short interval.
    pub active_until: Nanos,
    reads: ReadQueue,
    lease: Lease,
    transfer: Option<Transfer>,
    /// Set while the local disk is stalled or lagging.
    disk_stall: Option<Stall>,
    /// Set while the commit index does not advance despite uncommitted batches.
    commit_stall: Option<Stall>,
}

/// A leadership transfer. If it fails, the leader resumes at the deadline.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    phase: TransferPhase,
    deadline: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferPhase {
    /// The leader waits until this node has the whole log.
    CatchingUp(NodeId, ChangeReason),
    TimeoutNowSent,
}

/// An index that should have advanced, and the time since which the leader has waited for that.
#[derive(Clone, Copy, Debug)]
struct Stall {
    index: Index,
    since: Nanos,
}

impl LeaderState {
    pub fn new(now: Nanos, start_index: Index, start_cluster_time: Nanos) -> LeaderState {
        LeaderState {
            start_index,
            elected_at: now,
            start_cluster_time,
            tick_at: now,
            active_until: Nanos(0),
            reads: ReadQueue::default(),
            lease: Lease::default(),
            transfer: None,
            disk_stall: None,
            commit_stall: None,
        }
    }

    /// The index of the epoch's first batch. The commit index does not advance until this batch is
    /// committed.
    pub fn start_index(&self) -> Index {
        self.start_index
    }

    pub fn elected_at(&self) -> Nanos {
        self.elected_at
    }

    pub fn cluster_time(&self, now: Nanos) -> Nanos {
        self.start_cluster_time.plus(now.since(self.elected_at))
    }

    pub fn tick_at(&self) -> Nanos {
        self.tick_at
    }

    /// Schedules the next tick. Late ticks do not shift the schedule, so that an idle leader's
    /// heartbeats fall on its ticks.
    pub fn schedule_tick(&mut self, now: Nanos, interval: Nanos) {
        let planned_at = self.tick_at.plus(interval);
        self.tick_at = if planned_at > now { planned_at } else { now.plus(interval) };
    }

    // Reads.

    /// Adds a read that has arrived at the commit index `commit`.
    pub fn enqueue_read(&mut self, now: Nanos, id: ReadId, commit: Index) {
        if commit < self.start_index {
            // The commit index may still miss commits of earlier epochs.
            self.reads.defer(id);
        } else {
            self.reads.push(now, id, commit);
        }
    }

    /// Gives the deferred reads their index, now that the commit index has advanced.
    pub fn on_commit(&mut self, now: Nanos, commit: Index) {
        for id in self.reads.take_deferred() {
            self.enqueue_read(now, id, commit);
        }
    }

    /// The reads that wait for a quorum or for the lease, oldest first.
    pub fn pending_reads(&self) -> &VecDeque<PendingRead> {
        self.reads.pending()
    }

    /// All reads that have got no response, including those that have no index yet.
    pub fn open_reads(&self) -> impl Iterator<Item = ReadId> {
        self.reads.ids()
    }

    pub fn take_confirmed_reads(
        &mut self,
        is_confirmed: impl FnMut(&PendingRead) -> bool,
    ) -> Vec<PendingRead> {
        self.reads.take_confirmed(is_confirmed)
    }

    pub fn next_read_round(&mut self) {
        self.reads.next_round();
    }

    /// Returns the read round for an `Append` that is sent now.
    pub fn send_read_round(&mut self, now: Nanos, uses_lease: bool) -> u64 {
        self.reads.on_round_sent();
        if uses_lease {
            self.lease.on_round_sent(now, self.reads.round());
        }
        self.reads.round()
    }

    // The lease.

    pub fn has_lease(&self, now: Nanos) -> bool {
        self.lease.is_valid(now)
    }

    /// Extends the lease, because a majority has acknowledged `acked_round`.
    pub fn renew_lease(&mut self, now: Nanos, acked_round: u64, duration: Nanos) {
        self.lease.renew(now, acked_round, self.reads.round(), duration);
    }

    /// Ends the lease, because the voters that granted it may no longer form a quorum.
    pub fn on_config_proposed(&mut self) {
        self.end_lease(false);
    }

    fn end_lease(&mut self, is_permanent: bool) {
        self.lease.end(is_permanent);
        // Responses of former voters to the old round must not renew the lease.
        self.next_read_round();
    }

    // Leadership transfers.

    pub fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    /// The target and the reason of the transfer, until `TimeoutNow` has been sent.
    pub fn transferee(&self) -> Option<(NodeId, ChangeReason)> {
        let TransferPhase::CatchingUp(target, reason) = self.transfer?.phase else { return None };
        Some((target, reason))
    }

    pub fn has_sent_timeout_now(&self) -> bool {
        self.transfer.is_some_and(|transfer| transfer.phase == TransferPhase::TimeoutNowSent)
    }

    pub fn begin_transfer(&mut self, transferee: NodeId, reason: ChangeReason, deadline: Nanos) {
        let phase = TransferPhase::CatchingUp(transferee, reason);
        self.transfer = Some(Transfer { phase, deadline });
    }

    /// Records that `TimeoutNow` is being sent. The transfer ends at `deadline` at the latest.
    pub fn on_timeout_now_sent(&mut self, deadline: Nanos) {
        if let Some(transfer) = &mut self.transfer {
            transfer.phase = TransferPhase::TimeoutNowSent;
            transfer.deadline = transfer.deadline.min(deadline);
        }
        // Followers ignore the lease when they vote for the transferee.
        self.end_lease(true);
    }

    pub fn expire_transfer(&mut self, now: Nanos) {
        self.transfer.take_if(|transfer| now >= transfer.deadline);
    }

    // Stalls.

    /// Returns for how long the commit index has stayed at `commit` although it should advance.
    pub fn track_commit(&mut self, now: Nanos, commit: Index, should_advance: bool) -> Nanos {
        self.commit_stall = match self.commit_stall {
            _ if !should_advance => None,
            Some(stall) if stall.index == commit => Some(stall),
            _ => Some(Stall { index: commit, since: now }),
        };
        self.commit_stall.map_or(Nanos(0), |stall| now.since(stall.since))
    }

    /// Returns for how long the local disk has been behind the log that ends at `last_index`. An
    /// advance of the index `durable` restarts that time, unless the disk `is_lagging` far behind.
    pub fn track_disk(
        &mut self,
        now: Nanos,
        durable: Index,
        last_index: Index,
        is_lagging: bool,
    ) -> Nanos {
        self.disk_stall = match self.disk_stall {
            _ if durable == last_index => None,
            Some(stall) if stall.index == durable || is_lagging => {
                Some(Stall { index: durable, since: stall.since })
            }
            _ => Some(Stall { index: durable, since: now }),
        };
        self.disk_stall.map_or(Nanos(0), |stall| now.since(stall.since))
    }
}
