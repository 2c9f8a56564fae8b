//! Verifies a node's claim to be a member. Once the cluster records keys, another node must confirm
//! the claim.
//!
//! The key that a sender must have depends on what this node knows about it:
//!
//! - A member with a recorded key must have that key.
//! - A member without a recorded key must have the key that the node at the member's address
//!   presents when this node dials it.
//! - An unknown node's key must be in the newer configuration of a known member, or in the report
//!   of a trusted peer.
//! - While this node joins, every sender's key must be in the report of a trusted peer, because the
//!   replayed log also names removed members.
//!
//! A *trusted peer* is an address that the operator has configured. If no peer confirms a key, this
//! node logs the problem and waits.

use quorate_base::{Member, MemberId, Membership, Nanos, NodeId, Role};

use super::Replica;
use super::admission::may_send;
use crate::effect::Effect;
use crate::log::Log;
use crate::msg::Msg;
use crate::parts::{AcceptedLeader, KeyReport, MembershipQuery};

/// How long a membership query waits for responses, in election timeouts.
const RESPONSE_WAIT_TIMEOUTS: u64 = 2;
/// How long membership queries and their responses stay valid, in election timeouts.
const QUERY_TTL_TIMEOUTS: u64 = 10;

/// The other members of the active configurations that have no recorded key.
fn members_without_keys(log: &Log, self_id: NodeId) -> impl Iterator<Item = &Member> {
    log.active_members().filter(move |member| member.key.is_none() && member.id != self_id)
}

impl Replica {
    /// Whether this node is still joining: it is not a founding member, and its log has not yet
    /// reached a configuration with its incarnation.
    pub fn is_joining(&self) -> bool {
        !self.admission.has_joined()
    }

    /// Whether this node verifies the keys of other nodes. Verification is impossible until the
    /// cluster records keys.
    pub fn verifies_keys(&self) -> bool {
        match self.is_joining() {
            true => self.admission.may_have_keys(),
            false => self.config().has_keys(),
        }
    }

    /// Handles a response to `Effect::LookUpKeys`.
    pub fn on_key_report(&mut self, now: Nanos, report: KeyReport) {
        match report {
            KeyReport::Member { id, address, key } => {
                if self.admission.on_dialled_key(id, address, key) {
                    self.output.push(Effect::Disconnect(id));
                    self.update_claims();
                }
            }
            KeyReport::Trusted { address, key, members } => {
                self.admission.on_trusted_report(now, address, key, members);
            }
        }
    }

    /// At startup, marks this node as joined if any configuration in its log lists it as a voter.
    /// Founding members are therefore joined from the start, because they get their configuration
    /// from the operator.
    pub(super) fn detect_founder(&mut self) {
        if self.log.any_config(|config| config.is_voter(self.member_id())) {
            self.admission.on_joined();
        }
    }

    /// Updates `has_joined`, and drops the accepted leader and the dialled keys once the log
    /// records them. Stale entries would keep authenticating a member after its removal.
    pub(super) fn update_claims(&mut self) {
        let is_recorded = |config: &Membership, node: MemberId| {
            config.member(node.id).is_some_and(|member| member.incarnation == node.incarnation)
        };
        if self.log.any_config(|config| is_recorded(config, self.member_id())) {
            self.admission.on_joined();
        }
        self.admission.forget_leader_if(|leader| is_recorded(self.log.config(), leader));

        let members: Vec<&Member> = members_without_keys(&self.log, self.node_id()).collect();
        self.admission.retain_dialled_keys(&members);
    }

    /// Whether `node` is a member of one of the `active_configs`.
    pub(super) fn is_active_member(&self, node: MemberId) -> bool {
        self.config().contains(node) || self.previous_role(node).is_some()
    }

    /// Whether `node` is a member according to the local log, and has authenticated with that
    /// member's key.
    pub(super) fn has_member_key(&self, node: MemberId) -> bool {
        let key = self.incarnations.key(node);
        let has_key = |member: &Member| match member.key {
            Some(_) => member.key == key,
            None => self.admission.is_key_at_address(member, key),
        };
        self.log.active_members().filter(|member| member.matches(node)).any(has_key)
    }

    /// Checks the key of a sender that the local log lists as a member. While this node joins, it
    /// checks the key of every sender. On failure, returns a message for the operator.
    pub(super) fn check_key(
        &mut self,
        now: Nanos,
        sender: MemberId,
        msg: &Msg,
    ) -> Result<(), &'static str> {
        if !self.verifies_keys() {
            if self.is_joining() {
                // Query again, because the cluster may have recorded keys since the last report.
                self.query_membership(now);
            }
            return Ok(());
        }

