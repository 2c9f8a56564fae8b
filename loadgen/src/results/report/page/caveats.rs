//! What limits the conclusions of the page, and what it lacks. The texts are Markdown.

use std::collections::BTreeSet;

use serde_json::Value;

use super::group::{Group, Kind};
use super::row::Row;
use super::{Page, count, list};
use crate::results::flaw::Flaw;
use crate::results::report::tables::{self, format_number};
use crate::results::verdict::PAIRS_MIN;

/// The field, the limit and the subject of each share of a replay's outcomes that may differ.
const REPLAY_LIMITS: [(&str, f64, &str); 2] = [
    ("differing_percent", 1.0, "requests"),
    ("conditional_differing_percent", 5.0, "conditional writes"),
];

/// A larger share of stolen CPU time shows in the latencies.
const STOLEN_PERCENT_MAX: f64 = 3.0;

/// The fields of a plan that change the work of a system, with their names.
const SETTINGS: [(&str, &str); 7] = [
    ("target", "protocol"),
    ("read_mode", "consistency of reads"),
    ("conns", "number of connections"),
    ("depth", "number of requests in flight"),
    ("spread", "choice of servers"),
    ("value_size", "size of values"),
    ("tls", "use of TLS"),
];

/// Says what the folder lacks, and how to measure it.
pub fn unmeasured(page: &Page) -> Vec<String> {
    let kinds = [
        (Kind::SameRate, "Latency, CPU, memory and disk traffic at one rate: `--rate N`."),
        (Kind::Ladder, "The highest rate within a latency target: `--ladder 'p99<=10ms'`."),
        (Kind::Fault, "Behaviour under faults: `--fault kill --fault-at 3`, or `--fault pause`."),
    ];
    let missing_kinds = kinds.into_iter().filter(|(kind, _)| !page.has(*kind));
    let mut items = Vec::from_iter(missing_kinds.map(|(_, text)| text.to_string()));

    if let Some(group) = page.featured.iter().find(|group| group.kind == Kind::SameRate) {
        let rows = Row::all(group);
        let has_row = |field| rows.iter().any(|row| row.metric.field == field);
        let lacks_pids = group.runs().any(|run| run.metric("rss_mb_per_node").is_none());
        if lacks_pids {
            items.push("CPU, memory and disk traffic need each `pid` in the cluster file.".into());
        } else if !has_row("disk_bytes_per_op") {
            items.push(
                "Disk traffic: none was counted. It needs writes and `--storage disk`.".into(),
            );
        }
    }

    let has_run = |name: &&String| page.groups().any(|group| group.workload.name == **name);
    let workloads = page.folder.series.workloads.iter().map(|workload| &workload.name);
    let skipped = Vec::from_iter(workloads.filter(|name| !has_run(name)));
    if !skipped.is_empty() {
        items.push(format!("Planned, but without runs: {}.", list(skipped)));
    }
    items
}

pub fn general(page: &Page) -> Vec<String> {
    let mut caveats = Vec::from_iter(page.groups().flat_map(replay));
    caveats.extend(differing_settings(page));
    caveats.extend(stolen_time(page));

    let entries = || page.groups().flat_map(|group| &group.entries);
    let has_few_rounds = entries().any(|entry| (1..PAIRS_MIN).contains(&entry.counted_runs.len()));
    let has_late_runs =
        entries().flat_map(|entry| &entry.flaws).any(|(flaw, _)| *flaw == Flaw::Late);
    let is_client_bound = entries().any(|entry| tables::cell_flags(entry.cell).contains('c'));
    let is_one_machine = page.folder.env["machines"].as_u64().is_none_or(|count| count < 2);
    let is_suite = page.folder.path.join("suite.toml").exists();

    let conditional_caveats = [
        (
            has_few_rounds,
            "Some figures have fewer than three rounds that count, which is too few for a verdict. \
             Raise `--pairs`, or `rounds` in a suite.",
        ),
        (
            has_late_runs,
            "In the runs marked late, the client sent more than 0.1\u{a0}% of its requests over \
             1\u{a0}ms late. Such a run counts for the p99 if that share is at most 1\u{a0}%, for the \
             median up to 5\u{a0}%, and for the other figures up to 25\u{a0}%. Its ladder is a lower \
             bound. `--realtime` or `--hosts` avoid late sends.",
        ),
        (
            is_client_bound,
            "Some runs reached half of the client's own highest rate, so their throughput may be \
             the client's limit. Add `--threads` or `--hosts`.",
        ),
        (
            is_one_machine,
            "The servers and the clients shared one machine, so the absolute figures are not those \
             of a cluster. `--inventory` uses several machines.",
        ),
        (
            is_suite && page.has(Kind::SameRate) && page.groups().count() > 1,
            "The workloads of a suite share a cluster unless they set `new_cluster`. The memory \
             may then include what earlier workloads have left.",
        ),
        (
            page.has(Kind::Fault),
            "A write gap is a time in which no client has a write acknowledged, and a single \
             client may wait longer. The gap depends on each system's election timeout, and is \
             never shorter than the interval between the load's writes.",
        ),
    ];
    let applicable = conditional_caveats.into_iter().filter(|(applies, _)| *applies);
    caveats.extend(applicable.map(|(_, text)| text.to_string()));

    let abort_reason = page.folder.verdicts.as_ref().and_then(|json| json["partial"].as_str());
    caveats.extend(abort_reason.map(|reason| format!("The comparison ended early: {reason}.")));
    caveats.extend(page.folder.relative_read_errors().map(|error| error + "."));
    caveats
}

