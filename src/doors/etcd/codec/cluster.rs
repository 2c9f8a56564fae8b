//! Announces this member's name and client URLs, and encodes member lists.

use quorate_bolt::records::{self, Pair};
use quorate_door::Standing;
use quorate_realms::Member;
use quorate_realms::core::Announced;
use quorate_wire::protobuf::{put_bytes, put_field, put_message, put_number};

use crate::codec::records::{Header, member_id};

/// Appends all members as field `number`. `scheme` is that of their peer URLs, and `announced` is the core realm's reply.
pub fn put_members(out: &mut Vec<u8>, number: u8, standing: &Standing, scheme: &str, announced: &[u8]) {
    let cluster = Header::of(standing).cluster;
    for member in &standing.members {
        put_message(out, number, |out| put_member(out, cluster, member, scheme, announced));
    }
}

/// Appends the fields of a `Member`. A member that has never started has no name and no client URLs.
pub fn put_member(out: &mut Vec<u8>, cluster: u64, member: &Member, scheme: &str, announced: &[u8]) {
    let announcement = Announced::all(announced).find(|announcement| announcement.node == member.node);
    put_number(out, 1, member_id(cluster, member.node.0));
    if let Some(announcement) = &announcement {
        let usual = format!("node-{}", announcement.node);
        put_bytes(out, 2, announcement.name().unwrap_or(usual.as_bytes()));
    }
    put_field(out, 3, format!("{scheme}://{}", member.address).as_bytes());
    announcement.iter().flat_map(Announced::urls).for_each(|url| put_field(out, 4, url));
    put_number(out, 5, u64::from(!member.votes));
}

/// The members bucket of a snapshot. A restore discards it.
pub fn members(standing: &Standing) -> Vec<Pair> {
    let cluster = Header::of(standing).cluster;
    let member = |member: &Member| records::Member {
        id: member_id(cluster, member.node.0),
        peer_urls: vec![format!("http://{}", member.address)],
        is_learner: !member.votes,
        name: format!("node-{}", member.node),
        client_urls: Vec::new(),
    };
    standing.members.iter().map(|one| member(one).encode()).collect()
}

/// The Raft `ConfState` of a snapshot, in JSON.
pub fn conf_state(standing: &Standing) -> Vec<u8> {
    let cluster = Header::of(standing).cluster;
    let voters = standing.members.iter().filter(|member| member.votes);
    let ids: Vec<String> = voters.map(|member| member_id(cluster, member.node.0).to_string()).collect();
    format!("{{\"voters\":[{}],\"auto_leave\":false}}", ids.join(",")).into_bytes()
}
