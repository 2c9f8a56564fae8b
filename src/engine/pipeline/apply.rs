//! The apply stage. It applies committed batches to the state, sends outcomes and changes to the
//! edges, and serves reads. It also runs the storage stage's short operations on leaves. Each turn
//! does a bounded amount of each task.

mod alarms;
mod checkpoints;
mod inspect;
mod keep_alives;
mod lease_requests;
mod losses;
mod outcomes;
mod paging;
mod read_views;
pub mod reads;
mod state_requests;
#[cfg(any(test, feature = "testing"))]
mod testing;
mod timers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use checkpoints::Checkpoints;
use keep_alives::DeferredKeepAlives;
use losses::Losses;
use paging::{Paging, Waiter};
use quorate_base::channel::{self, Rx, Tx};
use quorate_base::ports::Turn;
use quorate_base::{BootCount, Epoch, Index, Nanos, NodeId, Origin, work};
use quorate_checkpoint::CheckpointConfig;
use quorate_checkpoint::message::{StateEvent, StateRequest};
use quorate_realms::kv::ops::Alarm;
use quorate_realms::machine::Machine;
use quorate_realms::{ApplyContext, Effects};
use quorate_tables::{Command, Envelope};
use quorate_wal::message::Base;
use quorate_wal::{Batch, flag};
use reads::ReadState;

use crate::deferred_reads::DeferredReads;
use crate::gate::Gate;
use crate::message::{
    ApplyError, ApplyIn, ApplyOut, Changes, ClusterView, EdgeOut, Outcomes, Reads, ResultSlot,
};

/// The maximum number of commands that one turn applies, about half a millisecond of small writes.
/// An expensive command counts as several.
pub const COMMANDS_PER_TURN: usize = work::TURN_BUDGET / work::COMMAND_COST;
/// The number of slots that must stay free in each outgoing channel before the stage starts more
/// work. These slots are for the messages that the work produces, so that the stage never has to
/// stop halfway.
const RESERVED_SLOTS: usize = 4;
/// A batch of at least this many bytes counts as large. A batch of this size takes about twenty
/// microseconds to apply.
const LARGE_BATCH_BYTES: usize = 8 << 10;
/// A command counts as one extra command towards `COMMANDS_PER_TURN` each time its changes grow by
/// this many bytes. This accounts for expensive commands, such as ending a session with many
/// ephemeral nodes.
const CHANGE_BYTES_PER_COMMAND: usize = 128;

#[derive(Debug)]
pub struct ApplyChannels {
    pub order: (Tx<ApplyOut>, Rx<ApplyIn>),
    pub storage: (Tx<StateEvent>, Rx<StateRequest>),
    /// One pair of channels per edge, indexed by edge id.
    pub edges: Vec<(Tx<EdgeOut>, Rx<Reads>)>,
}

