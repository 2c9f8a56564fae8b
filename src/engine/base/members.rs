//! Cluster membership. A member is a node id together with one incarnation of that node. Changes go
//! through the log, one voter at a time.

use crate::{Fingerprint, Incarnation, Index, MemberId, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    Voter,
    /// Receives the log, but does not vote.
    Learner,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    pub id: NodeId,
    /// `Incarnation::UNKNOWN` for the founding members until they have connected to each other, and
    /// for a learner until its first message arrives.
    pub incarnation: Incarnation,
    pub role: Role,
    /// The peer address, as `host:port`.
    pub address: String,
    /// The fingerprint of the data directory's key, or `None` until the leader has recorded it. See
    /// `replica::keys`.
    pub key: Option<Fingerprint>,
}

impl Member {
    pub fn new(
        id: NodeId,
        incarnation: Incarnation,
        role: Role,
        address: impl Into<String>,
    ) -> Member {
        Member { id, incarnation, role, address: address.into(), key: None }
    }

    /// Whether `address` is a well-formed `host:port` of at most 255 bytes. The host name is not
    /// resolved.
    pub fn is_valid_address(address: &str) -> bool {
        let is_host_char =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        let is_hostname = address.rsplit_once(':').is_some_and(|(host, port)| {
            (1..250).contains(&host.len())
                && host.bytes().all(is_host_char)
                && port.parse::<u16>().is_ok()
        });
        // An encoded address stores its length in one byte. The port can exceed that limit, because
        // it may have leading zeros.
        address.len() <= usize::from(u8::MAX)
            && (is_hostname || address.parse::<std::net::SocketAddr>().is_ok())
    }

    pub fn member_id(&self) -> MemberId {
        MemberId { id: self.id, incarnation: self.incarnation }
    }

    /// Whether `node` has this member's id and a matching incarnation.
    pub fn matches(&self, node: MemberId) -> bool {
        self.id == node.id && self.has_incarnation(node.incarnation)
    }

    /// Whether this member has `incarnation`. A member with an unknown incarnation matches every
    /// incarnation.
    pub fn has_incarnation(&self, incarnation: Incarnation) -> bool {
        self.is_incarnation_unknown() || self.incarnation == incarnation
    }

    fn is_incarnation_unknown(&self) -> bool {
        self.incarnation == Incarnation::UNKNOWN
    }
}

/// Returns the host of `host:port` in the form that certificates use, without brackets around an
/// IPv6 address.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Removes the first `N` bytes from `input` and returns them.
pub(crate) fn take<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    input.split_off(..N)?.try_into().ok()
}

/// Appends the length of `address` as one byte, followed by the address.
pub(crate) fn encode_address(address: &str, out: &mut Vec<u8>) {
    out.push(address.len() as u8);
    out.extend_from_slice(address.as_bytes());
}

pub(crate) fn decode_address(input: &mut &[u8]) -> Option<String> {
    let [length] = take(input)?;
    String::from_utf8(input.split_off(..usize::from(length))?.to_vec()).ok()
}

/// A configuration: the members, sorted by id, and the changes still to be made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    members: Vec<Member>,
    pub plan: Plan,
}

/// The maximum number of members in a configuration. The limit lets other code store a set of
/// members as a bit mask.
pub const MEMBERS_MAX: usize = 16;

impl Membership {
    pub fn new(mut members: Vec<Member>) -> Membership {
        members.sort_unstable();
        members.dedup_by_key(|member| member.id);
        assert!(members.len() <= MEMBERS_MAX);
        Membership { members, plan: Plan::default() }
    }

    /// Creates a test configuration of voters 1 to `count`, without addresses. Each voter's
    /// incarnation equals its id.
    pub fn with_voters(count: u8) -> Membership {
        let new_voter = |id| Member::new(NodeId(id), Incarnation(u64::from(id)), Role::Voter, "");
        Membership::new((1..=count).map(new_voter).collect())
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The role of `member_id`, or `None` if that incarnation is not a member.
    pub fn role(&self, member_id: MemberId) -> Option<Role> {
        self.members.iter().find(|member| member.matches(member_id)).map(|member| member.role)
    }

    pub fn contains(&self, member_id: MemberId) -> bool {
        self.role(member_id).is_some()
    }

    pub fn is_voter(&self, member_id: MemberId) -> bool {
        self.role(member_id) == Some(Role::Voter)
    }

    /// The member whose data directory has this key.
    pub fn member_by_key(&self, key: Fingerprint) -> Option<&Member> {
        self.members.iter().find(|member| member.key == Some(key))
    }

    /// Whether any member's key is recorded. Once one key is recorded, the leader soon records the
    /// others.
    pub fn has_keys(&self) -> bool {
        self.members.iter().any(|member| member.key.is_some())
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role == Role::Voter)
    }

