//! Decides when a checkpoint is due, and writes it incrementally.

use std::sync::Arc;

use quorate_base::{Index, Nanos};
use quorate_journal::message::{Base, StoreIn};
use quorate_journal::pages::{Extent, Root};
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{CheckpointIndex, CheckpointWriter, WriteStep};
use tracing::Span;

use super::{CheckpointConfig, EXTENTS_IN_FLIGHT_MAX, Pager};
use crate::message::ApplyOut;
use crate::volume::CheckpointCounters;

/// If records have at least this average size, a leaf holds very few of them, so a checkpoint rewrites little unchanged data.
const LARGE_RECORD_BYTES: u64 = 700;
/// The disk bandwidth that checkpoints may always use.
const BASELINE_BYTES_PER_SEC: u64 = 16 << 20;
/// How many times the number and size of the dirty leaves are sampled while the log grows by
/// `CheckpointLimits::log_allowance_bytes`.
const SAMPLES_PER_ALLOWANCE: u64 = 64;
const STEPS_PER_TURN_MAX: u64 = 6;

#[derive(Default)]
pub struct Checkpointer {
    config: CheckpointConfig,
    /// The metadata of the newest checkpoint, including the location of each leaf.
    pub checkpoint_index: CheckpointIndex,
    pub root: Option<Arc<Root>>,
    /// Whether the state is close to or above the memory budget. While this flag is set, `dirty_bytes` is updated after every
    /// batch.
    is_memory_low: bool,
    dirty_bytes: u64,
    active_checkpoint: Option<ActiveCheckpoint>,
    /// The log index of the newest checkpoint.
    newest_index: Index,
    /// When the newest checkpoint began or was loaded.
    newest_started_at: Nanos,
    /// Bytes of batches applied since `newest_started_at`.
    log_bytes: u64,
    log_bytes_at_sample: u64,
    /// The value of `log_bytes` when the last checkpoint was completed, or 0 if another checkpoint has begun since.
    log_bytes_at_completion: u64,
    /// Whether a checkpoint is due because of an explicit request, a repair or a retry.
    is_requested: bool,
    /// Whether a checkpoint is due because of the `CheckpointLimits` thresholds. Only such a checkpoint has a log allowance,
    /// which limits how much the log may grow while the checkpoint is written.
    is_frequent: bool,
    /// The earliest start of the next checkpoint, used to back off after a failure or a repair.
    not_before: Nanos,
    has_failed: bool,
}

struct ActiveCheckpoint {
    base: Base,
    writer: CheckpointWriter,
    is_frequent: bool,
    /// Whether the store stage has been told the checkpoint's size. From then on, it writes the checkpoint at a rate that matches
    /// the growth of the log.
    is_planned: bool,
    /// Whether the store stage has been instructed to write at full speed.
    is_unthrottled: bool,
    /// Whether the writer is waiting for evicted leaves to be loaded, so that it can move them out of sparse extents.
    awaits_leaves: bool,
    /// The number of extents that are not yet durable.
    extents_in_flight: usize,
    phase: Phase,
    span: Span,
}

enum Phase {
    Writing,
    /// All extents have been submitted. The root is written only once they are durable.
    Written {
        extents: Vec<u64>,
        manifest: Vec<u8>,
    },
    Sealing,
}

impl Checkpointer {
    pub fn new(config: &CheckpointConfig) -> Checkpointer {
        let checkpoint_index = CheckpointIndex::new(config.extent_bytes);
        Checkpointer { config: config.clone(), checkpoint_index, ..Checkpointer::default() }
    }

    fn counters(&self) -> &CheckpointCounters {
        &self.config.volume.checkpoints
    }

    /// The index of the checkpoint that is being written.
    pub fn active_index(&self) -> Option<Index> {
        self.active_checkpoint.as_ref().map(|active| active.base.index)
    }

    /// Records that a checkpoint at `index` is on disk, so that this node does not begin another checkpoint at that index, which
    /// would overwrite its root file.
    pub fn on_snapshot(&mut self, index: Index) {
        self.newest_index = self.newest_index.max(index);
    }

    /// Resets the checkpointer after the state has been replaced. Returns the index of the abandoned checkpoint, if any.
    pub fn on_loaded(&mut self, now: Nanos, checkpoint: Option<(CheckpointIndex, Arc<Root>)>) -> Option<Index> {
        let (checkpoint_index, root) = checkpoint.unzip();
        self.checkpoint_index = checkpoint_index.unwrap_or_else(|| CheckpointIndex::new(self.config.extent_bytes));
        self.root = root;
        self.begin_interval(now);
        let abandoned_index = self.active_checkpoint.take().map(|active| active.base.index);
        self.publish_metrics();
        abandoned_index
    }

