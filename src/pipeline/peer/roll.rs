//! A node that joins a cluster may know only the members' peer addresses, not the cluster's id or its own. It asks any member for
//! them, before it can send a hello.

use quorate_base::{ClusterId, Fingerprint, Incarnation, Member, Membership};
use quorate_replica::Replica;

use super::questions;

/// The members, as far as this node knows, each with its id, its address, its key's fingerprint, and whether a node has taken its
/// place. This is not enough to impersonate a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roll(pub Membership);

/// Sent in place of any incarnation that is not open.
const TAKEN: Incarnation = Incarnation(1);

impl Roll {
    /// The roll of a joining node is empty, because the configurations that it replays are out of date.
    pub fn of(replica: &Replica) -> Roll {
        if replica.is_joining() { Roll::default() } else { Roll(replica.config().clone()) }
    }

    pub(super) fn is_joining(&self) -> bool {
        self.0.members().is_empty()
    }

    /// An answer of `cluster u128 | membership | this node's key 16`. Release 0.3.0 sends no keys, and ignores them.
    pub fn encode(&self, cluster: ClusterId, key: Option<Fingerprint>, out: &mut Vec<u8>) {
        let seen = |member: &Member| {
            let is_open = member.incarnation == Incarnation::OPEN;
            Member { incarnation: if is_open { Incarnation::OPEN } else { TAKEN }, ..member.clone() }
        };
        let mut body = cluster.0.to_le_bytes().to_vec();
        Membership::new(self.0.members().iter().map(seen).collect()).encode(&mut body);
        if !self.0.has_keys() {
            body.push(0); // The number of keys, which `Membership::encode` omits in this case.
        }
        body.extend(key.iter().flat_map(|key| key.0));
        questions::put_answer(&body, out);
    }

    /// `body`: that of a complete answer.
    pub fn decode(body: &[u8]) -> Result<(ClusterId, Membership), &'static str> {
        Roll::decode_with_key(body).map(|(cluster, members, _)| (cluster, members))
    }

    /// Also returns the key of the responding node.
    pub(super) fn decode_with_key(
        body: &[u8],
    ) -> Result<(ClusterId, Membership, Option<Fingerprint>), &'static str> {
        let (cluster, mut rest) = body.split_first_chunk::<16>().ok_or(questions::STRANGE)?;
        let members = Membership::decode(&mut rest)
            .ok_or("its member list has a format that this build does not support")?;
        Ok((ClusterId(u128::from_le_bytes(*cluster)), members, rest.first_chunk().copied().map(Fingerprint)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_roll_is_parsed() {
        let (roll, mut bytes) = (Roll(Membership::of_voters(3)), Vec::new());
        roll.encode(ClusterId(7), None, &mut bytes);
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
