//! The members of the cluster: each is a node *and* a certain incarnation of it. Changes go through the log, one voter at a
//! time.

use crate::planted::{self, Bug};
use crate::{Fingerprint, Incarnation, Index, MemberId, NodeId};

/// A member's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    Voter,
    /// Receives the log, but does not vote.
    Learner,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    pub id: NodeId,
    /// `OPEN` while unknown: for founders until they have connected to each other, for a learner until its first message.
    pub incarnation: Incarnation,
    pub role: Role,
    /// Its peer address: the host's address or name, and the port.
    pub address: String,
    /// Its directory key. `None` until the leader has recorded it: see `replica::keys`.
    pub key: Option<Fingerprint>,
}

impl Member {
    pub fn new(id: NodeId, incarnation: Incarnation, role: Role, address: impl Into<String>) -> Member {
        Member { id, incarnation, role, address: address.into(), key: None }
    }

    /// Whether `address` has the form of a member's address. A name need not resolve.
    pub fn can_be_at(address: &str) -> bool {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        let is_named = address.rsplit_once(':').is_some_and(|(host, port)| {
            (1..250).contains(&host.len()) && host.bytes().all(plain) && port.parse::<u16>().is_ok()
        });
        is_named || address.parse::<std::net::SocketAddr>().is_ok()
    }

    /// Whether this incarnation of the node is the member.
    pub fn is(&self, incarnation: Incarnation) -> bool {
        self.is_open() || self.incarnation == incarnation || planted::is(Bug::VoteAfterWipe)
    }

    fn is_open(&self) -> bool {
        self.incarnation == Incarnation::OPEN
    }
}

/// The host in `host:port`, as certificates name it: an IPv6 address without brackets.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// A configuration: the members, sorted by id, and the changes still to be made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    members: Vec<Member>,
    pub plan: Plan,
}

/// The maximum number of members of a configuration; elsewhere sets of nodes are bit masks.
pub const MEMBERS_MAX: usize = 16;

impl Membership {
    pub fn new(mut members: Vec<Member>) -> Membership {
        members.sort();
        members.dedup_by_key(|member| member.id);
        assert!(members.len() <= MEMBERS_MAX);
        Membership { members, plan: Plan::default() }
    }

    /// Voters 1 to `count`, each with its id as its incarnation, and without addresses: for tests.
    pub fn of_voters(count: u8) -> Membership {
        let voter = |id| Member::new(NodeId(id), Incarnation(u64::from(id)), Role::Voter, "");
        Membership::new((1..=count).map(voter).collect())
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The role of this incarnation of the node. `None` if the configuration does not name it.
    pub fn role(&self, voice: MemberId) -> Option<Role> {
        self.member(voice.id).filter(|member| member.is(voice.incarnation)).map(|member| member.role)
    }

    pub fn names(&self, voice: MemberId) -> bool {
        self.role(voice).is_some()
    }

    pub fn is_voter(&self, voice: MemberId) -> bool {
        self.role(voice) == Some(Role::Voter)
    }

    /// The member whose data directory has this key.
    pub fn of_key(&self, key: Fingerprint) -> Option<&Member> {
        self.members.iter().find(|member| member.key == Some(key))
    }

    /// Whether any member's key is recorded. If so, the other keys are recorded too, or will be shortly.
    pub fn has_keys(&self) -> bool {
        self.members.iter().any(|member| member.key.is_some())
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role == Role::Voter)
    }

    /// This incarnation is the only voter.
    pub fn is_alone(&self, voice: MemberId) -> bool {
        self.voters().count() == 1 && self.is_voter(voice)
    }

    /// Some founders' incarnations are not recorded yet: any disk formatted for them counts as the member.
    pub fn is_open(&self) -> bool {
        self.voters().any(Member::is_open)
    }