        if self.is_joining() {
            if !self.is_trusted(now, sender) {
                return Err(
                    "this node is joining, and no member has confirmed the sender's key; list the \
                     peer addresses of current members in `members` or `trusted-peers`, and check \
                     that this node reaches them",
                );
            }
            self.record_new_leader(sender, msg);
        } else if !self.has_member_key(sender)
            && self.is_active_member(sender)
            && !self.is_new_leader(sender)
        {
            return Err(
                "the node at that member's address has another key, or does not respond; check the \
                 address",
            );
        }
        Ok(())
    }

    /// Whether the node is the accepted leader, or a trusted peer has recently reported its key.
    fn is_trusted(&self, now: Nanos, node: MemberId) -> bool {
        let is_confirmed =
            |key| self.admission.is_key_confirmed(now, self.query_ttl(), node.id, key);
        self.is_new_leader(node) || self.incarnations.key(node).is_some_and(is_confirmed)
    }

    /// Whether the node itself has recently responded at the address of a trusted peer.
    pub(super) fn is_trusted_peer(&self, now: Nanos, node: MemberId) -> bool {
        let is_trusted = |key| self.admission.is_key_trusted(now, self.query_ttl(), key);
        self.incarnations.key(node).is_some_and(is_trusted)
    }

    fn is_new_leader(&self, node: MemberId) -> bool {
        let key = self.incarnations.key(node);
        self.admission.accepted_leader()
            == Some(AcceptedLeader { node, key, epoch: self.promised() })
    }

    fn record_new_leader(&mut self, node: MemberId, msg: &Msg) {
        if matches!(msg, Msg::Append(_) | Msg::SnapshotOffer { is_leader: true, .. })
            && let Some(epoch) = msg.epoch().filter(|epoch| *epoch >= self.promised())
        {
            let key = self.incarnations.key(node);
            self.admission.accept_leader(AcceptedLeader { node, key, epoch });
        }
    }

    /// The role that `node` claims in a newer configuration that it has advertised itself.
    pub(super) fn claimed_role(&self, node: MemberId) -> Option<Role> {
        let advertised = self.incarnations.advertised(node)?;
        advertised.role.filter(|_| advertised.position > self.config_position())
    }

    /// The roles of `node` in newer configurations that current members have advertised.
    pub(super) fn confirmed_roles(&self, node: MemberId) -> impl Iterator<Item = Role> {
        self.incarnations.all_advertised().filter_map(move |(sender, advertised)| {
            let member = advertised.config.as_ref()?.member(node.id)?;
            let has_key = match member.key {
                Some(_) => member.key == self.incarnations.key(node),
                None => !self.verifies_keys(),
            };
            let is_trusted =
                advertised.position > self.config_position() && self.is_active_member(sender);
            (is_trusted && member.has_incarnation(node.incarnation) && has_key)
                .then_some(member.role)
        })
    }

    /// Whether `sender` may send `msg` according to a configuration that is newer than the local
    /// log's.
    pub(super) fn admit_new_member(&mut self, now: Nanos, sender: MemberId, msg: &Msg) -> bool {
        let is_data_request = matches!(
            msg,
            Msg::BatchRequest { .. }
                | Msg::SnapshotRequest { .. }
                | Msg::FetchSnapshot { .. }
                | Msg::FetchDelta { .. }
        );
        let is_confirmed = self.confirmed_roles(sender).any(|role| may_send(role, msg));
        let is_claimed = self.claimed_role(sender).is_some_and(|role| may_send(role, msg));

        let is_admitted =
            is_confirmed || is_claimed && self.accept_claim(now, sender) && !is_data_request;
        if is_admitted {
            self.record_new_leader(sender, msg);
        }
        is_admitted
    }

    /// Whether this node accepts a claim that no known member has confirmed. Sends a membership
    /// query unless the sender is trusted.
    pub(super) fn accept_claim(&mut self, now: Nanos, sender: MemberId) -> bool {
        if self.is_trusted(now, sender) {
            return true;
        }
        self.query_membership(now);
        !self.verifies_keys()
    }

    fn query_ttl(&self) -> Nanos {
        self.options.timing.election_timeouts(QUERY_TTL_TIMEOUTS)
    }

    fn active_query(&self, now: Nanos) -> Option<MembershipQuery> {
        self.admission.active_query(now, self.query_ttl())
    }

    /// Asks the peers for their configurations and keys, at most once per heartbeat interval.
    /// Returns whether the responses are overdue.
    pub(super) fn query_membership(&mut self, now: Nanos) -> bool {
        let timing = self.options.timing;
        let new_query = MembershipQuery { started_at: now, retry_at: now };
        let query = self.active_query(now).unwrap_or(new_query);

        if now >= query.retry_at {
            let retry_at = now.plus(timing.heartbeat);
            self.admission.set_query(MembershipQuery { retry_at, ..query });
            self.request_memberships();
            self.look_up_keys();
        }
        now.since(query.started_at) >= timing.election_timeouts(RESPONSE_WAIT_TIMEOUTS)
    }

    /// Dials the trusted peers and, once this node has joined, the members without recorded keys.
    fn look_up_keys(&mut self) {
        if self.is_joining() {
            self.output.push(Effect::LookUpKeys { members: Vec::new() });
        } else if self.verifies_keys() {
            let members = members_without_keys(&self.log, self.node_id());
            let members = members.map(|member| (member.id, member.address.clone())).collect();
            self.output.push(Effect::LookUpKeys { members });
        }
    }

    /// After a reconnection to the peer `to`, repeats the request of a membership query that is
    /// still active.
    pub(super) fn resend_membership_query(&mut self, now: Nanos, to: NodeId) {
        if self.active_query(now).is_some() && self.peers.find(to).is_some() {
            self.send(to, Msg::MembershipRequest);
        }
    }
}