pub struct Apply {
    machine: Gate,
    node_id: NodeId,
    boot: BootCount,
    channels: ApplyChannels,
    /// Committed batches that are not fully applied yet, oldest first.
    queue: VecDeque<Batch>,
    /// How far the first batch of the queue is applied.
    cursor: Cursor,
    /// The total work so far, in the unit of `quorate_base::work`.
    work: usize,
    longest_command_turns: usize,
    applied: Index,
    /// The log position of the last applied batch.
    last_applied: Base,
    /// The time of this turn.
    now: Nanos,
    /// For each edge, the local reads that wait for an earlier write to be applied.
    deferred_reads: Vec<DeferredReads>,
    /// Whether outcomes were just sent in the middle of a batch. If so, the edge channels must be
    /// checked for free slots again.
    has_sent_early: bool,
    /// Linearizable reads that wait for their read index to be applied, keyed by that index.
    waiting_reads: BTreeMap<Index, Vec<Reads>>,
    is_leader: bool,
    /// The epoch that this node is about to lead. Once its first batch is applied, all earlier
    /// commits are applied too.
    leading_epoch: Option<Epoch>,
    /// The cluster time, which drives the timers of sessions and leases.
    ticks: Nanos,
    /// On the leader, a local time and the cluster time at that moment. `ticks` is next computed
    /// from this pair at `tick_at`.
    clock: Option<(Nanos, Nanos)>,
    tick_at: Nanos,
    /// Whether the storage stage is loading a checkpoint that will replace the state.
    is_paused: bool,
    checkpoint_config: CheckpointConfig,
    checkpoints: Checkpoints,
    paging: Paging,
    losses: Losses,
    /// Backups that wait for the end of a batch.
    pending_backups: Vec<ResultSlot>,
    effects: Effects,
    /// The outcomes not yet sent, per edge.
    outcomes: Vec<Outcomes>,
    changes: Changes,
    /// For each edge, the last sequence number applied since the previous report to the order
    /// stage.
    applied_sequences: Vec<(u8, u64)>,
    /// The edges that must be told that a checkpoint replaced the state, each with the first
    /// sequence number that may still get an outcome.
    pending_resets: Vec<(u8, u64)>,
    deferred_keep_alives: DeferredKeepAlives,
    lease_requests: lease_requests::LeaseQueue,
    /// Whether this turn has sent the order stage a message that needs prompt handling.
    has_notified_order: bool,
    /// The feature level last reported to the order stage.
    feature_level: u16,
    /// On the leader, the number of timer commands that are proposed but not yet applied.
    pending_timer_commands: usize,
    reads: ReadState,
    /// The number of records that reads may visit per turn.
    read_records_per_turn: usize,
    /// Whether the state is missing, because no checkpoint has been loaded yet or the state was
    /// dropped.
    is_stateless: bool,
    digest_interval: u64,
    /// Whether the current batch contains an origin's first command. That command indicates a newly
    /// started node, and triggers a digest comparison.
    has_first_command: bool,
    is_halted: bool,
    /// The active alarms of the kv realm that this process has already logged.
    alarms: Vec<Alarm>,
    /// The time, size and envelope of the largest command in this round of the event loop.
    largest_command: (Nanos, usize, Envelope),
    /// This node's view of the cluster, which the doors report together with the state.
    cluster_view: Arc<ClusterView>,
    /// If set, records each batch as it starts being applied, so that the simulator can compare the
    /// state with the log.
    recorded_batches: Option<Vec<Batch>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// The offset of the next command in the batch's body.
    offset: usize,
    /// Whether the command at `offset` has started and needs another turn.
    is_in_progress: bool,
    turn_count: usize,
    /// The records that the commands before this offset need have been prefetched into the CPU
    /// cache.
    prefetch_offset: usize,
}

impl Apply {
    /// Creates the stage. If the log begins after a checkpoint (`base.index` is not 0), that
    /// checkpoint must be loaded before anything is applied. The replicas compare digests every
    /// `digest_interval` batches, and after the first command of a newly started node.
    pub fn new(
        machine: Machine,
        node_id: NodeId,
        boot: BootCount,
        base: Base,
        digest_interval: u64,
        channels: ApplyChannels,
    ) -> Apply {
        Apply {
            outcomes: channels.edges.iter().map(|_| Outcomes::default()).collect(),
            deferred_reads: channels.edges.iter().map(|_| DeferredReads::default()).collect(),
            reads: ReadState::new(channels.edges.len()),
            machine: Gate::new(machine),
            node_id,
            boot,
            channels,
            queue: VecDeque::new(),
            cursor: Cursor::default(),
            work: 0,
            longest_command_turns: 0,
            applied: base.index,
            last_applied: base,
            now: Nanos(0),
            has_sent_early: false,
            waiting_reads: BTreeMap::new(),
            is_leader: false,
            leading_epoch: None,
            ticks: base.ticks,
            clock: None,
            tick_at: Nanos(0),
            is_paused: false,
            checkpoint_config: CheckpointConfig::default(),
            checkpoints: Checkpoints::default(),
            paging: Paging::default(),
            losses: Losses::default(),
            pending_backups: Vec::new(),
            effects: Effects::default(),
            changes: Changes::default(),
            applied_sequences: Vec::new(),
            pending_resets: Vec::new(),
            deferred_keep_alives: DeferredKeepAlives::default(),
            lease_requests: Default::default(),
            has_notified_order: false,
            feature_level: 1,
            pending_timer_commands: 0,
            read_records_per_turn: reads::READ_RECORDS_PER_TURN,
            is_stateless: base.index.0 > 0,
            digest_interval,
            has_first_command: false,
            is_halted: false,
            alarms: Vec::new(),
            largest_command: (Nanos(0), 0, Envelope::default()),
            cluster_view: Arc::default(),
            recorded_batches: None,
        }
    }

    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    pub fn cluster_view(&self) -> &ClusterView {
        &self.cluster_view
    }

    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The digest of the state at `applied`; `None` while a batch is only partly applied, or the
    /// state is missing.
    pub fn digest(&mut self) -> Option<u128> {
        (self.is_between_batches() && !self.is_paused && !self.is_stateless)
            .then(|| self.machine.digest())
    }

