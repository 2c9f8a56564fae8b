//! Membership calls that may transfer leadership but never change the set of members. The leader
//! executes each call.

use quorate_base::{NodeId, Rng};
use quorate_codecs::etcd::{MemberId, MemberUpdateRequest, MoveLeaderRequest, rpc};
use quorate_etcd::door::member_id;

use crate::host::CLUSTER;
use crate::net::address;

/// Generates a random gRPC path and request. Some requests refer to members that do not exist.
pub fn random_request(rng: &mut Rng) -> (&'static str, Vec<u8>) {
    let node = NodeId(rng.between(1, 4) as u8);
    let etcd_id = |node: NodeId| member_id(CLUSTER.0 as u64, node.0);
    match rng.below(4) {
        0 | 1 => rpc::MOVE_LEADER.encode(&MoveLeaderRequest { target_id: etcd_id(node) }),
        2 => {
            let peer_urls = vec![format!("http://{}", address(node))];
            rpc::MEMBER_UPDATE.encode(&MemberUpdateRequest { id: etcd_id(node), peer_urls })
        }
        _ => rpc::MEMBER_REMOVE.encode(&MemberId { id: etcd_id(NodeId(99)) }),
    }
}

/// Whether `code` is a gRPC status with which a membership call may succeed or be rejected.
pub fn is_expected_status(code: u8) -> bool {
    use super::{NOT_FOUND, UNKNOWN};
    const FAILED_PRECONDITION: u8 = 9;
    matches!(code, 0 | UNKNOWN | NOT_FOUND | FAILED_PRECONDITION)
}