    pub fn is_sole_voter(&self, member_id: MemberId) -> bool {
        self.voters().count() == 1 && self.is_voter(member_id)
    }

    /// Whether the incarnation of any founding voter is still unrecorded. Until it is recorded, any
    /// disk that was formatted with that voter's id counts as the voter.
    pub fn has_unknown_incarnations(&self) -> bool {
        self.voters().any(Member::is_incarnation_unknown)
    }

    /// The quorum size for elections and commits. While any founder's incarnation is unknown, the
    /// quorum is all voters. A founder whose disk is replaced could vote twice, but the other
    /// founders cannot. Two candidates therefore cannot both win unanimously.
    pub fn majority(&self) -> usize {
        let voter_count = self.voters().count();
        if self.has_unknown_incarnations() { voter_count } else { voter_count / 2 + 1 }
    }

    /// The number of voters that must lack an entry to prove that it was never committed.
    ///
    /// With a fixed set of N voters, `N - majority + 1` would be enough. But the entry may have
    /// been committed by a configuration that has one voter more or fewer. A majority overlaps
    /// every majority of such a configuration, whereas exactly half of the voters may not.
    pub fn nack_quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The highest index that a majority of voters holds; `match_index` returns the index of each
    /// voter.
    pub fn quorum_index(&self, match_index: impl Fn(&Member) -> Index) -> Index {
        let mut indexes: [Index; MEMBERS_MAX] = [Index(0); MEMBERS_MAX];
        let mut voter_count = 0;
        for member in &self.members {
            if member.role == Role::Voter {
                indexes[voter_count] = match_index(member);
                voter_count += 1;
            }
        }

        if voter_count == 0 {
            return Index(0);
        }
        let indexes = &mut indexes[..voter_count];
        indexes.sort_unstable();
        indexes[voter_count - self.majority()]
    }

    /// Returns a copy that contains `member`, replacing any member with the same id.
    pub fn with_member(&self, member: Member) -> Membership {
        let mut config = self.without_member(member.id);
        config.members.push(member);
        config.members.sort_unstable();
        assert!(config.members.len() <= MEMBERS_MAX);
        config
    }

    pub fn without_member(&self, id: NodeId) -> Membership {
        let mut config = self.clone();
        config.members.retain(|member| member.id != id);
        config
    }

    /// Returns a copy without the members' keys.
    pub fn without_keys(&self) -> Membership {
        let mut config = self.clone();
        config.members.iter_mut().for_each(|member| member.key = None);
        config
    }

    /// Whether this configuration may follow `previous`, which requires that they differ in at most
    /// one voter. A different incarnation counts as a different voter. Recording the incarnation of
    /// a founder is not a change.
    pub fn can_follow(&self, previous: &Membership) -> bool {
        let is_same_voter = |new: &Member, old: &Member| {
            new.id == old.id && (old.is_incarnation_unknown() || old.incarnation == new.incarnation)
        };
        let added_count = self
            .voters()
            .filter(|new| !previous.voters().any(|old| is_same_voter(new, old)))
            .count();
        let removed_count = previous
            .voters()
            .filter(|old| !self.voters().any(|new| is_same_voter(new, old)))
            .count();

        added_count + removed_count <= 1 && self.voters().count() > 0
    }

    /// Appends `count u8`, then `id u8, role u8, incarnation u64, length u8, address` for each
    /// member, then the plan. If any member has a key, `count u8` follows, then
    /// `id u8, key [u8; 16]` for each key.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.members.len() as u8);
        for member in &self.members {
            out.extend_from_slice(&[member.id.0, member.role as u8]);
            out.extend_from_slice(&member.incarnation.0.to_le_bytes());
            encode_address(&member.address, out);
        }
        self.plan.encode(out);

