//! Admission decides which messages a replica accepts. It runs before every handler, because
//! handlers can raise the epoch or send data to the sender.
//!
//! A replica accepts messages from the members that its log lists. But a node that missed
//! membership changes, or has just joined, does not know the members that it must elect and follow.
//! Candidates, and leaders that start replicating, therefore *advertise* their newest
//! configuration. Any node can forge an advertisement, so the module `claims` verifies it. A
//! removed member that campaigns is sent the newer configuration.

use quorate_base::{Member, MemberId, Membership, Nanos, NodeId, Role};

use super::Replica;
use crate::effect::Effect;
use crate::msg::Msg;
use crate::parts::{AdvertisedConfig, ConfigPosition};

/// The largest plausible amount by which a message's epoch exceeds this node's. Each election
/// raises the epoch by only one.
const EPOCH_JUMP_MAX: u64 = 1 << 32;

/// Whether a member with this role may send `msg`. Only a voter may campaign.
pub(super) fn may_send(role: Role, msg: &Msg) -> bool {
    role == Role::Voter || !msg.is_vote_request()
}

impl Replica {
    /// Decides whether to accept `msg` from `sender`.
    pub(super) fn admit(&mut self, now: Nanos, sender: MemberId, msg: &Msg) -> bool {
        if self.rejects_messages_from(sender) {
            return false;
        }

        let promised = self.promised();
        let epoch_max = promised.0.saturating_add(EPOCH_JUMP_MAX);
        if let Some(epoch) = msg.epoch().filter(|epoch| epoch.0 > epoch_max) {
            return self.reject(now, sender, || {
                format!(
                    "its epoch {epoch} is implausibly far ahead of this node's epoch {promised}"
                )
            });
        }

        // Accept a copy of a lost batch even from a removed member, which may hold the only intact
        // copy. A batch's hash can be forged, so a node that verifies keys accepts the copy only
        // from a trusted peer.
        if self.is_repair(msg) && (!self.verifies_keys() || self.is_trusted_peer(now, sender)) {
            return true;
        }
        if let Err(reason) = self.check_key(now, sender, msg) {
            return self.reject_unconfirmed(now, sender, reason);
        }

        let is_allowed = |role: Option<Role>| role.is_some_and(|role| may_send(role, msg));
        if matches!(msg, Msg::Membership { .. })
            || is_allowed(self.config().role(sender))
            || is_allowed(self.previous_role(sender))
        {
            return true;
        }

        // Messages on behalf of clients are accepted only from members that the local log lists.
        if !msg.is_for_clients() && self.admit_new_member(now, sender, msg) {
            return true;
        }
        self.reject_outsider(now, sender, msg)
    }

    /// Whether `msg` carries a batch that this node has lost.
    fn is_repair(&self, msg: &Msg) -> bool {
        matches!(msg, Msg::BatchResponse { batch } if self.log.can_repair_with(batch))
    }

    /// Rejects a message that no known configuration allows, with the advice that fits its sender.
    /// Always returns false.
    fn reject_outsider(&mut self, now: Nanos, sender: MemberId, msg: &Msg) -> bool {
        if self.claimed_role(sender).is_some_and(|role| may_send(role, msg)) {
            let reason = "it claims to be a new member, and no known member has confirmed that. If \
                you have added it, restart this node with its peer address in `trusted-peers`. \
                Otherwise replace the peer secret or revoke its certificate";
            return self.reject_unconfirmed(now, sender, reason);
        }
        if self.is_repair(msg) {
            let reason = "it offers a batch that this node has lost, but is not a member. If no \
                member has a copy and you trust it, restart this node with its peer address in \
                `trusted-peers`";
            return self.reject_unconfirmed(now, sender, reason);
        }

        if msg.is_vote_request() || matches!(msg, Msg::MembershipRequest) {
            self.send_membership(sender.id);
        }

        let index = self.log.config_index();
        let required_role = if msg.is_vote_request() { "a voter" } else { "a member" };
        self.reject(now, sender, || {
            format!(
                "it is not {required_role} in the configuration at {index}; if it was removed \
                or its disk replaced, stop it"
            )
        })
    }

    /// Whether `sender` is in any configuration of the local log, or in a newer configuration that
    /// `sender` or a member has advertised.
    pub fn is_possible_member(&self, sender: MemberId) -> bool {
        self.claimed_role(sender).is_some()
            || self.confirmed_roles(sender).next().is_some()
            || self.log.any_config(|config| config.contains(sender))
    }

    /// The nodes to connect to. These are the peers and the members of a newer advertised
    /// configuration.
    pub fn connect_targets(&self) -> Vec<&Member> {
        let mut targets = self.other_members();
        if self.admission.advertised_position() <= self.config_position() {
            return targets;
        }

        let is_new = |member: &&Member| {
            member.id != self.options.node_id && !targets.iter().any(|old| old.id == member.id)
        };
        let advertised_members = self.admission.advertised_members();
        let new_members: Vec<&Member> = advertised_members.iter().filter(is_new).collect();
        targets.extend(new_members);
        targets
    }

