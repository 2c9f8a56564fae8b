//! `quorate weight`: shows or changes the shares that clients get of a busy node.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, anyhow, bail};
use quorate_api::door::Weight;
use quorate_server::admin::json;
use serde_json::Value;

use crate::nodes::{AdminEndpoint, AdminTargets, fetch_json, send_command};
use crate::table::format_table;

#[derive(clap::Args)]
pub struct Args {
    /// The client, as `quorate top` names it [default: list all weights]
    #[arg(requires = "weight")]
    client: Option<String>,
    /// From 0.01 to 100; clients without a weight have 1. A member keeps it until it restarts, and
    /// then uses --client-weights again.
    weight: Option<Weight>,
    #[command(flatten)]
    nodes: AdminTargets,
}

pub fn run(args: &Args) -> Result<()> {
    let endpoint = first_responsive(&args.nodes)?;
    let Some((client, weight)) = args.client.as_ref().zip(args.weight) else {
        print!("{}", render(&fetch_json(&endpoint, "/weights", "nodes")?));
        return Ok(());
    };

    let name = String::from_iter(client.bytes().map(|byte| match byte {
        b'.' | b'-' | b':' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => char::from(byte).into(),
        _ => format!("%{byte:02X}"),
    }));
    let response =
        send_command(&endpoint, "POST", &format!("/weights?client={name}&weight={weight}"))?;

    if let Some(ids) = unreachable_ids(&response) {
        bail!("the weight has changed, except on node {ids}; repeat the command when it responds");
    }
    println!("{client} has the weight {weight} on all members, until they restart");
    Ok(())
}

/// Weights need no leader, so any node will do.
fn first_responsive(nodes: &AdminTargets) -> Result<AdminEndpoint> {
    let mut errors = Vec::new();
    for node in nodes.fetch_statuses()? {
        match node.status {
            Ok(_) => return Ok(node.endpoint),
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    Err(anyhow!(errors.join("\n")))
}

fn unreachable_ids(response: &Value) -> Option<String> {
    let ids = Vec::from_iter(json::items(&response["unreachable"]).map(Value::to_string));
    (!ids.is_empty()).then(|| ids.join(", "))
}

/// Renders a row for each client and a column for each member.
fn render(response: &Value) -> String {
    let nodes: BTreeMap<u8, BTreeMap<String, f64>> =
        serde_json::from_value(response["nodes"].clone()).unwrap_or_default();
    let clients = BTreeSet::from_iter(nodes.values().flat_map(BTreeMap::keys));

    let to_row = |client: &&String| {
        let weights =
            nodes.values().map(|weights| weights.get(*client).unwrap_or(&1.0).to_string());
        Vec::from_iter([client.replace(char::is_control, "?")].into_iter().chain(weights))
    };
    let titles = Vec::from_iter(nodes.keys().map(|id| format!(">node {id}")));
    let headers = Vec::from_iter(["client"].into_iter().chain(titles.iter().map(String::as_str)));

    let mut text = match clients.is_empty() {
        true => "All clients have the weight 1.\n".into(),
        false => format_table(&headers, &Vec::from_iter(clients.iter().map(to_row))),
    };
    if let Some(ids) = unreachable_ids(response) {
        text += &format!("The weights on node {ids} are missing, because it sends no report.\n");
    }
    text
}
