//! Decides whether the cluster has disk space for more data. The leader makes this check before a
//! command enters the log. The apply stage cannot make the check, because that stage must be
//! deterministic and disks differ between nodes.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_checkpoint::volume::VolumeStats;
use quorate_wal::message::WalIn;
use quorate_wal::{DiskSpace, flag};

use super::{Order, OrderLimits};
use crate::message::{ApplyIn, DiskStatus};

/// Compares the size of the state with the disk space of this node and, on the leader, of a
/// majority.
#[derive(Debug, Default)]
pub struct SpaceMonitor {
    /// Disk space, as measured by the runtime.
    pub volume: Arc<VolumeStats>,
    /// Whether the file system had no space for the last segment of the log.
    pub lacks_segment_space: bool,
    /// Whether the file system had no space for the last checkpoint.
    pub lacks_checkpoint_space: bool,
    /// Whether the log has run out of spare segments.
    pub is_log_full: bool,
    /// The leader transfers leadership if the log is still full at this time.
    leadership_transfer_at: Nanos,
    /// The estimated size of a snapshot of the state, in bytes.
    pub state_size: u64,
    /// The number of segment files that the log has given up to make room for the state.
    pub ceded_segments: u32,
    /// Leader only: the largest state that a majority of the nodes can store.
    quorum_capacity: u64,
    /// Leader only: whether commands that add data are rejected.
    pub rejects_writes: bool,
}

impl SpaceMonitor {
    pub fn new() -> SpaceMonitor {
        SpaceMonitor {
            volume: VolumeStats::unlimited(),
            quorum_capacity: u64::MAX,
            ..SpaceMonitor::default()
        }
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
    pub fn do_pages_crowd_log(&self) -> bool {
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

    pub fn is_transfer_due(&self, now: Nanos) -> bool {
        self.is_log_full && now >= self.leadership_transfer_at
    }

    /// Leader only: whether fewer than a majority of the nodes have space for new files.
    pub fn is_exhausted(&self) -> bool {
        self.quorum_capacity == 0
    }

    /// The bytes of state that this disk can hold. The result is 0 only if a write has run out of
    /// space, in which case only another write can show whether space is available again. It is 1
    /// if the memory is full.
    pub fn capacity(&self) -> u64 {
        match self.volume.is_memory_full.read() | self.volume.is_out_of_memory.read() {
            _ if self.is_disk_full() => 0,
            0 => self.volume.state_limit.read().max(2),
            _ => 1,
        }
    }

    /// How long to wait after a snapshot has run out of space. The delay is several times the
    /// estimated duration of a snapshot.
    pub fn snapshot_backoff(&self) -> Nanos {
        let backoff = Nanos::for_bytes(8 * self.state_size, 256 << 20);
        backoff.clamp(Nanos::from_millis(1_000), Nanos::from_millis(30_000))
    }

    /// Records `capacity`, the size in bytes of the largest state that a majority can store, and
    /// decides whether to reject commands that add data. Returns true if the capacity has changed.
    fn update_quorum_capacity(&mut self, capacity: u64) -> bool {
        // Use hysteresis, so that writes resume only once there is some margin.
        let limit = if self.rejects_writes { capacity - capacity / 32 } else { capacity };
        let rejects_writes = capacity == 0 || self.state_size > limit;
        if rejects_writes != self.rejects_writes {
            self.rejects_writes = rejects_writes;
            if rejects_writes && capacity == 1 {
                tracing::warn!(
                    "no majority of the nodes has memory for more data: requests that add data are \
                     rejected; compact the history, delete leases, services or keys, or raise \
                     --memory"
                );
            } else if rejects_writes {
                let state_size = self.state_size >> 20;
                let capacity = capacity >> 20;
                tracing::warn!(
                    "no majority of the nodes has disk space for more data (the state takes \
                     {state_size} MiB, they have space for {capacity}): requests that add data are \
                     rejected; delete data, or give the nodes more space (--disk)"
                );
            } else {
                tracing::info!("there is space again: writes are accepted");
            }
        }
        std::mem::replace(&mut self.quorum_capacity, capacity) != capacity
    }
}

impl Order {
    /// Adapts the size of the log to the space that the state leaves.
    pub(super) fn fit_log(&mut self) {
        let disk_limit @ 1.. = self.disk_space.volume.disk_limit.read() else { return };
        let params = DiskSpace::fit_log(
            disk_limit,
            &self.limits.log_params,
            self.disk_space.planned_state_size(),
        );
        let ceded_segments = self.limits.log_params.files_max() - params.files_max();
        if std::mem::replace(&mut self.disk_space.ceded_segments, ceded_segments) != ceded_segments
        {
            let OrderLimits { snapshot_bytes_max, retained_bytes, transfer_retained_bytes, .. } =
                OrderLimits::from_params(&params);
            self.limits = OrderLimits {
                snapshot_bytes_max,
                retained_bytes,
                transfer_retained_bytes,
                ..self.limits
            };
            self.send_to_wal(WalIn::LimitFiles(params.files_max()));
        }
    }

    /// Compares the size of the state with what a majority can store. The leader calls this every
    /// few milliseconds.
    pub(super) fn check_capacity(&mut self, now: Nanos) {
        let capacity = self.replica.quorum_capacity(now);
        // Do not report a capacity below 3, which means that the disks or the memory are full. That
        // may be temporary, and must not make the apply stage discard history.
        if self.disk_space.update_quorum_capacity(capacity) && capacity > 2 {
            self.send_to_apply(ApplyIn::QuorumCapacity(capacity));
        }
    }

    /// Whether a batch that asks all members for a snapshot can free space in the log. The log is
    /// recycled only up to a snapshot that a majority has, so this node's own snapshot of the last
    /// batch may not be enough.
    pub(super) fn can_snapshot_free_log(&self) -> bool {
        let last_index = self.replica.last_index();
        let last_header = self.replica.log().header(last_index);
        let were_members_asked =
            last_header.is_some_and(|header| header.flags & flag::SNAPSHOT != 0);

        self.snapshots.root(last_index).is_none()
            || self.replica.recyclable() < last_index && !were_members_asked
    }

    /// Transfers leadership if this leader cannot accept writes because its log or its memory stays
    /// full. That happens when a snapshot runs out of space or frees too little. Does nothing if no
    /// other node has space, because the change would only disconnect clients.
    pub(super) fn transfer_if_full(&mut self, now: Nanos) {
        self.disk_space.postpone_transfer(now);
        let is_out_of_memory = self.disk_space.volume.is_out_of_memory.read() > 0;
        if is_out_of_memory {
            tracing::error!(
                "the memory budget is used up, so this node applies no writes until a checkpoint \
                 succeeds; free disk space"
            );
        }
        if (self.disk_space.is_log_full || is_out_of_memory)
            && self.replica.is_leader()
            && let Some(transferee) =
                self.replica.transferee_with_capacity(self.disk_space.state_size)
        {
            tracing::warn!(node = %self.replica.node_id(), "this disk is full: transferring leadership to node {transferee}");
            let _ = self.replica.transfer_leadership(now, transferee);
        }
    }

    pub(super) fn disk_status(&self) -> DiskStatus {
        DiskStatus {
            limit_bytes: self.disk_space.volume.disk_limit.read(),
            used_bytes: self.disk_space.volume.used_bytes.read(),
            state_bytes: self.disk_space.state_size,
            state_bytes_max: self.replica.capacity(),
            rejects_writes: self.disk_space.rejects_writes && self.replica.is_leader(),
            is_full: self.disk_space.is_disk_full(),
        }
    }
}
