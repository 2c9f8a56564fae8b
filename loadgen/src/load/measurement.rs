//! The result of a run.

use std::path::PathBuf;

use anyhow::Result;
use serde::Serialize;

use crate::hosts::procfs::{MachineStats, Usage};
use crate::load::aggregator::SecondStats;
use crate::load::fault;
use crate::load::packed::PackedHistograms;
use crate::load::record::Stats;
use crate::load::watchers::WatcherStats;

#[derive(Debug)]
pub struct Measurement {
    /// The length of the measurement window.
    pub secs: f64,
    pub total: Stats,
    /// The statistics of each phase of the plan.
    pub phases: Vec<Stats>,
    pub series: Vec<SecondStats>,
    /// The index and the histograms of each second. The last entry holds the operations that ended
    /// after the window.
    pub histograms: Vec<(u64, PackedHistograms)>,
    /// The longest time without an acknowledged write, in nanoseconds, or `None` for a read-only
    /// workload.
    pub max_gap: Option<u64>,
    /// The start of the longest gap, relative to the start of the window.
    pub max_gap_start: u64,
    /// All long intervals without an acknowledged write. Recorded only if a fault is injected.
    pub write_gaps: Vec<(u64, u64)>,
    /// Each server's pid and its resource usage at the start and the end of the window.
    pub servers: Vec<(u32, Usage, Usage)>,
    /// The summed resource usage of all servers, sampled once per second.
    pub server_series: Vec<Usage>,
    pub client_cpu_us: u64,
    /// Empty if this process has generated the whole load.
    pub workers: Vec<super::subprocess::WorkerReport>,
    /// The activity of the servers' disk and of the loopback interface. It includes all other
    /// processes of the machine.
    pub machine: MachineStats,
    /// The per-second breakdown of `machine`.
    pub machine_series: Vec<MachineStats>,
    /// The injected fault, or the error that prevented its injection.
    pub fault: Option<Result<fault::FaultReport>>,
    /// The statistics of the clients that watch keys during the run, if the plan has any.
    pub watcher_stats: Option<WatcherStats>,
    /// The causes of the writes above the p99, the most frequent first.
    pub tail: Vec<super::tail::Cause>,
    pub ceiling: Option<Ceiling>,
    /// The files in which the operations were recorded for `loadgen verify`, one per thread or
    /// worker.
    pub history_files: Vec<PathBuf>,
    /// The most recent connection error.
    pub last_error: Option<String>,
    /// Why a thread did not get the priority that `--realtime` asks for.
    pub realtime_error: Option<String>,
    /// The reasons why the result is incomplete, if any.
    pub notes: Vec<String>,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Ceiling {
    pub ops_per_s: f64,
    pub p99_us: f64,
    pub client_cpu_us_per_op: f64,
    pub null_cpu_us_per_op: f64,
    pub secs: u64,
}
