//! Lets the caller of a run follow its progress.

use crate::load::record::Stats;
use crate::plan::Plan;

/// Receives the statistics of each second of a run, for example to display progress.
pub trait RunObserver {
    /// Called when the keys are preloaded. The load begins when this returns.
    fn on_ready(&mut self) {}

    /// Called before `on_ready` if the run replays a trace.
    fn on_replay_start(&mut self, _plan: &Plan) {}

    fn on_second(&mut self, plan: &Plan, elapsed_secs: u64, stats: &Stats);
}

/// An observer that ignores the statistics.
pub struct NoopObserver;

impl RunObserver for NoopObserver {
    fn on_second(&mut self, _plan: &Plan, _elapsed_secs: u64, _stats: &Stats) {}
}
