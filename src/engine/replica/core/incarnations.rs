//! Tracks the incarnations of other nodes, to decide whose responses count and to detect
//! rolled-back disks.
//!
//! Two checks prevent a replacement disk from voting in place of its predecessor. First, votes,
//! promises and acknowledgements count only if the relevant configuration contains the sender's
//! incarnation. Second, a node grants no vote unless a configuration in its own log contains its
//! incarnation. `admission` decides which messages are accepted at all.

use quorate_base::{BootCount, Fingerprint, Incarnation, Index, Member, MemberId, NodeId, Role};

use super::Replica;
use crate::hello::PeerState;
use crate::msg::Msg;
use crate::parts::{DiskRolledBack, IncarnationState};

impl Replica {
    pub fn member_id(&self) -> MemberId {
        MemberId { id: self.options.node_id, incarnation: self.incarnation() }
    }

    /// The state that this node presents when it connects.
    pub fn peer_state(&self) -> PeerState {
        let promised = self.election.promise().durable_epoch();
        let max_level = self.options.max_level;
        PeerState { boot: self.boot(), promised, last_index: self.last_index(), max_level }
    }

    /// Returns the record of `node`, creating it if necessary.
    pub(super) fn incarnation_state(&mut self, node: MemberId) -> &mut IncarnationState {
        if !self.incarnations.has_room_for(node) {
            self.evict_incarnation();
        }
        self.incarnations.get_or_insert(node)
    }

    /// Evicts non-members first, because there may be many. The records of members are needed to
    /// detect rollbacks and to learn newer configurations.
    fn evict_incarnation(&mut self) {
        let nodes = || self.incarnations.nodes();
        let victim = nodes()
            .find(|&node| !self.is_possible_member(node))
            .or_else(|| nodes().find(|&node| !self.config().contains(node)))
            .or_else(|| nodes().next());

        if let Some(node) = victim {
            self.incarnations.evict(node);
        }
    }

    /// Handles the hello of a node that has authenticated with `key`. Returns an error if
    /// `peer_state` shows that the node's disk was rolled back. Its messages are then rejected.
    pub fn on_hello(
        &mut self,
        node: MemberId,
        peer_state: PeerState,
        key: Option<Fingerprint>,
    ) -> Result<(), DiskRolledBack> {
        self.incarnation_state(node).on_hello(node, peer_state, key)
    }

    /// Whether every member is connected and supports this feature level. Meaningful only on the
    /// leader.
    pub fn all_support_level(&self, level: u16) -> bool {
        let max_level = |member: &Member| {
            if member.id == self.options.node_id {
                return Some(self.options.max_level);
            }
            let peer = self.peers.find_member(member).filter(|peer| peer.is_connected())?;
            self.incarnations.max_level(peer.member_id()?)
        };
        self.config().members().iter().all(|member| max_level(member) >= Some(level))
    }

    /// The highest committed index that this incarnation has acknowledged.
    pub fn acked_commit(&self, node: MemberId) -> Index {
        self.incarnations.acked_commit(node)
    }

    /// The highest boot count that this incarnation has presented.
    pub fn known_boot(&self, node: MemberId) -> BootCount {
        self.incarnations.boot(node)
    }

    /// Whether all messages from `node` are rejected because of a rollback.
    pub fn rejects_messages_from(&self, node: MemberId) -> bool {
        self.incarnations.is_rejected(node)
    }

    /// Records the sender of a message and returns whether its responses count. Replication
    /// progress belongs to one incarnation, so it is reset when the peer's incarnation changes.
    pub(super) fn register_sender(&mut self, node: MemberId, msg: &Msg) -> bool {
        let is_member = self.log.active_configs().any(|config| config.contains(node));
        if is_member && let Some(peer) = self.peers.find_mut(node.id) {
            peer.set_incarnation(node.incarnation);
        }

        if let Msg::VoteResponse { epoch, .. }
        | Msg::AppendResponse { epoch, .. }
        | Msg::AppendRejected { epoch, .. }
        | Msg::HeartbeatResponse { epoch, .. } = *msg
        {
            // The message is only sent once the promise is durable.
            self.incarnation_state(node).on_promise(epoch);
        }
        is_member
    }

    /// Records the highest committed index that `node` has acknowledged as durable.
    pub(super) fn record_ack(&mut self, node: MemberId, durable: Index) {
        let committed_index = durable.min(self.commit());
        self.incarnation_state(node).on_ack(committed_index);
    }

    /// The current incarnation of the node `id`. For a peer, this is the incarnation in its last
    /// message.
    pub(super) fn incarnation_of(&self, id: NodeId) -> Option<Incarnation> {
        if id == self.options.node_id {
            return Some(self.incarnation());
        }
        Some(self.peers.find(id)?.member_id()?.incarnation)
    }

    /// Whether this node may vote. A node may vote while any configuration in effect contains its
    /// incarnation. The newest configuration alone cannot revoke that right, because that
    /// configuration may never be committed.
    pub(super) fn can_vote(&self) -> bool {
        self.is_active_member(self.member_id())
    }

    /// Whether this incarnation may campaign: it is a voter in the newest configuration or its
    /// removal is pending, and it does not lead already.
    pub(super) fn can_campaign(&self) -> bool {
        // A voter that has logged its removal rejects candidates with shorter logs. It may
        // therefore be the only node that can win (Raft thesis, section 4.2.2).
        let is_needed = self.is_removal_pending() && self.can_lead();
        (self.config().is_voter(self.member_id()) || is_needed) && !self.is_leader()
    }

    /// Whether this node was a voter before the newest configuration, and does not know that this
    /// configuration is committed.
    fn is_removal_pending(&self) -> bool {
        self.previous_role(self.member_id()) == Some(Role::Voter) && !self.admission.is_removed()
    }
}