    fn is_between_batches(&self) -> bool {
        self.cursor.offset == 0 && !self.cursor.is_in_progress
    }

    /// Whether any channel has input. Reads that wait for the state or for a leaf do not count.
    pub fn has_pending_messages(&self) -> bool {
        !self.channels.order.1.is_empty()
            || !self.channels.storage.1.is_empty() && !self.is_halted
            || (self.is_serving()
                && self.can_serve_local_reads()
                && !self.awaits_leaves(Waiter::Query)
                && self.channels.edges.iter().any(|(_, reads)| !reads.is_empty()))
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.has_pending_messages()
            || !self.queue.is_empty()
            || self.has_servable_reads()
            || self.channels.order.0.can_flush()
    }

    /// Whether the stage may apply commands and serve reads, which requires a state that is not
    /// being replaced.
    fn is_serving(&self) -> bool {
        !self.is_paused && !self.is_stateless && !self.is_halted && self.pending_resets.is_empty()
    }

    /// Whether a queued batch is so large that applying it takes longer than handing pending I/O
    /// requests to the kernel.
    pub fn has_large_batch(&mut self) -> bool {
        if self.is_halted {
            return false;
        }
        self.drain_order_messages();
        self.is_serving() && self.queue.iter().any(|batch| batch.body().len() >= LARGE_BATCH_BYTES)
    }

    pub fn turn(&mut self, now: Nanos) -> Turn {
        self.now = now;
        let is_flushed = self.channels.order.0.flush();
        if self.is_halted {
            let deadline = if is_flushed { Nanos::MAX } else { now.plus(channel::RETRY_INTERVAL) };
            return Turn { has_more_work: false, deadline };
        }
        if self.largest_command.0 != now {
            self.largest_command = (now, 0, Envelope::default());
        }
        self.drain_order_messages();
        self.execute_state_requests();
        self.tick(now);
        self.notify_state_reset();
        let could_serve_reads = self.can_serve_local_reads();
        let mut next_timer_check_at = Nanos::MAX;
        if self.is_serving() {
            self.revoke_views();
            self.begin_reads();
            // Serve local reads first. A read that was sent before a write must not see that write,
            // and no read may see a half-applied command.
            if self.machine.is_partially_applied() {
                self.apply_batches();
            } else if self.serve_local_reads() {
                self.apply_batches();
                self.end_reads();
            }
            self.report_expired();
            self.serve_lease_requests();
            if self.queue.is_empty() {
                self.log_alarms();
            }
            if !self.machine.is_partially_applied() {
                self.serve_linearizable_reads();
            }
            self.account_read_work();
            next_timer_check_at = self.propose_timer_commands();
        }
        self.publish_live_status();
        self.freeze_for_backups();
        self.report_losses();
        let next_release_at = self.release_history();
        let next_collection_at = self.poll_checkpoints();
        let has_table_work =
            (next_collection_at <= now) | self.poll_paging() | self.has_deferred_requests();
        // The storage stage's requests close the views too, so the views would not last if more
        // requests wait.
        if self.channels.storage.1.is_empty() {
            self.open_views();
        }
        let has_ready_reads = !could_serve_reads && self.can_serve_local_reads();
        let can_progress =
            self.can_continue() || !self.pending_resets.is_empty() || has_ready_reads;
        let has_more_work = std::mem::take(&mut self.has_notified_order)
            || can_progress && !self.is_halted
            || has_table_work;
        let is_flushed = self.channels.order.0.flush() & self.channels.storage.0.flush();
        let is_waiting =
            !self.queue.is_empty() || self.has_blocking_reads() || self.has_servable_reads();
        let is_waiting =
            is_waiting && self.is_serving() || !is_flushed || self.checkpoints.is_progress_unsent;
        let deadline = if is_waiting { now.plus(channel::RETRY_INTERVAL) } else { Nanos::MAX };
        Turn {
            has_more_work,
            deadline: deadline
                .min(next_timer_check_at)
                .min(next_collection_at)
                .min(next_release_at),
        }
    }

    /// Whether another turn could apply a command or serve a read without new input.
    fn can_continue(&self) -> bool {
        let can_apply = !self.queue.is_empty()
            && !self.awaits_leaves(Waiter::Command)
            && !self.is_write_stalled()
            && !self.losses.is_holding;
        // A partly applied command runs before all reads. Between commands, a query that waits for
        // a leaf blocks both commands and reads.
        let has_runnable_work = match self.machine.is_partially_applied() {
            true => can_apply,
            false => (can_apply || self.has_servable_reads()) && !self.awaits_leaves(Waiter::Query),
        };
        has_runnable_work && self.is_serving() && self.has_output_capacity()
    }

