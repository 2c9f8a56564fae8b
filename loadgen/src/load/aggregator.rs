//! Merges the per-second statistics of all threads into totals for the measurement window, a time
//! series, and totals per phase.

use std::collections::BTreeMap;
use std::sync::mpsc::Receiver;

use crate::clock::SECOND;
use crate::load::observer::RunObserver;
use crate::load::packed::PackedHistograms;
use crate::load::record::Stats;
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

/// Merges per-second measurements into the totals of the run.
pub struct Aggregator<'a> {
    plan: &'a Plan,
    warmup_start: u64,
    window_start: u64,
    /// The seconds that some threads have not reported yet. Maps a second's start time to the
    /// number of reports so far and their merged statistics.
    pending_seconds: BTreeMap<u64, (usize, Stats)>,
    pub total: Stats,
    /// The statistics of each phase of the plan.
    pub phases: Vec<Stats>,
    pub series: Vec<SecondStats>,
    /// The index and the histograms of each second. The last entry holds the operations that ended
    /// after the window.
    pub histograms: Vec<(u64, PackedHistograms)>,
}

impl<'a> Aggregator<'a> {
    pub fn new(plan: &'a Plan, warmup_start: u64) -> Aggregator<'a> {
        Aggregator {
            plan,
            warmup_start,
            window_start: warmup_start + plan.warmup * SECOND,
            pending_seconds: BTreeMap::new(),
            total: Stats::default(),
            phases: vec![Stats::default(); plan.phases.len()],
            series: Vec::new(),
            histograms: Vec::new(),
        }
    }

    pub fn drain(&mut self, reports: &Receiver<SecondReport>, observer: &mut dyn RunObserver) {
        while let Ok(report) = reports.try_recv() {
            self.add(report, observer);
        }
    }

    pub fn add(&mut self, report: SecondReport, observer: &mut dyn RunObserver) {
        let (report_count, stats) = self.pending_seconds.entry(report.start).or_default();
        *report_count += 1;
        stats.merge(&report.stats);
        // A second is complete when every thread of every process has reported it.
        while let Some(oldest_second) = self.pending_seconds.first_entry()
            && oldest_second.get().0 == self.plan.total_threads()
        {
            let (second_start, (_, stats)) = oldest_second.remove_entry();
            self.close_second(second_start, stats, observer);
        }
    }

    pub fn finish(&mut self, observer: &mut dyn RunObserver) {
        while let Some((second_start, (_, stats))) = self.pending_seconds.pop_first() {
            self.close_second(second_start, stats, observer);
        }
    }

    fn close_second(&mut self, second_start: u64, stats: Stats, observer: &mut dyn RunObserver) {
        let window_end = self.window_start + self.plan.secs * SECOND;
        observer.on_second(
            self.plan,
            second_start.saturating_sub(self.warmup_start) / SECOND + 1,
            &stats,
        );
        if second_start + SECOND / 2 < self.window_start {
            return; // Warm-up seconds are not recorded.
        }
        let index = (second_start + SECOND / 2 - self.window_start) / SECOND;
        self.histograms.push((index, PackedHistograms::from_stats(&stats)));
        if second_start + SECOND / 2 < window_end {
            self.total.merge(&stats);
            if let Some(phase) =
                self.plan.phase_at(index).and_then(|phase| self.phases.get_mut(phase))
            {
                phase.merge(&stats);
            }
            let combined_stats = stats.combined();
            self.series.push(SecondStats {
                index,
                ops: combined_stats.successes,
                errors: combined_stats.errors,
                p50_ns: combined_stats.latency.value_at_quantile(0.5),
                p99_ns: combined_stats.latency.value_at_quantile(0.99),
                max_ns: combined_stats.latency.max(),
            });
        } else {
            // Operations that ended after the window count in latencies and errors, not in
            // throughput.
            let mut late_stats = stats;
            late_stats.read.successes = 0;
            late_stats.write.successes = 0;
            self.total.merge(&late_stats);
            if let Some(phase) = self.phases.last_mut() {
                phase.merge(&late_stats);
            }
        }
    }
}