    /// How many voters make a decision. While founders' incarnations are unknown, all voters must agree: a founder whose
    /// disk is replaced meanwhile could vote twice, but the others cannot, so two leaders, or two decisions, cannot both
    /// have all votes.
    pub fn majority(&self) -> usize {
        let voters = self.voters().count();
        if self.is_open() { voters } else { voters / 2 + 1 }
    }

    /// How many voters without an entry prove that it was never committed. With fixed voters, N - majority + 1 would be
    /// enough. But the entry may itself add or remove a voter, or may have been counted by the configuration that follows. A
    /// majority overlaps with every majority of such a neighbouring configuration; half of an even number does not.
    pub fn absence(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The highest index that a majority of voters holds; `held` returns the index of each voter.
    pub fn quorum_index(&self, held: impl Fn(&Member) -> Index) -> Index {
        let mut all: [Index; MEMBERS_MAX] = [Index(0); MEMBERS_MAX];
        let mut count = 0;
        for member in &self.members {
            if member.role == Role::Voter || planted::is(Bug::CountLearners) {
                all[count] = held(member);
                count += 1;
            }
        }
        if count == 0 {
            return Index(0);
        }
        let held = &mut all[..count];
        held.sort_unstable();
        held[count - self.majority()]
    }

    /// The configuration with this member, which replaces any member of the same id.
    pub fn with(&self, member: Member) -> Membership {
        let mut config = self.without(member.id);
        config.members.push(member);
        config.members.sort();
        assert!(config.members.len() <= MEMBERS_MAX);
        config
    }

    pub fn without(&self, id: NodeId) -> Membership {
        let mut config = self.clone();
        config.members.retain(|member| member.id != id);
        config
    }

    /// The configuration as release 0.2.0 reads it.
    pub fn without_keys(&self) -> Membership {
        let mut config = self.clone();
        config.members.iter_mut().for_each(|member| member.key = None);
        config
    }

    /// Whether this configuration may follow `before`: their voters differ by one at most. Another incarnation counts as
    /// another voter; recording the incarnation of a founder is not a change.
    pub fn follows(&self, before: &Membership) -> bool {
        let same = |new: &Member, old: &Member| {
            new.id == old.id && (old.is_open() || old.incarnation == new.incarnation)
        };
        let gained = self.voters().filter(|new| !before.voters().any(|old| same(new, old))).count();
        let lost = before.voters().filter(|old| !self.voters().any(|new| same(new, old))).count();
        gained + lost <= 1 && self.voters().count() > 0
    }

    /// Appends `count u8`, for each member `id u8, role u8, incarnation u64, length u8, address`, then the plan. If any
    /// member has a key, `count u8` follows, and for each that has one `id u8, key 16`. Release 0.2.0 ignores the bytes
    /// after the plan.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.members.len() as u8);
        for member in &self.members {
            out.extend_from_slice(&[member.id.0, member.role as u8]);
            out.extend_from_slice(&member.incarnation.0.to_le_bytes());
            out.push(member.address.len() as u8);
            out.extend_from_slice(member.address.as_bytes());
        }
        self.plan.encode(out);
        let keys = self.members.iter().filter_map(|member| Some((member.id, member.key?)));
        let count = keys.clone().count();
        if count > 0 {
            out.push(count as u8);
            keys.for_each(|(id, key)| {
                out.push(id.0);
                out.extend_from_slice(&key.0);
            });
        }
    }

