//! `/v1/status/`: the addresses of the leader and its peers. Scripts poll these endpoints until
//! there is a leader.

use crate::door::host::display_address;
use crate::door::prelude::*;

pub fn leader(_: &Request, context: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let members = &context.cluster_view.members;
    let leader = members.iter().find(|member| Some(member.node) == context.cluster_view.leader);
    put_text(&mut reply.body, leader.map_or("", display_address));
    Ok(Progress::Done)
}

pub fn peers(_: &Request, context: &Context<'_>, reply: &mut Reply) -> ReadResult {
    put_list(&mut reply.body, &context.cluster_view.members, |out, member| {
        put_text(out, display_address(member))
    });
    Ok(Progress::Done)
}
