//! Keeps the state within its memory budget, by evicting old blocks of the history and the leaves
//! that were not used recently.

use std::sync::atomic::Ordering;

use quorate_api::Machine;
use quorate_base::Nanos;
use quorate_checkpoint::message::StateEvent;
use quorate_checkpoint::{CheckpointConfig, CheckpointLimits};
use quorate_tables::checkpoint::{ColdLeaves, SavedTables};

use super::context::Context;
use super::paging::Paging;
use super::read_views::IssuedViews;

/// The number of inner nodes that eviction visits per turn is the excess over the memory budget, in
/// bytes, divided by this constant.
const EXCESS_BYTES_PER_NODE: u64 = 32 << 10;
const EVICTION_NODES_MIN: u64 = 8;
const EVICTION_NODES_MAX: u64 = 512;
/// A turn stops evicting after this many leaves. Evicting them takes about a third of a
/// millisecond.
const EVICTIONS_PER_TURN: usize = 1024;
/// A turn evicts at most this many blocks of the history, which is more than a turn of a command
/// adds.
const HISTORY_BLOCKS_PER_TURN: usize = 10;
/// Eviction pauses after this many sweeps over all leaves have evicted nothing, because only dirty
/// leaves can then remain. The first sweep may be partial, and the second clears every
/// recently-used mark.
const IDLE_SWEEPS_MAX: u8 = 3;
const SPILL_RETRY_INTERVAL: Nanos = Nanos(50_000_000);
const SPILL_ATTEMPTS_BEFORE_ERROR: u64 = 100;
/// See `threshold_bytes`.
const HEADROOM_BYTES_MAX: u64 = 256 << 20;

/// Sweeps over the leaves while the node uses too much memory. At most one set of candidates is at
/// the checkpoint stage at a time.
#[derive(Default)]
pub(super) struct Eviction {
    /// Whether the checkpoint stage has yet to answer a `StateEvent::Cold`.
    awaits_locations: bool,
    /// The number of sweeps left before eviction pauses.
    remaining_sweeps: u8,
    /// Whether eviction skips the leaves that read views share.
    skips_shared: bool,
    has_warned: bool,
    /// Set while the batch waits for disk space.
    spill_wait: Option<SpillWait>,
}

/// The failed attempts to move history into a temporary file.
#[derive(Clone, Copy)]
struct SpillWait {
    attempts: u64,
    retry_at: Nanos,
}

impl Eviction {
    /// Restarts the sweeps, because more leaves may have become evictable.
    pub fn resume(&mut self) {
        self.remaining_sweeps = IDLE_SWEEPS_MAX;
    }

    pub fn on_state_replaced(&mut self) {
        *self = Eviction::default();
        self.resume();
    }

    // The history.

    pub fn awaits_disk_space(&self) -> bool {
        self.spill_wait.is_some()
    }

    /// Evicts the oldest blocks of the history if necessary. Returns true if more may follow.
    pub fn evict_history(
        &mut self,
        cx: &mut Context,
        paging: &Paging,
        views: &IssuedViews,
    ) -> bool {
        if self.spill_wait.is_some_and(|wait| cx.now < wait.retry_at) {
            return false;
        }

        let threshold_bytes = threshold_bytes(cx, paging, views);
        let is_within_batch = !cx.batches.is_between_batches();
        let limits = &cx.config.limits;
        let history = cx.machine.unshared_mut().history_mut();

        let mut is_blocked = false;
        let has_more = (0..HISTORY_BLOCKS_PER_TURN).all(|_| match limits.excess_bytes() {
            0 if (limits.memory_used)() <= threshold_bytes => false,
            _ if limits.excess_history_bytes(history.resident_bytes()) == 0 => false,
            // A batch cannot wait for a checkpoint.
            bytes if is_within_batch && bytes > limits.memory_budget / 16 => {
                let result = history.spill(|| cx.config.create_spill_file());
                is_blocked = result.is_err() && limits.memory_budget > 0;
                result == Ok(true)
            }
            _ => history.evict(),
        });

        let earlier_attempts = self.spill_wait.take().map_or(0, |wait| wait.attempts);
        if is_blocked {
            self.wait_for_disk_space(cx, earlier_attempts + 1);
        }
        has_more
    }

    fn wait_for_disk_space(&mut self, cx: &mut Context, attempts: u64) {
        self.spill_wait = Some(SpillWait { attempts, retry_at: cx.now.plus(SPILL_RETRY_INTERVAL) });
        cx.checkpoint.send(StateEvent::SpillBlocked);

        if attempts == SPILL_ATTEMPTS_BEFORE_ERROR {
            tracing::error!(
                "a large deletion fits neither into memory nor on the disk, so this node applies \
                 no writes; free disk space, or restart the node with a larger --disk or --memory"
            );
        }
    }

    // The leaves.