    /// Decodes a configuration; `None` if the bytes are not one.
    pub fn decode(input: &mut &[u8]) -> Option<Membership> {
        let (&count, mut rest) = input.split_first()?;
        let mut members = Vec::new();
        for _ in 0..count {
            let (&[id, role], tail) = rest.split_first_chunk::<2>()?;
            let role = match role {
                0 => Role::Voter,
                1 => Role::Learner,
                _ => return None,
            };
            let (incarnation, tail) = tail.split_first_chunk::<8>()?;
            let (&len, tail) = tail.split_first()?;
            let (address, tail) = tail.split_at_checked(len as usize)?;
            let address = std::str::from_utf8(address).ok()?.to_owned();
            let incarnation = Incarnation(u64::from_le_bytes(*incarnation));
            members.push(Member { id: NodeId(id), incarnation, role, address, key: None });
            rest = tail;
        }
        let plan = Plan::decode(&mut rest)?;
        if let Some((&count, mut keys)) = rest.split_first() {
            for _ in 0..count {
                let (&[id, ref key @ ..], tail) = keys.split_first_chunk::<17>()?;
                let member = members.iter_mut().find(|member| member.id.0 == id)?;
                member.key = Some(Fingerprint(*key));
                keys = tail;
            }
            rest = keys;
        }
        *input = rest;
        let valid = members.len() <= MEMBERS_MAX && members.is_sorted_by(|a, b| a.id < b.id);
        valid.then_some(Membership { members, plan })
    }
}

/// A change of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The node follows the log without a vote. If a member has this id, it loses its vote.
    Learner {
        id: NodeId,
        incarnation: Incarnation,
        address: String,
    },
    /// The learner becomes a voter, once it has all but the last few batches.
    Voter {
        id: NodeId,
    },
    Remove {
        id: NodeId,
    },
    /// The member gets another address.
    Move {
        id: NodeId,
        address: String,
    },
}

impl Step {
    pub fn id(&self) -> NodeId {
        match *self {
            Step::Learner { id, .. } | Step::Voter { id } | Step::Remove { id } | Step::Move { id, .. } => id,
        }
    }
}

/// The maximum number of steps of a plan: a configuration must fit into the superblock.
pub const STEPS_MAX: usize = 12;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The index of the entry that began the plan; identifies it.
    pub since: Index,
    pub steps: Vec<Step>,
}

impl Plan {
    pub fn new(since: Index, steps: Vec<Step>) -> Plan {
        assert!(steps.len() <= STEPS_MAX);
        Plan { since, steps }
    }

