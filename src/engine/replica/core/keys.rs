//! The configuration records the key of each member's data directory. A member proves its identity
//! with this key, which becomes invalid when the member is removed. The leader records keys as it
//! learns them.

use quorate_base::{Fingerprint, Incarnation, Member, MemberId, Membership, Role};

use super::Replica;

impl Replica {
    /// Records the directory key with which `node` has authenticated.
    pub fn set_key(&mut self, node: MemberId, key: Fingerprint) {
        if node == self.member_id() {
            self.incarnations.set_own_key(key);
        } else {
            self.incarnation_state(node).set_key(key);
        }
    }

    /// The member keys from all configurations in the log. Older configurations count, because
    /// their members may still vote.
    pub fn keys(&self) -> Vec<(MemberId, Fingerprint)> {
        let members = self.log.configs().iter().flat_map(|(_, config)| config.members());
        let member_key = |member: &Member| Some((member.member_id(), member.key?));
        let mut keys: Vec<_> = members.filter_map(member_key).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Whether the leader knows keys that the configuration lacks. Used only while no membership
    /// change is in progress.
    pub(super) fn has_unrecorded_keys(&self) -> bool {
        self.config().members().iter().any(|member| self.unrecorded_key(member, true).is_some())
    }

    /// Whether the configuration lacks the leader's own key. A joining node needs that key to
    /// verify the leader.
    pub(super) fn is_own_key_unrecorded(&self) -> bool {
        self.config()
            .member(self.options.node_id)
            .is_some_and(|member| self.unrecorded_key(member, false).is_some())
    }

    /// Returns `config` with all known but unrecorded keys added. `include_learners` also adds the
    /// keys of caught-up learners whose incarnation is not recorded yet.
    pub(super) fn with_keys(&self, config: Membership, include_learners: bool) -> Membership {
        let add_key = |member: &Member| {
            let (incarnation, key) = self.unrecorded_key(member, include_learners)?;
            Some(Member { incarnation, key: Some(key), ..member.clone() })
        };
        let updated_members: Vec<Member> = config.members().iter().filter_map(add_key).collect();
        updated_members.into_iter().fold(config, |config, member| config.with_member(member))
    }

    /// The incarnation and key of `member`, if they are known but not yet recorded. For a permanent
    /// learner, both are recorded only after it has caught up, because until then another disk may
    /// replace it.
    fn unrecorded_key(
        &self,
        member: &Member,
        include_learners: bool,
    ) -> Option<(Incarnation, Fingerprint)> {
        if member.key.is_some() {
            return None;
        }

        let has_incarnation = member.incarnation != Incarnation::UNKNOWN;
        let incarnation = match member.role {
            _ if has_incarnation => member.incarnation,
            Role::Learner if include_learners && self.is_caught_up(member.id) => {
                self.incarnation_of(member.id)?
            }
            _ => return None,
        };

        let node = MemberId { id: member.id, incarnation };
        if node == self.member_id() {
            return Some((incarnation, self.incarnations.own_key()?));
        }
        let is_authentic = |_: &Fingerprint| !self.verifies_keys() || self.has_member_key(node);
        let key = self.incarnations.key(node).filter(is_authentic);
        Some((incarnation, key?))
    }
}