        let keys = self.members.iter().filter_map(|member| Some((member.id, member.key?)));
        let key_count = keys.clone().count();
        if key_count > 0 {
            out.push(key_count as u8);
            for (id, key) in keys {
                out.push(id.0);
                out.extend_from_slice(&key.0);
            }
        }
    }

    /// Decodes a configuration. Returns `None` if the input is malformed.
    pub fn decode(input: &mut &[u8]) -> Option<Membership> {
        let [count] = take(input)?;
        let mut members = Vec::new();
        for _ in 0..count {
            let [id, role] = take(input)?;
            let role = *[Role::Voter, Role::Learner].get(usize::from(role))?;
            let incarnation = Incarnation(u64::from_le_bytes(take(input)?));
            members.push(Member::new(NodeId(id), incarnation, role, decode_address(input)?));
        }

        let plan = Plan::decode(input)?;
        let [key_count] = take(input).unwrap_or([0]);
        for _ in 0..key_count {
            let [id, key @ ..] = take::<17>(input)?;
            members.iter_mut().find(|member| member.id.0 == id)?.key = Some(Fingerprint(key));
        }

        let is_valid = members.len() <= MEMBERS_MAX && members.is_sorted_by(|a, b| a.id < b.id);
        is_valid.then_some(Membership { members, plan })
    }
}

/// A change of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds a non-voting member. If a member with this id exists, the learner replaces it.
    AddLearner {
        id: NodeId,
        incarnation: Incarnation,
        address: String,
    },
    /// Promotes a learner to a voter once it has nearly caught up.
    Promote {
        id: NodeId,
    },
    Remove {
        id: NodeId,
    },
    /// Changes the member's peer address.
    UpdateAddress {
        id: NodeId,
        address: String,
    },
}

impl Step {
    pub fn id(&self) -> NodeId {
        match *self {
            Step::AddLearner { id, .. }
            | Step::Promote { id }
            | Step::Remove { id }
            | Step::UpdateAddress { id, .. } => id,
        }
    }
}

/// The maximum number of steps in a plan, chosen so that a configuration fits into the superblock.
pub const STEPS_MAX: usize = 12;

/// The pending steps of a membership change. The plan is replicated with the configuration, so a
/// new leader can continue it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The index of the entry that started the plan. It serves as the plan's id.
    pub start_index: Index,
    pub steps: Vec<Step>,
}

impl Plan {
    pub fn new(start_index: Index, steps: Vec<Step>) -> Plan {
        assert!(steps.len() <= STEPS_MAX);
        Plan { start_index, steps }
    }

    /// Appends `start_index u64, count u8`, then `kind u8, id u8, incarnation u64, length u8,
    /// address` for each step.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.start_index.0.to_le_bytes());
        out.push(self.steps.len() as u8);

