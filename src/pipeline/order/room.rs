//! Whether the cluster has room for more data. The leader checks this before a command enters the log; `apply` never does, since
//! disks differ.

use std::sync::Arc;

use quorate_base::Nanos;

use super::Order;
use crate::parcel::{ApplyIn, RoomStatus};
use crate::volume::Volume;

/// Compares the size of the state with the disk space of this node and, on the leader, of a majority.
#[derive(Debug)]
pub struct Space {
    /// Disk space, as measured by the drive.
    pub volume: Arc<Volume>,
    /// The file system is full, although the data directory has not reached its bound.
    crowded: bool,
    /// The log has no spare segment.
    full: bool,
    /// Leader: if the log is still full at this time, another node should lead.
    transfer_at: Nanos,
    /// Bytes that a snapshot of the state would take.
    size: u64,
    /// Leader: the largest state that a majority has room for.
    quorum_capacity: u64,
    /// Leader: commands that add data are refused.
    refuses: bool,
}

impl Space {
    pub fn new() -> Space {
        Space {
            volume: Arc::default(),
            crowded: false,
            full: false,
            transfer_at: Nanos(0),
            size: 0,
            quorum_capacity: u64::MAX,
            refuses: false,
        }
    }

    pub fn volume(&self) -> Arc<Volume> {
        self.volume.clone()
    }

    pub fn set_alone(&mut self, is_alone: bool) {
        self.volume.is_alone.set(is_alone.into());
    }

    pub fn set_crowded(&mut self, crowded: bool) {
        self.crowded = crowded;
    }

    pub fn set_state_size(&mut self, bytes: u64) {
        self.size = bytes;
    }

    pub fn state_size(&self) -> u64 {
        self.size
    }

    pub fn is_log_full(&self) -> bool {
        self.full
    }

    pub fn set_log_full(&mut self, now: Nanos, full: bool) {
        if full {
            tracing::warn!("the log is full; writes wait until a snapshot is finished");
        } else {
            tracing::warn!("the log has free space again");
        }
        self.full = full;
        self.postpone_transfer(now);
    }

    /// Allows time for a snapshot to free the log before leadership is transferred.
    pub fn postpone_transfer(&mut self, now: Nanos) {
        self.transfer_at = now.plus(self.snapshot_pause());
    }

    pub fn is_transfer_due(&self, now: Nanos) -> bool {
        self.full && now >= self.transfer_at
    }

    /// Leader: whether no majority has room for new files.
    pub fn is_exhausted(&self) -> bool {
        self.quorum_capacity == 0
    }

    /// Bytes of state that this disk can hold. 0 means that a write found no room, and only another attempt can show whether
    /// there is some now. A measurement never gives 0, since it is repeated anyway.
    pub fn capacity(&self) -> u64 {
        if self.crowded { 0 } else { self.volume.state_max().max(1) }
    }

    /// How long to wait after a snapshot that found no room: several times as long as writing one takes.
    pub fn snapshot_pause(&self) -> Nanos {
        let pause = Nanos::for_bytes(8 * self.size, 256 << 20);
        pause.clamp(Nanos::from_millis(1_000), Nanos::from_millis(30_000))
    }

    /// Decides whether to refuse commands that add data. Returns true if the capacity has changed.
    fn update_quorum_capacity(&mut self, room: u64) -> bool {
        // Once writes are refused, there must be some margin before they are accepted again.
        let limit = if self.refuses { room - room / 32 } else { room };
        let refuses = room == 0 || self.size > limit;
        if refuses != self.refuses {
            self.refuses = refuses;
            let (size, room) = (self.size >> 20, room >> 20);
            if refuses {
                tracing::warn!(
                    "no majority of the nodes has disk space for more data (the state takes {size} MiB, they have room for \
                     {room}): requests that add data are refused; delete data, or give the nodes more space (--disk)"
                );
            } else {
                tracing::info!("there is disk space again: writes are accepted");
            }
        }
        std::mem::replace(&mut self.quorum_capacity, room) != room
    }
}

impl Order {
    /// Leader, every few milliseconds: compares the state with what a majority can hold.
    pub(super) fn check_capacity(&mut self, now: Nanos) {
        let room = self.replica.capacity_of_majority(now);
        // Files of other programs may fill a disk for a while: that is no reason to discard history.
        if self.space.update_quorum_capacity(room) && room > 1 {
            self.lanes.apply.0.post(ApplyIn::Room(room));
        }
    }

    /// Hands leadership over if this leader's log stays full, since the snapshot that would free it finds no room, or has not
    /// freed enough: such a leader accepts no writes. If no other disk has room, a new leader would be no better off, and each
    /// change of leader disconnects clients.
    pub(super) fn transfer_if_full(&mut self, now: Nanos) {
        self.space.postpone_transfer(now);
        if self.space.full
            && self.replica.is_leader()
            && let Some(heir) = self.replica.heir_with_room(self.space.size)
        {
            tracing::warn!(node = %self.replica.me(), "this disk is full: transferring leadership to node {heir}");
            let _ = self.replica.transfer(now, heir);
        }
    }

    pub(super) fn room_status(&self) -> RoomStatus {
        RoomStatus {
            bound: self.space.volume.bound.read(),
            taken: self.space.volume.taken.read(),
            state: self.space.size,
            state_max: self.replica.capacity(),
            refuses: self.space.refuses && self.replica.is_leader(),
            full: self.space.crowded,
        }
    }

    /// Whether commands that add data are refused.
    pub fn refuses(&self) -> bool {
        self.space.refuses
    }
}
