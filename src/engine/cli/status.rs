//! `quorate status`: shows all members and their problems, as seen by one member.

use std::process::ExitCode;

use anyhow::Result;
use quorate_server::admin::json;
use serde_json::{Value, json};

use crate::nodes::AdminTargets;
use crate::table::{format_bytes, format_rate, format_table};

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    nodes: AdminTargets,
    /// Print one JSON object with the full status of each member, including its certificates.
    #[arg(long)]
    json: bool,
}

/// The exit status for a cluster that works but has warnings.
const EXIT_WARNING: u8 = 3;

pub fn run(mut args: Args) -> Result<ExitCode> {
    let cluster = args.nodes.overview()?;
    if args.json {
        println!("{:#}", to_json(&cluster));
    } else {
        print!("{}\n{}{}", headline(&cluster), format_members(&cluster), format_findings(&cluster));
    }
    Ok(exit_code(&cluster["findings"]))
}

/// Whether any of `findings` is critical, and whether any is a warning.
fn has_severities(findings: &Value) -> [bool; 2] {
    ["critical", "warning"]
        .map(|severity| json::items(findings).any(|finding| finding["severity"] == severity))
}

/// Returns the exit status for these findings: 1 if any is critical, `EXIT_WARNING` if any is a
/// warning, and 0 otherwise.
pub fn exit_code(findings: &Value) -> ExitCode {
    match has_severities(findings) {
        [true, _] => ExitCode::FAILURE,
        [false, true] => EXIT_WARNING.into(),
        [false, false] => ExitCode::SUCCESS,
    }
}

/// Builds the `--json` output from each node's own status and the cluster-wide fields.
fn to_json(cluster: &Value) -> Value {
    let node = |member: &Value| {
        let mut node = match &member["status"] {
            Value::Null => json!({ "node": member["id"], "error": member["error"] }),
            status => status.clone(),
        };
        for key in ["role", "address", "admin", "lag", "rate"] {
            node[key] = member[key].clone();
        }
        node
    };

    let mut output =
        json!({ "nodes": json::items(&cluster["members"]).map(node).collect::<Vec<_>>() });
    for key in ["cluster", "leader", "leader_change", "epoch", "commit", "queried_node", "findings"]
    {
        output[key] = cluster[key].clone();
    }
    output
}

pub fn headline(cluster: &Value) -> String {
    let leader_text = match cluster["leader"].as_u64() {
        Some(leader) => format!("Node {leader} leads"),
        None => "There is no leader".into(),
    };
    let state = match has_severities(&cluster["findings"]) {
        [true, _] => ". Clients are affected.",
        [false, true] => ", and the cluster needs attention.",
        [false, false] => ", and all is well.",
    };

    let name = cluster["cluster"].as_str().unwrap_or("unknown");
    let [epoch, commit, queried_node] =
        ["epoch", "commit", "queried_node"].map(|key| &cluster[key]);
    let change = cluster["leader_change"].as_str();
    let change = change.map_or(String::new(), |text| format!(" It was elected because {text}."));
    format!(
        "{leader_text}{state}{change}\nCluster {name}, epoch {epoch}, batch {commit}, as seen by \
         node {queried_node}.\n"
    )
}

pub fn format_members(cluster: &Value) -> String {
    let format_row = |member: &Value| {
        let text = |key: &str| json::text(&member[key]).to_owned();
        let disk_size = |key: &str| format_bytes(member["disk"][key].as_u64().unwrap_or(0));
        let mut details = vec![
            member["lag"].as_u64().unwrap_or(0).to_string(),
            format_rate(member["rate"].as_f64().unwrap_or(0.0)),
            disk_size("state_bytes"),
            format!("{} of {}", disk_size("used_bytes"), disk_size("limit_bytes")),
            format_checkpoint(&member["checkpoint"]),
            text("version"),
            text("admin"),
        ];
        if !member["error"].is_null() {
            details.fill("-".into());
        }
        [vec![member["id"].to_string(), text("role"), text("address")], details].concat()
    };

    let headers = [
        ">node",
        "role",
        "peer address",
        ">batches behind",
        ">ops/s",
        ">data",
        ">disk",
        "checkpoint",
        "version",
        "admin port",
    ];
    format_table(&headers, &json::items(&cluster["members"]).map(format_row).collect::<Vec<_>>())
}

