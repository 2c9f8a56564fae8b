//! The member list for joining nodes. A joining node may know only the members' peer addresses.
//! Before it can send a hello, it must query a member for the cluster id and its own node id.

use quorate_base::{ClusterId, Fingerprint, Incarnation, Member, Membership};
use quorate_replica::Replica;

use super::queries;

/// The members, as far as this node knows. The encoded list shows each member's id, address and key
/// fingerprint, and whether its incarnation is known. This information is not enough to impersonate
/// a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList(pub(super) Membership);

/// The value that the encoded list shows in place of every known incarnation.
const REDACTED_INCARNATION: Incarnation = Incarnation(1);

impl MemberList {
    /// Returns the replica's current members. The list of a joining node is empty, because the
    /// configurations that it replays are out of date.
    pub fn from_replica(replica: &Replica) -> MemberList {
        if replica.is_joining() {
            MemberList::default()
        } else {
            MemberList(replica.config().clone())
        }
    }

    pub(super) fn config(&self) -> &Membership {
        &self.0
    }

    /// Encodes the response: `cluster u128 | membership | this node's key 16`.
    pub fn encode(&self, cluster: ClusterId, key: Option<Fingerprint>, out: &mut Vec<u8>) {
        let redact = |member: &Member| {
            let is_known = member.incarnation != Incarnation::UNKNOWN;
            Member {
                incarnation: if is_known { REDACTED_INCARNATION } else { Incarnation::UNKNOWN },
                ..member.clone()
            }
        };

        let mut body = cluster.0.to_le_bytes().to_vec();
        Membership::new(self.0.members().iter().map(redact).collect()).encode(&mut body);
        if !self.0.has_keys() {
            body.push(0); // The number of keys, which `Membership::encode` omits in this case.
        }
        body.extend(key.iter().flat_map(|key| key.0));

        queries::encode_response(&body, out);
    }

    /// Decodes the body of a complete response.
    pub fn decode(body: &[u8]) -> Result<(ClusterId, Membership), &'static str> {
        MemberList::decode_with_key(body).map(|(cluster, members, _)| (cluster, members))
    }

    /// Like `decode`, but also returns the key of the responding node.
    pub(super) fn decode_with_key(
        body: &[u8],
    ) -> Result<(ClusterId, Membership, Option<Fingerprint>), &'static str> {
        let (cluster, mut rest) =
            body.split_first_chunk::<16>().ok_or(queries::NOT_A_QUORATE_NODE)?;
        let members = Membership::decode(&mut rest)
            .ok_or("its member list has a format that this build does not support")?;
        let key = rest.first_chunk().copied().map(Fingerprint);

        Ok((ClusterId(u128::from_le_bytes(*cluster)), members, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_member_list_is_parsed() {
        let member_list = MemberList(Membership::with_voters(3));
        let mut bytes = Vec::new();
        member_list.encode(ClusterId(7), None, &mut bytes);
        for end in 0..bytes.len() {
            assert_eq!(queries::decode_response(&bytes[..end]), Ok(None), "{end}");
        }
        let (cluster, decoded) =
            MemberList::decode(queries::decode_response(&bytes).unwrap().unwrap()).unwrap();
        assert_eq!((cluster, decoded.members().len()), (ClusterId(7), 3));
        // The list must not reveal the real incarnations, which would help to impersonate a member.
        assert!(decoded.members().iter().all(|member| member.incarnation == REDACTED_INCARNATION));
        assert!(queries::decode_response(b"HTTP/1.1 400").is_err());
    }
}
