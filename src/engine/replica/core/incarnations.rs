//! Tracks the incarnations of other nodes, to decide whose responses count and to detect
//! rolled-back disks.
//!
//! Two checks prevent a replacement disk from voting in place of its predecessor. First, votes,
//! promises and acknowledgements count only if the relevant configuration contains the sender's
//! incarnation. Second, a node grants no vote unless a configuration in its own log contains its
//! incarnation. `admission` decides which messages are accepted at all.

use std::collections::BTreeMap;

use quorate_base::{BootCount, Epoch, Fingerprint, Index, Member, MemberId, NodeId};

use crate::Msg;
use crate::admission::AdvertisedConfig;
use crate::core::Replica;
use crate::peer::Peer;

/// The maximum number of tracked incarnations. Non-members are evicted first.
const INCARNATIONS_MAX: usize = 64;

/// The known progress of one incarnation. The progress never decreases, unless the disk was
/// restored from an old copy.
#[derive(Clone, Debug, Default)]
pub(super) struct IncarnationState {
    boot: BootCount,
    promised: Epoch,
    /// The highest committed index that the node has acknowledged.
    acked_commit: Index,
    /// Whether the node's last hello revealed a rolled-back disk. Its messages are then rejected.
    is_rejected: bool,
    /// The highest feature level that the node supports, according to its last hello.
    max_level: u16,
    /// The fingerprint of the node's directory key, once the node has authenticated with it.
    pub(super) key: Option<Fingerprint>,
    /// The configuration that the node last advertised.
    pub(super) advertised: Option<AdvertisedConfig>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Incarnations(BTreeMap<MemberId, IncarnationState>);

impl Incarnations {
    pub fn rejected(&self) -> Vec<MemberId> {
        self.0.iter().filter(|(_, state)| state.is_rejected).map(|(node, _)| *node).collect()
    }

    pub fn advertised(&self, node: MemberId) -> Option<&AdvertisedConfig> {
        self.0.get(&node)?.advertised.as_ref()
    }

    pub fn all_advertised(&self) -> impl Iterator<Item = (MemberId, &AdvertisedConfig)> {
        self.0.iter().filter_map(|(node, state)| Some((*node, state.advertised.as_ref()?)))
    }

    /// The newest feature level that the build of `node` supports, or 0 if `node` has not
    /// connected.
    pub fn max_level(&self, node: MemberId) -> u16 {
        self.0.get(&node).map_or(0, |state| state.max_level)
    }

    pub fn key(&self, node: MemberId) -> Option<Fingerprint> {
        self.0.get(&node)?.key
    }
}

/// The state that a node reports in its hello. Peers use it to detect a rolled-back disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerState {
    pub boot: BootCount,
    /// The durably promised epoch.
    pub promised: Epoch,
    pub last_index: Index,
    /// The highest feature level that the node's build supports.
    pub max_level: u16,
}

/// The error that a node's hello shows less progress than the node reported earlier.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "node {node} reports boot count {}, epoch {} and a log that ends at {}; earlier it had boot \
     count {}, epoch {} and the committed batch {}. Its data directory was restored from an old \
     copy: format a new one and replace the member",
    .reported.boot, .reported.promised, .reported.last_index, .earlier.boot, .earlier.promised, .earlier.last_index
)]
pub struct DiskRolledBack {
    node: MemberId,
    reported: PeerState,
    earlier: PeerState,
}

impl Replica {
    pub fn member_id(&self) -> MemberId {
        MemberId { id: self.options.node_id, incarnation: self.incarnation() }
    }

    /// The state that this node presents when it connects.
    pub fn peer_state(&self) -> PeerState {
        let promised = self.promise.durable_epoch();
        let max_level = self.options.max_level;
        PeerState { boot: self.boot(), promised, last_index: self.last_index(), max_level }
    }

    /// Returns the record of `node`, creating it if necessary.
    pub(super) fn incarnation_state(&mut self, node: MemberId) -> &mut IncarnationState {
        let states = &self.incarnations.0;
        if states.len() >= INCARNATIONS_MAX && !states.contains_key(&node) {
            // Evict non-members first, because there may be many. The records of members are needed
            // to detect rollbacks and to learn newer configurations.
            let outsider = states.keys().find(|&&other| !self.is_possible_member(other));
            let find_non_member = || states.keys().find(|&&other| !self.config().contains(other));
            match outsider.or_else(find_non_member).copied() {
                Some(outsider) => drop(self.incarnations.0.remove(&outsider)),
                None => drop(self.incarnations.0.pop_first()),
            }
        }
        self.incarnations.0.entry(node).or_default()
    }

