//! Admission decides which messages a replica accepts. It runs before every handler, because
//! handlers can raise the epoch or send data to the sender.
//!
//! A replica accepts messages from the members that its log lists. But a node that missed
//! membership changes, or has just joined, does not know the members that it must elect and follow.
//! Candidates, and leaders that start replicating, therefore *advertise* their newest
//! configuration. Any node can forge an advertisement, so the module `claims` verifies it. A
//! removed member that campaigns is sent the newer configuration.

use quorate_base::{Epoch, Index, Member, MemberId, Membership, Nanos, NodeId, Role};

use crate::Msg;
use crate::claims::MembershipClaims;
use crate::core::{Effect, Replica};

/// The largest plausible amount by which a message's epoch exceeds this node's. Each election
/// raises the epoch by only one.
const EPOCH_JUMP_MAX: u64 = 1 << 32;
/// The minimum interval between log lines about rejected messages.
const LOG_INTERVAL: Nanos = Nanos(60_000_000_000);

/// The epoch and index of a configuration in a log. Even across different logs, the greater
/// position has the newer configuration.
pub(super) type ConfigPosition = (Epoch, Index);

/// The configuration that a node last advertised, and that node's role in it.
#[derive(Clone, Debug)]
pub(super) struct AdvertisedConfig {
    pub position: ConfigPosition,
    pub role: Option<Role>,
    /// The advertised configuration. `None` if the sender was not a member when the advertisement
    /// arrived.
    pub config: Option<Membership>,
    /// Whether the configuration omits the local node.
    excludes_self: bool,
}

/// The membership as other nodes report it, and the count of rejected messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Admission {
    /// The position and members of the newest configuration that an accepted node has advertised.
    /// The position never decreases.
    newest_advertised: (ConfigPosition, Vec<Member>),
    pub claims: MembershipClaims,
    /// Whether this node was a member and has been removed.
    pub is_removed: bool,
    /// The number of messages rejected since `logged_at`.
    rejected_count: u64,
    logged_at: Option<Nanos>,
}

impl Admission {
    /// The index of the newest configuration that another node has advertised.
    pub fn newest_advertised_index(&self) -> Index {
        self.newest_advertised.0.1
    }

    /// Counts a rejected message. If a log line is due, returns the number of rejections since the
    /// previous line.
    fn count_rejection(&mut self, now: Nanos) -> Option<u64> {
        self.rejected_count += 1;
        self.logged_at.is_none_or(|time| now.since(time) >= LOG_INTERVAL).then(|| {
            self.logged_at = Some(now);
            std::mem::take(&mut self.rejected_count)
        })
    }
}

impl Replica {
    /// Decides whether to accept `msg` from `sender`.
    pub(super) fn admit(&mut self, now: Nanos, sender: MemberId, msg: &Msg) -> bool {
        if self.rejects_messages_from(sender) {
            return false;
        }
        if let Some(epoch) =
            msg.epoch().filter(|epoch| epoch.0 > self.promised().0.saturating_add(EPOCH_JUMP_MAX))
        {
            let promised = self.promised();
            return self.reject(now, sender, || {
                format!(
                    "its epoch {epoch} is implausibly far ahead of this node's epoch {promised}"
                )
            });
        }
        // Accept a copy of a lost batch even from a removed member, which may hold the only intact
        // copy. A batch's hash can be forged, so a node that verifies keys accepts the copy only
        // from a trusted peer.
        let is_repair =
            matches!(msg, Msg::BatchResponse { batch } if self.log.can_repair_with(batch));
        if is_repair && (!self.verifies_keys() || self.is_trusted_peer(now, sender)) {
            return true;
        }
        if let Err(reason) = self.check_key(now, sender, msg) {
            return self.reject_unconfirmed(now, sender, reason);
        }
        let is_vote_request = matches!(msg, Msg::PreVote { .. } | Msg::Vote(_));
        let is_allowed =
            |role: Option<Role>| role.is_some_and(|role| role == Role::Voter || !is_vote_request);
        if matches!(msg, Msg::Membership { .. })
            || is_allowed(self.config().role(sender))
            || is_allowed(self.previous_role(sender))
        {
            return true;
        }
        let local_position = self.config_position();
        // Messages on behalf of clients are accepted only from members that the local log lists.
        if !msg.is_for_clients() && self.admit_new_member(now, sender, msg, is_allowed) {
            return true;
        }
        if is_allowed(self.claimed_role(sender)) {
            let reason = "it claims to be a new member, and no known member has confirmed that. If \
                you have added it, restart this node with its peer address in `trusted-peers`. \
                Otherwise replace the peer secret or revoke its certificate";
            return self.reject_unconfirmed(now, sender, reason);
        }
        if is_repair {
            let reason = "it offers a batch that this node has lost, but is not a member. If no \
                member has a copy and you trust it, restart this node with its peer address in \
                `trusted-peers`";
            return self.reject_unconfirmed(now, sender, reason);
        }
        if is_vote_request || matches!(msg, Msg::MembershipRequest) {
            self.send_membership(sender.id);
        }
        let index = local_position.1;
        let required_role = if is_vote_request { "a voter" } else { "a member" };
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
            || self.log.configs().iter().any(|(_, config)| config.contains(sender))
    }

