//! `quorate member` lists and changes the cluster's members. Changes are sent to the leader.

use anyhow::{Context, Result, anyhow, bail};
use quorate_server::admin::json;
use serde_json::Value;

use crate::nodes::{AdminTargets, NodeStatus};

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    nodes: AdminTargets,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Print the members, as the leader knows them.
    List,
    /// Add a node as a learner, which receives all data but does not vote. `quorate format --join`
    /// creates its data directory.
    Add {
        /// The new node's id, from 1 to 255. It must not be in use.
        #[arg(value_parser = clap::value_parser!(u8).range(1..))]
        id: u8,
        /// The new node's peer address, as HOST:PORT.
        #[arg(value_parser = parse_address)]
        address: String,
    },
    /// Promote a learner to a voter. The learner must have caught up.
    Promote {
        #[arg(value_parser = clap::value_parser!(u8).range(1..))]
        id: u8,
    },
    /// Remove a member from the cluster. You can stop its process before or after the removal.
    Remove {
        #[arg(value_parser = clap::value_parser!(u8).range(1..))]
        id: u8,
    },
}

pub fn run(Args { action, nodes }: &Args) -> Result<()> {
    let leader = nodes.leader()?;
    match action {
        Action::List => print_members(&leader),
        Action::Add { id, address } => {
            if let Some(member) = find_member(&leader, *id) {
                let address = json::text(&member["address"]);
                bail!(
                    "node {id} is already a member, at {address}; `quorate member promote` makes a \
                     learner a voter"
                );
            }
            change_members(nodes, "POST", &format!("/member/{id}?role=learner&address={address}"))
        }
        Action::Promote { id } => {
            let member = find_member(&leader, *id).with_context(|| not_a_member(*id))?;
            if member["role"] == "voter" {
                bail!("node {id} is already a voter");
            }
            change_members(nodes, "POST", &format!("/member/{id}?role=voter"))
        }
        Action::Remove { id } => {
            find_member(&leader, *id).with_context(|| not_a_member(*id))?;
            change_members(nodes, "DELETE", &format!("/member/{id}"))
        }
    }
}

fn parse_address(text: &str) -> Result<String, &'static str> {
    quorate_base::Member::is_valid_address(text)
        .then(|| text.into())
        .ok_or("expected a host name or an IP address, and a port")
}

fn not_a_member(id: u8) -> String {
    format!("node {id} is not a member; `quorate member list` shows the members")
}

fn find_member(leader: &NodeStatus, id: u8) -> Option<&Value> {
    json::items(&leader.status.as_ref().ok()?["members"]).find(|member| member["id"] == id)
}

/// Sends a membership change to the leader, waits until it is committed, and prints the resulting
/// members.
fn change_members(nodes: &AdminTargets, method: &str, target: &str) -> Result<()> {
    let (leader, _) = nodes.send_to_leader(method, target)?;

    // The leader's log already contains the change. The change is therefore committed once any
    // node's commit index reaches the leader's current last index.
    let last_index = crate::nodes::fetch_status(&leader.endpoint)?["last"].as_u64().unwrap_or(0);
    let is_committed =
        |status: &NodeStatus| status.number("commit").is_some_and(|commit| commit >= last_index);

    let statuses = nodes.wait_until("the change", |statuses| statuses.iter().any(is_committed))?;
    statuses.iter().find(|status| is_committed(status)).map_or(Ok(()), print_members)
}

fn print_members(node: &NodeStatus) -> Result<()> {
    let status = node.status.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    println!("{:>4}  {:<8}  address", "node", "role");
    for member in json::items(&status["members"]) {
        let leader_suffix = if member["id"] == status["leader"] { "  leader" } else { "" };
        let address = member["address"].as_str().filter(|address| !address.is_empty());
        let address = address.unwrap_or("none: a cluster of one");
        println!(
            "{:>4}  {:<8}  {address}{leader_suffix}",
            member["id"],
            json::text(&member["role"])
        );
    }
    Ok(())
}
