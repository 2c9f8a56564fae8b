//! `quorate trace`: shows where slow writes have waited, using the traces of all members.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use quorate_observe::date;
use quorate_server::admin::json;
use serde_json::Value;

use crate::http;
use crate::nodes::{AdminTargets, unreachable_error};

/// The timeout of a trace request. The contacted node queries all members, which may take several
/// seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    nodes: AdminTargets,
    /// Show the slowest batches of one minute (UTC) in the last hour, such as 14:03 or
    /// 2026-01-31T14:03
    #[arg(long, value_name = "TIME", conflicts_with = "last")]
    at: Option<String>,
    /// Show the last batches instead of the slowest.
    #[arg(long)]
    last: bool,
    /// Print the traces as one JSON object.
    #[arg(long)]
    json: bool,
}

impl Args {
    /// Returns the admin port's name for the batches to show.
    fn selector(&self) -> Result<String> {
        let Some(time) = &self.at else {
            return Ok(if self.last { "last" } else { "slowest" }.to_owned());
        };
        let minute = parse_minute(time, quorate_runtime::wall_ms())
            .with_context(|| format!("--at {time}: not a time such as 14:03"))?;
        Ok(format!("minute-{minute}"))
    }
}

pub fn run(args: &Args) -> Result<()> {
    let target = format!("/trace?select={}", args.selector()?);

    let mut failures = Vec::new();
    for endpoint in args.nodes.endpoints()? {
        let (code, body) = match http::request(&endpoint, "GET", &target, REQUEST_TIMEOUT) {
            Ok(response) => response,
            Err(error) => {
                failures.push(unreachable_error(endpoint.address, &error).to_string());
                continue;
            }
        };

        let response: Value = serde_json::from_str(&body).unwrap_or_default();
        if code != 200 {
            let error = response["error"].as_str().unwrap_or(body.trim());
            bail!("{}: {error}", endpoint.address);
        }

        match response["batches"].as_array() {
            _ if args.json => println!("{response:#}"),
            Some(batches) if batches.is_empty() => {
                println!("no leader has recorded a batch for that time")
            }
            batches => {
                batches.into_iter().flatten().for_each(|batch| print!("{}", describe_batch(batch)))
            }
        }
        return Ok(());
    }
    bail!(failures.join("\n"))
}

/// Parses `HH:MM` (today) or `YYYY-MM-DDTHH:MM` into minutes since the Unix epoch.
fn parse_minute(text: &str, now_ms: u64) -> Option<u64> {
    let today = &date::format(now_ms)[..11];
    let day = if text.len() == 5 { today } else { "" };
    let (hour, minute) = text.get(text.len().checked_sub(5)?..)?.split_once(':')?;
    if hour.parse::<u8>().ok()? > 23 || minute.parse::<u8>().ok()? > 59 {
        return None;
    }
    Some(date::parse(&format!("{day}{text}:00Z"))? / 60_000)
}

fn format_duration(seconds: &Value) -> String {
    seconds.as_f64().map_or_else(|| "-".to_owned(), |seconds| format!("{:.1} ms", seconds * 1e3))
}

/// Formats a batch's timestamp, total latency and longest wait, followed by the duration of each
/// step.
fn describe_batch(batch: &Value) -> String {
    let timestamp = date::format(batch["at_ms"].as_u64().unwrap_or(0)).replace('T', " ");
    let longest = &batch["longest"];
    let step = match longest["step"].as_str().unwrap_or_default() {
        "queue" => "behind earlier batches".to_owned(),
        "disk" => format!("for the disk of node {}, the leader", longest["node"]),
        "follower" => format!("for the acknowledgement of node {}", longest["node"]),
        _ => "to be applied".to_owned(),
    };

    let mut text = format!(
        "{}  batch {}, {} commands: {}, of which {} {step}\n",
        timestamp.trim_end_matches('Z'),
        batch["batch"],
        batch["commands"],
        format_duration(&batch["total"]),
        format_duration(&longest["duration"]),
    );

    let [queue, disk, committed, applied] =
        ["queued", "disk", "committed", "applied"].map(|key| format_duration(&batch[key]));
    text += &format!("    queue {queue}, then own disk {disk}");
    for follower in json::items(&batch["followers"]) {
        text += &format!(", node {} {}", follower[0], format_duration(&follower[1]));
    }
    text += &format!("; committed {committed}, applied {applied}\n");

    for member in json::items(&batch["members"]) {
        let [disk, committed, applied] =
            ["disk", "committed", "applied"].map(|key| format_duration(&member[key]));
        let node = &member["node"];
        text += &format!(
            "    node {node} since arrival: disk {disk}, committed {committed}, applied {applied}\n"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_time_without_a_date_means_today() {
        let now = date::parse("2026-12-21T16:00:30Z").unwrap();
        assert_eq!(parse_minute("15:59", now), Some(now / 60_000 - 1));
        assert_eq!(parse_minute("2026-12-20T16:00", now), Some(now / 60_000 - 24 * 60));
        assert_eq!(
            [parse_minute("quarter past", now), parse_minute("", now), parse_minute("25:99", now)],
            [None; 3]
        );
    }

    #[test]
    fn a_trace_shows_what_its_batch_waited_for() {
        let batch = json!({
            "node": 1, "batch": 812, "commands": 214, "at_ms": 1_798_761_599_250_u64,
            "total": 0.0412, "queued": 0.0003, "disk": 0.0011,
            "followers": [[2, 0.0389], [3, 0.044]], "committed": 0.0389, "applied": 0.0409,
            "longest": { "step": "follower", "node": 2, "duration": 0.0389 },
            "members": [{ "node": 2, "disk": 0.0381, "committed": 0.0392, "applied": null }],
        });
        let text = describe_batch(&batch);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines,
            [
                "2026-12-31 23:59:59.250  batch 812, 214 commands: 41.2 ms, of which 38.9 ms for \
                 the acknowledgement of node 2",
                "    queue 0.3 ms, then own disk 1.1 ms, node 2 38.9 ms, node 3 44.0 ms; committed \
                 38.9 ms, applied 40.9 ms",
                "    node 2 since arrival: disk 38.1 ms, committed 39.2 ms, applied -",
            ]
        );
    }
}
