//! Membership calls that may move the leader but keep the set of members. Each goes through the leader and the log.

use quorate_base::{NodeId, Rng};
use quorate_doors::etcd::member_id;
use quorate_wire::protobuf::{put_bytes, put_number};

use crate::machine::CLUSTER;
use crate::net::address;

/// Generates a random gRPC path and request. Some requests refer to members that do not exist.
pub fn random_request(rng: &mut Rng) -> (&'static str, Vec<u8>) {
    let node = NodeId(rng.between(1, 4) as u8);
    let mut message = Vec::new();
    let mut put_member = |node: NodeId| put_number(&mut message, 1, member_id(CLUSTER.0 as u64, node.0));
    let path = match rng.below(4) {
        0 | 1 => {
            put_member(node);
            "/etcdserverpb.Maintenance/MoveLeader"
        }
        2 => {
            put_member(node);
            put_bytes(&mut message, 2, format!("http://{}", address(node)).as_bytes());
            "/etcdserverpb.Cluster/MemberUpdate"
        }
        _ => {
            put_member(NodeId(99));
            "/etcdserverpb.Cluster/MemberRemove"
        }
    };
    (path, message)
}

/// Whether `code` is a gRPC status with which a membership call may succeed or be rejected.
pub fn is_expected_status(code: u8) -> bool {
    use super::{NOT_FOUND, UNKNOWN};
    const FAILED_PRECONDITION: u8 = 9;
    matches!(code, 0 | UNKNOWN | NOT_FOUND | FAILED_PRECONDITION)
}