/// Formats a node's checkpoint progress. Returns `-` for older releases, which have no checkpoints.
fn format_checkpoint(status: &Value) -> String {
    match ["disk_only_leaves", "running_bytes", "running_done_bytes", "changed_bytes"]
        .map(|key| status[key].as_u64())
    {
        [_, Some(total @ 1..), Some(done), _] => {
            format!("{} % of {}", (100 * done / total).min(100), format_bytes(total))
        }
        [Some(evicted_count @ 1..), ..] => format!("{evicted_count} pages on disk only"),
        [.., Some(changed_bytes)] => format!("{} changed", format_bytes(changed_bytes)),
        _ => "-".into(),
    }
}

/// Formats the findings with their remedies. Returns an empty string if there are no findings.
pub fn format_findings(cluster: &Value) -> String {
    let format_finding = |finding: &Value| {
        let text = |key: &str| json::text(&finding[key]);
        format!("\n{}: {}\n  {}\n", text("severity"), text("message"), text("remedy"))
    };
    json::items(&cluster["findings"]).map(format_finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_cluster(severities: &[&str]) -> Value {
        let finding = |level| json!({ "severity": level, "message": "So.", "remedy": "Do this." });
        json!({
            "cluster": "c0ffee", "leader": 1, "epoch": 7, "commit": 9, "queried_node": 2,
            "leader_change": "node 2 stopped",
            "findings": severities.iter().map(finding).collect::<Vec<_>>(),
            "members": [
                {
                    "id": 1, "role": "leader", "address": "10.0.0.1:7400", "lag": 0, "rate": 12.4,
                    "version": "1",
                    "disk": { "state_bytes": 2048, "used_bytes": 1 << 20, "limit_bytes": 1 << 30 },
                    "checkpoint": {
                        "disk_only_leaves": 0, "running_bytes": 4096, "running_done_bytes": 1024,
                    },
                    "status": { "node": 1, "certificates": [{ "expires_at": "2027" }] },
                },
                {
                    "id": 2, "role": "unreachable", "address": "10.0.0.2:7400",
                    "error": "its process does not run",
                },
            ],
        })
    }

    #[test]
    fn all_members_are_shown_with_their_problems() {
        let overview = sample_cluster(&["warning", "info"]);
        let text =
            [headline(&overview), format_members(&overview), format_findings(&overview)].concat();
        let leader_row = "12  2.0 KiB  1.0 MiB of 1.0 GiB  25 % of 4.0 KiB";
        testkit::assert_contains(
            &text,
            &[
                "Node 1 leads, and the cluster",
                "because node 2 stopped.",
                leader_row,
                "unreachable",
                "  Do this.",
            ],
        );
        let json = to_json(&overview);
        assert_eq!(json["nodes"][0]["certificates"][0]["expires_at"], "2027");
        assert_eq!(
            (&json["nodes"][1]["node"], &json["nodes"][1]["role"]),
            (&json!(2), &json!("unreachable"))
        );
    }

    #[test]
    fn the_exit_status_reflects_health() {
        let status = |severities: &[&str]| {
            format!("{:?}", exit_code(&sample_cluster(severities)["findings"]))
        };
        let code = |code: u8| format!("{:?}", ExitCode::from(code));
        assert_eq!(status(&[]), code(0));
        assert_eq!(status(&["info"]), code(0));
        assert_eq!(status(&["info", "warning"]), code(3));
        assert_eq!(status(&["warning", "critical"]), code(1));
    }
}
