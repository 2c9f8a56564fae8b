//! The largest state that the cluster can store. Each node reports its disk's capacity, and the
//! leader combines the reports.

use quorate_base::{Epoch, Index, Member, Nanos, NodeId};

use crate::core::Replica;

impl Replica {
    /// Sets the size of the largest state that fits on the local disk. Zero means that the disk has
    /// no room for a new file.
    pub fn set_capacity(&mut self, bytes: u64) {
        self.space.set_capacity(bytes);
    }

    pub fn capacity(&self) -> u64 {
        self.space.capacity()
    }

    pub(super) fn set_peer_capacity(&mut self, from: NodeId, epoch: Epoch, bytes: u64) {
        if epoch == self.promised()
            && let Some(peer) = self.peer_mut(from)
        {
            peer.capacity_bytes = bytes;
        }
    }

    /// The size in bytes of the largest state that fits on a majority of the voters, as known to
    /// the leader. Unresponsive voters count as having no capacity.
    pub fn quorum_capacity(&self, now: Nanos) -> u64 {
        let timeout = Nanos(2 * self.options.timing.election_timeout.0);
        let capacity_of = |member: &Member| {
            Index(match self.peer_of(member) {
                _ if member.id == self.options.node_id => self.space.capacity(),
                Some(peer) if now.since(peer.last_contact) < timeout => peer.capacity_bytes,
                _ => 0,
            })
        };
        self.config().quorum_index(capacity_of).0
    }
}
