//! `--explain`: attributes each write above the p99 to a cause.
//!
//! The evidence is the stolen time of this host, the delay of the send, and each server's timeline
//! of slow batches.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::clock::{Clock, MILLI, wall_time};
use crate::cluster::leader::get_json;
use crate::hosts::procfs;
use crate::load::record::Stats;
use crate::load::shared::is_interrupted;
use crate::load::slowest::SlowWrite;
use crate::plan::Plan;

/// The kernel reports stolen time in steps of this length.
const SAMPLE_INTERVAL: u64 = 10 * MILLI;

#[derive(Debug, Default, Serialize)]
pub struct Cause {
    cause: String,
    above_p99: u64,
    above_p999: u64,
    max_us: u64,
    /// For a background task, the share of the run in which it was at work. It meets that share of
    /// the slow writes by chance.
    active_percent: Option<u64>,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {} writes, {} of them above the p99.9, up to {} us",
            self.cause, self.above_p99, self.above_p999, self.max_us
        )?;
        self.active_percent
            .iter()
            .try_for_each(|percent| write!(f, " (at work for {percent} % of the time)"))
    }
}

/// A slow batch on one server.
struct Batch {
    start: u64,
    duration: u64,
    is_leader: bool,
    longest_step: String,
    tasks: Vec<String>,
}

impl Batch {
    /// Names the step of the batch that took longest.
    fn bottleneck(&self) -> &'static str {
        match self.longest_step.as_str() {
            "queue" => "proposal queue",
            "apply" => "apply queue",
            "follower" => "follower's disk or link",
            _ => "disk",
        }
    }
}

/// The stolen time per CPU up to `time`.
pub struct StealSample {
    time: u64,
    stolen: u64,
}

pub fn sample_stolen_time(clock: Clock, end: u64) -> Vec<StealSample> {
    let mut samples = Vec::new();
    while clock.now() < end + SAMPLE_INTERVAL && !is_interrupted() {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let cpu_count =
            stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).count().max(1);
        let stolen = 1000 * procfs::stolen_us(&stat) / cpu_count as u64;

        samples.push(StealSample { time: clock.now(), stolen });
        clock.sleep_until(clock.now() + SAMPLE_INTERVAL);
    }
    samples
}

fn fetch_batches(plan: &Plan, clock: Clock) -> Option<Vec<Batch>> {
    let wall_at_zero = wall_time() - clock.now();

    let mut batches = Vec::new();
    for node in plan.servers().all_nodes() {
        let timeline = get_json(node.admin?, "/trace?select=timeline", &Default::default())?;
        let rows: Vec<(u64, u64, _, _, _)> = serde_json::from_value(timeline).ok()?;
        for (start_ms, duration_us, is_leader, longest_step, tasks) in rows {
            let Some(start) = (start_ms * MILLI).checked_sub(wall_at_zero) else { continue };
            let duration = 1000 * duration_us;
            batches.push(Batch { start, duration, is_leader, longest_step, tasks });
        }
    }

    batches.sort_by_key(|batch| batch.start);
    Some(batches)
}

/// The time that the host has stolen between the samples that enclose `period`.
fn stolen_in(period: Range<u64>, samples: &[StealSample]) -> Option<u64> {
    let count_until = |time| samples.partition_point(|sample| sample.time <= time);
    let before = samples.get(count_until(period.start).saturating_sub(1))?;
    let after = samples.get(count_until(period.end))?;
    Some(after.stolen - before.stolen)
}

/// Names the first cause that explains a third of a write's latency.
fn attribute<'a>(write: &SlowWrite, batches: &'a [Batch], samples: &[StealSample]) -> &'a str {
    let start = write.intended_at;
    let end = write.intended_at + write.latency;
    let explains = |time| 3 * time >= write.latency;
    if stolen_in(start..end, samples).is_some_and(explains) {
        return "host";
    }

    let overlap = |batch: &Batch| {
        end.min(batch.start + batch.duration).saturating_sub(start.max(batch.start))
    };
    let earlier_batches = &batches[..batches.partition_point(|batch| batch.start < end)];
    let suspects = earlier_batches.iter().filter(|batch| explains(overlap(batch)));

    match suspects.clone().filter(|batch| batch.is_leader).max_by_key(|batch| overlap(batch)) {
        Some(leader) => {
            let task = suspects.filter_map(|batch| batch.tasks.first()).min();
            task.map_or(leader.bottleneck(), String::as_str)
        }
        None if explains(write.sent_at.saturating_sub(start)) => "client",
        None => "socket or run queue",
    }
}

/// The percentage of the intervals of 20 ms in which `task` was at work, if it ever was. Only the
/// intervals with a slow batch count.
fn active_percent(task: &str, batches: &[&Batch]) -> Option<u64> {
    const INTERVAL: u64 = 20 * MILLI;
    let intervals = batches.chunk_by(|a, b| a.start / INTERVAL == b.start / INTERVAL);
    let has_task = |batch: &&Batch| batch.tasks.iter().any(|name| name == task);

    let active_count = intervals.clone().filter(|batches| batches.iter().any(has_task)).count();
    (active_count > 0).then(|| (100 * active_count / intervals.count()) as u64)
}

pub fn explain(
    plan: &Plan,
    clock: Clock,
    window: &Range<u64>,
    stats: &Stats,
    samples: &[StealSample],
) -> Result<Vec<Cause>> {
    let batches = fetch_batches(plan, clock).context(
        "--explain cannot read the servers' traces; pass --cluster of a quorate cluster",
    )?;

    let p99 = stats.write.latency.value_at_quantile(0.99);
    let p999 = stats.write.latency.value_at_quantile(0.999);
    let mut causes = BTreeMap::<&str, Cause>::new();
    for write in stats.slow_writes.iter().filter(|write| write.latency > p99) {
        let cause = causes.entry(attribute(write, &batches, samples)).or_default();
        cause.above_p99 += 1;
        cause.above_p999 += u64::from(write.latency > p999);
        cause.max_us = cause.max_us.max(write.latency / 1000);
    }

    let measured_batches =
        Vec::from_iter(batches.iter().filter(|batch| window.contains(&batch.start)));
    let mut causes = Vec::from_iter(causes.into_iter().map(|(name, cause)| Cause {
        cause: name.into(),
        active_percent: active_percent(name, &measured_batches),
        ..cause
    }));
    causes.sort_by_key(|cause| Reverse(cause.above_p99));
    Ok(causes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_gets_the_first_cause_that_explains_it() {
        let batch = |start, is_leader, tasks| Batch {
            start,
            duration: 20,
            is_leader,
            longest_step: "disk".into(),
            tasks,
        };
        let batches = [
            batch(0, true, vec![]),
            batch(100, true, vec![]),
            batch(200, true, vec![]),
            batch(201, false, vec!["checkpoint".into()]),
        ];
        let causes =
            [(0, 0), (100, 20), (200, 0), (300, 20), (400, 0)].map(|(intended_at, delay)| {
                attribute(
                    &SlowWrite { latency: 30, intended_at, sent_at: intended_at + delay },
                    &batches,
                    &[(0, 0), (40, 10), (999, 10)]
                        .map(|(time, stolen)| StealSample { time, stolen }),
                )
            });
        assert_eq!(causes, ["host", "disk", "checkpoint", "client", "socket or run queue"]);
    }
}
