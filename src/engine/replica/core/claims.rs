//! Verifies a node's claim to be a member. Once the cluster records keys, another node must confirm
//! the claim.
//!
//! | the sender is | its key must be |
//! |---|---|
//! | a member with a recorded key | that key |
//! | a member without a recorded key | the key that the node at the member's address presents when this node dials it |
//! | unknown to this node | in the newer configuration of a known member, or in the report of a trusted peer |
//! | any node, while this node joins | in the report of a trusted peer, because the replayed log also names removed members |
//!
//! A *trusted peer* is an address that the operator has configured. If no peer confirms a key, this
//! node logs the problem and waits.

use quorate_base::{Epoch, Fingerprint, Member, MemberId, Membership, Nanos, NodeId, Role};

use crate::Msg;
use crate::core::{Effect, Replica};

/// How long a membership query waits for responses, in election timeouts.
const RESPONSE_WAIT_TIMEOUTS: u64 = 2;
/// How long membership queries and their responses stay valid, in election timeouts.
const QUERY_TTL_TIMEOUTS: u64 = 10;

/// The feature level that introduced the verification of claims. Older builds neither confirm new
/// members nor verify them.
const CLAIMS_FEATURE_LEVEL: u16 = 4;

/// The response from an address that this node has dialled to learn keys. `key` is `None` if that
/// node runs release 0.3.0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyReport {
    /// The key of the node at a member's address.
    Member { id: NodeId, address: String, key: Option<Fingerprint> },
    /// The key of a trusted peer, and the members that the peer knows. A peer that is still joining
    /// reports no members.
    Trusted { address: String, key: Option<Fingerprint>, members: Membership },
}

#[derive(Clone, Debug, Default)]
pub(super) struct MembershipClaims {
    query: Option<MembershipQuery>,
    /// The new member that this node has accepted as leader, with its key and its epoch. The leader
    /// stays accepted while this node replays older configurations that do not list the leader.
    accepted_leader: Option<(MemberId, Option<Fingerprint>, Epoch)>,
    has_joined: bool,
    /// Whether any trusted peer has reported members with recorded keys. `None` until a trusted
    /// peer has reported its members.
    cluster_has_keys: Option<bool>,
    /// The latest report of each trusted peer.
    trusted_reports: Vec<TrustedReport>,
    /// For each member without a recorded key: its id, its address, and the key that was presented
    /// when this node dialled that address.
    dialled_keys: Vec<(NodeId, String, Option<Fingerprint>)>,
}

/// A `KeyReport::Trusted` with its time of arrival.
#[derive(Clone, Debug)]
struct TrustedReport {
    address: String,
    received_at: Nanos,
    key: Option<Fingerprint>,
    members: Membership,
}

/// A round of requests for configurations and keys.
#[derive(Clone, Copy, Debug)]
struct MembershipQuery {
    started_at: Nanos,
    retry_at: Nanos,
}

impl Replica {
    /// Whether this node is still joining: it is not a founding member, and its log has not yet
    /// reached a configuration with its incarnation.
    pub fn is_joining(&self) -> bool {
        !self.admission.claims.has_joined
    }

    /// Whether this node verifies the keys of other nodes. Verification is impossible until the
    /// cluster records keys.
    pub fn verifies_keys(&self) -> bool {
        match self.is_joining() {
            true => self.admission.claims.cluster_has_keys != Some(false),
            false => self.config().has_keys(),
        }
    }

    /// Handles a response to `Effect::LookUpKeys`.
    pub fn on_key_report(&mut self, now: Nanos, report: KeyReport) {
        let claims = &mut self.admission.claims;
        match report {
            KeyReport::Member { id, address, key } => {
                let dialled_key = (id, address, key);
                if !claims.dialled_keys.contains(&dialled_key) {
                    claims.dialled_keys.retain(|old| (old.0, &old.1) != (id, &dialled_key.1));
                    claims.dialled_keys.push(dialled_key);
                    self.effects.push(Effect::Disconnect(id));
                    self.update_claims();
                }
            }
            KeyReport::Trusted { address, key, members } => {
                let has_keys = (!members.members().is_empty()).then(|| members.has_keys());
                if (claims.cluster_has_keys, has_keys) == (Some(false), Some(true)) {
                    // The leader was accepted without a check of its key, which is now possible.
                    claims.accepted_leader = None;
                }
                claims.cluster_has_keys = claims.cluster_has_keys.max(has_keys);
                claims.trusted_reports.retain(|old| old.address != address);
                claims.trusted_reports.push(TrustedReport {
                    address,
                    received_at: now,
                    key,
                    members,
                });
            }
        }
    }

