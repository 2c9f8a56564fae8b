//! Encodes the cluster's members for responses and snapshots.

use quorate_api::Member;
use quorate_api::core::Announcement;
use quorate_api::door::ClusterView;
use quorate_codecs::etcd;

use crate::bolt::records::{self, Pair};
use crate::door::codec::records::{Header, member_id};

/// Describes all members. `scheme` is the scheme of their peer URLs. `announcements` is the core
/// realm's reply with each member's name and client URLs. A member that has never started has no
/// name and no client URLs.
pub fn members(
    cluster_view: &ClusterView,
    scheme: &str,
    announcements: &[u8],
) -> Vec<etcd::Member> {
    let cluster_id = Header::new(cluster_view).cluster;
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let describe = |member: &Member| {
        let announcement = Announcement::decode_all(announcements)
            .find(|announcement| announcement.node == member.node);
        let name = announcement.as_ref().map(|announcement| match announcement.name() {
            Some(name) => to_text(name),
            None => format!("node-{}", member.node),
        });
        etcd::Member {
            id: member_id(cluster_id, member.node.0),
            name: name.unwrap_or_default(),
            peer_urls: vec![format!("{scheme}://{}", member.address)],
            client_urls: announcement.iter().flat_map(Announcement::urls).map(to_text).collect(),
            is_learner: !member.is_voter,
        }
    };
    cluster_view.members.iter().map(describe).collect()
}

/// Encodes the `members` bucket of an etcd snapshot file. Restoring the snapshot discards this
/// bucket.
pub fn members_bucket(cluster_view: &ClusterView) -> Vec<Pair> {
    let cluster_id = Header::new(cluster_view).cluster;
    let to_record = |member: &Member| records::Member {
        id: member_id(cluster_id, member.node.0),
        peer_urls: vec![format!("http://{}", member.address)],
        is_learner: !member.is_voter,
        name: format!("node-{}", member.node),
        client_urls: Vec::new(),
    };
    cluster_view.members.iter().map(|member| to_record(member).encode()).collect()
}

/// Encodes the Raft `ConfState` of a snapshot as JSON.
pub fn conf_state(cluster_view: &ClusterView) -> Vec<u8> {
    let cluster_id = Header::new(cluster_view).cluster;
    let voters = cluster_view.members.iter().filter(|member| member.is_voter);
    let voter_ids: Vec<String> =
        voters.map(|member| member_id(cluster_id, member.node.0).to_string()).collect();
    format!("{{\"voters\":[{}],\"auto_leave\":false}}", voter_ids.join(",")).into_bytes()
}
