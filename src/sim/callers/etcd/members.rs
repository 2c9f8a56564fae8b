//! Calls about the members that leave them as they are, but for who leads: each goes to the leader and through the log.

use quorate_base::{NodeId, Rng};
use quorate_doors::etcd::member_id;
use quorate_wire::protobuf::{put_bytes, put_number};

use crate::machine::CLUSTER;
use crate::net::address;

/// A path and a request. Some of the members that it names are none.
pub fn draw(rng: &mut Rng) -> (&'static str, Vec<u8>) {
    let node = NodeId(rng.between(1, 4) as u8);
    let mut message = Vec::new();
    let mut name = |node: NodeId| put_number(&mut message, 1, member_id(CLUSTER.0 as u64, node.0));
    let path = match rng.below(4) {
        0 | 1 => {
            name(node);
            "/etcdserverpb.Maintenance/MoveLeader"
        }
        2 => {
            name(node);
            put_bytes(&mut message, 2, format!("http://{}", address(node)).as_bytes());
            "/etcdserverpb.Cluster/MemberUpdate"
        }
        _ => {
            name(NodeId(99));
            "/etcdserverpb.Cluster/MemberRemove"
        }
    };
    (path, message)
}

/// What such a call may be told: it is done, or refused, or nobody knows.
pub fn is_answer(code: u8) -> bool {
    use super::{NOT_FOUND, UNKNOWN};
    const FAILED_PRECONDITION: u8 = 9;
    matches!(code, 0 | UNKNOWN | NOT_FOUND | FAILED_PRECONDITION)
}