        for step in &self.steps {
            let (kind, id, incarnation, address) = match step {
                Step::AddLearner { id, incarnation, address } => {
                    (0, id, *incarnation, address.as_str())
                }
                Step::Promote { id } => (1, id, Incarnation::UNKNOWN, ""),
                Step::Remove { id } => (2, id, Incarnation::UNKNOWN, ""),
                Step::UpdateAddress { id, address } => {
                    (3, id, Incarnation::UNKNOWN, address.as_str())
                }
            };
            out.extend_from_slice(&[kind, id.0]);
            out.extend_from_slice(&incarnation.0.to_le_bytes());
            encode_address(address, out);
        }
    }

    pub fn decode(input: &mut &[u8]) -> Option<Plan> {
        let start_index = Index(u64::from_le_bytes(take(input)?));
        let [count] = take(input)?;

        let mut steps = Vec::new();
        for _ in 0..count {
            let [kind, id] = take(input)?;
            let id = NodeId(id);
            let incarnation = Incarnation(u64::from_le_bytes(take(input)?));
            let address = decode_address(input)?;
            steps.push(match kind {
                0 => Step::AddLearner { id, incarnation, address },
                1 => Step::Promote { id },
                2 => Step::Remove { id },
                3 => Step::UpdateAddress { id, address },
                _ => return None,
            });
        }

        (steps.len() <= STEPS_MAX).then_some(Plan { start_index, steps })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(config: &Membership) -> Vec<u8> {
        let mut bytes = Vec::new();
        config.encode(&mut bytes);
        bytes
    }

    #[test]
    fn hosts_have_the_form_used_in_certificates() {
        for (address, host) in
            [("[::1]:2379", "::1"), ("127.0.0.1:2379", "127.0.0.1"), ("db.example:1", "db.example")]
        {
            assert_eq!(host_of(address), host);
            assert!(rustls::pki_types::ServerName::try_from(host_of(address)).is_ok(), "{address}");
        }
    }

    #[test]
    fn every_valid_address_survives_the_encoding() {
        for host in ["a", "10.0.0.1", "[::1]"] {
            let addresses = (1..600).map(|digits| format!("{host}:{:0digits$}", 1));
            for address in addresses.filter(|address| Member::is_valid_address(address)) {
                let config = Membership::new(vec![Member::new(
                    NodeId(1),
                    Incarnation(1),
                    Role::Voter,
                    address,
                )]);
                assert_eq!(Membership::decode(&mut &encode(&config)[..]), Some(config));
            }
        }
    }

    #[test]
    fn the_majority_holds_the_quorum_index() {
        let match_index = |member: &Member| Index([0, 5, 9, 7, 1, 3][member.id.0 as usize]);
        assert_eq!(Membership::with_voters(1).quorum_index(match_index), Index(5));
        assert_eq!(Membership::with_voters(2).quorum_index(match_index), Index(5));
        assert_eq!(Membership::with_voters(3).quorum_index(match_index), Index(7));
        assert_eq!(Membership::with_voters(5).quorum_index(match_index), Index(5));
        assert_eq!(
            (Membership::with_voters(5).nack_quorum(), Membership::with_voters(4).nack_quorum()),
            (3, 3)
        );
    }

    #[test]
    fn only_one_voter_changes_at_a_time() {
        let three_voters = Membership::with_voters(3);
        let four_voters =
            three_voters.with_member(Member::new(NodeId(4), Incarnation(4), Role::Voter, "a:1"));
        assert!(four_voters.can_follow(&three_voters) && three_voters.can_follow(&four_voters));
        assert!(!three_voters.without_member(NodeId(1)).can_follow(&four_voters));
        assert_eq!(Membership::decode(&mut &encode(&four_voters)[..]), Some(four_voters));
    }

    #[test]
    fn another_incarnation_is_another_voter() {
        let three_voters = Membership::with_voters(3);
        let replacement = Member::new(NodeId(3), Incarnation(33), Role::Voter, "");
        let old_id = three_voters.members()[2].member_id();
        let new_id = replacement.member_id();
        assert!(three_voters.is_voter(old_id) && !three_voters.contains(new_id));
        let config_with_replacement = three_voters.with_member(replacement.clone());
        assert!(!config_with_replacement.can_follow(&three_voters), "a replacement is two changes");
        let config_with_learner =
            three_voters.with_member(Member { role: Role::Learner, ..replacement });
        assert!(
            config_with_learner.can_follow(&three_voters)
                && config_with_replacement.can_follow(&config_with_learner)
        );
    }

    #[test]
    fn founders_with_unknown_incarnations_must_be_unanimous() {
        let new_founder = |id| Member::new(NodeId(id), Incarnation::UNKNOWN, Role::Voter, "");
        let initial_config = Membership::new((1..=3).map(new_founder).collect());
        assert_eq!((initial_config.majority(), initial_config.nack_quorum()), (3, 2));
        assert!(initial_config.is_voter(MemberId { id: NodeId(2), incarnation: Incarnation(77) }));
        let resolved_config = Membership::with_voters(3);
        assert!(
            resolved_config.can_follow(&initial_config)
                && !initial_config.can_follow(&resolved_config)
        );
        assert_eq!(resolved_config.majority(), 2);
    }

    #[test]
    fn the_encoded_membership_includes_its_plan() {
        let mut config = Membership::with_voters(3);
        config.plan = Plan::new(
            Index(9),
            vec![
                Step::AddLearner {
                    id: NodeId(4),
                    incarnation: Incarnation::UNKNOWN,
                    address: "b:2".into(),
                },
                Step::Promote { id: NodeId(4) },
                Step::UpdateAddress { id: NodeId(2), address: "c:3".into() },
                Step::Remove { id: NodeId(1) },
            ],
        );
        let bytes = encode(&config);
        assert_eq!(Membership::decode(&mut &bytes[..]), Some(config));
        for end in 0..bytes.len() {
            assert_eq!(Membership::decode(&mut &bytes[..end]), None, "{end} bytes");
        }
    }

    /// The keys come last in the encoding, so they do not change the preceding bytes.
    #[test]
    fn keys_are_encoded_after_all_fields_that_earlier_releases_read() {
        let config = Membership::with_voters(3);
        let key = Fingerprint([7; 16]);
        let config_with_key =
            config.with_member(Member { key: Some(key), ..config.members()[1].clone() });
        let keyless_bytes = encode(&config);
        let bytes = encode(&config_with_key);
        assert_eq!(
            (&bytes[..keyless_bytes.len()], bytes.len()),
            (&keyless_bytes[..], keyless_bytes.len() + 18)
        );
        assert_eq!(Membership::decode(&mut &bytes[..]), Some(config_with_key.clone()));
        assert_eq!(Membership::decode(&mut &bytes[..bytes.len() - 1]), None);
        assert_eq!(config_with_key.member_by_key(key).map(|member| member.id), Some(NodeId(2)));
        assert!(
            config_with_key.has_keys() && !config.has_keys() && config_with_key.can_follow(&config)
        );
    }
}