    /// Restarts the measurement of the time and the log bytes since the newest checkpoint.
    fn begin_interval(&mut self, now: Nanos) {
        self.newest_started_at = now;
        self.log_bytes = 0;
        self.log_bytes_at_sample = 0;
        self.log_bytes_at_completion = 0;
    }

    /// Requests a checkpoint, unless a checkpoint with an index greater than `newer_than` has already begun.
    pub fn request(&mut self, newer_than: Index) {
        if self.newest_index.max(self.active_index().unwrap_or_default()) <= newer_than {
            self.is_requested = true;
            self.not_before = Nanos(0);
        }
    }

    /// Marks an extent of the newest checkpoint as damaged. Compares the whole `Extent`, because another checkpoint may use the
    /// same number for different contents.
    pub fn on_damaged(&mut self, extent: Extent) {
        if self.root.as_ref().is_some_and(|root| root.extent(extent.number) == Some(extent)) {
            self.checkpoint_index.on_damaged_extent(extent.number);
        }
    }

    /// Requests a checkpoint to replace the damaged extents, once all their leaves have been found.
    pub fn on_repair_progress(&mut self) {
        self.is_requested |= !self.checkpoint_index.is_searching()
            && self.active_checkpoint.is_none()
            && self.checkpoint_index.damaged_count() > 0;
        self.wake();
        self.publish_metrics();
    }

    /// Resumes the writer after a leaf has been loaded or found damaged.
    pub fn wake(&mut self) {
        self.active_checkpoint.iter_mut().for_each(|active| active.awaits_leaves = false);
    }

    pub fn is_memory_low(&self) -> bool {
        self.is_memory_low
    }

    /// Whether a checkpoint is needed to free memory.
    pub fn has_memory_pressure(&self) -> bool {
        self.is_memory_low && self.dirty_bytes >= self.config.limits.dirty_bytes_max
    }

    /// Whether committed batches must wait until a checkpoint has written more dirty leaves. The size of the dirty leaves may
    /// exceed `dirty_bytes_max` in proportion to the checkpoint's progress, up to twice that limit. Writes do not stall while the
    /// node waits to retry a failed checkpoint, because deletions must proceed when the disk is full.
    pub fn should_stall_writes(&self) -> bool {
        let (limit, counters) = (self.config.limits.dirty_bytes_max, self.counters());
        let (total_bytes, written_bytes) = (counters.running_bytes.read().max(1), counters.running_done_bytes.read());
        let headroom =
            || (u128::from(limit) * u128::from(written_bytes.min(total_bytes)) / u128::from(total_bytes)) as u64;
        self.has_memory_pressure()
            && match self.active_checkpoint {
                Some(_) => self.dirty_bytes >= limit + headroom(),
                None => self.checkpoint_index.is_merging() && self.dirty_bytes >= 2 * limit,
            }
    }

    /// Accounts for an applied batch of `batch_bytes` bytes, and periodically checks whether a checkpoint is due.
    pub fn on_batch(&mut self, now: Nanos, batch_bytes: u64, machine: &Machine) {
        self.log_bytes += batch_bytes;
        self.config.volume.log_bytes.add(batch_bytes);
        let sample_bytes = self.config.limits.log_allowance_bytes / SAMPLES_PER_ALLOWANCE;
        if self.is_memory_low || self.log_bytes - self.log_bytes_at_sample >= sample_bytes {
            self.log_bytes_at_sample = self.log_bytes;
            self.is_frequent = self.is_worthwhile(now, machine) || self.has_memory_pressure();
        }
    }

    /// Whether replaying the log since the last checkpoint would slow down startup, and a checkpoint now is cheap. Scattered
    /// updates of small records in a large table make a checkpoint expensive, because it then writes many times the bytes of the
    /// log.
    fn is_worthwhile(&mut self, now: Nanos, machine: &Machine) -> bool {
        let (dirty_stats, (records, bytes)) = (self.update_dirty_stats(machine), machine.table_size());
        let is_replay_slow =
            dirty_stats.leaves >= self.config.limits.dirty_leaves_max || self.log_bytes >= self.config.limits.log_bytes;
        let baseline_bytes =
            now.since(self.newest_started_at).as_millis().saturating_mul(BASELINE_BYTES_PER_SEC / 1000);
        let is_cheap = bytes >= records * LARGE_RECORD_BYTES
            || dirty_stats.bytes <= (self.log_bytes / 2 * 3).min(bytes / 4).saturating_add(baseline_bytes);
        bytes >= self.config.limits.large_state_bytes && is_replay_slow && is_cheap
    }

