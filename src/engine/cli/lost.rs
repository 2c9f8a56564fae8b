//! `quorate lost` lists the key ranges of which no member has an intact copy, and drops them on
//! request.

use std::process::ExitCode;

use anyhow::Result;
use quorate_server::admin::json;
use serde_json::Value;

use crate::error::Hint;
use crate::nodes::{AdminEndpoint, AdminTargets, NodeStatus, send_command};

pub const EXIT_DATA_LOST: u8 = 3;

#[derive(clap::Args)]
pub struct Args {
    /// Delete the listed ranges on all members, so that clients can write these keys again. The
    /// listing shows the id.
    #[arg(long, value_name = "ID")]
    drop: Option<String>,
    #[command(flatten)]
    nodes: AdminTargets,
}

pub fn run(args: &Args) -> Result<ExitCode> {
    let endpoint = args.nodes.node_with_leader()?.endpoint;
    if let Some(id) = &args.drop {
        drop_ranges(&args.nodes, &endpoint, id)?;
        return Ok(ExitCode::SUCCESS);
    }

    let list = send_command(&endpoint, "GET", "/lost")?;
    if json::items(&list["ranges"]).next().is_none() {
        println!("no member that responds knows of lost keys");
        return Ok(ExitCode::SUCCESS);
    }

    print_losses(&list);
    Ok(EXIT_DATA_LOST.into())
}

/// Drops the ranges of the listing `id`, and waits until all nodes have done so.
fn drop_ranges(nodes: &AdminTargets, endpoint: &AdminEndpoint, id: &str) -> Result<()> {
    let index = send_command(endpoint, "DELETE", &format!("/lost/{id}"))?["index"].as_u64();

    let is_done = |node: &NodeStatus| {
        node.number("applied") >= index
            && node.status.as_ref().is_ok_and(|status| status["checkpoint"]["lost_ranges"] == 0)
    };
    nodes
        .wait_until("the drop", |nodes| nodes.iter().all(is_done))
        .hint("run `quorate lost` again")?;

    println!("the ranges are dropped");
    Ok(())
}

fn print_losses(list: &Value) {
    for range in json::items(&list["ranges"]) {
        println!(
            "lost: {}; records: {}",
            range["text"].as_str().unwrap_or_default(),
            range["records"]
        );
    }

    if list["has_history"] == true {
        println!(
            "No checkpoint can be written until the old versions are dropped. All writes stop once \
             the log is full."
        );
    }
    if let Some(index) = list["blocked_batch"].as_u64() {
        println!(
            "All writes wait, because batch {index} needs these keys. If it was applied before a \
             restart, conditional writes from there on may get other results after a drop, also \
             for other keys."
        );
    }

    match list["objection"].as_str() {
        Some(objection) => println!("They cannot be dropped now: {objection}"),
        None => println!(
            "Restore a backup, or delete all that is listed above with --drop {}",
            list["id"].as_str().unwrap_or_default()
        ),
    }
}
