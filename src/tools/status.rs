//! `quorate status`: shows all members and their problems, as one of them sees the cluster.

use std::process::ExitCode;

use serde_json::{Value, json};

use crate::tools::nodes::Nodes;
use crate::tools::table::{bytes, rate, table};

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    nodes: Nodes,
    /// Print one JSON object, for programs: the whole status of each member, including its certificates.
    #[arg(long)]
    json: bool,
}

/// The cluster works, and there are warnings.
const WARNED: u8 = 3;

pub fn run(mut args: Args) -> Result<ExitCode, String> {
    let cluster = args.nodes.overview()?;
    if args.json {
        println!("{:#}", in_json(&cluster));
    } else {
        print!("{}\n{}{}", headline(&cluster), members(&cluster), findings(&cluster));
    }
    Ok(verdict(&cluster["findings"]))
}

/// The exit status for these findings.
pub fn verdict(findings: &Value) -> ExitCode {
    let has = |grade: &str| list(findings).any(|finding| finding["grade"] == grade);
    match (has("bad"), has("warning")) {
        (true, _) => ExitCode::FAILURE,
        (false, true) => WARNED.into(),
        (false, false) => ExitCode::SUCCESS,
    }
}

pub fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Each node's own status, and what only a comparison of all members shows.
fn in_json(cluster: &Value) -> Value {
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
    let mut all = json!({ "nodes": list(&cluster["members"]).map(node).collect::<Vec<_>>() });
    for key in ["cluster", "leader", "epoch", "commit", "asked", "findings"] {
        all[key] = cluster[key].clone();
    }
    all
}

pub fn headline(cluster: &Value) -> String {
    let lead = match cluster["leader"].as_u64() {
        Some(leader) => format!("Node {leader} leads"),
        None => "Nobody leads".into(),
    };
    let has = |grade: &str| list(&cluster["findings"]).any(|finding| finding["grade"] == grade);
    let state = match (has("bad"), has("warning")) {
        (true, _) => ". Clients are affected.",
        (false, true) => ", and the cluster needs attention.",
        (false, false) => ", and all is well.",
    };
    let name = cluster["cluster"].as_str().unwrap_or("unknown");
    let [epoch, commit, asked] = ["epoch", "commit", "asked"].map(|key| &cluster[key]);
    format!("{lead}{state}\nCluster {name}, epoch {epoch}, batch {commit}, as seen by node {asked}.\n")
}

pub fn members(cluster: &Value) -> String {
    let row = |member: &Value| {
        let text = |key: &str| member[key].as_str().unwrap_or_default().to_owned();
        let number = |value: &Value| value.as_u64().unwrap_or(0);
        let told = |tell: &dyn Fn() -> String| if member["error"].is_null() { tell() } else { "-".into() };
        let disk = &member["disk"];
        vec![
            member["id"].to_string(),
            text("role"),
            text("address"),
            told(&|| number(&member["lag"]).to_string()),
            told(&|| rate(member["rate"].as_f64().unwrap_or(0.0))),
            told(&|| bytes(number(&disk["state"]))),
            told(&|| format!("{} of {}", bytes(number(&disk["taken"])), bytes(number(&disk["bound"])))),
            told(&|| checkpoint(&member["checkpoint"])),
            told(&|| text("version")),
            told(&|| text("admin")),
        ]
    };
    let heads = [
        ">node",
        "role",
        "peer address",
        ">batches behind",
        ">ops/s",
        ">data",
        ">disk",
        "checkpoint",
        "version",
        "admin door",
    ];
    table(&heads, &list(&cluster["members"]).map(row).collect::<Vec<_>>())
}

/// What a node is doing about its checkpoints. Older releases have none.
fn checkpoint(now: &Value) -> String {
    match ["missing_leaves", "running_bytes", "running_done_bytes", "changed_bytes"]
        .map(|key| now[key].as_u64())
    {
        [_, Some(whole @ 1..), Some(done), _] => {
            format!("{} % of {}", (100 * done / whole).min(100), bytes(whole))
        }
        [Some(missing @ 1..), ..] => format!("{missing} leaves on disk only"),
        [.., Some(changed)] => format!("{} changed", bytes(changed)),
        _ => "-".into(),
    }
}

/// The findings with their remedies; empty if there are none.
pub fn findings(cluster: &Value) -> String {
    let line = |finding: &Value| {
        let text = |key: &str| finding[key].as_str().unwrap_or_default();
        format!("\n{}: {}\n  {}\n", text("grade"), text("what"), text("remedy"))
    };
    list(&cluster["findings"]).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(grades: &[&str]) -> Value {
        let finding = |grade: &&str| json!({ "grade": grade, "what": "It is so.", "remedy": "Do this." });
        json!({
            "cluster": "c0ffee", "leader": 1, "epoch": 7, "commit": 9, "asked": 2,
            "findings": grades.iter().map(finding).collect::<Vec<_>>(),
            "members": [
                { "id": 1, "role": "leader", "address": "10.0.0.1:7400", "lag": 0, "rate": 12.4, "version": "1",
                  "disk": { "state": 2048, "taken": 1 << 20, "bound": 1 << 30 },
                  "checkpoint": { "missing_leaves": 0, "running_bytes": 4096, "running_done_bytes": 1024 },
                  "status": { "node": 1, "certificates": [{ "until": "2027" }] } },
                { "id": 2, "role": "silent", "address": "10.0.0.2:7400", "error": "its process does not run" },
            ],
        })
    }

    #[test]
    fn all_members_are_shown_with_their_problems() {
        let seen = cluster(&["warning", "note"]);
        let text = [headline(&seen), members(&seen), findings(&seen)].concat();
        for part in [
            "Node 1 leads, and the cluster",
            "12  2.0 KiB  1.0 MiB of 1.0 GiB  25 % of 4.0 KiB",
            "silent",
            "  Do this.",
        ] {
            assert!(text.contains(part), "no {part:?} in\n{text}");
        }
        let json = in_json(&seen);
        assert_eq!(json["nodes"][0]["certificates"][0]["until"], "2027");
        assert_eq!((&json["nodes"][1]["node"], &json["nodes"][1]["role"]), (&json!(2), &json!("silent")));
    }

    #[test]
    fn the_exit_status_reflects_health() {
        let status = |grades: &[&str]| format!("{:?}", verdict(&cluster(grades)["findings"]));
        let code = |code: u8| format!("{:?}", ExitCode::from(code));
        assert_eq!(status(&[]), code(0));
        assert_eq!(status(&["note"]), code(0));
        assert_eq!(status(&["note", "warning"]), code(3));
        assert_eq!(status(&["warning", "bad"]), code(1));
    }
}
