//! `quorate member`: shows and changes the members of the cluster. The leader makes the changes; these commands only ask it.

use std::net::SocketAddr;

use serde_json::Value;

use crate::tools::nodes::{NodeStatus, Nodes};

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Print the members, as the leader knows them.
    List {
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Add a node as a learner: it receives all data and has no vote. `quorate format --join` makes its data directory.
    Add {
        /// Its id, 1 to 255, which no other member has.
        #[arg(value_parser = clap::value_parser!(u8).range(1..))]
        id: u8,
        /// Its peer address.
        address: SocketAddr,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Promote a learner to a voter. The learner must have caught up.
    Promote {
        #[arg(value_parser = clap::value_parser!(u8).range(1..))]
        id: u8,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Remove a member from the cluster. You can stop its process before or after the removal.
    Remove {
        #[arg(value_parser = clap::value_parser!(u8).range(1..))]
        id: u8,
        #[command(flatten)]
        nodes: Nodes,
    },
}

pub fn run(args: &Args) -> Result<(), String> {
    match &args.action {
        Action::List { nodes } => list(&nodes.leader()?),
        Action::Add { id, address, nodes } => {
            if let Some(member) = member(&nodes.leader()?, *id) {
                return Err(format!(
                    "node {id} is a member already, at {}; `quorate member promote` makes a learner a voter",
                    member["address"].as_str().unwrap_or_default()
                ));
            }
            change(nodes, "POST", &format!("/member/{id}?role=learner&address={address}"))
        }
        Action::Promote { id, nodes } => {
            let member = member(&nodes.leader()?, *id).ok_or_else(|| stranger(*id))?;
            if member["role"] == "voter" {
                return Err(format!("node {id} is a voter already"));
            }
            change(nodes, "POST", &format!("/member/{id}?role=voter"))
        }
        Action::Remove { id, nodes } => {
            member(&nodes.leader()?, *id).ok_or_else(|| stranger(*id))?;
            change(nodes, "DELETE", &format!("/member/{id}"))
        }
    }
}

fn stranger(id: u8) -> String {
    format!("node {id} is not a member; `quorate member list` shows the members")
}

fn member(leader: &NodeStatus, id: u8) -> Option<Value> {
    let members = leader.status.as_ref().ok()?["members"].as_array()?;
    members.iter().find(|member| member["id"] == id).cloned()
}

/// Orders a change, waits until a majority has it, and prints the resulting members.
fn change(nodes: &Nodes, method: &str, target: &str) -> Result<(), String> {
    let (leader, _) = nodes.order(method, target)?;
    // The change is in the leader's log now, at or before its end.
    let last = crate::tools::nodes::status(&leader.door)?["last"].as_u64().unwrap_or(0);
    let committed = |said: &NodeStatus| said.number("commit").is_some_and(|commit| commit >= last);
    let said = nodes.await_said("the change", |said| said.iter().any(committed))?;
    said.iter().find(|said| committed(said)).map_or(Ok(()), list)
}

fn list(said: &NodeStatus) -> Result<(), String> {
    let status = said.status.as_ref().map_err(String::clone)?;
    println!("{:>4}  {:<8}  address", "node", "role");
    for member in status["members"].as_array().into_iter().flatten() {
        let leads = if member["id"] == status["leader"] { "  leads" } else { "" };
        let text = |key: &str| member[key].as_str().unwrap_or_default().to_owned();
        let address = match text("address") {
            empty if empty.is_empty() => "none: a cluster of one".to_owned(),
            address => address,
        };
        println!("{:>4}  {:<8}  {address}{leads}", member["id"], text("role"));
    }
    Ok(())
}
