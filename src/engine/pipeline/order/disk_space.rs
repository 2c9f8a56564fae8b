//! Decides whether the cluster has disk space for more data. The leader makes this check before a
//! command enters the log. The apply stage cannot make the check, because that stage must be
//! deterministic and disks differ between nodes.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_checkpoint::volume::VolumeStats;
use quorate_observe::IoPacer;
use quorate_replica::{ChangeReason, Replica};
use quorate_wal::DiskSpace;
use quorate_wal::message::WalIn;

use super::channels::Channels;
use super::limits::OrderLimits;
use super::reclaim::{ReclaimPlan, Reclaimer};
use crate::message::{ApplyIn, DiskStatus};

/// The interval between two calls of `SpaceMonitor::check`.
const CHECK_INTERVAL: Nanos = Nanos(10_000_000);

/// Compares the size of the state with the disk space of this node and, on the leader, of a
/// majority.
#[derive(Debug, Default)]
pub struct SpaceMonitor {
    /// Disk space, as measured by the runtime.
    volume: Arc<VolumeStats>,
    /// Whether the file system had no space for the last segment of the log.
    lacks_segment_space: bool,
    /// Whether the file system had no space for the last checkpoint.
    lacks_checkpoint_space: bool,
    /// Whether the log has run out of spare segments.
    is_log_full: bool,
    /// The leader transfers leadership if the log is still full at this time.
    leadership_transfer_at: Nanos,
    /// The estimated size of a snapshot of the state, in bytes.
    state_size: u64,
    /// The number of segment files that the log has given up to make room for the state.
    ceded_segments: u32,
    /// Leader only: the largest state that a majority of the nodes can store.
    quorum_capacity: u64,
    /// Leader only: whether commands that add data are rejected.
    rejects_writes: bool,
    next_check_at: Nanos,
    reclaimer: Reclaimer,
}

impl SpaceMonitor {
    pub fn new() -> SpaceMonitor {
        SpaceMonitor {
            volume: VolumeStats::unlimited(),
            quorum_capacity: u64::MAX,
            ..SpaceMonitor::default()
        }
    }

    pub fn volume(&self) -> &Arc<VolumeStats> {
        &self.volume
    }

    pub fn io_pacer(&self) -> &IoPacer {
        &self.volume.pacer
    }

    pub fn state_size(&self) -> u64 {
        self.state_size
    }

    pub fn set_state_size(&mut self, bytes: u64) {
        self.state_size = bytes;
    }

    pub fn set_lacks_segment_space(&mut self, lacks_space: bool) {
        self.lacks_segment_space = lacks_space;
    }

    pub fn set_lacks_checkpoint_space(&mut self, lacks_space: bool) {
        self.lacks_checkpoint_space = lacks_space;
    }

    pub fn is_log_full(&self) -> bool {
        self.is_log_full
    }

    pub fn rejects_writes(&self) -> bool {
        self.rejects_writes
    }

    /// Whether the log or the page files have run out of space.
    pub fn lacks_space(&self) -> bool {
        self.is_log_full || self.volume.lacks_page_space.read() > 0
    }

    /// Whether the log should keep old batches only for members that need them.
    pub fn wants_short_log(&self) -> bool {
        self.reclaimer.is_active() || self.ceded_segments > 0
    }

    /// Whether the file system is full, although the data directory has not reached its limit.
    fn is_disk_full(&self) -> bool {
        self.lacks_segment_space || self.lacks_checkpoint_space
    }

    /// The size of the state for which the log leaves room. The page files stay large for a while
    /// after a deletion. `DiskSpace::fit_log` leaves four times this size, which is an eighth more
    /// than those files take.
    fn planned_state_size(&self) -> u64 {
        self.state_size.max(self.volume.page_bytes.read() / 32 * 9)
    }

    /// Whether the log is smaller than planned, because the page files are far larger than the
    /// state.
    fn do_pages_crowd_log(&self) -> bool {
        self.ceded_segments > 0 && self.planned_state_size() / 2 > self.state_size
    }

    pub fn set_log_full(&mut self, now: Nanos, is_log_full: bool) {
        if is_log_full && self.volume.checkpoints.lost_ranges.read() > 0 {
            tracing::error!(
                "the log is full, and lost data may prevent a checkpoint; see `quorate lost`"
            );
        } else if is_log_full {
            tracing::warn!("the log is full; writes wait until a checkpoint is finished");
        } else {
            tracing::warn!("the log has free space again");
        }

        self.is_log_full = is_log_full;
        self.postpone_transfer(now);
    }

    /// Allows time for a snapshot to free the log before leadership is transferred.
    pub fn postpone_transfer(&mut self, now: Nanos) {
        self.leadership_transfer_at = now.plus(self.snapshot_backoff());
    }

    /// Leader only: whether fewer than a majority of the nodes have space for new files.
    pub fn is_exhausted(&self) -> bool {
        self.quorum_capacity == 0
    }

    /// The bytes of state that this disk can hold. The result is 0 only if a write has run out of
    /// space, in which case only another write can show whether space is available again. It is 1
    /// if the memory is full.
    pub fn capacity(&self) -> u64 {
        if self.is_disk_full() {
            0
        } else if self.volume.is_memory_full.read() > 0 || self.volume.is_out_of_memory.read() > 0 {
            1
        } else {
            self.volume.state_limit.read().max(2)
        }
    }

