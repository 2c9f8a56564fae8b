//! The incarnations of other nodes: whether their answers count, and whether a disk was rolled back.
//!
//! Two checks keep a replaced disk from voting in place of its predecessor. A node that *counts* answers (votes, promises,
//! acknowledgements, answers to probes) counts only incarnations that the configuration in question names. A node that is *asked*
//! for its vote gives none unless its own log's configuration names it. Which messages are accepted at all is decided in
//! `admission`.

use std::collections::BTreeMap;

use quorate_base::{BootCount, Epoch, Fingerprint, Index, Member, MemberId, NodeId};

use crate::Msg;
use crate::admission::Shown;
use crate::core::{Replica, State};

/// The maximum number of incarnations remembered; beyond that, those that are not members are forgotten first.
const INCARNATIONS_MAX: usize = 64;

/// The known progress of one incarnation. It never decreases, unless the disk was restored from an old copy.
#[derive(Clone, Debug, Default)]
pub(super) struct Known {
    boot: BootCount,
    promised: Epoch,
    /// Committed batches that it has acknowledged.
    held: Index,
    /// It has presented less than that, so its messages are refused.
    refused: bool,
    /// The newest feature level that its build knows, according to its last hello.
    newest: u16,
    /// The fingerprint of its directory key, once it has proved that it has the key.
    pub(super) key: Option<Fingerprint>,
    /// The last configuration that it has shown.
    shown: Option<Shown>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Incarnations(BTreeMap<MemberId, Known>);

impl Incarnations {
    pub fn refused(&self) -> Vec<MemberId> {
        self.0.iter().filter(|(_, known)| known.refused).map(|(node, _)| *node).collect()
    }

    pub fn shown(&self, node: MemberId) -> Option<&Shown> {
        self.0.get(&node)?.shown.as_ref()
    }

    pub fn all_shown(&self) -> impl Iterator<Item = (MemberId, &Shown)> {
        self.0.iter().filter_map(|(node, known)| Some((*node, known.shown.as_ref()?)))
    }

    /// The newest feature level that its build knows, or 0 if it has not connected.
    pub fn newest(&self, node: MemberId) -> u16 {
        self.0.get(&node).map_or(0, |known| known.newest)
    }

    pub fn key(&self, node: MemberId) -> Option<Fingerprint> {
        self.0.get(&node)?.key
    }
}

/// The state that a node presents when it connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    pub boot: BootCount,
    /// The epoch promised on its disk.
    pub promised: Epoch,
    /// The last index of its log.
    pub last: Index,
    /// The newest feature level that its build knows.
    pub newest: u16,
}

impl Replica {
    /// This node's id and incarnation.
    pub fn member_id(&self) -> MemberId {
        MemberId { id: self.options.me, incarnation: self.incarnation() }
    }

    /// The state that this node presents when it connects.
    pub fn standing(&self) -> Standing {
        let newest = self.options.newest;
        Standing { boot: self.boot(), promised: self.promise.durable_epoch(), last: self.log.last(), newest }
    }

    /// Records the configuration that it has shown.
    pub(super) fn note_shown(&mut self, node: MemberId, shown: Shown) {
        self.known(node).shown = Some(shown);
    }

    pub(super) fn known(&mut self, node: MemberId) -> &mut Known {
        let all = &self.incarnations.0;
        if all.len() >= INCARNATIONS_MAX && !all.contains_key(&node) {
            // Forget non-members first, because there may be many and they do not count. Members' records are needed to detect a
            // rollback, and their configurations are needed if this node's own is outdated.
            let stranger = all.keys().find(|&&other| !self.may_know(other));
            let other = || all.keys().find(|&&other| !self.config().names(other));
            match stranger.or_else(other).copied() {
                Some(stranger) => drop(self.incarnations.0.remove(&stranger)),
                None => drop(self.incarnations.0.pop_first()),
            }
        }
        self.incarnations.0.entry(node).or_default()
    }