    /// Handles the hello of a node that has authenticated with `key`. Returns an error if
    /// `peer_state` shows that the node's disk was rolled back. Its messages are then rejected.
    pub fn on_hello(
        &mut self,
        node: MemberId,
        peer_state: PeerState,
        key: Option<Fingerprint>,
    ) -> Result<(), DiskRolledBack> {
        let state = self.incarnation_state(node);
        if state.key != key {
            // The recorded values were reported under another key, so they may come from an
            // impostor. Forget them.
            *state = IncarnationState { key, ..IncarnationState::default() };
        }
        let PeerState { boot, promised, last_index, max_level } = peer_state;
        state.max_level = max_level;
        state.is_rejected =
            boot < state.boot || promised < state.promised || last_index < state.acked_commit;
        if state.is_rejected {
            let earlier = PeerState {
                boot: state.boot,
                promised: state.promised,
                last_index: state.acked_commit,
                max_level,
            };
            return Err(DiskRolledBack { node, reported: peer_state, earlier });
        }
        state.boot = boot;
        state.promised = promised;
        Ok(())
    }

    /// Whether every member is connected and supports this feature level. Meaningful only on the
    /// leader.
    pub fn all_support_level(&self, level: u16) -> bool {
        let supports_level = |member: &Member| match member.id == self.options.node_id {
            true => self.options.max_level >= level,
            false => self.peer_of(member).is_some_and(|peer| {
                let node =
                    peer.incarnation.map(|incarnation| MemberId { id: member.id, incarnation });
                let state = node.and_then(|node| self.incarnations.0.get(&node));
                peer.is_connected && state.is_some_and(|state| state.max_level >= level)
            }),
        };
        self.config().members().iter().all(supports_level)
    }

    /// The highest committed index that this incarnation has acknowledged.
    pub fn acked_commit(&self, node: MemberId) -> Index {
        self.incarnations.0.get(&node).map_or(Index(0), |state| state.acked_commit)
    }

    /// The highest boot count that this incarnation has presented.
    pub fn known_boot(&self, node: MemberId) -> BootCount {
        self.incarnations.0.get(&node).map_or(BootCount(0), |state| state.boot)
    }

    /// Whether all messages from `node` are rejected because of a rollback.
    pub fn rejects_messages_from(&self, node: MemberId) -> bool {
        self.incarnations.0.get(&node).is_some_and(|state| state.is_rejected)
    }

    /// Records the sender of a message and returns whether its responses count. Replication
    /// progress belongs to one incarnation, so it is reset when the peer's incarnation changes.
    pub(super) fn register_sender(&mut self, node: MemberId, msg: &Msg) -> bool {
        let is_member = self.active_configs().any(|config| config.contains(node));
        if is_member
            && let Some(peer) = self.peer_mut(node.id)
            && peer.incarnation != Some(node.incarnation)
        {
            let next_index = peer.next_index;
            let now = peer.last_contact;
            peer.reset(next_index, now);
            peer.incarnation = Some(node.incarnation);
        }
        if let Msg::VoteResponse { epoch, .. }
        | Msg::AppendResponse { epoch, .. }
        | Msg::AppendRejected { epoch, .. }
        | Msg::HeartbeatResponse { epoch, .. } = *msg
        {
            let state = self.incarnation_state(node);
            // The message is only sent once the promise is durable.
            state.promised = state.promised.max(epoch);
        }
        is_member
    }

    /// Records the highest committed index that `node` has acknowledged as durable.
    pub(super) fn record_ack(&mut self, node: MemberId, durable: Index) {
        let committed_index = durable.min(self.commit);
        let state = self.incarnation_state(node);
        state.acked_commit = state.acked_commit.max(committed_index);
    }

    /// The current incarnation of the node `id`. For a peer, this is the incarnation in its last
    /// message.
    pub(super) fn incarnation_of(&self, id: NodeId) -> Option<quorate_base::Incarnation> {
        if id == self.options.node_id {
            return Some(self.incarnation());
        }
        self.peer(id)?.incarnation
    }

    /// The highest index known to be durable on `member` in this epoch. Zero if the node now runs
    /// as a different incarnation.
    pub(super) fn match_index(&self, member: &Member) -> Index {
        if member.id == self.options.node_id {
            return if member.has_incarnation(self.incarnation()) {
                self.durable()
            } else {
                Index(0)
            };
        }
        self.peer_of(member).map_or(Index(0), |peer| peer.match_index)
    }

    /// The peer for `member`, if its incarnation matches.
    pub(super) fn peer_of(&self, member: &Member) -> Option<&Peer> {
        self.peer(member.id).filter(|peer| {
            peer.incarnation.is_some_and(|incarnation| member.has_incarnation(incarnation))
        })
    }

    /// Whether this node may vote. A node may vote while any configuration in effect contains its
    /// incarnation. The newest configuration alone cannot revoke that right, because that
    /// configuration may never be committed.
    pub(super) fn can_vote(&self) -> bool {
        self.is_active_member(self.member_id())
    }

    /// Whether this incarnation may campaign: it is a voter in the newest configuration, and does
    /// not lead already.
    pub(super) fn can_campaign(&self) -> bool {
        self.config().is_voter(self.member_id()) && !self.is_leader()
    }
}