    /// The sender's most recent role in `active_configs`, ignoring the newest configuration.
    pub(super) fn previous_role(&self, sender: MemberId) -> Option<Role> {
        self.log.active_configs().skip(1).find_map(|config| config.role(sender))
    }

    /// Counts a rejected message and logs it with rate limiting. Always returns false.
    fn reject(&mut self, now: Nanos, sender: MemberId, reason: impl FnOnce() -> String) -> bool {
        self.stats.outsider_messages += 1;
        if let Some(count) = self.admission.count_rejection(now) {
            self.output.push(Effect::Log(format!(
                "ignoring node {sender}: {} (messages ignored: {count})",
                reason()
            )));
        }
        false
    }

    /// Like `reject`, but also asks other nodes to confirm the sender's membership. Every new
    /// member is unconfirmed at first, so the rejection is logged only once their responses are
    /// overdue.
    fn reject_unconfirmed(&mut self, now: Nanos, sender: MemberId, reason: &str) -> bool {
        if self.query_membership(now) {
            return self.reject(now, sender, || reason.into());
        }
        self.stats.outsider_messages += 1;
        false
    }

    /// Updates `is_removed`. The removal is certain once a configuration without this node is
    /// committed, but a removed node may never learn of that commit. The removal therefore also
    /// counts if a majority of the other voters advertise configurations without this node.
    /// Advertisements from non-members are ignored, because under `quorate etcd` a forged one would
    /// terminate the process.
    pub(super) fn detect_removal(&mut self) {
        let self_id = self.member_id();
        let is_committed =
            !self.config().contains(self_id) && self.log.config_index() <= self.commit();
        let is_confirmed = is_committed || self.do_voters_confirm_removal();

        let was_removed = self.admission.is_removed();
        let was_member = was_removed || self.log.any_config(|config| config.contains(self_id));
        let is_removed = is_confirmed && was_member;
        self.admission.set_removed(is_removed);

        if is_removed && !was_removed {
            self.output.push(Effect::Log(
                "this node has been removed from the cluster, and the members ignore it: stop it. \
                 To join again it needs a new data directory"
                    .into(),
            ));
        }
    }

    /// Whether a majority of the other voters advertise a current configuration without this node.
    fn do_voters_confirm_removal(&self) -> bool {
        let local_position = self.config_position();
        let confirms_removal = |voter: &&Member| {
            self.incarnations.advertised(voter.member_id()).is_some_and(|advertised| {
                advertised.excludes_self && advertised.position >= local_position
            })
        };

        let other_voters = || self.config().voters().filter(|voter| voter.id != self.node_id());
        2 * other_voters().filter(confirms_removal).count() > other_voters().count()
    }

    /// Asks the peers for their configurations if this node has logged its own removal, but has not
    /// seen it committed.
    pub(super) fn query_own_removal(&mut self) {
        let self_id = self.member_id();
        if !self.admission.is_removed()
            && !self.config().contains(self_id)
            && self.is_active_member(self_id)
        {
            self.request_memberships();
        }
    }

    /// Asks all peers for their newest configurations.
    pub(super) fn request_memberships(&mut self) {
        for peer_index in 0..self.peers.len() {
            self.send(self.peers[peer_index].id(), Msg::MembershipRequest);
        }
    }

    /// The position of the newest configuration. A configuration that the base snapshot covers gets
    /// the snapshot's epoch, because no later batch in any log has an older epoch.
    pub(super) fn config_position(&self) -> ConfigPosition {
        let index = self.log.config_index();
        let base = self.log.base();
        let epoch = if index > base.index { self.log.epoch(index) } else { None };
        ConfigPosition { epoch: epoch.unwrap_or(base.epoch), index }
    }

    /// Advertises the newest configuration to the node `to`. The founding configuration is never
    /// sent, because it cannot be newer than the receiver's.
    pub(super) fn send_membership(&mut self, to: NodeId) {
        let ConfigPosition { epoch, index } = self.config_position();
        if index.0 > 0 {
            let config = self.config().clone();
            self.send(to, Msg::Membership { epoch, index, config });
        }
    }

    pub(super) fn on_membership(
        &mut self,
        now: Nanos,
        sender: MemberId,
        position: ConfigPosition,
        config: &Membership,
    ) {
        let self_id = self.member_id();
        let excludes_self = !config.contains(self_id);
        let role = config.role(sender);
        let trusted_config = self.is_active_member(sender).then(|| config.clone());
        let advertised = AdvertisedConfig { position, role, config: trusted_config, excludes_self };
        self.incarnation_state(sender).set_advertised(advertised);
        self.detect_removal();

        if position > self.config_position().max(self.admission.advertised_position())
            && config.contains(sender)
            && (self.confirmed_roles(sender).next().is_some() || self.accept_claim(now, sender))
        {
            self.admission.set_advertised(position, config);
        }

        if position > self.config_position()
            && self.config().contains(self_id)
            && excludes_self
            && !self.admission.is_removed()
        {
            let index = position.index;
            self.reject(now, sender, || {
                format!(
                    "its configuration at {index} does not include this node; if this node was \
                    removed, stop it"
                )
            });
        }
    }
}
