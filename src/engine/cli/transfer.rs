//! `quorate transfer`: transfers leadership to another node, for example before maintenance.

use anyhow::{Context, Result, bail};

use crate::nodes::{AdminTargets, NodeStatus};

#[derive(clap::Args)]
pub struct Args {
    /// The new leader [default: the follower with the most complete log]
    #[arg(value_parser = clap::value_parser!(u8).range(1..))]
    id: Option<u8>,
    #[command(flatten)]
    nodes: AdminTargets,
}

pub fn run(args: &Args) -> Result<()> {
    let old_leader = args.nodes.leader()?;
    let old_id = old_leader.number("node");
    if args.id.map(u64::from) == old_id {
        println!("node {} is already the leader", old_id.unwrap_or_default());
        return Ok(());
    }

    let query = args.id.map(|id| format!("?to={id}")).unwrap_or_default();
    args.nodes.send_to_leader("POST", &format!("/transfer{query}"))?;

    let epoch = old_leader.number("epoch");
    let new_leader = |status: &NodeStatus| {
        let is_later_epoch = status.number("epoch") > epoch;
        status.number("leader").filter(|leader| is_later_epoch && Some(*leader) != old_id)
    };
    let statuses = args.nodes.wait_until("the transfer", |statuses| {
        statuses.iter().any(|status| new_leader(status).is_some())
    })?;

    let (new_leader, epoch) = statuses
        .iter()
        .find_map(|status| Some((new_leader(status)?, status.number("epoch")?)))
        .context("the new leader is gone again; see `quorate status`")?;
    println!("node {new_leader} is the leader, epoch {epoch}");

    match args.id {
        Some(id) if u64::from(id) != new_leader => {
            bail!("node {id} was requested, but node {new_leader} was elected")
        }
        _ => Ok(()),
    }
}
