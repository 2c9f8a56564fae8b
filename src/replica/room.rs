//! The largest state that the disks can hold: each node reports its own disk's room, and the leader combines the
//! reports.

use quorate_base::{Epoch, Index, Member, Nanos, NodeId};

use crate::core::Replica;

impl Replica {
    /// Sets how many bytes of state this node's disk has room for; 0 if it has no room for new files.
    pub fn set_capacity(&mut self, bytes: u64) {
        self.space.set_capacity(bytes);
    }

    pub fn capacity(&self) -> u64 {
        self.space.capacity()
    }

    pub(super) fn note_capacity(&mut self, from: NodeId, epoch: Epoch, bytes: u64) {
        if epoch == self.promised()
            && let Some(peer) = self.peer_mut(from)
        {
            peer.capacity = bytes;
        }
    }

    /// On the leader: the size of state for which a majority of the voters has room. Smaller disks of a minority do not
    /// limit it. Voters that do not answer count as having none.
    pub fn capacity_of_majority(&self, now: Nanos) -> u64 {
        let patience = Nanos(2 * self.options.timing.patience.0);
        let room = |member: &Member| {
            Index(match self.peer_of(member) {
                _ if member.id == self.options.me => self.space.capacity(),
                Some(peer) if now.since(peer.last_contact) < patience => peer.capacity,
                _ => 0,
            })
        };
        self.config().quorum_index(room).0
    }
}