    /// A node has connected, and has proved this key. Returns an error if its messages are refused.
    pub fn on_hello(
        &mut self,
        node: MemberId,
        standing: Standing,
        key: Option<Fingerprint>,
    ) -> Result<(), String> {
        let known = self.known(node);
        if known.key != key {
            *known = Known { key, ..Known::default() }; // An impostor's values must not count against the member.
        }
        let Standing { boot, promised, last, newest } = standing;
        known.newest = newest;
        known.refused = boot < known.boot || promised < known.promised || last < known.held;
        if known.refused {
            return Err(format!(
                "node {node} presents boot {boot}, promise {promised} and a log that ends at {last}; earlier it had boot \
                 {}, promise {} and the committed batch {}. Its data directory was restored from an old copy: format a new \
                 one and replace the member",
                known.boot, known.promised, known.held
            ));
        }
        (known.boot, known.promised) = (boot, promised);
        Ok(())
    }

    /// On the leader: whether every member is connected, and its build knows this feature level.
    pub fn all_know(&self, level: u16) -> bool {
        let knows = |member: &Member| match member.id == self.options.me {
            true => self.options.newest >= level,
            false => self.peer_of(member).is_some_and(|peer| {
                let node = peer.incarnation.map(|incarnation| MemberId { id: member.id, incarnation });
                let known = node.and_then(|node| self.incarnations.0.get(&node));
                peer.link && known.is_some_and(|known| known.newest >= level)
            }),
        };
        self.config().members().iter().all(knows)
    }

    /// How much of the committed log this incarnation is known to hold.
    pub fn known_to_hold(&self, node: MemberId) -> Index {
        self.incarnations.0.get(&node).map_or(Index(0), |known| known.held)
    }

    /// Whether all its messages are refused.
    pub(super) fn is_refused(&self, node: MemberId) -> bool {
        self.incarnations.0.get(&node).is_some_and(|known| known.refused)
    }

    /// Whether answers of this incarnation count. The progress of a peer belongs to one incarnation: it starts over when another
    /// one answers.
    pub(super) fn register_sender(&mut self, node: MemberId, msg: &Msg) -> bool {
        let since = self.log.config_of(self.commit).0;
        let mut in_force = self.log.configs().iter().rev().take_while(|(at, _)| *at >= since);
        let named = in_force.any(|(_, config)| config.names(node));
        if named
            && let Some(peer) = self.peer_mut(node.id)
            && peer.incarnation != Some(node.incarnation)
        {
            let (next, now) = (peer.next, peer.last_contact);
            peer.begin(next, now);
            peer.incarnation = Some(node.incarnation);
        }
        if let Msg::Voted { epoch, .. }
        | Msg::Appended { epoch, .. }
        | Msg::Mismatch { epoch, .. }
        | Msg::Alive { epoch, .. } = *msg
        {
            let known = self.known(node);
            known.promised = known.promised.max(epoch); // The message is only sent once the promise is durable.
        }
        named
    }

    /// Records an acknowledgement, as far as it covers committed batches.
    pub(super) fn remember_held(&mut self, node: MemberId, durable: Index) {
        let decided = durable.min(self.commit);
        let known = self.known(node);
        known.held = known.held.max(decided);
    }

    /// The current incarnation of a node: this node's own, or the one in another node's last message.
    pub(super) fn incarnation_of(&self, id: NodeId) -> Option<quorate_base::Incarnation> {
        if id == self.options.me {
            return Some(self.incarnation());
        }
        self.peer(id)?.incarnation
    }

    /// How far the member's log is known to be durable in this epoch, if its current incarnation is the one that is meant.
    pub(super) fn matched(&self, member: &Member) -> Index {
        if member.id == self.options.me {
            return if member.is(self.incarnation()) { self.durable() } else { Index(0) };
        }
        self.peer_of(member).map_or(Index(0), |peer| peer.matched)
    }

    /// The peer of a member, if its current incarnation is the one that is meant.
    pub(super) fn peer_of(&self, member: &Member) -> Option<&super::peer::Peer> {
        self.peer(member.id).filter(|peer| peer.incarnation.is_some_and(|incarnation| member.is(incarnation)))
    }

    /// Whether this incarnation may vote: a configuration in force in its log names it. The newest one alone does not decide,
    /// since it may never be committed.
    pub(super) fn may_vote(&self) -> bool {
        self.is_in_force(self.member_id())
    }

    /// Whether this incarnation may campaign, and count its own vote.
    pub(super) fn may_campaign(&self) -> bool {
        self.config().is_voter(self.member_id()) && !matches!(self.state, State::Leader(_))
    }
}
