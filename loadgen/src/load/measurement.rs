//! The result of a run.

use std::path::PathBuf;

use anyhow::Result;
use serde::Serialize;

use crate::load::aggregator::OpSummary;
use crate::load::conditions::Conditions;
use crate::load::fault::FaultReport;
use crate::load::gaps::WriteGaps;
use crate::load::incidents::Incidents;
use crate::load::subprocess::WorkerReport;
use crate::load::tail::Cause;
use crate::load::usage::ResourceUsage;
use crate::load::watchers::WatcherStats;

#[derive(Debug)]
pub struct Measurement {
    /// The length of the measurement window.
    pub secs: f64,
    pub ops: OpSummary,
    pub write_gaps: WriteGaps,
    pub usage: ResourceUsage,
    pub client_cpu_us: u64,
    /// Empty if this process has generated the whole load.
    pub workers: Vec<WorkerReport>,
    /// The injected fault, or the error that prevented its injection.
    pub fault: Option<Result<FaultReport>>,
    /// The statistics of the clients that watch keys during the run, if the plan has any.
    pub watcher_stats: Option<WatcherStats>,
    /// The causes of the writes above the p99, the most frequent first.
    pub tail: Vec<Cause>,
    /// Only with `--repeatable`.
    pub conditions: Option<Conditions>,
    pub ceiling: Option<Ceiling>,
    /// The files in which the operations were recorded for `loadgen verify`, one per thread or
    /// worker.
    pub history_files: Vec<PathBuf>,
    pub incidents: Incidents,
}

impl Measurement {
    pub fn injected_fault(&self) -> Option<&FaultReport> {
        self.fault.as_ref()?.as_ref().ok()
    }

    /// The number of sends that were late because the client's machine stood still.
    pub fn excused_late_sends(&self) -> u64 {
        self.conditions.as_ref().map_or(0, |conditions| conditions.late_sends)
    }

    /// The fraction of the sends that were late for any other reason.
    pub fn late_fraction(&self) -> f64 {
        let total = self.ops.total();
        (total.late_sends - self.excused_late_sends()) as f64 / total.sends.max(1) as f64
    }

    /// The number of cores that the clients have kept busy.
    pub fn client_cores(&self) -> f64 {
        self.client_cpu_us as f64 / (self.secs * 1e6)
    }
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Ceiling {
    pub ops_per_s: f64,
    pub p99_us: f64,
    pub client_cpu_us_per_op: f64,
    pub null_cpu_us_per_op: f64,
    pub secs: u64,
}
