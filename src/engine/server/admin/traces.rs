//! Collects per-batch traces from all members, which show where slow writes spent their time.
//!
//! HTTP and peer requests choose batches with one of these selectors: `slowest` (of the last hour),
//! `last`, `minute-N` (counted from the Unix epoch) or `batches-N-M`. The selector `timeline`
//! returns only this node's traces, in a short form.

use quorate_base::{Index, Nanos};
use quorate_observe::{Step, Trace, TraceQuery};
use quorate_pipeline::message::{AdminRequest, AdminResponse};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::json;
use super::node_client::NodeError;
use super::peer_client::PEER_TIMEOUT;

/// The maximum number of batches in one response.
const BATCHES_MAX: usize = 10;

#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    #[error(
        "{0:?} is not a selection of batches; use slowest, last, timeline, minute-N or batches-N-M"
    )]
    InvalidSelector(String),
    #[error(transparent)]
    Node(#[from] NodeError),
}

fn parse_selector(selector: &str) -> Option<TraceQuery> {
    let (kind, argument) = selector.split_once('-').unwrap_or((selector, ""));
    match (kind, argument) {
        ("slowest", "") => Some(TraceQuery::Slowest),
        ("last", "") => Some(TraceQuery::Recent),
        ("timeline", "") => Some(TraceQuery::Timeline),
        ("minute", number) => Some(TraceQuery::Minute(number.parse().ok()?)),
        ("batches", index_list) => {
            let indexes = index_list.split('-').map(|number| number.parse().ok().map(Index));
            Some(TraceQuery::Batches(indexes.collect::<Option<_>>()?))
        }
        _ => None,
    }
}

fn seconds(duration: Nanos) -> f64 {
    duration.0 as f64 / 1e9
}

/// The name of a step in a trace of `node`, and the node that has spent the time.
fn describe_step(node: u8, step: Step) -> (&'static str, u8) {
    match step {
        Step::Queue => ("queue", node),
        Step::Disk => ("disk", node),
        Step::Follower(id) => ("follower", id.0),
        Step::Leader => ("leader", node),
        Step::Apply => ("apply", node),
    }
}

/// The start in milliseconds since the Unix epoch, the duration in microseconds, whether the node
/// led, the longest step, and the background tasks.
fn timeline_json(batch: &Trace) -> Value {
    let start_ms = batch.wall_ms.saturating_sub(batch.queue_time.as_millis());
    let total_us = batch.total_time().0 / 1000;
    let (longest_step, _) = batch.longest_step();
    let (step, _) = describe_step(0, longest_step);

    json!([start_ms, total_us, batch.is_leader, step, batch.tasks.names()])
}

fn trace_json(node: u8, batch: &Trace) -> Value {
    let (step, elapsed) = batch.longest_step();
    let (step, slowest_node) = describe_step(node, step);
    let followers = batch.follower_acks().map(|(id, elapsed)| (id.0, seconds(elapsed)));

    json!({
        "background": batch.tasks.names(),
        "node": node,
        "is_leader": batch.is_leader,
        "batch": batch.index.0,
        "epoch": batch.epoch.0,
        "at_ms": batch.wall_ms,
        "commands": batch.commands,
        "bytes": batch.bytes,
        "queued": seconds(batch.queue_time),
        "disk": batch.durable_after.map(seconds),
        "followers": followers.collect::<Vec<_>>(),
        "committed": batch.committed_after.map(seconds),
        "applied": batch.applied_after.map(seconds),
        "total": seconds(batch.total_time()),
        "longest": { "step": step, "node": slowest_node, "duration": seconds(elapsed) },
    })
}

/// Returns this node's traces for `selector`.
pub async fn local_traces(cluster: &Cluster, selector: &str) -> Result<Value, TraceError> {
    let query =
        parse_selector(selector).ok_or_else(|| TraceError::InvalidSelector(selector.to_owned()))?;
    let node = cluster.node.cached_status().await?.node.0;

    let response = cluster.node.call(AdminRequest::Traces(query)).await?;
    let AdminResponse::Traces(traces) = response else {
        return Err(NodeError::UnexpectedResponse.into());
    };

    if selector == "timeline" {
        return Ok(traces.iter().map(timeline_json).collect());
    }
    let traces: Vec<_> = traces.iter().map(|batch| trace_json(node, batch)).collect();
    Ok(json!({ "traces": traces }))
}

