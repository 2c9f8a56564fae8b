//! Lists the key ranges of which no member has an intact copy, and drops them once all members
//! agree that they are lost.

use std::time::Duration;

use quorate_api::Realms;
use quorate_api::loss::{CommandPosition, LostRange, ReadError};
use quorate_base::{Index, NodeId, checksum};
use quorate_pipeline::message::{AdminRequest, Status};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::http::{self, Reply};

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

impl From<ReadError> for Reply {
    fn from(error: ReadError) -> Reply {
        Reply::error(500, error.to_string())
    }
}

/// What a node tells the other members.
pub fn report_json(status: &Status) -> Value {
    let mut ranges = Vec::new();
    status.loss_report.losses.iter().for_each(|loss| loss.range.encode(&mut ranges));
    let blocked_command =
        status.loss_report.blocked_command.map(|command| [command.index.0, command.offset]);

    json!({
        "ranges": hex::encode(ranges),
        "blocked_command": blocked_command,
        "reachable_index": status.reachable_index.0,
    })
}

struct MemberReport {
    ranges: Vec<LostRange>,
    blocked_command: Option<CommandPosition>,
}

impl MemberReport {
    fn parse(report: &Value, realms: &Realms) -> Option<MemberReport> {
        let bytes = hex::decode(report["ranges"].as_str()?).ok()?;
        let mut rest = &bytes[..];
        let mut ranges = Vec::from_iter(std::iter::from_fn(|| LostRange::decode(&mut rest)));
        ranges.iter_mut().for_each(|range| realms.set_style(range));

        let command = &report["blocked_command"];
        Some(MemberReport {
            ranges,
            blocked_command: command[0]
                .as_u64()
                .zip(command[1].as_u64())
                .map(|(index, offset)| CommandPosition { index: Index(index), offset }),
        })
    }
}

/// The report of each member, or `None` if it has not responded.
struct Reports(Vec<(NodeId, Option<MemberReport>)>);

impl Reports {
    fn ranges(&self) -> Vec<LostRange> {
        let mut ranges = Vec::from_iter(
            self.0.iter().flat_map(|(_, report)| report).flat_map(|report| report.ranges.clone()),
        );
        ranges.sort();
        ranges.dedup();
        ranges
    }

    /// Identifies the ranges, so that a drop affects only those that the operator has seen.
    fn id(&self) -> String {
        let mut bytes = Vec::new();
        self.ranges().iter().for_each(|range| range.encode(&mut bytes));
        format!("{:016x}", checksum::hash64(&bytes))
    }

    /// The command at which the most advanced member waits. No member has applied it.
    fn blocked_command(&self) -> Option<CommandPosition> {
        let commands: Option<Vec<_>> =
            self.0.iter().map(|(_, report)| report.as_ref()?.blocked_command).collect();
        commands?.into_iter().max()
    }

    /// Why the ranges must not be dropped now.
    fn objection(&self) -> Option<String> {
        let ranges = self.ranges();
        self.0.iter().find_map(|(id, report)| {
            let Some(report) = report else {
                return Some(format!(
                    "node {id} does not respond, and may have an intact copy; start it, or remove \
                     it"
                ));
            };

            let is_confirmed = |range: &LostRange| {
                report.ranges.iter().any(|other| {
                    other.table == range.table
                        && other.keys.overlaps(&range.keys.start, &range.keys.end)
                })
            };
            (!ranges.iter().all(is_confirmed)).then(|| {
                format!(
                    "node {id} has not confirmed the loss; try again in a minute, and \
                    see its log"
                )
            })
        })
    }
}

async fn collect_reports(cluster: &Cluster, realms: &Realms) -> Result<Reports, Reply> {
    let status = cluster.node.status().await?;
    let members = status.other_members();
    let responses = cluster.peers.query_all(&members, "lost", QUERY_TIMEOUT).await;
    let responses = members.iter().map(|member| member.id).zip(responses);
    let own_response = (status.node, Ok(report_json(&status)));

    // A member that must fetch a state can neither confirm a loss nor repair it. It gets that state
    // after the drop.
    let needs_state = |report: &Value| {
        report["reachable_index"].as_u64().is_some_and(|index| index < status.base.0)
    };

    let mut reports = Vec::new();
    for (id, response) in responses.chain([own_response]) {
        match response {
            Ok(report) if needs_state(&report) => {}
            Ok(report) => reports.push((id, MemberReport::parse(&report, realms))),
            Err(_) => reports.push((id, None)),
        }
    }
    Ok(Reports(reports))
}

pub async fn list(cluster: &Cluster, realms: &Realms) -> Result<Reply, Reply> {
    let reports = collect_reports(cluster, realms).await?;
    let list = json!({
        "id": reports.id(),
        "ranges": Vec::from_iter(reports.ranges().iter().map(range_json)),
        "blocked_batch": reports.blocked_command().map(|command| command.index.0),
        "has_history": reports.ranges().iter().any(LostRange::is_history),
        "objection": reports.objection(),
    });
    Ok(Reply::json(200, list))
}

fn range_json(range: &LostRange) -> Value {
    json!({
        "text": range.to_string(),
        "records": range.record_count,
        "start_hex": hex::encode(&range.keys.start),
        "end_hex": hex::encode(&range.keys.end),
    })
}

/// Drops the lost ranges if their list still has this `id`. Only the leader calls this function.
pub async fn drop_ranges(cluster: &Cluster, realms: &Realms, id: &str) -> Result<Reply, Reply> {
    let reports = collect_reports(cluster, realms).await?;
    if let Some(objection) = reports.objection() {
        return Err(Reply::error(409, objection));
    }
    if id != reports.id() || reports.ranges().is_empty() {
        return Err(Reply::error(409, "the lost ranges have changed; list them again"));
    }

    let request = AdminRequest::Drop(reports.ranges(), reports.blocked_command());
    Ok(http::command_reply(cluster.node.call(request).await))
}