    /// At startup, marks this node as joined if any configuration in its log lists it as a voter.
    /// Founding members are therefore joined from the start, because they get their configuration
    /// from the operator.
    pub(super) fn detect_founder(&mut self) {
        let member_id = self.member_id();
        self.admission.claims.has_joined =
            self.log.configs().iter().any(|(_, config)| config.is_voter(member_id));
    }

    /// Updates `has_joined`, and drops the accepted leader and the dialled keys once the log
    /// records them. Stale entries would keep authenticating a member after its removal.
    pub(super) fn update_claims(&mut self) {
        let mut claims = std::mem::take(&mut self.admission.claims);
        let is_recorded = |config: &Membership, node: MemberId| {
            config.member(node.id).is_some_and(|member| member.incarnation == node.incarnation)
        };
        claims.has_joined |=
            self.log.configs().iter().any(|(_, config)| is_recorded(config, self.member_id()));
        claims
            .accepted_leader
            .take_if(|(leader, ..)| claims.has_joined && is_recorded(self.config(), *leader));
        claims.dialled_keys.retain(|(id, address, _)| {
            self.members_without_keys().any(|member| member.id == *id && member.address == *address)
        });
        self.admission.claims = claims;
    }

    /// Whether `node` is a member of one of the `active_configs`.
    pub(super) fn is_active_member(&self, node: MemberId) -> bool {
        self.config().contains(node) || self.previous_role(node).is_some()
    }

    /// The members of all `active_configs`, beginning with the newest configuration.
    fn active_members(&self) -> impl Iterator<Item = &Member> {
        self.active_configs().flat_map(Membership::members)
    }

    fn members_without_keys(&self) -> impl Iterator<Item = &Member> {
        self.active_members()
            .filter(|member| member.key.is_none() && member.id != self.options.node_id)
    }

    /// Whether `node` is a member according to the local log, and has authenticated with that
    /// member's key.
    pub(super) fn has_member_key(&self, node: MemberId) -> bool {
        let key = self.incarnations.key(node);
        let is_at_address = |member: &Member| {
            self.admission.claims.dialled_keys.iter().any(|(id, address, dialled_key)| {
                *id == member.id
                    && *address == member.address
                    && (dialled_key.is_none() || *dialled_key == key)
            })
        };
        self.active_members().filter(|member| member.matches(node)).any(|member| {
            if member.key.is_some() { member.key == key } else { is_at_address(member) }
        })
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
        let confirms_key = |report: &TrustedReport| {
            let key = report.members.member(node.id).and_then(|member| member.key);
            key.is_some() && key == self.incarnations.key(node)
        };
        self.is_new_leader(node) || self.recent_reports(now).any(confirms_key)
    }

    /// Whether the node itself has recently responded at the address of a trusted peer.
    pub(super) fn is_trusted_peer(&self, now: Nanos, node: MemberId) -> bool {
        self.recent_reports(now)
            .any(|report| report.key.is_some() && report.key == self.incarnations.key(node))
    }

    fn recent_reports(&self, now: Nanos) -> impl Iterator<Item = &TrustedReport> {
        let reports = self.admission.claims.trusted_reports.iter();
        reports.filter(move |report| now.since(report.received_at) < self.query_ttl())
    }

    fn is_new_leader(&self, node: MemberId) -> bool {
        self.admission.claims.accepted_leader
            == Some((node, self.incarnations.key(node), self.promised()))
    }

    fn record_new_leader(&mut self, sender: MemberId, msg: &Msg) {
        if matches!(msg, Msg::Append(_) | Msg::SnapshotOffer { is_leader: true, .. })
            && let Some(epoch) = msg.epoch().filter(|epoch| *epoch >= self.promised())
        {
            self.admission.claims.accepted_leader =
                Some((sender, self.incarnations.key(sender), epoch));
        }
    }