/// Returns the leader's trace of each selected batch, joined with the other members' traces of
/// that batch.
pub async fn traces(cluster: &Cluster, selector: &str) -> Result<Value, TraceError> {
    if selector == "timeline" {
        return local_traces(cluster, selector).await;
    }

    let traces = collect_traces(cluster, selector).await?;
    let batches = leader_traces(traces, selector == "last");
    let indexes: Vec<String> = batches.iter().map(|batch| batch["batch"].to_string()).collect();
    if indexes.is_empty() {
        return Ok(json!({ "batches": [] }));
    }

    let member_traces = collect_traces(cluster, &format!("batches-{}", indexes.join("-"))).await?;
    Ok(json!({ "batches": join_member_traces(batches, &member_traces) }))
}

async fn collect_traces(cluster: &Cluster, selector: &str) -> Result<Vec<Value>, TraceError> {
    let peers = cluster.node.cached_status().await?.other_members();
    let local_response = local_traces(cluster, selector).await?;
    let page = format!("trace {selector}");
    let results = cluster.peers.query_all(&peers, &page, PEER_TIMEOUT).await;

    let responses = results.iter().flatten().chain([&local_response]);
    Ok(responses.flat_map(|response| json::items(&response["traces"])).cloned().collect())
}

/// Returns up to `BATCHES_MAX` of the traces that a leader recorded. The slowest come first, or the
/// newest if `newest_first` is set.
fn leader_traces(mut traces: Vec<Value>, newest_first: bool) -> Vec<Value> {
    traces.retain(|batch| batch["is_leader"] == true);
    let sort_field = if newest_first { "batch" } else { "total" };
    let sort_key = |batch: &Value| batch[sort_field].as_f64().unwrap_or(0.0);
    traces.sort_by(|a, b| sort_key(b).total_cmp(&sort_key(a)));
    traces.truncate(BATCHES_MAX);
    traces
}

fn join_member_traces(mut batches: Vec<Value>, member_traces: &[Value]) -> Vec<Value> {
    for batch in &mut batches {
        let is_peer_trace = |other: &&Value| {
            let is_same_batch = ["batch", "epoch"].iter().all(|key| other[key] == batch[key]);
            is_same_batch && other["node"] != batch["node"]
        };
        let peer_traces: Vec<Value> = member_traces.iter().filter(is_peer_trace).cloned().collect();
        batch["members"] = peer_traces.into();
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_selectors_are_parsed() {
        assert_eq!(parse_selector("slowest"), Some(TraceQuery::Slowest));
        assert_eq!(parse_selector("minute-29000000"), Some(TraceQuery::Minute(29_000_000)));
        assert_eq!(
            parse_selector("batches-7-9"),
            Some(TraceQuery::Batches(vec![Index(7), Index(9)]))
        );
        assert_eq!(
            ["minute-", "slowest-1", "batches-7-", "all"].map(parse_selector),
            [const { None }; 4]
        );
    }

    #[test]
    fn the_trace_of_the_leader_comes_first_followed_by_the_others() {
        let trace = |node: u8, index: u64, is_leader: bool, ms: u64| {
            let applied_after = Some(Nanos::from_millis(ms));
            trace_json(
                node,
                &Trace { index: Index(index), is_leader, applied_after, ..Trace::default() },
            )
        };
        let traces = vec![
            trace(1, 7, true, 5),
            trace(2, 7, false, 90),
            trace(1, 8, true, 40),
            trace(3, 9, true, 1),
        ];
        let batches = leader_traces(traces.clone(), false);
        let indexes = |traces: &[Value]| {
            traces.iter().map(|entry| entry["batch"].as_u64().unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(
            (indexes(&batches), indexes(&leader_traces(traces.clone(), true))),
            (vec![8, 7, 9], vec![9, 8, 7])
        );
        let joined_traces = join_member_traces(batches, &traces);
        assert_eq!(joined_traces[1]["members"][0]["total"], 0.09);
        assert_eq!(joined_traces[0]["members"], json!([]));
        assert_eq!(
            joined_traces[0]["longest"],
            json!({ "step": "apply", "node": 1, "duration": 0.04 })
        );
    }
}
