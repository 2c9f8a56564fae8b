//! `--explain`: attributes each write above the p99 to a cause.
//!
//! The evidence is the stolen time of this host, the delay of the send, and each server's timeline
//! of slow batches.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fmt;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::clock::{Clock, MILLI, unique_run_id};
use crate::cluster::leader::get_json;
use crate::drivers::FinishedOp;
use crate::hosts::procfs;
use crate::load::record::Stats;
use crate::load::shared::stop_flag;
use crate::plan::Plan;

/// A thread keeps this many of its slowest writes, a hundredth of 26 million.
const WRITES_MAX: usize = 1 << 18;
/// The kernel reports stolen time in steps of this length.
const SAMPLE_INTERVAL: u64 = 10 * MILLI;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlowWrite {
    latency: u64,
    intended_at: u64,
    sent_at: u64,
}

#[derive(Default)]
pub struct SlowestWrites(BinaryHeap<Reverse<SlowWrite>>);

impl SlowestWrites {
    pub fn add(&mut self, &FinishedOp { op, intended_at, sent_at, finished_at, .. }: &FinishedOp) {
        let write = Reverse(SlowWrite {
            latency: finished_at.saturating_sub(intended_at),
            intended_at,
            sent_at,
        });
        if op.kind.is_read() {
            return;
        }
        if self.0.len() < WRITES_MAX {
            self.0.push(write);
        } else if let Some(mut fastest) = self.0.peek_mut().filter(|fastest| write < **fastest) {
            *fastest = write;
        }
    }

    pub fn into_vec(self) -> Vec<SlowWrite> {
        self.0.into_iter().map(|write| write.0).collect()
    }
}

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

/// Returns times, each with the stolen time per CPU up to then.
pub fn sample_stolen_time(clock: Clock, end: u64) -> Vec<(u64, u64)> {
    let mut samples = Vec::new();
    while clock.now() < end + SAMPLE_INTERVAL && !stop_flag().load(Ordering::Relaxed) {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let cpu_count =
            stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).count().max(1);
        samples.push((clock.now(), 1000 * procfs::stolen_us(&stat) / cpu_count as u64));
        clock.sleep_until(clock.now() + SAMPLE_INTERVAL);
    }
    samples
}

fn fetch_batches(plan: &Plan, clock: Clock) -> Option<Vec<Batch>> {
    let wall_at_zero = 1000 * unique_run_id() - clock.now();
    let mut batches = Vec::new();
    for node in plan.all_nodes() {
        let timeline = get_json(node.admin?, "/trace?select=timeline", &Default::default())?;
        for (start_ms, micros, is_leader, longest_step, tasks) in
            serde_json::from_value::<Vec<(u64, u64, _, _, _)>>(timeline).ok()?
        {
            let start = (start_ms * MILLI).checked_sub(wall_at_zero);
            batches.extend(start.map(|start| Batch {
                start,
                duration: 1000 * micros,
                is_leader,
                longest_step,
                tasks,
            }));
        }
    }
    batches.sort_by_key(|batch| batch.start);
    Some(batches)
}

/// Names the first cause that explains a third of a write's latency.
fn attribute<'a>(write: &SlowWrite, batches: &'a [Batch], stolen_times: &[(u64, u64)]) -> &'a str {
    let start = write.intended_at;
    let end = write.intended_at + write.latency;
    let explains = |time| 3 * time >= write.latency;
    let [first, last] =
        [start, end].map(|time| stolen_times.partition_point(|sample| sample.0 <= time));
    if stolen_times
        .get(first.saturating_sub(1))
        .zip(stolen_times.get(last))
        .is_some_and(|(from, to)| explains(to.1 - from.1))
    {
        return "host";
    }
    let overlap = |batch: &Batch| {
        end.min(batch.start + batch.duration).saturating_sub(start.max(batch.start))
    };
    let batches = batches[..batches.partition_point(|batch| batch.start < end)]
        .iter()
        .filter(|batch| explains(overlap(batch)));
    match batches.clone().filter(|batch| batch.is_leader).max_by_key(|batch| overlap(batch)) {
        Some(leader) => batches.filter_map(|batch| batch.tasks.first()).min().map_or_else(
            || match &leader.longest_step[..] {
                "queue" => "proposal queue",
                "apply" => "apply queue",
                "follower" => "follower's disk or link",
                _ => "disk",
            },
            String::as_str,
        ),
        None if explains(write.sent_at.saturating_sub(start)) => "client",
        None => "socket or run queue",
    }
}

pub fn explain(
    plan: &Plan,
    clock: Clock,
    (start, end): (u64, u64),
    stats: &Stats,
    stolen_times: &[(u64, u64)],
) -> Result<Vec<Cause>> {
    let batches = fetch_batches(plan, clock).context(
        "--explain cannot read the servers' traces; pass --cluster of a quorate cluster",
    )?;
    let [p99, p999] = [0.99, 0.999].map(|quantile| stats.write.latency.value_at_quantile(quantile));
    let mut causes = BTreeMap::<&str, Cause>::new();
    for write in stats.slow_writes.iter().filter(|write| write.latency > p99) {
        let cause = causes.entry(attribute(write, &batches, stolen_times)).or_default();
        cause.above_p99 += 1;
        cause.above_p999 += u64::from(write.latency > p999);
        cause.max_us = cause.max_us.max(write.latency / 1000);
    }
    let measured_batches =
        Vec::from_iter(batches.iter().filter(|batch| (start..end).contains(&batch.start)));
    let intervals = Vec::from_iter(
        measured_batches.chunk_by(|a, b| a.start / (20 * MILLI) == b.start / (20 * MILLI)),
    );
    let mut causes = Vec::from_iter(causes.into_iter().map(|(name, cause)| {
        let count = intervals
            .iter()
            .filter(|interval| {
                interval.iter().flat_map(|batch| &batch.tasks).any(|task| task == name)
            })
            .count();
        Cause {
            cause: name.into(),
            active_percent: (count > 0).then(|| (100 * count / intervals.len()) as u64),
            ..cause
        }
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
                    &[(0, 0), (40, 10), (999, 10)],
                )
            });
        assert_eq!(causes, ["host", "disk", "checkpoint", "client", "socket or run queue"]);
    }
}