    /// `since u64, count u8`, then for each step `kind u8, id u8, incarnation u64, length u8, address`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.since.0.to_le_bytes());
        out.push(self.steps.len() as u8);
        for step in &self.steps {
            let (kind, id, incarnation, address) = match step {
                Step::Learner { id, incarnation, address } => (0, id, *incarnation, address.as_str()),
                Step::Voter { id } => (1, id, Incarnation::OPEN, ""),
                Step::Remove { id } => (2, id, Incarnation::OPEN, ""),
                Step::Move { id, address } => (3, id, Incarnation::OPEN, address.as_str()),
            };
            out.extend_from_slice(&[kind, id.0]);
            out.extend_from_slice(&incarnation.0.to_le_bytes());
            out.push(address.len() as u8);
            out.extend_from_slice(address.as_bytes());
        }
    }

    pub fn decode(input: &mut &[u8]) -> Option<Plan> {
        let (since, rest) = input.split_first_chunk::<8>()?;
        let (&count, mut rest) = rest.split_first()?;
        let mut steps = Vec::new();
        for _ in 0..count {
            let (&[kind, id], tail) = rest.split_first_chunk::<2>()?;
            let (incarnation, tail) = tail.split_first_chunk::<8>()?;
            let (&len, tail) = tail.split_first()?;
            let (address, tail) = tail.split_at_checked(len as usize)?;
            let (id, address) = (NodeId(id), std::str::from_utf8(address).ok()?.to_owned());
            steps.push(match kind {
                0 => {
                    Step::Learner { id, incarnation: Incarnation(u64::from_le_bytes(*incarnation)), address }
                }
                1 => Step::Voter { id },
                2 => Step::Remove { id },
                3 => Step::Move { id, address },
                _ => return None,
            });
            rest = tail;
        }
        *input = rest;
        (steps.len() <= STEPS_MAX).then_some(Plan { since: Index(u64::from_le_bytes(*since)), steps })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn the_majority_holds_the_quorum_index() {
        let held = |member: &Member| Index([0, 5, 9, 7, 1, 3][member.id.0 as usize]);
        assert_eq!(Membership::of_voters(1).quorum_index(held), Index(5));
        assert_eq!(Membership::of_voters(2).quorum_index(held), Index(5));
        assert_eq!(Membership::of_voters(3).quorum_index(held), Index(7));
        assert_eq!(Membership::of_voters(5).quorum_index(held), Index(5));
        assert_eq!((Membership::of_voters(5).absence(), Membership::of_voters(4).absence()), (3, 3));
    }

    #[test]
    fn only_one_voter_changes_at_a_time() {
        let three = Membership::of_voters(3);
        let four = three.with(Member::new(NodeId(4), Incarnation(4), Role::Voter, "a:1"));
        assert!(four.follows(&three) && three.follows(&four));
        assert!(!three.without(NodeId(1)).follows(&four));
        let mut bytes = Vec::new();
        four.encode(&mut bytes);
        assert_eq!(Membership::decode(&mut &bytes[..]), Some(four));
    }

    #[test]
    fn another_incarnation_is_another_voter() {
        let three = Membership::of_voters(3);
        let again = Member::new(NodeId(3), Incarnation(33), Role::Voter, "");
        let (old, new) = (
            MemberId { id: NodeId(3), incarnation: Incarnation(3) },
            MemberId { id: NodeId(3), incarnation: Incarnation(33) },
        );
        assert!(three.is_voter(old) && !three.names(new));
        let swapped = three.with(again.clone());
        assert!(!swapped.follows(&three), "one lost and one gained are two");
        let learner = three.with(Member { role: Role::Learner, ..again });
        assert!(learner.follows(&three) && swapped.follows(&learner));
    }

    #[test]
    fn founders_with_unknown_incarnations_must_be_unanimous() {
        let open = |id| Member::new(NodeId(id), Incarnation::OPEN, Role::Voter, "");
        let founding = Membership::new((1..=3).map(open).collect());
        assert_eq!((founding.majority(), founding.absence()), (3, 2));
        assert!(founding.is_voter(MemberId { id: NodeId(2), incarnation: Incarnation(77) }));
        let named = Membership::of_voters(3);
        assert!(named.follows(&founding) && !founding.follows(&named));
        assert_eq!(named.majority(), 2);
    }

    #[test]
    fn the_encoded_membership_includes_its_plan() {
        let mut config = Membership::of_voters(3);
        config.plan = Plan::new(
            Index(9),
            vec![
                Step::Learner { id: NodeId(4), incarnation: Incarnation::OPEN, address: "b:2".into() },
                Step::Voter { id: NodeId(4) },
                Step::Move { id: NodeId(2), address: "c:3".into() },
                Step::Remove { id: NodeId(1) },
            ],
        );
        let mut bytes = Vec::new();
        config.encode(&mut bytes);
        assert_eq!(Membership::decode(&mut &bytes[..]), Some(config));
        for end in 0..bytes.len() {
            assert_eq!(Membership::decode(&mut &bytes[..end]), None, "{end} bytes");
        }
    }

    /// Release 0.2.0 reads the same members, and a configuration without keys is encoded as before.
    #[test]
    fn keys_are_encoded_after_all_fields_that_earlier_releases_read() {
        let (config, mut without) = (Membership::of_voters(3), Vec::new());
        config.encode(&mut without);
        let key = Fingerprint([7; 16]);
        let keyed = config.with(Member { key: Some(key), ..config.members()[1].clone() });
        let mut bytes = Vec::new();
        keyed.encode(&mut bytes);
        assert_eq!((&bytes[..without.len()], bytes.len()), (&without[..], without.len() + 18));
        assert_eq!(Membership::decode(&mut &bytes[..]), Some(keyed.clone()));
        assert_eq!(Membership::decode(&mut &bytes[..bytes.len() - 1]), None);
        assert_eq!(keyed.of_key(key).map(|member| member.id), Some(NodeId(2)));
        assert!(keyed.has_keys() && !config.has_keys() && keyed.follows(&config));
    }
}
