//! The configuration records the key of each member's data directory. So a member can prove its identity with its key, and
//! a removed member no longer can. The leader records keys as it learns them.

use quorate_base::{Fingerprint, Incarnation, Member, MemberId, Membership, Role};

use crate::core::Replica;

/// The feature level from which on keys are recorded: release 0.2.0 ignores them, and would drop them from the
/// configuration.
const LEVEL: u16 = 2;

impl Replica {
    /// This node has proved that its data directory has this key.
    pub fn note_key(&mut self, node: MemberId, key: Fingerprint) {
        if node == self.member_id() {
            self.key = Some(key);
        } else {
            self.known(node).key = Some(key);
        }
    }

    /// The recorded keys of the members: those in the newest configuration, and in older ones in this log, whose members
    /// may still vote.
    pub fn keys(&self) -> Vec<(MemberId, Fingerprint)> {
        let members = self.log.configs().iter().flat_map(|(_, config)| config.members());
        let key = |member: &Member| {
            Some((MemberId { id: member.id, incarnation: member.incarnation }, member.key?))
        };
        let mut keys: Vec<_> = members.filter_map(key).collect();
        keys.sort();
        keys.dedup();
        keys
    }

    /// On the leader, with no plan in progress: whether there are keys to record.
    pub(super) fn lacks_keys(&self) -> bool {
        self.config().members().iter().any(|member| self.unrecorded(member, true).is_some())
    }

    /// On the leader: whether its own key is still to be recorded. Until then a joining node cannot verify it.
    pub(super) fn lacks_own_key(&self) -> bool {
        self.config().member(self.options.me).is_some_and(|me| self.unrecorded(me, false).is_some())
    }

    /// The configuration with the keys that this node knows and that are not recorded yet.
    pub(super) fn with_keys(&self, config: Membership, names_learners: bool) -> Membership {
        let complete = |member: &Member| {
            let (incarnation, key) = self.unrecorded(member, names_learners)?;
            Some(Member { incarnation, key: Some(key), ..member.clone() })
        };
        let completed: Vec<Member> = config.members().iter().filter_map(complete).collect();
        completed.into_iter().fold(config, |config, member| config.with(member))
    }

    /// The incarnation and key of a member, if they are known and not recorded. For a learner that stays one, both are
    /// recorded together, once it has caught up: until then another disk may take its place.
    fn unrecorded(&self, member: &Member, names_learners: bool) -> Option<(Incarnation, Fingerprint)> {
        if self.level < LEVEL || member.key.is_some() {
            return None;
        }
        let is_named = member.incarnation != Incarnation::OPEN;
        let incarnation = match member.role {
            _ if is_named => member.incarnation,
            Role::Learner if names_learners && self.is_caught_up(member.id) => {
                self.incarnation_of(member.id)?
            }
            _ => return None,
        };
        let node = MemberId { id: member.id, incarnation };
        let key = match node == self.member_id() {
            true => self.key,
            false => {
                self.incarnations.key(node).filter(|_| !self.verifies_keys() || self.has_member_key(node))
            }
        };
        Some((incarnation, key?))
    }
}
