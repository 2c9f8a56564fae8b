//! Keeps the state within its memory budget, by evicting the leaves that were not used recently.

use std::sync::atomic::Ordering;

use quorate_api::Machine;
use quorate_base::meter::Meter;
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
/// It also stops after this many bytes of keys. A list of leaves with long keys is nearly as large
/// as the memory that their eviction frees.
const KEY_BYTES_PER_TURN: usize = 2 << 20;
/// Eviction pauses after this many sweeps over all leaves have evicted nothing, because only dirty
/// leaves can then remain. The first sweep may be partial, and the second clears every
/// recently-used mark.
const IDLE_SWEEPS_MAX: u8 = 3;
/// A turn visits at most this many inner nodes to find spilled leaves that a checkpoint has.
const SPILL_NODES_MAX: usize = 64;
/// It stops once it has found this many bytes, because freeing their space takes time.
const SPILL_BYTES_MAX: u64 = 1 << 20;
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
    /// Whether the newest checkpoint may have leaves that are still in a temporary file.
    has_saved_spills: bool,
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

    /// Resumes the work that has waited for a checkpoint.
    pub fn on_checkpoint(&mut self) {
        self.has_saved_spills = true;
        self.resume();
    }

    /// Whether the sweeps have evicted all that they can.
    pub fn is_exhausted(&self) -> bool {
        self.remaining_sweeps == 0
    }

    /// Whether `find_leaves` will continue a sweep.
    pub fn is_sweeping(&self, cx: &Context, threshold_bytes: u64) -> bool {
        !self.awaits_locations
            && !self.is_exhausted()
            && (cx.config.limits.memory_used)() > threshold_bytes
    }

    /// Sends candidates for eviction to the checkpoint stage, which knows their places on disk.
    /// Returns true if the search should continue in the next turn.
    pub fn find_leaves(
        &mut self,
        cx: &mut Context,
        threshold_bytes: u64,
        views: &IssuedViews,
        saved_tables: &mut SavedTables,
        meter: &Meter,
    ) -> bool {
        if self.awaits_locations {
            return false;
        }

        let cold = self.find_cold(cx, threshold_bytes, views, saved_tables);
        let is_sweeping = cold.is_some();
        let mut cold = cold.unwrap_or_default();
        if self.has_saved_spills {
            self.add_saved_spills(cx.machine.unshared_mut(), saved_tables, &mut cold);
        }
        meter.charge(cold.work);
        if cold.count() == 0 {
            return is_sweeping || self.has_saved_spills;
        }

        self.awaits_locations = true;
        cx.checkpoint.send(StateEvent::Cold(cold));
        false
    }

    /// Continues the sweep if memory use exceeds the threshold, and leaves may be left to evict.
    fn find_cold(
        &mut self,
        cx: &mut Context,
        threshold_bytes: u64,
        views: &IssuedViews,
        saved_tables: &mut SavedTables,
    ) -> Option<ColdLeaves> {
        let excess_bytes = (cx.config.limits.memory_used)().saturating_sub(threshold_bytes);
        if excess_bytes == 0 {
            return None;
        }

        // A shared leaf stays in memory until its views end. Evict only as many of these as the
        // budget will then require, and none that a rollback may bring back.
        let skips_shared = cx.config.limits.memory_budget > 0
            && (views.retained_bytes(&cx.machine) >= excess_bytes || cx.machine.may_roll_back());
        if std::mem::replace(&mut self.skips_shared, skips_shared) && !skips_shared {
            self.resume();
        }
        if self.remaining_sweeps == 0 {
            return None;
        }

        // The short views of the edges must be closed, or all leaves would appear shared.
        if skips_shared {
            cx.machine.close_views();
        }
        let cold = self.sweep(cx.machine.unshared_mut(), saved_tables, excess_bytes);
        if cold.count() == 0 {
            self.warn_if_stuck(&cx.config.limits);
        }
        Some(cold)
    }

    /// Adds spilled leaves that the checkpoint has. Their eviction frees the temporary file.
    fn add_saved_spills(
        &mut self,
        machine: &mut Machine,
        saved_tables: &mut SavedTables,
        cold: &mut ColdLeaves,
    ) {
        let bytes_max = cold.bytes + SPILL_BYTES_MAX;
        for _ in 0..SPILL_NODES_MAX {
            self.has_saved_spills = !saved_tables.find_saved_spills(machine, cold);
            if !self.has_saved_spills || cold.bytes >= bytes_max {
                break;
            }
        }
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

            let is_full =
                cold.count() >= EVICTIONS_PER_TURN || cold.key_bytes() >= KEY_BYTES_PER_TURN;
            if is_sweep_done || is_full || cold.bytes >= excess_bytes {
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
        let counters = &volume.checkpoints;
        counters.disk_only_leaves.set(cx.machine.evicted_count());
        counters.disk_only_history_bytes.set(cx.machine.history().evicted_bytes());
        counters.memory_used_bytes.set((limits.memory_used)());
        counters.blocking_reads.set(volume.blocking_reads.load(Ordering::Relaxed));
    }
}

/// The memory use above which data is evicted. Evicting a page that a read view shares frees
/// nothing. A node that evicts therefore keeps some headroom while it has no read view, and long
/// reads run within that headroom.
pub(super) fn threshold_bytes(cx: &Context, paging: &Paging, views: &IssuedViews) -> u64 {
    let budget = cx.config.limits.memory_budget;
    let keeps_headroom = paging.is_active() && views.is_empty() && cx.machine.evicted_count() > 0;
    let headroom = if keeps_headroom { (budget / 8).min(HEADROOM_BYTES_MAX) } else { 0 };
    (budget - headroom).saturating_sub(cx.config.volume.unindexed_key_bytes.read())
}