    /// Recomputes and publishes the number and size of the dirty leaves, and updates `is_memory_low`.
    pub fn update_dirty_stats(&mut self, machine: &Machine) -> quorate_state::table::DirtyStats {
        let (dirty, limits) = (machine.dirty_stats(), self.config.limits);
        self.is_memory_low =
            !limits.fits_in_memory(machine.size().1) || (limits.memory_used)() > limits.memory_budget / 8 * 7;
        self.dirty_bytes = dirty.bytes;
        self.counters().changed_leaves.set(dirty.leaves);
        self.counters().changed_bytes.set(dirty.bytes);
        dirty
    }

    /// When a checkpoint at this index may begin, or `Nanos::MAX` if none is due.
    pub fn next_start_time(&self, index: Index) -> Nanos {
        let is_due = self.is_requested || self.is_frequent;
        let is_idle =
            self.active_checkpoint.is_none() && !self.checkpoint_index.is_merging() && index > self.newest_index;
        let is_urgent = self.has_memory_pressure() && !self.has_failed;
        if is_due && is_idle { if is_urgent { Nanos(0) } else { self.not_before } } else { Nanos::MAX }
    }

    /// Begins a checkpoint. `base` identifies the last batch that `machine` has applied.
    pub fn begin(&mut self, now: Nanos, base: Base, machine: &mut Machine) {
        assert!(base.index > self.newest_index, "checkpoint {} is not newer than the last one", base.index);
        // The page files may take 20/7 times the maximum size of the state on disk. This checkpoint may take 9/7 times that size.
        // The rest is reserved for receiving a peer's state or rewriting the whole state.
        let capacity = (self.config.volume.state_max() / 7).saturating_mul(9);
        machine.flush();
        let writer = CheckpointWriter::begin(&mut self.checkpoint_index, machine, base.index.0, capacity);
        let span = tracing::error_span!("checkpoint", index = %base.index);
        tracing::debug!(parent: &span, log_bytes = self.log_bytes, "started");
        self.active_checkpoint = Some(ActiveCheckpoint {
            base,
            writer,
            is_frequent: std::mem::take(&mut self.is_frequent),
            is_planned: false,
            is_unthrottled: false,
            awaits_leaves: false,
            extents_in_flight: 0,
            phase: Phase::Writing,
            span,
        });
        self.is_requested = false;
        self.begin_interval(now);
        self.update_dirty_stats(machine);
    }

    /// Whether `step` has something to do.
    pub fn has_work(&self) -> bool {
        self.active_checkpoint.as_ref().map_or(self.checkpoint_index.is_merging(), |active| match active.phase {
            _ if self.should_unthrottle(active) => true,
            Phase::Writing => active.extents_in_flight < EXTENTS_IN_FLIGHT_MAX && !active.awaits_leaves,
            Phase::Written { .. } => active.extents_in_flight == 0,
            Phase::Sealing => false,
        })
    }

    /// Whether the store stage should now write the checkpoint at full speed. The store stage normally paces a checkpoint by the
    /// growth of the log. That pace is too slow when dirty leaves are about to stall writes.
    fn should_unthrottle(&self, active: &ActiveCheckpoint) -> bool {
        active.is_planned && !active.is_unthrottled && self.has_memory_pressure()
    }

    /// The number of checkpoint steps to run in this turn. Pending commands have priority. However, until the checkpoint is
    /// planned and the store stage controls its speed, the number of steps rises with the growth of the log. Otherwise each
    /// checkpoint would take longer than the previous one.
    pub fn steps_per_turn(&self, has_pending_commands: bool) -> u64 {
        let is_paced = self.active_checkpoint.as_ref().is_some_and(|active| active.is_planned);
        let catch_up_steps =
            (self.log_bytes - self.log_bytes_at_completion) / (self.config.limits.log_allowance_bytes / 32).max(1);
        if self.should_stall_writes() {
            STEPS_PER_TURN_MAX
        } else if is_paced {
            3
        } else {
            catch_up_steps.clamp(u64::from(!has_pending_commands), STEPS_PER_TURN_MAX)
        }
    }