    /// The role that `node` claims in a newer configuration that it has advertised itself.
    pub(super) fn claimed_role(&self, node: MemberId) -> Option<Role> {
        self.incarnations
            .advertised(node)
            .filter(|advertised| advertised.position > self.config_position())?
            .role
    }

    /// The roles of `node` in newer configurations that current members have advertised.
    pub(super) fn confirmed_roles(&self, node: MemberId) -> impl Iterator<Item = Role> {
        self.incarnations.all_advertised().filter_map(move |(sender, advertised)| {
            let member = advertised.config.as_ref()?.member(node.id)?;
            let has_key = member
                .key
                .map_or(!self.verifies_keys(), |key| Some(key) == self.incarnations.key(node));
            let is_trusted =
                advertised.position > self.config_position() && self.is_active_member(sender);
            (is_trusted && member.has_incarnation(node.incarnation) && has_key)
                .then_some(member.role)
        })
    }

    /// Whether `sender` may send `msg` according to a configuration that is newer than the local
    /// log's. `is_allowed` tests whether a given role may send the message.
    pub(super) fn admit_new_member(
        &mut self,
        now: Nanos,
        sender: MemberId,
        msg: &Msg,
        is_allowed: impl Fn(Option<Role>) -> bool,
    ) -> bool {
        let is_data_request = matches!(
            msg,
            Msg::BatchRequest { .. }
                | Msg::SnapshotRequest { .. }
                | Msg::FetchSnapshot { .. }
                | Msg::FetchDelta { .. }
        );
        let is_admitted = self.confirmed_roles(sender).any(|role| is_allowed(Some(role)))
            || is_allowed(self.claimed_role(sender))
                && self.accept_claim(now, sender)
                && !is_data_request;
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
        let is_overdue = self.query_membership(now);
        !self.verifies_keys() || is_overdue && !self.is_leader_alive(now) && self.has_old_voter()
    }

    /// Whether a voter runs release 0.3.0. That release cannot confirm claims, and accepts every
    /// claim.
    fn has_old_voter(&self) -> bool {
        let is_old = |voter: &Member| {
            let node = voter.member_id();
            (1..CLAIMS_FEATURE_LEVEL).contains(&self.incarnations.max_level(node))
                && self.has_member_key(node)
        };
        self.feature_level < CLAIMS_FEATURE_LEVEL && self.config().voters().any(is_old)
    }

    fn query_ttl(&self) -> Nanos {
        Nanos(QUERY_TTL_TIMEOUTS * self.options.timing.election_timeout.0)
    }

    fn active_query(&self, now: Nanos) -> Option<MembershipQuery> {
        self.admission.claims.query.filter(|query| now.since(query.started_at) < self.query_ttl())
    }

    /// Asks the peers for their configurations and keys, at most once per heartbeat interval.
    /// Returns whether the responses are overdue.
    pub(super) fn query_membership(&mut self, now: Nanos) -> bool {
        let MembershipQuery { started_at, retry_at } =
            self.active_query(now).unwrap_or(MembershipQuery { started_at: now, retry_at: now });
        if now >= retry_at {
            let retry_at = now.plus(self.options.timing.heartbeat);
            self.admission.claims.query = Some(MembershipQuery { started_at, retry_at });
            (0..self.peers.len())
                .for_each(|index| self.send(self.peers[index].id, Msg::MembershipRequest));
            if self.verifies_keys() || self.is_joining() {
                let members = self.members_without_keys().filter(|_| !self.is_joining());
                let members = members.map(|member| (member.id, member.address.clone())).collect();
                self.effects.push(Effect::LookUpKeys { members });
            }
        }
        now.since(started_at).0 >= RESPONSE_WAIT_TIMEOUTS * self.options.timing.election_timeout.0
    }

    /// After a reconnection to the peer `to`, repeats the request of a membership query that is
    /// still active.
    pub(super) fn resend_membership_query(&mut self, now: Nanos, to: NodeId) {
        if self.active_query(now).is_some() && self.peer(to).is_some() {
            self.send(to, Msg::MembershipRequest);
        }
    }
}