    /// If memory use exceeds the budget, sends candidates for eviction to the checkpoint stage,
    /// which knows their places on disk. Returns true if the search should continue in the next
    /// turn.
    pub fn find_cold_leaves(
        &mut self,
        cx: &mut Context,
        paging: &Paging,
        views: &IssuedViews,
        saved_tables: &mut SavedTables,
    ) -> bool {
        let threshold_bytes = threshold_bytes(cx, paging, views);
        let excess_bytes = (cx.config.limits.memory_used)().saturating_sub(threshold_bytes);
        if excess_bytes == 0 || self.awaits_locations {
            return false;
        }

        // A shared leaf stays in memory until its views end. Evict only as many of these as the
        // budget will then require.
        let skips_shared =
            cx.config.limits.memory_budget > 0 && views.retained_bytes(&cx.machine) >= excess_bytes;
        if std::mem::replace(&mut self.skips_shared, skips_shared) && !skips_shared {
            self.resume();
        }
        if self.remaining_sweeps == 0 {
            return false;
        }

        // The short views of the edges must be closed, or all leaves would appear shared.
        if skips_shared {
            cx.machine.close_views();
        }
        let cold = self.sweep(cx.machine.unshared_mut(), saved_tables, excess_bytes);
        if cold.count() == 0 {
            self.warn_if_stuck(&cx.config.limits);
            return true;
        }

        self.awaits_locations = true;
        cx.checkpoint.send(StateEvent::Cold(cold));
        false
    }

    /// Continues the sweep for one turn, until it has found `excess_bytes` of cold leaves.
    fn sweep(
        &mut self,
        machine: &mut Machine,
        saved_tables: &mut SavedTables,
        excess_bytes: u64,
    ) -> ColdLeaves {
        let mut cold = ColdLeaves::default();
        cold.skips_shared = self.skips_shared;

        let node_count = excess_bytes / EXCESS_BYTES_PER_NODE;
        for _ in 0..node_count.clamp(EVICTION_NODES_MIN, EVICTION_NODES_MAX) {
            // Stop at the end of a sweep, so that one call never visits a leaf twice.
            let is_sweep_done = saved_tables.find_cold(machine, &mut cold);
            self.remaining_sweeps -= u8::from(is_sweep_done);
            if is_sweep_done || cold.bytes >= excess_bytes || cold.count() >= EVICTIONS_PER_TURN {
                break;
            }
        }
        cold
    }

    fn warn_if_stuck(&mut self, limits: &CheckpointLimits) {
        let is_stuck = self.remaining_sweeps == 0
            && !self.skips_shared
            && limits.memory_budget > 0
            && limits.excess_bytes() > 0;
        if is_stuck && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "this node needs more than its memory budget, even with all unchanged pages \
                 evicted; compact the history, or raise --memory"
            );
        }
    }

    /// Evicts the candidates that the checkpoint stage has located.
    pub fn evict(
        &mut self,
        cx: &mut Context,
        paging: &mut Paging,
        saved_tables: &mut SavedTables,
        cold: &ColdLeaves,
    ) {
        let evicted_before = cx.machine.evicted_count();
        saved_tables.evict(&mut *cx.machine, cold);
        let evicted_count = cx.machine.evicted_count() - evicted_before;
        cx.config.volume.checkpoints.evicted_leaves.add(evicted_count);

        self.awaits_locations = false;
        if evicted_count > 0 {
            paging.activate();
            self.resume();
        }
    }

    // Metrics.

    pub fn publish_metrics(&self, cx: &Context) {
        let CheckpointConfig { limits, volume, .. } = &cx.config;
        volume.is_memory_full.set(self.is_memory_full(&cx.config).into());

        let counters = &volume.checkpoints;
        counters.disk_only_leaves.set(cx.machine.evicted_count());
        counters.disk_only_history_bytes.set(cx.machine.history().evicted_bytes());
        counters.memory_used_bytes.set((limits.memory_used)());
        counters.blocking_reads.set(volume.blocking_reads.load(Ordering::Relaxed));
    }

    /// Whether the data that cannot be evicted exceeds the budget. The two thresholds keep the
    /// result from flapping.
    fn is_memory_full(&self, config: &CheckpointConfig) -> bool {
        let CheckpointConfig { limits, volume, .. } = config;
        if limits.memory_budget == 0 {
            return false;
        }

        let was_full = volume.is_memory_full.read() > 0;
        if was_full {
            limits.excess_bytes() > limits.memory_budget / 16
        } else {
            self.remaining_sweeps == 0 && limits.excess_bytes() > limits.memory_budget / 8
        }
    }
}

/// The memory use above which data is evicted. Evicting a page that a read view shares frees
/// nothing. A node that evicts therefore keeps some headroom while it has no read view, and long
/// reads run within that headroom.
fn threshold_bytes(cx: &Context, paging: &Paging, views: &IssuedViews) -> u64 {
    let budget = cx.config.limits.memory_budget;
    let keeps_headroom = paging.is_active() && views.is_empty() && cx.machine.evicted_count() > 0;
    let headroom = if keeps_headroom { (budget / 8).min(HEADROOM_BYTES_MAX) } else { 0 };
    budget - headroom
}
