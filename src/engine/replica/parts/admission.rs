//! What this node knows about the membership beyond its own log.

use quorate_base::{Epoch, Fingerprint, Index, Member, MemberId, Membership, Nanos, NodeId};

/// The minimum interval between log lines about rejected messages.
const LOG_INTERVAL: Nanos = Nanos(60_000_000_000);

/// The position of a configuration in a log. Even across different logs, the greater position has
/// the newer configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigPosition {
    pub epoch: Epoch,
    pub index: Index,
}

/// The response from an address that this node has dialled to learn keys. `key` is `None` if that
/// node presents no key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyReport {
    /// The key of the node at a member's address.
    Member { id: NodeId, address: String, key: Option<Fingerprint> },
    /// The key of a trusted peer, and the members that the peer knows. A peer that is still joining
    /// reports no members.
    Trusted { address: String, key: Option<Fingerprint>, members: Membership },
}

/// A new member that this node has accepted as leader. It stays accepted while this node replays
/// older configurations that do not list it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptedLeader {
    pub node: MemberId,
    pub key: Option<Fingerprint>,
    pub epoch: Epoch,
}

/// A round of requests for configurations and keys.
#[derive(Clone, Copy, Debug)]
pub struct MembershipQuery {
    pub started_at: Nanos,
    pub retry_at: Nanos,
}

/// A `KeyReport::Trusted` with its time of arrival.
#[derive(Clone, Debug)]
struct TrustedReport {
    address: String,
    received_at: Nanos,
    key: Option<Fingerprint>,
    members: Membership,
}

/// The key that was presented when this node dialled a member without a recorded key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DialledKey {
    id: NodeId,
    address: String,
    key: Option<Fingerprint>,
}

impl DialledKey {
    fn is_for(&self, member: &Member) -> bool {
        self.id == member.id && self.address == member.address
    }
}

/// The evidence on which this node admits senders that its log cannot vouch for.
///
/// Each dialled address has at most one report, the latest. A node that has joined stays joined,
/// and the newest advertised position never decreases.
#[derive(Clone, Debug, Default)]
pub struct Admission {
    has_joined: bool,
    is_removed: bool,
    /// The position of the newest configuration that an accepted node has advertised.
    advertised_position: ConfigPosition,
    advertised_members: Vec<Member>,
    accepted_leader: Option<AcceptedLeader>,

    query: Option<MembershipQuery>,
    /// Whether any trusted peer has reported members with recorded keys. `None` until a trusted
    /// peer has reported its members.
    cluster_has_keys: Option<bool>,
    trusted_reports: Vec<TrustedReport>,
    dialled_keys: Vec<DialledKey>,

    /// The number of messages rejected since `logged_at`.
    rejected_count: u64,
    logged_at: Option<Nanos>,
}

impl Admission {
    // This node's own membership.

    pub fn has_joined(&self) -> bool {
        self.has_joined
    }

    pub fn on_joined(&mut self) {
        self.has_joined = true;
    }

    /// Whether this node was a member and has been removed.
    pub fn is_removed(&self) -> bool {
        self.is_removed
    }

    pub fn set_removed(&mut self, is_removed: bool) {
        self.is_removed = is_removed;
    }

    // Newer configurations.

    pub fn advertised_position(&self) -> ConfigPosition {
        self.advertised_position
    }

    pub fn advertised_members(&self) -> &[Member] {
        &self.advertised_members
    }

    /// Records an advertised configuration that is newer than all earlier ones.
    pub fn set_advertised(&mut self, position: ConfigPosition, config: &Membership) {
        debug_assert!(position > self.advertised_position);
        self.advertised_position = position;
        self.advertised_members = config.members().to_vec();
    }

    pub fn accepted_leader(&self) -> Option<AcceptedLeader> {
        self.accepted_leader
    }

    pub fn accept_leader(&mut self, leader: AcceptedLeader) {
        self.accepted_leader = Some(leader);
    }

