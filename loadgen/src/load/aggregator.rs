//! Merges the per-second measurements of all threads into the window's total, its time series and its phases.

use std::collections::BTreeMap;
use std::sync::mpsc::Receiver;

use crate::clock::SECOND;
use crate::load::observer::RunObserver;
use crate::load::packed::PackedHistograms;
use crate::load::record::Stats;
use crate::load::recorder::Tick;
use crate::plan::Plan;

/// The summary of one second of the measurement window.
#[derive(Clone, Debug)]
pub struct SecondStats {
    pub index: u64,
    pub ops: u64,
    pub errors: u64,
    pub p50: u64,
    pub p99: u64,
    pub max: u64,
}

/// Merges per-second measurements into the totals of the run.
pub struct Aggregator<'a> {
    pub plan: &'a Plan,
    /// The number of threads in all processes. A second is complete when each thread has reported it.
    pub thread_count: usize,
    pub origin: u64,
    pub start: u64,
    pub pending: BTreeMap<u64, (usize, Stats)>,
    pub total: Stats,
    /// The statistics of each phase of the plan.
    pub phases: Vec<Stats>,
    pub series: Vec<SecondStats>,
    /// Each second's histograms. The last entry holds the operations that ended after the window.
    pub histograms: Vec<(u64, PackedHistograms)>,
}

impl<'a> Aggregator<'a> {
    pub fn new(plan: &'a Plan, thread_count: usize, origin: u64) -> Aggregator<'a> {
        Aggregator {
            plan,
            thread_count,
            origin,
            start: origin + plan.warmup * SECOND,
            pending: BTreeMap::new(),
            total: Stats::default(),
            phases: vec![Stats::default(); plan.phases.len()],
            series: Vec::new(),
            histograms: Vec::new(),
        }
    }

    pub fn drain(&mut self, ticks: &Receiver<Tick>, observer: &mut dyn RunObserver) {
        while let Ok(tick) = ticks.try_recv() {
            self.add(tick, observer);
        }
    }

    pub fn add(&mut self, tick: Tick, observer: &mut dyn RunObserver) {
        let entry = self.pending.entry(tick.start).or_default();
        entry.0 += 1;
        entry.1.merge(&tick.stats);
        while let Some(first) = self.pending.first_entry()
            && first.get().0 == self.thread_count
        {
            let (tick_start, (_, stats)) = first.remove_entry();
            self.close_second(tick_start, stats, observer);
        }
    }

    pub fn finish(&mut self, observer: &mut dyn RunObserver) {
        while let Some((tick_start, (_, stats))) = self.pending.pop_first() {
            self.close_second(tick_start, stats, observer);
        }
    }

    fn close_second(&mut self, tick_start: u64, stats: Stats, observer: &mut dyn RunObserver) {
        let end = self.start + self.plan.secs * SECOND;
        observer.on_second(self.plan, tick_start.saturating_sub(self.origin) / SECOND + 1, &stats);
        if tick_start + SECOND / 2 < self.start {
            return; // Warm-up seconds are not recorded.
        }
        let index = (tick_start + SECOND / 2 - self.start) / SECOND;
        self.histograms.push((index, PackedHistograms::from_stats(&stats)));
        if tick_start + SECOND / 2 < end {
            self.total.merge(&stats);
            if let Some(phase) = self.plan.phase_at(index).and_then(|phase| self.phases.get_mut(phase)) {
                phase.merge(&stats);
            }
            let combined = stats.combined();
            self.series.push(SecondStats {
                index,
                ops: combined.ok,
                errors: combined.errors,
                p50: combined.latency.value_at_quantile(0.5),
                p99: combined.latency.value_at_quantile(0.99),
                max: combined.latency.max(),
            });
        } else {
            // Operations that ended after the window count in latencies and errors, not in throughput.
            let mut late_stats = stats;
            (late_stats.read.ok, late_stats.write.ok) = (0, 0);
            self.total.merge(&late_stats);
            if let Some(phase) = self.phases.last_mut() {
                phase.merge(&late_stats);
            }
        }
    }
}
