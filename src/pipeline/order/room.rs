//! Whether the cluster has room for more data. The leader checks this before a command enters the log; `apply` never does, since
//! disks differ.

use quorate_base::Nanos;

use super::Order;
use crate::parcel::{ApplyIn, RoomStatus};

impl Order {
    /// Bytes of state that this disk can hold. 0 means that a write found no room, and only another attempt can show whether
    /// there is some now. A measurement never gives 0, since it is repeated anyway.
    pub(super) fn capacity(&self) -> u64 {
        if self.crowded { 0 } else { self.volume.state.read().max(1) }
    }

    /// How long to wait after a snapshot that found no room: several times as long as writing one takes.
    pub(super) fn snapshot_pause(&self) -> Nanos {
        let pause = Nanos::for_bytes(8 * self.size, 256 << 20);
        pause.clamp(Nanos::from_millis(1_000), Nanos::from_millis(30_000))
    }

    /// Leader, every few milliseconds: compares the state with what a majority can hold.
    pub(super) fn weigh(&mut self, now: Nanos) {
        let room = self.replica.capacity_of_majority(now);
        if room != self.room {
            self.room = room;
            // Files of other programs may fill a disk for a while: that is no reason to discard history.
            if room > 1 {
                self.lanes.apply.0.post(ApplyIn::Room(room));
            }
        }
        // Once writes are refused, there must be some margin before they are accepted again.
        let limit = if self.refuses { room - room / 32 } else { room };
        let refuses = room == 0 || self.size > limit;
        if refuses != self.refuses {
            self.refuses = refuses;
            let (size, room) = (self.size >> 20, room >> 20);
            if refuses {
                tracing::warn!(
                    "no majority of the nodes has disk space for more data (the state takes {size} MiB, they have room for \
                     {room}): what adds some is refused, all else goes on; delete data, or give the nodes more space \
                     (--disk)"
                );
            } else {
                tracing::info!("there is disk space again: writes are taken");
            }
        }
    }

    /// Hands leadership over if this leader's log stays full, since the snapshot that would free it finds no room, or has not
    /// freed enough: such a leader accepts no writes. If no other disk has room, a new leader would be no better off, and each
    /// change of leader disconnects clients.
    pub(super) fn make_way(&mut self, now: Nanos) {
        self.way_at = now.plus(self.snapshot_pause());
        if self.full
            && self.replica.is_leader()
            && let Some(heir) = self.replica.heir_with_room(self.size)
        {
            tracing::warn!(node = %self.replica.me(), "this disk is full: leadership goes to node {heir}");
            let _ = self.replica.transfer(now, heir);
        }
    }

    pub(super) fn room_status(&self) -> RoomStatus {
        RoomStatus {
            bound: self.volume.bound.read(),
            taken: self.volume.taken.read(),
            state: self.size,
            state_max: self.replica.capacity(),
            refuses: self.refuses && self.replica.is_leader(),
            full: self.crowded,
        }
    }

    /// Whether commands that add data are refused.
    pub fn refuses(&self) -> bool {
        self.refuses
    }
}