    /// Tells the edges that a checkpoint has replaced the state. This happens before any new
    /// outcomes are sent. Retries later if an edge's channel is full.
    fn notify_state_reset(&mut self) {
        let edges = &mut self.channels.edges;
        self.pending_resets.retain(|&(edge_index, below)| {
            let (tx, _) = &mut edges[usize::from(edge_index)];
            let is_full = tx.free_slots() == 0;
            if !is_full {
                tx.send(EdgeOut::OutcomesUnknown { below_sequence: below });
            }
            is_full
        });
    }

    fn drain_order_messages(&mut self) {
        while let Some(message) = self.channels.order.1.try_recv() {
            match message {
                ApplyIn::Committed(batches) => self.queue.extend(batches),
                ApplyIn::MinReadIndex(index) => self.set_min_read_index(index),
                ApplyIn::ReadAt { index, reads } => {
                    self.waiting_reads.entry(index).or_default().extend(reads)
                }
                ApplyIn::ClusterView(cluster_view) => {
                    if cluster_view.members != self.cluster_view.members {
                        self.machine.set_members(cluster_view.members.clone());
                    }
                    self.cluster_view = cluster_view;
                }
                ApplyIn::Leading(epoch) => {
                    self.clock = None;
                    self.leading_epoch = epoch;
                    self.is_leader = false;
                    self.pending_timer_commands = 0;
                    self.deferred_keep_alives = DeferredKeepAlives::default();
                    self.lease_requests = Default::default();
                    if epoch.is_some() {
                        // Reset the cluster time. The value that this node kept from an earlier
                        // epoch may be ahead of the log's.
                        self.ticks = Nanos(0);
                    }
                }
                ApplyIn::Clock { local_time, ticks } => {
                    self.clock = Some((local_time, ticks));
                    self.tick_at = local_time;
                }
                ApplyIn::QuorumCapacity(bytes) => self.machine.unshared_mut().set_size_limit(bytes),
                ApplyIn::KeepAlives(keep_alives) => self.on_keep_alives(keep_alives),
                ApplyIn::LeaseRequest(request) => self.lease_requests.push(request),
                ApplyIn::Drop(command) => self.losses.drops.push(command),
                ApplyIn::Freeze(result_slot) => self.pending_backups.push(result_slot),
            }
        }
    }

    // Commands.

    /// Whether the channels to the edges and to the order stage have capacity for a batch's output.
    fn has_output_capacity(&self) -> bool {
        self.channels.order.0.free_slots() > RESERVED_SLOTS
            && self.channels.edges.iter().all(|(tx, _)| tx.free_slots() > RESERVED_SLOTS)
    }

    fn apply_batches(&mut self) {
        let mut remaining_commands = COMMANDS_PER_TURN;
        let applied_before = self.applied;
        while remaining_commands > 0
            && self.has_output_capacity()
            && !self.is_write_stalled()
            && self.pending_resets.is_empty()
        {
            let next_batch =
                self.queue.front().filter(|batch| batch.index() <= self.reads.apply_limit);
            let Some(batch) = next_batch.cloned() else { break };
            assert_eq!(batch.index(), self.applied.next(), "batches are applied in order");
            match self.apply_batch(&batch, &mut remaining_commands) {
                Ok(true) => {
                    self.queue.pop_front();
                    self.cursor = Cursor::default();
                    self.applied = batch.index();
                    self.finish_batch(&batch);
                }
                Ok(false) => {}
                Err(error) => return self.halt(error),
            }
            self.send_outcomes(batch.index());
        }
        self.work += (COMMANDS_PER_TURN - remaining_commands) * work::COMMAND_COST;
        if self.applied > applied_before {
            self.report_applied();
        }
    }

    /// Reports the applied index, and the sequence numbers applied since the last report, to the
    /// order stage.
    fn report_applied(&mut self) {
        let index = self.applied;
        let state_size = self.machine.update_size_estimate();
        let applied_sequences = std::mem::take(&mut self.applied_sequences);
        self.channels.order.0.send_or_queue(ApplyOut::Applied {
            index,
            applied_sequences,
            state_size,
        });
    }

