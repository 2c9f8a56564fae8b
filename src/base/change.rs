//! Membership and leadership changes that clients may request at any node. The leader executes them and reports the result.

use crate::NodeId;

/// A member, for clients that need to know its address and whether it votes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seat {
    pub node: NodeId,
    pub votes: bool,
    /// Its peer address, as configured.
    pub address: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// A new node joins at this peer address. If it is to vote, it does so once it has caught up.
    Add {
        node: NodeId,
        address: String,
        votes: bool,
    },
    /// A learner becomes a voter.
    Promote {
        node: NodeId,
    },
    /// A member gets another peer address.
    Move {
        node: NodeId,
        address: String,
    },
    Remove {
        node: NodeId,
    },
    /// This voter becomes leader.
    Lead {
        node: NodeId,
    },
    /// Changes the members to `to`, step by step, if they still are `from`.
    Become {
        from: Vec<Seat>,
        to: Vec<Seat>,
    },
}

/// The result of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is committed; a joining voter may still have to catch up.
    Done,
    /// The result is unknown: the leader has changed meanwhile, or does not answer.
    Unknown,
    NoMember,
    /// There is a member with this id already.
    Exists,
    AddressTaken,
    NotALearner,
    /// The learner has not caught up.
    Lags,
    TooManyLearners,
    /// An added member has not started, or too few of the remaining members answer.
    NotStarted,
    /// The node cannot lead: it is not a voter, or its log is behind.
    CannotLead,
    /// The members are no longer those that the client named.
    Outdated,
    /// An earlier change is still in progress.
    Busy,
    /// The change has more steps than a plan may have.
    TooMuch,
}

const VERDICTS: [Verdict; 13] = [
    Verdict::Done,
    Verdict::Unknown,
    Verdict::NoMember,
    Verdict::Exists,
    Verdict::AddressTaken,
    Verdict::NotALearner,
    Verdict::Lags,
    Verdict::TooManyLearners,
    Verdict::NotStarted,
    Verdict::CannotLead,
    Verdict::Outdated,
    Verdict::Busy,
    Verdict::TooMuch,
];

impl Verdict {
    pub fn from_byte(byte: u8) -> Option<Verdict> {
        VERDICTS.get(usize::from(byte)).copied()
    }
}

const BECOME: u8 = 6;

fn put_seats(seats: &[Seat], out: &mut Vec<u8>) {
    out.push(seats.len() as u8);
    for Seat { node, votes, address } in seats {
        out.extend_from_slice(&[node.0, u8::from(*votes), address.len() as u8]);
        out.extend_from_slice(address.as_bytes());
    }
}

fn take_seats(input: &mut &[u8]) -> Option<Vec<Seat>> {
    let (&count, mut rest) = input.split_first()?;
    let mut seats = Vec::new();
    for _ in 0..count {
        let (&[node, votes, length], tail) = rest.split_first_chunk::<3>()?;
        let (address, tail) = tail.split_at_checked(usize::from(length))?;
        let address = std::str::from_utf8(address).ok()?.to_owned();
        seats.push(Seat { node: NodeId(node), votes: votes != 0, address });
        rest = tail;
    }
    *input = rest;
    Some(seats)
}

impl MemberChange {
    /// The member that is changed; `None` for `Become`, which changes several.
    pub fn node(&self) -> Option<NodeId> {
        match *self {
            MemberChange::Add { node, .. }
            | MemberChange::Promote { node }
            | MemberChange::Move { node, .. }
            | MemberChange::Remove { node }
            | MemberChange::Lead { node } => Some(node),
            MemberChange::Become { .. } => None,
        }
    }

    /// `kind u8, node u8`, then the address; for `Become` the kind, a zero, and both lists: `count u8`, then for each member
    /// `node u8, votes u8, length u8, address`.
    pub fn encode(&self) -> Vec<u8> {
        let (kind, address) = match self {
            MemberChange::Add { address, votes: true, .. } => (0, &address[..]),
            MemberChange::Add { address, votes: false, .. } => (1, &address[..]),
            MemberChange::Promote { .. } => (2, ""),
            MemberChange::Move { address, .. } => (3, &address[..]),
            MemberChange::Remove { .. } => (4, ""),
            MemberChange::Lead { .. } => (5, ""),
            MemberChange::Become { from, to } => {
                let mut out = vec![BECOME, 0];
                [from, to].into_iter().for_each(|seats| put_seats(seats, &mut out));
                return out;
            }
        };
        [&[kind, self.node().map_or(0, |node| node.0)], address.as_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<MemberChange> {
        if let Some(mut lists) = bytes.strip_prefix(&[BECOME, 0]) {
            return Some(MemberChange::Become { from: take_seats(&mut lists)?, to: take_seats(&mut lists)? });
        }
        let (&[kind, node], address) = bytes.split_first_chunk::<2>()?;
        let (node, address) = (NodeId(node), std::str::from_utf8(address).ok()?.to_owned());
        Some(match kind {
            0 | 1 => MemberChange::Add { node, address, votes: kind == 0 },
            2 => MemberChange::Promote { node },
            3 => MemberChange::Move { node, address },
            4 => MemberChange::Remove { node },
            5 => MemberChange::Lead { node },
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_verdicts_round_trip() {
        let (node, address) = (NodeId(7), "10.0.0.7:2380".to_owned());
        for change in [
            MemberChange::Add { node, address: address.clone(), votes: true },
            MemberChange::Add { node, address: address.clone(), votes: false },
            MemberChange::Promote { node },
            MemberChange::Move { node, address: address.clone() },
            MemberChange::Remove { node },
            MemberChange::Lead { node },
            MemberChange::Become { from: vec![], to: vec![Seat { node, votes: true, address }] },
        ] {
            assert_eq!(MemberChange::decode(&change.encode()), Some(change));
        }
        assert_eq!(MemberChange::decode(&[7, 1]), None);
        assert_eq!(MemberChange::decode(&[BECOME, 0, 1, 7]), None);
        assert!(VERDICTS.iter().all(|verdict| Verdict::from_byte(*verdict as u8) == Some(*verdict)));
    }
}
