//! Membership and leadership changes that clients may request at any node. The leader executes them
//! and reports the result.

use crate::members::{decode_address, encode_address, take};
use crate::{Member, NodeId};

/// The address and role of a member, as clients see them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    pub node: NodeId,
    pub is_voter: bool,
    /// The configured peer address.
    pub address: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a node at this peer address. If `is_voter` is set, the node is promoted once it has
    /// caught up.
    Add {
        node: NodeId,
        address: String,
        is_voter: bool,
    },
    /// Promotes a learner to a voter.
    Promote {
        node: NodeId,
    },
    /// Changes a member's peer address.
    UpdateAddress {
        node: NodeId,
        address: String,
    },
    Remove {
        node: NodeId,
    },
    /// Transfers leadership to this voter.
    TransferLeadership {
        node: NodeId,
    },
    /// Changes the membership step by step until it equals `to`. Fails unless the current
    /// membership equals `from`.
    Reconfigure {
        from: Vec<MemberInfo>,
        to: Vec<MemberInfo>,
    },
}

/// The result of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeOutcome {
    /// The change is committed. A joining voter may still have to catch up.
    Done,
    /// The result is unknown, because the leader changed or did not respond.
    Unknown,
    MemberNotFound,
    /// A member with this id already exists.
    MemberExists,
    AddressTaken,
    NotALearner,
    /// The learner has not caught up.
    LearnerNotReady,
    TooManyLearners,
    /// A member that was added earlier has not started yet, or too few members would be responsive
    /// after the change.
    NotStarted,
    /// The target of the leadership transfer cannot lead, because it is not a voter or its log is
    /// behind.
    CannotLead,
    /// The membership no longer matches the `from` list of the request.
    Outdated,
    /// An earlier change is still in progress.
    Busy,
    /// The change needs more than `STEPS_MAX` steps.
    TooManySteps,
}

const CHANGE_OUTCOMES: [ChangeOutcome; 13] = [
    ChangeOutcome::Done,
    ChangeOutcome::Unknown,
    ChangeOutcome::MemberNotFound,
    ChangeOutcome::MemberExists,
    ChangeOutcome::AddressTaken,
    ChangeOutcome::NotALearner,
    ChangeOutcome::LearnerNotReady,
    ChangeOutcome::TooManyLearners,
    ChangeOutcome::NotStarted,
    ChangeOutcome::CannotLead,
    ChangeOutcome::Outdated,
    ChangeOutcome::Busy,
    ChangeOutcome::TooManySteps,
];

impl ChangeOutcome {
    pub fn from_byte(byte: u8) -> Option<ChangeOutcome> {
        CHANGE_OUTCOMES.get(usize::from(byte)).copied()
    }
}

const KIND_RECONFIGURE: u8 = 6;

fn encode_members(members: &[MemberInfo], out: &mut Vec<u8>) {
    out.push(members.len() as u8);
    for MemberInfo { node, is_voter, address } in members {
        out.extend_from_slice(&[node.0, u8::from(*is_voter)]);
        encode_address(address, out);
    }
}

fn decode_members(input: &mut &[u8]) -> Option<Vec<MemberInfo>> {
    let [count] = take(input)?;
    let decode_member = |_| {
        let [node, is_voter] = take(input)?;
        Some(MemberInfo {
            node: NodeId(node),
            is_voter: is_voter != 0,
            address: decode_address(input)?,
        })
    };
    (0..count).map(decode_member).collect()
}

impl MemberChange {
    /// The member that is changed; `None` for `Reconfigure`, which changes several.
    pub fn node(&self) -> Option<NodeId> {
        match *self {
            MemberChange::Add { node, .. }
            | MemberChange::Promote { node }
            | MemberChange::UpdateAddress { node, .. }
            | MemberChange::Remove { node }
            | MemberChange::TransferLeadership { node } => Some(node),
            MemberChange::Reconfigure { .. } => None,
        }
    }

    /// Encodes `kind u8, node u8, address`. `Reconfigure` is encoded as its kind, a zero and both
    /// lists. A list is `count u8`, followed by `node u8, is_voter u8, length u8, address` for each
    /// member.
    pub fn encode(&self) -> Vec<u8> {
        let (kind, address) = match self {
            MemberChange::Add { address, is_voter: true, .. } => (0, &address[..]),
            MemberChange::Add { address, is_voter: false, .. } => (1, &address[..]),
            MemberChange::Promote { .. } => (2, ""),
            MemberChange::UpdateAddress { address, .. } => (3, &address[..]),
            MemberChange::Remove { .. } => (4, ""),
            MemberChange::TransferLeadership { .. } => (5, ""),
            MemberChange::Reconfigure { from, to } => {
                let mut out = vec![KIND_RECONFIGURE, 0];
                encode_members(from, &mut out);
                encode_members(to, &mut out);
                return out;
            }
        };
        [&[kind, self.node().map_or(0, |node| node.0)], address.as_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<MemberChange> {
        if let Some(mut lists) = bytes.strip_prefix(&[KIND_RECONFIGURE, 0]) {
            return Some(MemberChange::Reconfigure {
                from: decode_members(&mut lists)?,
                to: decode_members(&mut lists)?,
            });
        }

        let (&[kind, node], address) = bytes.split_first_chunk::<2>()?;
        let node = NodeId(node);
        let address = std::str::from_utf8(address).ok()?.to_owned();

        Some(match kind {
            0 | 1 | 3 if !Member::is_valid_address(&address) => return None,
            0 | 1 => MemberChange::Add { node, address, is_voter: kind == 0 },
            2 => MemberChange::Promote { node },
            3 => MemberChange::UpdateAddress { node, address },
            4 => MemberChange::Remove { node },
            5 => MemberChange::TransferLeadership { node },
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_outcomes_round_trip() {
        let node = NodeId(7);
        let address = "10.0.0.7:2380".to_owned();
        for change in [
            MemberChange::Add { node, address: address.clone(), is_voter: true },
            MemberChange::Add { node, address: address.clone(), is_voter: false },
            MemberChange::Promote { node },
            MemberChange::UpdateAddress { node, address: address.clone() },
            MemberChange::Remove { node },
            MemberChange::TransferLeadership { node },
            MemberChange::Reconfigure {
                from: vec![],
                to: vec![MemberInfo { node, is_voter: true, address }],
            },
        ] {
            assert_eq!(MemberChange::decode(&change.encode()), Some(change));
        }
        assert_eq!(MemberChange::decode(&[7, 1]), None);
        let address = "10.0.0.7:23:80".to_owned();
        assert_eq!(
            MemberChange::decode(&MemberChange::UpdateAddress { node, address }.encode()),
            None
        );
        assert_eq!(MemberChange::decode(&[KIND_RECONFIGURE, 0, 1, 7]), None);
        assert!(
            CHANGE_OUTCOMES
                .iter()
                .all(|outcome| ChangeOutcome::from_byte(*outcome as u8) == Some(*outcome))
        );
    }
}