    /// How long to wait after a snapshot has run out of space. The delay is several times the
    /// estimated duration of a snapshot.
    pub fn snapshot_backoff(&self) -> Nanos {
        let backoff = Nanos::for_bytes(8 * self.state_size, 256 << 20);
        backoff.clamp(Nanos::from_millis(1_000), Nanos::from_millis(30_000))
    }

    pub fn status(&self, replica: &Replica) -> DiskStatus {
        DiskStatus {
            limit_bytes: self.volume.disk_limit.read(),
            used_bytes: self.volume.used_bytes.read(),
            state_bytes: self.state_size,
            state_bytes_max: replica.capacity(),
            rejects_writes: self.rejects_writes && replica.is_leader(),
            is_full: self.is_disk_full(),
        }
    }

    // The periodic check.

    pub fn next_check_at(&self) -> Nanos {
        self.next_check_at
    }

    pub fn schedule_check(&mut self, time: Nanos) {
        self.next_check_at = time;
    }

    /// Resizes the log. The leader also decides whether to accept writes, and whether to stay the
    /// leader.
    pub fn check(
        &mut self,
        now: Nanos,
        is_snapshot_proposed: bool,
        limits: &mut OrderLimits,
        replica: &mut Replica,
        channels: &mut Channels,
    ) {
        self.schedule_check(now.plus(CHECK_INTERVAL));
        self.fit_log(limits, channels);
        if !replica.is_leader() {
            return;
        }

        self.set_quorum_capacity(replica.quorum_capacity(now), channels);
        if self.is_log_full && now >= self.leadership_transfer_at && !is_snapshot_proposed {
            self.transfer_if_full(now, replica);
        }
    }

    /// Adapts the size of the log to the space that the state leaves.
    fn fit_log(&mut self, limits: &mut OrderLimits, channels: &mut Channels) {
        let disk_limit @ 1.. = self.volume.disk_limit.read() else { return };
        let params = DiskSpace::fit_log(disk_limit, &limits.log_params, self.planned_state_size());
        let ceded_segments = limits.log_params.files_max() - params.files_max();
        if ceded_segments == self.ceded_segments {
            return;
        }

        self.ceded_segments = ceded_segments;
        limits.resize_log(&params);
        channels.send_to_wal(WalIn::LimitFiles(params.files_max()));
    }

    /// Records `capacity`, the size in bytes of the largest state that a majority can store, and
    /// decides whether to reject commands that add data.
    fn set_quorum_capacity(&mut self, capacity: u64, channels: &mut Channels) {
        // Use hysteresis, so that writes resume only once there is some margin.
        let limit = if self.rejects_writes { capacity - capacity / 32 } else { capacity };
        let rejects_writes = capacity == 0 || self.state_size > limit;
        if rejects_writes != self.rejects_writes {
            self.rejects_writes = rejects_writes;
            self.log_admission_change(capacity);
        }

        // Do not report a capacity below 3, which means that the disks or the memory are full. That
        // may be temporary, and must not make the apply stage discard history.
        if capacity != self.quorum_capacity && capacity > 2 {
            channels.send_to_apply(ApplyIn::QuorumCapacity(capacity));
        }
        self.quorum_capacity = capacity;
    }

    fn log_admission_change(&self, capacity: u64) {
        if !self.rejects_writes {
            tracing::info!("there is space again: writes are accepted");
        } else if capacity == 1 {
            tracing::warn!(
                "no majority of the nodes has memory for more data: requests that add data are \
                 rejected; compact the history, delete leases, services or keys, or raise --memory"
            );
        } else {
            let state_size = self.state_size >> 20;
            let capacity = capacity >> 20;
            tracing::warn!(
                "no majority of the nodes has disk space for more data (the state takes \
                 {state_size} MiB, they have space for {capacity}): requests that add data are \
                 rejected; delete data, or give the nodes more space (--disk)"
            );
        }
    }

    /// Transfers leadership if this leader cannot accept writes because its log or its memory stays
    /// full. That happens when a snapshot runs out of space or frees too little. Does nothing if no
    /// other node has space, because the change would only disconnect clients.
    pub fn transfer_if_full(&mut self, now: Nanos, replica: &mut Replica) {
        self.postpone_transfer(now);

        let is_out_of_memory = self.volume.is_out_of_memory.read() > 0;
        if is_out_of_memory {
            tracing::error!(
                "the memory budget is used up, so this node applies no writes until a checkpoint \
                 succeeds; free disk space"
            );
        }

        if (self.is_log_full || is_out_of_memory)
            && replica.is_leader()
            && let Some(transferee) = replica.transferee_with_capacity(self.state_size)
        {
            tracing::warn!(
                node = %replica.node_id(),
                "this disk is full: transferring leadership to node {transferee}"
            );
            let _ = replica.transfer_leadership(now, transferee, ChangeReason::FullDisk);
        }
    }

    // Returning unused space.

    pub fn request_reclaim(&mut self) {
        self.reclaimer.request();
    }

    pub fn is_reclaim_due(&self, now: Nanos) -> bool {
        self.reclaimer.is_check_due(now, &self.volume)
    }

    /// See `Reclaimer::plan`.
    pub fn plan_reclaim(
        &mut self,
        now: Nanos,
        limits: &OrderLimits,
        has_newest_checkpoint: bool,
    ) -> ReclaimPlan {
        let mut plan =
            self.reclaimer.plan(now, &self.volume, self.state_size, limits, has_newest_checkpoint);
        plan.shrinks_page_files |= self.do_pages_crowd_log();
        plan
    }
}