    /// The nodes to connect to. These are the peers and the members of a newer advertised
    /// configuration.
    pub fn connect_targets(&self) -> Vec<&Member> {
        let mut targets = self.other_members();
        let (position, members) = &self.admission.newest_advertised;
        let is_new = |member: &&Member| {
            *position > self.config_position()
                && member.id != self.options.node_id
                && !targets.iter().any(|old| old.id == member.id)
        };
        let new_members: Vec<&Member> = members.iter().filter(is_new).collect();
        targets.extend(new_members);
        targets
    }

    /// The sender's most recent role in `active_configs`, ignoring the newest configuration.
    pub(super) fn previous_role(&self, sender: MemberId) -> Option<Role> {
        self.active_configs().skip(1).find_map(|config| config.role(sender))
    }

    /// Counts a rejected message and logs it with rate limiting. Always returns false.
    fn reject(&mut self, now: Nanos, sender: MemberId, reason: impl FnOnce() -> String) -> bool {
        self.stats.outsider_messages += 1;
        if let Some(count) = self.admission.count_rejection(now) {
            self.effects.push(Effect::Log(format!(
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
        let local_position = self.config_position();
        let confirms_removal = |voter: &Member| {
            self.incarnations.advertised(voter.member_id()).is_some_and(|advertised| {
                advertised.excludes_self && advertised.position >= local_position
            })
        };
        let confirmations: Vec<bool> = self
            .config()
            .voters()
            .filter(|voter| voter.id != self_id.id)
            .map(confirms_removal)
            .collect();
        let is_confirmed = !self.config().contains(self_id) && local_position.1 <= self.commit
            || 2 * confirmations.iter().filter(|confirms| **confirms).count() > confirmations.len();
        let was_member = || self.log.configs().iter().any(|(_, config)| config.contains(self_id));
        let is_removed = is_confirmed && (self.admission.is_removed || was_member());
        if is_removed && !self.admission.is_removed {
            self.effects.push(Effect::Log(
                "this node has been removed from the cluster, and the members ignore it: stop it. \
                 To join again it needs a new data directory"
                    .into(),
            ));
        }
        self.admission.is_removed = is_removed;
    }

    /// Asks the peers for their configurations if this node has logged its own removal, but has not
    /// seen it committed.
    pub(super) fn query_own_removal(&mut self) {
        let self_id = self.member_id();
        if !self.admission.is_removed
            && !self.config().contains(self_id)
            && self.is_active_member(self_id)
        {
            (0..self.peers.len())
                .for_each(|index| self.send(self.peers[index].id, Msg::MembershipRequest));
        }
    }

    /// The position of the newest configuration. A configuration that the base snapshot covers gets
    /// the snapshot's epoch, because no later batch in any log has an older epoch.
    pub(super) fn config_position(&self) -> ConfigPosition {
        let index = self.log.config_index();
        let base = self.log.base();
        let epoch = if index > base.index { self.log.epoch(index) } else { None };
        (epoch.unwrap_or(base.epoch), index)
    }

    /// Advertises the newest configuration to the node `to`. The founding configuration is never
    /// sent, because it cannot be newer than the receiver's.
    pub(super) fn send_membership(&mut self, to: NodeId) {
        let (epoch, index) = self.config_position();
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
        self.incarnation_state(sender).advertised = Some(advertised);
        self.detect_removal();
        if position > self.config_position().max(self.admission.newest_advertised.0)
            && config.contains(sender)
            && (self.confirmed_roles(sender).next().is_some() || self.accept_claim(now, sender))
        {
            self.admission.newest_advertised = (position, config.members().to_vec());
        }
        if position > self.config_position()
            && self.config().contains(self_id)
            && excludes_self
            && !self.admission.is_removed
        {
            let index = position.1;
            self.reject(now, sender, || {
                format!(
                    "its configuration at {index} does not include this node; if this node was \
                    removed, stop it"
                )
            });
        }
    }
}
