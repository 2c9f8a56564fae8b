//! Keeps the history and the changed leaves out of memory while no checkpoint can take them.
//!
//! The tables spill their leaves themselves, as they are written. This module evicts or spills the
//! oldest blocks of the history, and makes a batch wait if the disk has no space for either.

use std::sync::Arc;

use quorate_base::meter::Meter;
use quorate_base::{Nanos, work};
use quorate_checkpoint::message::StateEvent;
use quorate_tables::spill::Spiller;

use super::context::Context;

/// A turn evicts at most this many blocks of the history, which is more than a turn of a command
/// adds.
const HISTORY_BLOCKS_PER_TURN: usize = 10;
const RETRY_INTERVAL: Nanos = Nanos(50_000_000);
const ATTEMPTS_BEFORE_ERROR: u64 = 100;

#[derive(Default)]
pub(super) struct Spilling {
    spiller: Option<Arc<Spiller>>,
    /// Set while the batch waits for disk space.
    wait: Option<Wait>,
}

/// The failed attempts to write to a temporary file.
#[derive(Clone, Copy)]
struct Wait {
    attempts: u64,
    retry_at: Nanos,
}

/// How far one turn's eviction of the history has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HistoryStep {
    Done,
    More,
    Blocked,
}

impl Spilling {
    /// Lets the tables spill. Call this before a turn applies commands.
    pub fn prepare_tables(&mut self, cx: &mut Context) {
        let spiller = self.spiller.get_or_insert_with(|| cx.config.new_spiller());
        cx.machine.unshared_mut().set_spiller(spiller);
    }

    pub fn on_checkpoint(&self) {
        if let Some(spiller) = &self.spiller {
            spiller.end_file();
        }
    }

    pub fn awaits_disk_space(&self) -> bool {
        self.wait.is_some()
    }

    /// Evicts history while memory use exceeds `threshold_bytes`, and decides whether the batch
    /// must wait. Returns true if more work is ready.
    pub fn poll(&mut self, cx: &mut Context, threshold_bytes: u64, meter: &Meter) -> bool {
        if self.wait.is_some_and(|wait| cx.now < wait.retry_at) {
            return false;
        }

        let history_step = evict_history(cx, threshold_bytes, meter);
        let is_blocked = self.are_leaves_blocked(cx) || history_step == HistoryStep::Blocked;

        // Simulations set the budget to 0 in order to evict all leaves. That must stop no batch.
        let earlier_attempts = self.wait.take().map_or(0, |wait| wait.attempts);
        if is_blocked && cx.config.limits.memory_budget > 0 {
            self.wait_for_disk_space(cx, earlier_attempts + 1);
        }
        history_step == HistoryStep::More
    }

    /// Whether the batch must wait because a table has found no space. A batch that is nearly done
    /// may exceed the memory a little more, since only its end lets a checkpoint begin.
    fn are_leaves_blocked(&self, cx: &mut Context) -> bool {
        let Some(spiller) = &self.spiller else { return false };
        if self.wait.is_some() {
            cx.machine.unshared_mut().retry_spilling();
        }
        cx.config.volume.checkpoints.spilled_leaves.add(spiller.take_leaf_count());

        let limits = &cx.config.limits;
        spiller.take_failure()
            && !cx.batches.is_between_batches()
            && limits.excess_bytes() > limits.memory_budget / 16 * 3
    }

    fn wait_for_disk_space(&mut self, cx: &mut Context, attempts: u64) {
        self.wait = Some(Wait { attempts, retry_at: cx.now.plus(RETRY_INTERVAL) });
        cx.checkpoint.send(StateEvent::SpillBlocked);

        if attempts == ATTEMPTS_BEFORE_ERROR {
            tracing::error!(
                "a large change fits neither into memory nor on the disk, so this node applies \
                 no writes; free disk space, or restart the node with a larger --disk or --memory"
            );
        }
    }
}

/// Evicts or spills the oldest blocks of the history, if necessary.
fn evict_history(cx: &mut Context, threshold_bytes: u64, meter: &Meter) -> HistoryStep {
    let is_within_batch = !cx.batches.is_between_batches();
    let limits = &cx.config.limits;
    let history = cx.machine.unshared_mut().history_mut();

    for _ in 0..HISTORY_BLOCKS_PER_TURN {
        let has_evicted = match cx.config.expected_excess_bytes() {
            0 if (limits.memory_used)() <= threshold_bytes => false,
            _ if cx.config.excess_history_bytes(history.resident_bytes()) == 0 => false,
            // A batch cannot wait for a checkpoint.
            bytes if is_within_batch && bytes > limits.memory_budget / 16 => {
                let resident_bytes = history.resident_bytes();
                let Ok(has_spilled) = history.spill(|| cx.config.create_spill_file()) else {
                    return HistoryStep::Blocked;
                };
                if has_spilled {
                    let spilled_bytes = resident_bytes - history.resident_bytes();
                    meter.charge(work::BLOCKING_READ_COST + spilled_bytes as usize);
                }
                has_spilled
            }
            _ => history.evict(),
        };
        if !has_evicted {
            return HistoryStep::Done;
        }
    }
    HistoryStep::More
}
