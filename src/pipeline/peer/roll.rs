//! A node that joins a cluster may know only the members' peer addresses, not the cluster's id or its own. It asks any member for
//! them, before it can send a hello.

use quorate_base::{ClusterId, Incarnation, Member, Membership};

use super::questions;

/// The members, as far as this node knows, each with its id, its address, and whether a node has taken its place. This is not
/// enough to impersonate a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roll(pub Membership);

/// Sent in place of any incarnation that is not open.
const TAKEN: Incarnation = Incarnation(1);

impl Roll {
    /// An answer of `cluster u128 | membership`.
    pub fn encode(&self, cluster: ClusterId, out: &mut Vec<u8>) {
        let seen = |member: &Member| {
            let is_open = member.incarnation == Incarnation::OPEN;
            Member {
                incarnation: if is_open { Incarnation::OPEN } else { TAKEN },
                key: None,
                ..member.clone()
            }
        };
        let mut body = cluster.0.to_le_bytes().to_vec();
        Membership::new(self.0.members().iter().map(seen).collect()).encode(&mut body);
        questions::put_answer(&body, out);
    }

    /// `body`: that of a complete answer.
    pub fn decode(body: &[u8]) -> Result<(ClusterId, Membership), &'static str> {
        let (cluster, mut members) = body.split_first_chunk::<16>().ok_or(questions::STRANGE)?;
        let members = Membership::decode(&mut members)
            .ok_or("its member list has a format that this build does not support")?;
        Ok((ClusterId(u128::from_le_bytes(*cluster)), members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_roll_is_parsed() {
        let (roll, mut bytes) = (Roll(Membership::of_voters(3)), Vec::new());
        roll.encode(ClusterId(7), &mut bytes);
        for end in 0..bytes.len() {
            assert_eq!(questions::take_answer(&bytes[..end]), Ok(None), "{end}");
        }
        let (cluster, told) = Roll::decode(questions::take_answer(&bytes).unwrap().unwrap()).unwrap();
        assert_eq!((cluster, told.members().len()), (ClusterId(7), 3));
        assert!(
            told.members().iter().all(|member| member.incarnation == TAKEN),
            "a real incarnation would allow impersonation"
        );
        assert!(questions::take_answer(b"HTTP/1.1 400").is_err());
    }
}