    /// Runs one bounded step. Returns a message for the order stage, if any.
    pub fn step(&mut self, now: Nanos, machine: &mut Machine, pager: &mut Pager) -> Option<ApplyOut> {
        let should_unthrottle = self.active_checkpoint.as_ref().is_some_and(|active| self.should_unthrottle(active));
        let Some(active) = &mut self.active_checkpoint else {
            self.checkpoint_index.merge();
            return None;
        };
        let (base, index) = (active.base, active.base.index);
        if should_unthrottle {
            active.is_unthrottled = true;
            return Some(ApplyOut::Store(StoreIn::Unthrottle { index: Some(index) }));
        }
        if let Phase::Written { extents, manifest } = &mut active.phase {
            let (extents, manifest) = (std::mem::take(extents), std::mem::take(manifest));
            active.phase = Phase::Sealing;
            return Some(ApplyOut::Store(StoreIn::CheckpointRoot { base, extents, manifest }));
        }
        match active.writer.step(&mut self.checkpoint_index, machine) {
            WriteStep::More => None,
            WriteStep::NeedsLeaves(awaits_leaves, leaves) => {
                active.awaits_leaves = awaits_leaves;
                pager.prefetch(&leaves);
                None
            }
            WriteStep::Planned(total_bytes) => {
                active.is_planned = true;
                // While the checkpoint is written, allow the log to grow by at least a quarter of the checkpoint's size. The
                // first checkpoint after a long interval is large, and a fixed allowance would slow down writes abruptly.
                let log_allowance_bytes =
                    active.is_frequent.then_some(self.config.limits.log_allowance_bytes.max(total_bytes / 4));
                self.counters().running_bytes.set(total_bytes);
                let parent = self.root.clone();
                Some(ApplyOut::Store(StoreIn::CheckpointBegin { index, total_bytes, log_allowance_bytes, parent }))
            }
            WriteStep::Extent(number, block) => {
                active.extents_in_flight += 1;
                Some(ApplyOut::Store(StoreIn::WriteExtent { index, number, block }))
            }
            WriteStep::Done { manifest, extents } => {
                active.phase = Phase::Written { extents, manifest };
                None
            }
            WriteStep::TableReplaced => self.abandon(now),
        }
    }

    pub fn on_written(&mut self, index: Index) {
        if let Some(active) = self.active_checkpoint.as_mut().filter(|active| active.base.index == index) {
            active.extents_in_flight = active.extents_in_flight.saturating_sub(1);
            self.counters().written_bytes.add(self.config.extent_bytes);
            self.counters().running_done_bytes.add(self.config.extent_bytes);
        }
    }

    /// Completes the active checkpoint after the store stage has sealed its root. Returns the message for the order stage.
    pub fn commit(&mut self, now: Nanos, root: Arc<Root>, machine: &mut Machine) -> Option<ApplyOut> {
        let is_sealing = |active: &mut ActiveCheckpoint| matches!(active.phase, Phase::Sealing);
        let Some(ActiveCheckpoint { base, writer, span, .. }) = self.active_checkpoint.take_if(is_sealing) else {
            return self.abandon(now);
        };
        assert_eq!(root.index, base.index, "the store has sealed the root of another checkpoint");
        writer.commit(&mut self.checkpoint_index);
        tracing::debug!(parent: &span, elapsed_ms = now.since(self.newest_started_at).as_millis(), "completed");
        self.config.leaf_reader(&root).inspect(|leaf_reader| self.checkpoint_index.attach(machine, leaf_reader));
        self.root = Some(root.clone());
        self.log_bytes_at_completion = self.log_bytes;
        self.newest_index = self.newest_index.max(base.index);
        self.has_failed = false;
        self.counters().completed.add(1);
        self.config.volume.checkpoint_times.record(now.since(self.newest_started_at));
        if self.checkpoint_index.damaged_count() > 0 && !self.is_requested {
            self.is_requested = true;
            self.not_before = self.retry_at(now);
        }
        self.publish_metrics();
        Some(ApplyOut::Snapshot { base, root })
    }

    /// Abandons the active checkpoint, if any, and schedules a retry. Returns the message for the order stage.
    pub fn abandon(&mut self, now: Nanos) -> Option<ApplyOut> {
        let ActiveCheckpoint { base, writer, span, .. } = self.active_checkpoint.take()?;
        writer.abandon(&mut self.checkpoint_index);
        tracing::debug!(parent: &span, "abandoned");
        self.counters().abandoned.add(1);
        self.is_requested = true;
        self.not_before = self.retry_at(now);
        self.has_failed = true;
        self.publish_metrics();
        Some(ApplyOut::SnapshotFailed { index: base.index })
    }

    /// Returns the time of the next attempt. The delay is eight times the time that the last attempt's writes would take at 256
    /// MiB/s, but between 1 and 30 seconds.
    fn retry_at(&self, now: Nanos) -> Nanos {
        let backoff = Nanos::for_bytes(8 * self.counters().running_done_bytes.read(), 256 << 20);
        now.plus(backoff.clamp(Nanos::from_millis(1_000), Nanos::from_millis(30_000)))
    }

    fn publish_metrics(&self) {
        let counters = self.counters();
        counters.used_bytes.set(self.checkpoint_index.size_bytes());
        counters.damaged_extents.set(self.checkpoint_index.damaged_count() as u64);
        if self.active_checkpoint.is_none() {
            counters.running_bytes.set(0);
            counters.running_done_bytes.set(0);
        }
    }
}