/// Reports the systems on which a replay strayed from its recording. A fault explains that itself.
pub fn replay(group: &Group) -> Vec<String> {
    let mut caveats = Vec::new();
    for entry in group.entries.iter().filter(|_| group.kind != Kind::Fault) {
        for (field, limit, subject) in REPLAY_LIMITS {
            let percents = entry.cell.metric_values(&format!("replay/{field}"));
            if let Some(percent) = percents.into_iter().reduce(f64::max).filter(|max| *max > limit)
            {
                caveats.push(format!(
                    "In `{}` on {}, up to {} % of the {subject} had another outcome than in the \
                     recording.",
                    group.workload.name,
                    entry.system(),
                    format_number(percent)
                ));
            }
        }
    }
    caveats
}

/// Reports each setting in which the systems of a featured workload differ.
fn differing_settings(page: &Page) -> Vec<String> {
    let describe = |group: &Group, (field, name): (&str, &str)| {
        if field == "read_mode" && group.sample["plan"]["reads"] == 0.0 {
            return None;
        }

        let settings = Vec::from_iter(group.entries.iter().filter_map(|entry| {
            let value = &entry.cell.rounds().next()?.result["plan"][field];
            Some((entry.system(), plain_text(value)))
        }));
        let values = BTreeSet::from_iter(settings.iter().map(|(_, value)| value));
        let users = |value: &&String| {
            let systems = settings.iter().filter(|(_, other)| other == *value);
            format!("`{value}` for {}", list(systems.map(|(system, _)| system)))
        };
        let users = Vec::from_iter(values.iter().map(users)).join("; ");
        (values.len() > 1).then(|| format!("The {name} differs between the systems: {users}."))
    };

    let first_caveat = |setting| page.featured.iter().find_map(|group| describe(group, setting));
    SETTINGS.into_iter().filter_map(first_caveat).collect()
}

fn plain_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_string)
}

fn stolen_time(page: &Page) -> Option<String> {
    let runs = page.groups().flat_map(Group::runs);
    let percent = runs.filter_map(|run| run.metric("stolen_percent")).reduce(f64::max)?;
    (percent > STOLEN_PERCENT_MAX).then(|| {
        format!(
            "The hypervisor withheld up to {} % of the CPU time of a run, which lengthens the \
             slowest requests. `--repeatable` repeats such runs.",
            format_number(percent)
        )
    })
}

/// Lists the flawed runs of each workload and system, with the explanation of the worst.
pub fn flawed_runs(page: &Page) -> Vec<String> {
    let entries = page.groups().flat_map(|group| &group.entries);
    let items = entries.filter_map(|entry| {
        let (_, reason) = entry.flaws.first()?;
        Some(format!(
            "`{}` on {}, {} in {}: {reason}.",
            entry.cell.workload,
            entry.system(),
            entry.describe_flaws(),
            count(entry.round_count(), "round")
        ))
    });
    items.collect()
}
