//! Merges the per-second statistics of all threads into totals for the measurement window, a time
//! series, and totals per phase.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::mpsc::Receiver;

use hdrhistogram::Histogram;

use crate::clock::SECOND;
use crate::load::observer::RunObserver;
use crate::load::packed::PackedHistograms;
use crate::load::record::{OpStats, Stats, histogram, unpack_into};
use crate::load::recorder::SecondReport;
use crate::plan::Plan;

/// The summary of one second of the measurement window.
#[derive(Clone, Debug)]
pub struct SecondStats {
    pub index: u64,
    pub ops: u64,
    pub errors: u64,
    pub p50_ns: u64,
    pub p99_ns: u64,
    pub max_ns: u64,
}

/// The operations of a run, in total and over time. The total is the sum of the seconds, and also
/// that of the phases if there are any.
#[derive(Debug, Default)]
pub struct OpSummary {
    total: Stats,
    phases: Vec<Stats>,
    seconds: Vec<SecondStats>,
    histograms: Vec<(u64, PackedHistograms)>,
}

impl OpSummary {
    pub fn total(&self) -> &Stats {
        &self.total
    }

    /// The statistics of each phase of the plan.
    pub fn phases(&self) -> &[Stats] {
        &self.phases
    }

    pub fn seconds(&self) -> &[SecondStats] {
        &self.seconds
    }

    /// The index and the histograms of each second. The last entry holds the operations that ended
    /// after the window.
    pub fn histograms(&self) -> &[(u64, PackedHistograms)] {
        &self.histograms
    }

    /// The latencies of the reads and writes that ended in the given seconds.
    pub fn latency_in(&self, seconds: impl RangeBounds<u64>) -> Histogram<u64> {
        let mut latency = histogram();
        for (_, packed) in self.histograms.iter().filter(|(second, _)| seconds.contains(second)) {
            unpack_into(&packed.read_latency, &mut latency);
            unpack_into(&packed.write_latency, &mut latency);
        }
        latency
    }

    fn add_second(&mut self, index: u64, phase: Option<usize>, stats: &Stats) {
        self.histograms.push((index, PackedHistograms::from_stats(stats)));
        self.total.merge(stats);
        if let Some(phase) = phase {
            self.phases[phase].merge(stats);
        }

        let OpStats { latency, successes, errors, .. } = stats.combined();
        self.seconds.push(SecondStats {
            index,
            ops: successes,
            errors,
            p50_ns: latency.value_at_quantile(0.5),
            p99_ns: latency.value_at_quantile(0.99),
            max_ns: latency.max(),
        });
    }

    /// Operations that ended after the window count in latencies and errors, not in throughput.
    fn add_late_second(&mut self, index: u64, mut stats: Stats) {
        stats.read.successes = 0;
        stats.write.successes = 0;

        self.histograms.push((index, PackedHistograms::from_stats(&stats)));
        self.total.merge(&stats);
        if let Some(phase) = self.phases.last_mut() {
            phase.merge(&stats);
        }
    }
}

/// A second that some threads have not reported yet.
#[derive(Default)]
struct PendingSecond {
    report_count: usize,
    stats: Stats,
}

/// Merges the threads' reports into an `OpSummary`.
pub struct Aggregator<'a> {
    plan: &'a Plan,
    warmup_start: u64,
    /// The key is the start time of the second.
    pending_seconds: BTreeMap<u64, PendingSecond>,
    summary: OpSummary,
}

impl<'a> Aggregator<'a> {
    pub fn new(plan: &'a Plan, warmup_start: u64) -> Aggregator<'a> {
        let phases = vec![Stats::default(); plan.schedule().phases().len()];
        let summary = OpSummary { phases, ..OpSummary::default() };
        Aggregator { plan, warmup_start, pending_seconds: BTreeMap::new(), summary }
    }

    pub fn drain(&mut self, reports: &Receiver<SecondReport>, observer: &mut dyn RunObserver) {
        while let Ok(report) = reports.try_recv() {
            self.add(report, observer);
        }
    }

    /// Waits for the remaining reports. The channel closes once all threads have finished waiting
    /// for late responses.
    pub fn finish(
        mut self,
        reports: &Receiver<SecondReport>,
        observer: &mut dyn RunObserver,
    ) -> OpSummary {
        while let Ok(report) = reports.recv() {
            self.add(report, observer);
        }

        while let Some((start, second)) = self.pending_seconds.pop_first() {
            self.close_second(start, second.stats, observer);
        }
        self.summary
    }

    fn add(&mut self, report: SecondReport, observer: &mut dyn RunObserver) {
        let second = self.pending_seconds.entry(report.start).or_default();
        second.report_count += 1;
        second.stats.merge(&report.stats);

        // A second is complete when every thread of every process has reported it.
        while let Some(oldest) = self.pending_seconds.first_entry()
            && oldest.get().report_count == self.plan.clients().total_threads()
        {
            let (start, second) = oldest.remove_entry();
            self.close_second(start, second.stats, observer);
        }
    }

    fn close_second(&mut self, start: u64, stats: Stats, observer: &mut dyn RunObserver) {
        let elapsed_secs = start.saturating_sub(self.warmup_start) / SECOND + 1;
        observer.on_second(self.plan, elapsed_secs, &stats);

        let schedule = self.plan.schedule();
        let window = schedule.window(self.warmup_start);
        let middle = start + SECOND / 2;
        if middle < window.start {
            return; // Warm-up seconds are not recorded.
        }

        let index = (middle - window.start) / SECOND;
        if middle < window.end {
            self.summary.add_second(index, schedule.phase_at(index), &stats);
        } else {
            self.summary.add_late_second(index, stats);
        }
    }
}
