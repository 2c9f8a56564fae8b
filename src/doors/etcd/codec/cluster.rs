//! Encodes the cluster's members for responses and snapshots.

use quorate_bolt::records::{self, KeyValue};
use quorate_door::ClusterView;
use quorate_realms::Member;
use quorate_realms::core::Announcement;
use quorate_wire::protobuf::{put_bytes, put_field, put_message, put_number};

use crate::codec::records::{Header, member_id};

/// Appends all members as protobuf field `field`. `scheme` is the scheme of their peer URLs. `announcements` is the core realm's
/// reply with each member's name and client URLs.
pub fn put_members(out: &mut Vec<u8>, field: u8, cluster_view: &ClusterView, scheme: &str, announcements: &[u8]) {
    let cluster = Header::new(cluster_view).cluster;
    for member in &cluster_view.members {
        put_message(out, field, |out| put_member(out, cluster, member, scheme, announcements));
    }
}

/// Appends the fields of a `Member`. A member that has never started has no name and no client URLs.
pub fn put_member(out: &mut Vec<u8>, cluster: u64, member: &Member, scheme: &str, announcements: &[u8]) {
    let announcement = Announcement::decode_all(announcements).find(|announcement| announcement.node == member.node);
    put_number(out, 1, member_id(cluster, member.node.0));
    if let Some(announcement) = &announcement {
        let default_name = format!("node-{}", announcement.node);
        put_bytes(out, 2, announcement.name().unwrap_or(default_name.as_bytes()));
    }
    put_field(out, 3, format!("{scheme}://{}", member.address).as_bytes());
    announcement.iter().flat_map(Announcement::urls).for_each(|url| put_field(out, 4, url));
    put_number(out, 5, u64::from(!member.is_voter));
}

/// Encodes the `members` bucket of an etcd snapshot file. A restore of the snapshot discards this bucket.
pub fn members_bucket(cluster_view: &ClusterView) -> Vec<KeyValue> {
    let cluster = Header::new(cluster_view).cluster;
    let member = |member: &Member| records::Member {
        id: member_id(cluster, member.node.0),
        peer_urls: vec![format!("http://{}", member.address)],
        is_learner: !member.is_voter,
        name: format!("node-{}", member.node),
        client_urls: Vec::new(),
    };
    cluster_view.members.iter().map(|entry| member(entry).encode()).collect()
}

/// The Raft `ConfState` of a snapshot, in JSON.
pub fn conf_state(cluster_view: &ClusterView) -> Vec<u8> {
    let cluster = Header::new(cluster_view).cluster;
    let voters = cluster_view.members.iter().filter(|member| member.is_voter);
    let ids: Vec<String> = voters.map(|member| member_id(cluster, member.node.0).to_string()).collect();
    format!("{{\"voters\":[{}],\"auto_leave\":false}}", ids.join(",")).into_bytes()
}
