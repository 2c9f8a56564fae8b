//! `/v1/status/`: the addresses of the leader and its peers. Scripts poll this until there is a leader.

use super::Scene;
use super::host::shown_address;
use super::json::{put_list, put_text};
use super::reply::{Reply, Stopped};
use super::request::Asked;

pub fn leader(_: &Asked, scene: &Scene<'_>, reply: &mut Reply) -> Result<(), Stopped> {
    let members = &scene.standing.members;
    let leader = members.iter().find(|member| Some(member.node) == scene.standing.leader);
    put_text(&mut reply.body, leader.map_or("", shown_address));
    Ok(())
}

pub fn peers(_: &Asked, scene: &Scene<'_>, reply: &mut Reply) -> Result<(), Stopped> {
    put_list(&mut reply.body, &scene.standing.members, |out, member| put_text(out, shown_address(member)));
    Ok(())
}