    /// Applies the commands of `batch` from the cursor on, and subtracts their cost from
    /// `remaining_commands`, the number of commands that this turn may still apply. Returns true
    /// when the whole batch is applied.
    fn apply_batch(
        &mut self,
        batch: &Batch,
        remaining_commands: &mut usize,
    ) -> Result<bool, ApplyError> {
        let header = batch.header();
        let ctx = ApplyContext {
            index: header.index,
            wall_ms: header.wall_ms,
            ticks: header.ticks,
            ..ApplyContext::default()
        };
        self.ticks = self.ticks.max(header.ticks);
        if let Some(recorded) =
            self.recorded_batches.as_mut().filter(|_| self.cursor.prefetch_offset == 0)
        {
            recorded.push(batch.clone());
        }
        let body = batch.body();
        while self.cursor.offset < body.len() {
            if std::mem::take(&mut self.has_sent_early)
                && (!self.has_output_capacity() || self.has_blocking_reads())
            {
                *remaining_commands = 0;
            }
            if *remaining_commands == 0 {
                return Ok(false);
            }
            *remaining_commands -= 1;
            if self.losses.affects_commands() && !self.may_apply_next()? {
                *remaining_commands = 0;
                return Ok(false);
            }
            let mut rest = &body[self.cursor.offset..];
            if self.cursor.offset >= self.cursor.prefetch_offset {
                self.cursor.prefetch_offset =
                    self.cursor.offset + self.machine.prefetch(rest).max(1);
            }
            let command = Command::decode(&mut rest)
                .ok_or(ApplyError::InvalidCommand { index: header.index, epoch: header.epoch })?;
            let is_complete = self
                .with_leaves(&command, |apply| apply.apply_command(&ctx, &command))
                .transpose()?;
            if is_complete != Some(true) {
                self.cursor.is_in_progress |= is_complete.is_some();
                *remaining_commands = 0;
                return Ok(false);
            }
            let extra_cost = self.effects.changes.len() / CHANGE_BYTES_PER_COMMAND
                + self.effects.work / work::COMMAND_COST;
            *remaining_commands = remaining_commands
                .saturating_sub(extra_cost + self.effects.reply.len() / work::COMMAND_COST);
            if self.cursor.is_in_progress {
                // End the turn, so that the reads that waited for this command can run.
                *remaining_commands = 0;
            }
            if command.envelope.origin == Origin::default() {
                self.pending_timer_commands = self.pending_timer_commands.saturating_sub(1);
            }
            self.cursor = Cursor {
                offset: body.len() - rest.len(),
                is_in_progress: false,
                turn_count: 0,
                ..self.cursor
            };
        }
        Ok(true)
    }

    /// Notifies the order stage if the feature level has changed.
    fn announce_level(&mut self) {
        let feature_level = self.machine.core().level();
        if std::mem::replace(&mut self.feature_level, feature_level) != feature_level {
            self.notify_order(ApplyOut::FeatureLevel(feature_level));
        }
    }

    fn finish_batch(&mut self, batch: &Batch) {
        self.machine.end_batch();
        self.announce_level();
        if batch.has_flag(flag::EPOCH_START)
            && self.leading_epoch == Some(batch.header().epoch)
            && !self.is_leader
        {
            self.is_leader = true;
            self.machine.on_become_leader(self.ticks);
        }
        if batch.has_flag(flag::DROP) {
            // The dropped records have caused no events.
            self.pending_resets
                .extend((0..self.channels.edges.len() as u8).map(|edge_id| (edge_id, 0)));
        }
        let index = batch.index();
        let is_digest_due = std::mem::take(&mut self.has_first_command)
            || index.0.is_multiple_of(self.digest_interval);
        if is_digest_due && self.machine.lost_history().is_none() {
            self.channels
                .order
                .0
                .send_or_queue(ApplyOut::Digest { index, digest: self.machine.digest() });
        }
        self.last_applied = Base::from_header(batch.header());
        self.checkpoint_after(batch);
        self.freeze_for_backups();
    }

    /// Sends the order stage an urgent message and requests another turn. The order stage has
    /// already run in this round, and there may be no other event to wake the loop. Progress
    /// reports can wait, so they do not use this method.
    fn notify_order(&mut self, event: ApplyOut) {
        self.has_notified_order = true;
        self.channels.order.0.send_or_queue(event);
    }

    fn halt(&mut self, error: ApplyError) {
        self.is_halted = true;
        self.machine.close_views();
        self.notify_order(ApplyOut::Halt(error));
    }
}

#[cfg(test)]
mod tests;
