//! The largest state that the cluster can store. Each node reports its disk's capacity, and the
//! leader combines the reports.

use quorate_base::{Epoch, Index, Member, Nanos, NodeId};

use super::Replica;

impl Replica {
    /// Sets the size of the largest state that fits on the local disk. Zero means that the disk has
    /// no room for a new file.
    pub fn set_capacity(&mut self, bytes: u64) {
        self.disk.set_capacity(bytes);
    }

    pub fn capacity(&self) -> u64 {
        self.disk.capacity()
    }

    pub(super) fn set_peer_capacity(&mut self, from: NodeId, epoch: Epoch, bytes: u64) {
        if epoch == self.promised()
            && let Some(peer) = self.peers.find_mut(from)
        {
            peer.set_capacity(bytes);
        }
    }

    /// The size in bytes of the largest state that fits on a majority of the voters, as known to
    /// the leader. Unresponsive voters count as having no capacity.
    pub fn quorum_capacity(&self, now: Nanos) -> u64 {
        let timeout = self.options.timing.election_timeouts(2);
        let capacity_of = |member: &Member| match self.peers.find_member(member) {
            _ if member.id == self.options.node_id => self.disk.capacity(),
            Some(peer) if peer.is_active(now, timeout) => peer.capacity(),
            _ => 0,
        };
        self.config().quorum_index(|member| Index(capacity_of(member))).0
    }
}
