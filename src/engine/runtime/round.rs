//! Times the rounds of an event loop. A round is the work between two polls for I/O. A slow round
//! is logged together with the work that caused it.

use quorate_base::Nanos;
use quorate_base::ports::Turn;
use quorate_observe::{LoopCounters, Throttle};
use quorate_pipeline::stage_group::{Ports, StageGroup};

use crate::clock;

/// The maximum number of turns in one round.
const TURNS_PER_ROUND: usize = 8;

/// The time limit for pending sends and disk operations after the stage group has finished.
pub const SHUTDOWN_TIMEOUT: Nanos = Nanos(500_000_000);

/// Once a round has lasted this long, it starts no more turns, so that the loop polls for I/O
/// again.
const ROUND_TIME_MAX: Nanos = Nanos(1_000_000);

/// A round that lasts at least this long delays requests noticeably, and is logged.
const SLOW_THRESHOLD: Nanos = Nanos(100_000_000);

#[derive(Default)]
pub(super) struct RoundTimer {
    started_at: Nanos,
    throttle: Throttle<()>,
}

impl RoundTimer {
    pub fn begin(&mut self, now: Nanos) {
        self.started_at = now;
    }

    /// Runs turns until the stage group has no more work or the round is over. Returns the result
    /// of the last turn.
    pub fn run_turns(&self, stage_group: &mut impl StageGroup, ports: &mut impl Ports) -> Turn {
        let mut turn = Turn::IDLE;
        for _ in 0..TURNS_PER_ROUND {
            turn = stage_group.turn(self.started_at, ports);
            if !turn.has_more_work || clock::now().since(self.started_at) >= ROUND_TIME_MAX {
                break;
            }
        }
        turn
    }

    pub fn end(&mut self, counters: &LoopCounters, stage_group: &impl StageGroup) {
        let now = clock::now();
        let elapsed = now.since(self.started_at);
        let elapsed_us = elapsed.0 / 1000;
        if elapsed_us > counters.longest_iteration_us.read() {
            counters.longest_iteration_us.set(elapsed_us);
        }

        if elapsed < SLOW_THRESHOLD {
            return;
        }
        counters.long_iterations.add(1);
        if let Some(suppressed) = self.throttle.record(now, "long", ()) {
            let elapsed_ms = elapsed.as_millis();
            let activity = stage_group.describe_work();
            tracing::warn!(
                suppressed,
                "a loop did not poll for I/O for {elapsed_ms} ms: {activity}"
            );
        }
    }
}