    /// Forgets the accepted leader once this node has joined and its log records that leader.
    pub fn forget_leader_if(&mut self, is_recorded: impl FnOnce(MemberId) -> bool) {
        self.accepted_leader.take_if(|leader| self.has_joined && is_recorded(leader.node));
    }

    // Queries and their responses.

    /// The current query, unless it began at least `ttl` ago.
    pub fn active_query(&self, now: Nanos, ttl: Nanos) -> Option<MembershipQuery> {
        self.query.filter(|query| now.since(query.started_at) < ttl)
    }

    pub fn set_query(&mut self, query: MembershipQuery) {
        self.query = Some(query);
    }

    /// Whether the cluster may record keys. This is false only if the trusted peers have reported
    /// members, and none of them with keys.
    pub fn may_have_keys(&self) -> bool {
        self.cluster_has_keys != Some(false)
    }

    pub fn on_trusted_report(
        &mut self,
        now: Nanos,
        address: String,
        key: Option<Fingerprint>,
        members: Membership,
    ) {
        let has_keys = (!members.members().is_empty()).then(|| members.has_keys());
        if self.cluster_has_keys == Some(false) && has_keys == Some(true) {
            // The leader was accepted without a check of its key, which is now possible.
            self.accepted_leader = None;
        }
        self.cluster_has_keys = self.cluster_has_keys.max(has_keys);

        self.trusted_reports.retain(|old| old.address != address);
        self.trusted_reports.push(TrustedReport { address, received_at: now, key, members });
    }

    /// Whether a trusted peer has reported within `ttl` that the member `id` has `key`.
    pub fn is_key_confirmed(&self, now: Nanos, ttl: Nanos, id: NodeId, key: Fingerprint) -> bool {
        let mut members =
            self.recent_reports(now, ttl).filter_map(|report| report.members.member(id));
        members.any(|member| member.key == Some(key))
    }

    /// Whether a trusted peer has presented `key` as its own within `ttl`.
    pub fn is_key_trusted(&self, now: Nanos, ttl: Nanos, key: Fingerprint) -> bool {
        self.recent_reports(now, ttl).any(|report| report.key == Some(key))
    }

    fn recent_reports(&self, now: Nanos, ttl: Nanos) -> impl Iterator<Item = &TrustedReport> {
        self.trusted_reports.iter().filter(move |report| now.since(report.received_at) < ttl)
    }

    /// Records the key of the node at a member's address. Returns false if it was already known.
    pub fn on_dialled_key(
        &mut self,
        id: NodeId,
        address: String,
        key: Option<Fingerprint>,
    ) -> bool {
        let dialled = DialledKey { id, address, key };
        if self.dialled_keys.contains(&dialled) {
            return false;
        }

        self.dialled_keys.retain(|old| old.id != id || old.address != dialled.address);
        self.dialled_keys.push(dialled);
        true
    }

    /// Whether the node at the address of `member` has presented `key`, or has no key at all.
    pub fn is_key_at_address(&self, member: &Member, key: Option<Fingerprint>) -> bool {
        let mut dialled_keys = self.dialled_keys.iter().filter(|dialled| dialled.is_for(member));
        dialled_keys.any(|dialled| dialled.key.is_none() || dialled.key == key)
    }

    /// Keeps only the dialled keys of these members.
    pub fn retain_dialled_keys(&mut self, members: &[&Member]) {
        self.dialled_keys.retain(|dialled| members.iter().any(|member| dialled.is_for(member)));
    }

    // Rejected messages.

    /// Counts a rejected message. If a log line is due, returns the number of rejections since the
    /// previous line.
    pub fn count_rejection(&mut self, now: Nanos) -> Option<u64> {
        self.rejected_count += 1;
        if self.logged_at.is_some_and(|time| now.since(time) < LOG_INTERVAL) {
            return None;
        }

        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.rejected_count))
    }
}
