//! The apply stage. It applies committed batches to the state, sends outcomes and changes to the
//! edges, and serves reads. It also runs the checkpoint stage's short operations on leaves. Each
//! turn does a bounded amount of each task.
//!
//! Start with [`Apply::turn`]. This file decides in which order the parts run. Each part owns the
//! state of one task, and reaches the machine and the other stages through the `Context`.
//!
//! A committed command passes through these methods:
//!
//! | step | method |
//! |---|---|
//! | The command is taken from its batch. | `Apply::apply_batch` |
//! | The leaves that it needs are loaded. | `Apply::load_and_apply` |
//! | It is executed. | `Apply::apply_command`, `OutcomeCollector::run`, `Machine::apply` |
//! | Its reply and its changes are kept. | `OutcomeCollector::collect` |
//! | They go to the edges. | `OutcomeCollector::send` |
//!
//! | module | task |
//! |---|---|
//! | `batches` | the committed batches, and the position of the next command |
//! | `outcomes` | runs a command, and collects its reply and its changes |
//! | `reads`, `deferred_reads` | decide when each read runs |
//! | `queries` | executes the reads of one message |
//! | `read_views` | revokes the views that keep too many old pages |
//! | `leader`, `keep_alives`, `lease_requests` | the cluster time and the realms' timers |
//! | `checkpoints` | measures the state, and hands its changed leaves over |
//! | `paging`, `eviction` | load and evict leaves |
//! | `read_ahead` | requests the leaves of queued commands |
//! | `replay_forecast` | has the whole checkpoint read if the replay needs many leaves |
//! | `spilling` | keeps the changes of a large batch out of memory |
//! | `memory_use` | measures the input of the memory quota |
//! | `memory_status` | decides when the node has no memory for more data |
//! | `caches` | has caches cleared when memory is short |
//! | `losses` | reports and drops the ranges that no member can read |
//! | `context`, `edges`, `links` | what the parts share |

mod batches;
mod caches;
mod checkpoints;
mod context;
mod deferred_reads;
mod edges;
mod eviction;
mod keep_alives;
mod leader;
mod lease_requests;
mod links;
mod losses;
mod memory_status;
mod memory_use;
mod outcomes;
mod paging;
mod queries;
mod read_ahead;
mod read_views;
mod reads;
mod replay_forecast;
mod spilling;
mod stats;
#[cfg(any(test, feature = "testing"))]
mod testing;
use std::sync::Arc;

use caches::CacheShedder;
use checkpoints::Checkpoints;
use context::Context;
use eviction::Eviction;
use leader::Leader;
pub use links::ApplyChannels;
use losses::Losses;
use memory_status::TransientMemory;
use outcomes::OutcomeCollector;
use paging::{Paging, Waiter};
pub use queries::READ_RECORDS_PER_TURN;
use quorate_api::{ApplyContext, ApplyResult, Machine, Meter};
use quorate_base::ports::Turn;
use quorate_base::{BootCount, Index, Nanos, NodeId, Origin, channel, work};
use quorate_checkpoint::CheckpointConfig;
use quorate_checkpoint::message::{LoadedState, StateEvent, StateRequest};
use quorate_tables::Command;
use quorate_tables::checkpoint::{IndexedLeaf, SavedTables};
use quorate_wal::message::Base;
use quorate_wal::{Batch, flag};
use reads::ReadScheduler;
use spilling::Spilling;
use stats::Stats;

use crate::account::{AbandonedReads, MemoryAccount};
use crate::message::{ApplyError, ApplyIn, ApplyOut, ClusterView};
use crate::read_barrier::ReadBarrier;

/// A command of this many turns takes about 4 ms. See `LiveStatus::long_command_at`.
const LONG_COMMAND_TURNS: usize = 8;

/// The maximum number of commands that one turn applies. Their meters may end the turn earlier.
pub const COMMANDS_PER_TURN: usize = work::TURN_BUDGET / work::COMMAND_COST;
/// A batch of at least this many bytes counts as large. A batch of this size takes about twenty
/// microseconds to apply.
const LARGE_BATCH_BYTES: usize = 8 << 10;
const STATE_REQUESTS_PER_TURN: usize = 16;

pub struct Apply {
    cx: Context,
    outcomes: OutcomeCollector,
    reads: ReadScheduler,
    leader: Leader,
    checkpoints: Checkpoints,
    paging: Paging,
    eviction: Eviction,
    spilling: Spilling,
    caches: CacheShedder,
    client_account: Option<Arc<MemoryAccount>>,
    losses: Losses,
    stats: Stats,
    /// The number of batches between two comparisons of the replicas' digests.
    digest_interval: u64,
    /// Whether outcomes or reads were just handled in the middle of a batch. If so, the edge
    /// channels must be checked for free slots again.
    has_sent_early: bool,
}

/// How far a command has come in this turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CommandStep {
    /// The command did not run, because it waits for leaves or for reads.
    Blocked,
    /// The command has run, and needs another turn.
    Pending,
    Done,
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
        let edge_count = channels.edges.len();
        Apply {
            cx: Context::new(machine, base, channels),
            outcomes: OutcomeCollector::new(node_id, boot, edge_count),
            reads: ReadScheduler::new(edge_count),
            leader: Leader::new(base.ticks),
            checkpoints: Checkpoints::default(),
            paging: Paging::default(),
            eviction: Eviction::default(),
            spilling: Spilling::default(),
            caches: CacheShedder::default(),
            client_account: None,
            losses: Losses::default(),
            stats: Stats::default(),
            digest_interval,
            has_sent_early: false,
        }
    }

    /// Configures checkpoints. Call this before the first turn.
    pub fn set_checkpoints(&mut self, config: CheckpointConfig) {
        let interrupted = config.reader.as_ref().and_then(|reader| reader.interrupted_command());
        self.losses.set_interrupted_command(interrupted);
        self.cx.config = config;
    }

    /// Sets `last_index`, the end of this node's log at startup. A node that replays more than
    /// `threshold_bytes`, and more than a quarter of the state's size, then writes a checkpoint.
    /// Otherwise a node that crashes repeatedly would replay the same log at each startup.
    pub fn set_replay_target(&mut self, last_index: Index, threshold_bytes: u64) {
        self.checkpoints.set_replay_target(last_index, threshold_bytes);
    }

    /// Delays local reads until `index` is applied.
    pub fn set_min_read_index(&mut self, index: Index) {
        self.cx.batches.set_recovery_index(index);
    }

    /// Lets this stage skip the reads of closed connections. There is one entry for each edge.
    pub fn set_abandoned_reads(&mut self, abandoned_reads: Vec<Arc<AbandonedReads>>) {
        self.reads.queries_mut().set_abandoned_reads(abandoned_reads);
    }

    /// Lets commands overtake a long queue of reads. There is one entry for each edge.
    pub fn set_read_barriers(&mut self, barriers: Vec<Arc<ReadBarrier>>) {
        self.reads.set_barriers(barriers);
    }

    /// Keeps the memory of connections from making the cluster reject writes.
    pub fn set_client_account(&mut self, account: Arc<MemoryAccount>) {
        self.client_account = Some(account);
    }

    /// Sets the number of records that reads may visit per turn.
    pub fn set_read_budget(&mut self, records_per_turn: usize) {
        self.reads.queries_mut().set_records_per_turn(records_per_turn);
    }

    pub fn machine(&self) -> &Machine {
        &self.cx.machine
    }

    pub fn cluster_view(&self) -> &ClusterView {
        &self.cx.cluster_view
    }

    /// The time of the last turn.
    pub fn last_turn_at(&self) -> Nanos {
        self.cx.now
    }

    pub fn applied(&self) -> Index {
        self.cx.batches.applied()
    }

    /// The digest of the state at `applied`; `None` while a batch is only partly applied, or the
    /// state is missing.
    pub fn digest(&mut self) -> Option<u128> {
        let cx = &mut self.cx;
        let is_complete = cx.batches.is_between_batches() && !cx.is_paused && !cx.is_stateless;
        is_complete.then(|| cx.machine.digest())
    }

    /// Whether any channel has input. Reads that wait for the state or for a leaf do not count.
    pub fn has_pending_messages(&self) -> bool {
        let cx = &self.cx;
        let takes_reads =
            || cx.is_serving() && cx.batches.is_recovered() && !self.paging.blocks(Waiter::Query);

        cx.order.has_messages()
            || cx.checkpoint.has_requests() && !cx.is_halted()
            || takes_reads() && cx.edges.has_reads()
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.has_pending_messages()
            || !self.cx.batches.is_empty()
            || self.has_servable_reads()
            || self.cx.order.can_flush()
    }

    /// Whether a queued batch is so large that applying it takes longer than handing pending I/O
    /// requests to the kernel.
    pub fn has_large_batch(&mut self) -> bool {
        if self.cx.is_halted() {
            return false;
        }

        self.receive_from_order();
        let is_large = |batch: &Batch| batch.body().len() >= LARGE_BATCH_BYTES;
        self.cx.is_serving() && self.cx.batches.iter().any(is_large)
    }

    // A turn.

    pub fn turn(&mut self, now: Nanos) -> Turn {
        self.cx.now = now;
        let is_flushed = self.cx.order.flush();
        if self.cx.is_halted() {
            let deadline = if is_flushed { Nanos::MAX } else { now.plus(channel::RETRY_INTERVAL) };
            return Turn { has_more_work: false, deadline };
        }

        self.stats.begin_round(now);
        self.receive_from_order();
        self.execute_state_requests();
        self.leader.tick(now);
        self.cx.edges.send_resets();

        let was_recovered = self.cx.batches.is_recovered();
        let next_timer_check_at = if self.cx.is_serving() { self.serve() } else { Nanos::MAX };
        self.cx.publish_live_status();

        let upkeep = self.maintain_tables();
        // The checkpoint stage's requests close the views too, so the views would not last if more
        // requests wait.
        if !self.cx.checkpoint.has_requests() {
            self.cx.open_views_if_idle();
        }

        let has_ready_reads = !was_recovered && self.cx.batches.is_recovered();
        let can_progress =
            self.can_continue() || self.cx.edges.has_unsent_resets() || has_ready_reads;
        let has_more_work = self.cx.order.take_urgency()
            || can_progress && !self.cx.is_halted()
            || upkeep.has_more_work;

        let retry_at = self.flush_channels();
        Turn { has_more_work, deadline: retry_at.min(next_timer_check_at).min(upkeep.deadline) }
    }

    /// Serves reads, applies commands and runs the leader's tasks. Returns the time at which to
    /// check the timers again.
    fn serve(&mut self) -> Nanos {
        self.reads.queries_mut().begin_turn(&mut self.cx);

        // Serve local reads first. A read must not see a later write of its connection, or a
        // half-applied command.
        let is_for_commands = self.cx.machine.is_partially_applied()
            || self.reads.yields_to_commands(&self.cx, &self.paging);
        let mut pauses_reads = is_for_commands && !self.cx.edges.has_output_capacity();
        if is_for_commands {
            self.apply_batches();
        } else if self.reads.serve_local(&mut self.cx, &mut self.paging) {
            pauses_reads = self.reads.batches_await_room(&self.cx);
            if !pauses_reads {
                self.apply_batches();
                self.reads.end_round();
            }
        }

        self.leader.report_expired(&mut self.cx);
        self.stats.add_work(self.leader.serve_lease_requests(&mut self.cx));
        if self.cx.batches.is_empty() {
            self.cx.machine.unshared_mut().on_idle();
        }

        if !pauses_reads && !self.cx.machine.is_partially_applied() {
            self.reads.serve_linearizable(&mut self.cx, &mut self.paging);
        }
        self.stats.add_work(self.reads.queries().turn_work());

        let meter = Meter::for_turn(work::TURN_BUDGET);
        let next_check_at =
            self.leader.propose_timer_commands(&mut self.cx, self.losses.current(), &meter);
        self.stats.add_work(meter.work());
        next_check_at
    }

    /// Does this turn's work for backups, lost ranges, checkpoints and paging.
    fn maintain_tables(&mut self) -> Turn {
        self.checkpoints.freeze_for_backups(&mut self.cx);
        self.losses.report(&mut self.cx, &self.paging);
        let next_release_at = read_views::release_realm_views(&mut self.cx);
        let next_collection_at = self.checkpoints.poll(&mut self.cx);
        self.caches.poll(&mut self.cx);
        let has_paging_work = self.poll_paging();

        let can_resume_requests =
            self.cx.checkpoint.has_deferred_requests() && !self.cx.machine.may_roll_back();
        Turn {
            has_more_work: next_collection_at <= self.cx.now
                || has_paging_work
                || can_resume_requests,
            deadline: next_collection_at
                .min(next_release_at)
                .min(memory_status::next_update_at(&self.cx)),
        }
    }

    /// Sends this turn's requests for leaves, and looks for leaves to evict. Returns true if more
    /// work is ready.
    fn poll_paging(&mut self) -> bool {
        let Apply { cx, reads, checkpoints, paging, eviction, spilling, .. } = self;
        if paging.is_active() {
            cx.machine.unshared_mut().clear_read_cache();
        }

        checkpoints.count_unindexed_keys(cx);

        let views = reads.queries().issued_views();
        let meter = Meter::unlimited();
        let threshold_bytes = eviction::threshold_bytes(cx, paging, views);
        // Mark the leaves of a waiting command as used, so that the sweep does not select them.
        if paging.blocks(Waiter::Command) && eviction.is_sweeping(cx, threshold_bytes) {
            paging.touch_awaited_leaves(cx, None);
        }
        let has_more_work = paging.read_ahead(cx, &meter)
            | spilling.poll(cx, threshold_bytes, &meter)
            | eviction.find_leaves(cx, threshold_bytes, views, checkpoints.saved_tables(), &meter);

        if let Some(replay_end) = checkpoints.replay_end() {
            paging.preload_if_faster(cx, replay_end);
        }
        paging.send_requests(cx);
        if cx.batches.is_within_command() {
            self.outcomes.charge_paging(meter.work());
        } else {
            self.stats.add_work(meter.work());
        }
        self.update_paging_status();
        has_more_work
    }

    fn update_paging_status(&mut self) {
        self.paging.update_activity(&self.cx.machine, self.checkpoints.is_memory_low());
        self.eviction.publish_metrics(&self.cx);

        let views = self.reads.queries().issued_views();
        let transient = || TransientMemory {
            page_bytes: self.checkpoints.unsaved_bytes(&self.cx)
                + views.retained_bytes(&self.cx.machine),
            deleted_key_bytes: self.checkpoints.deleted_key_bytes(&self.cx),
        };
        let clients = self.client_account.as_deref();
        memory_status::update(&self.cx, self.eviction.is_exhausted(), clients, transient);
    }

    /// Whether another turn could apply a command or serve a read without new input.
    fn can_continue(&self) -> bool {
        let can_apply = !self.cx.batches.is_empty()
            && !self.paging.blocks(Waiter::Command)
            && !self.is_write_stalled()
            && !self.losses.is_holding();

        // A partly applied command runs before all reads. Between commands, a query that waits for
        // a leaf blocks both commands and reads.
        let has_runnable_work = if self.cx.machine.is_partially_applied() {
            can_apply
        } else {
            (can_apply || self.has_servable_reads()) && !self.paging.blocks(Waiter::Query)
        };
        has_runnable_work && self.cx.is_serving() && self.cx.has_output_capacity()
    }

    /// Whether the last turn left any reads that are ready to be served.
    fn has_servable_reads(&self) -> bool {
        self.reads.has_servable(self.applied()) || self.paging.has_resumed_reads()
    }

    /// Whether the next batch must wait for the checkpoint stage.
    fn is_write_stalled(&self) -> bool {
        self.checkpoints.stalls_writes(&self.cx, self.losses.has_drops())
            || self.spilling.awaits_disk_space()
    }

    /// Sends the queued messages. Returns the time at which to try again, if anything still waits.
    fn flush_channels(&mut self) -> Nanos {
        let is_flushed = self.cx.order.flush() & self.cx.checkpoint.flush();
        let has_requests = !self.cx.batches.is_empty()
            || self.reads.blocks_commands()
            || self.has_servable_reads();

        let is_waiting = has_requests && self.cx.is_serving()
            || !is_flushed
            || self.checkpoints.has_unsent_progress();
        if is_waiting { self.cx.now.plus(channel::RETRY_INTERVAL) } else { Nanos::MAX }
    }

    fn receive_from_order(&mut self) {
        let Apply { cx, reads, leader, checkpoints, losses, .. } = self;
        while let Some(message) = cx.order.try_recv() {
            match message {
                ApplyIn::Committed(batches) => cx.batches.extend(batches),
                ApplyIn::MinReadIndex(index) => cx.batches.set_recovery_index(index),
                ApplyIn::ReadAt { index, reads: confirmed } => reads.on_confirmed(index, confirmed),
                ApplyIn::ClusterView(cluster_view) => cx.set_cluster_view(cluster_view),
                ApplyIn::Leading(epoch) => leader.on_leading(epoch),
                ApplyIn::Clock { local_time, ticks } => leader.set_clock(local_time, ticks),
                ApplyIn::QuorumCapacity(bytes) => cx.machine.unshared_mut().set_size_limit(bytes),
                ApplyIn::KeepAlives(keep_alives) => leader.on_keep_alives(cx, keep_alives),
                ApplyIn::LeaseRequest(request) => leader.on_lease_request(request),
                ApplyIn::Drop(command) => losses.on_drop(cx, command),
                ApplyIn::Freeze(result_slot) => checkpoints.request_backup(result_slot),
            }
        }
    }

    // Commands.

    fn apply_batches(&mut self) {
        let mut is_turn_over = false;
        let applied_before = self.applied();
        if !self.cx.batches.is_empty() {
            self.spilling.prepare_tables(&mut self.cx);
        }

        while !is_turn_over && let Some(batch) = self.next_batch() {
            match self.apply_batch(&batch, &mut is_turn_over) {
                Ok(true) => self.finish_batch(&batch),
                // The batch continues in a later turn.
                Ok(false) => is_turn_over = true,
                Err(error) => return self.cx.halt(error),
            }
            self.outcomes.send(&mut self.cx, batch.index());
        }

        self.stats.add_work(self.outcomes.take_work());
        if self.applied() > applied_before {
            self.outcomes.report_applied(&mut self.cx);
        }
    }

    /// The batch to start or to continue, if nothing holds it back.
    fn next_batch(&self) -> Option<Batch> {
        let can_apply = self.cx.has_output_capacity()
            && !self.is_write_stalled()
            && !self.cx.edges.has_unsent_resets();
        let batch = self.cx.batches.front().filter(|_| can_apply)?;
        (batch.index() <= self.reads.apply_limit()).then(|| batch.clone())
    }

    /// Applies the commands of `batch` from the cursor on, and sets `is_turn_over` once no other
    /// command may follow. Returns true when the whole batch is applied.
    fn apply_batch(&mut self, batch: &Batch, is_turn_over: &mut bool) -> Result<bool, ApplyError> {
        let header = batch.header();
        let ctx = ApplyContext {
            index: header.index,
            wall_ms: header.wall_ms,
            ticks: header.ticks,
            ..ApplyContext::default()
        };
        self.cx.batches.begin(batch);
        self.leader.advance_to(header.ticks);

        let body = batch.body();
        while self.cx.batches.offset() < body.len() {
            if self.must_pause_for_edges() || *is_turn_over {
                return Ok(false);
            }
            if self.losses.affects_commands()
                && !self.losses.may_apply_next(&mut self.cx, &mut self.checkpoints)?
            {
                return Ok(false);
            }

            let mut rest = &body[self.cx.batches.offset()..];
            self.cx.batches.prefetch_with(|| self.cx.machine.prefetch(rest));
            let command = Command::decode(&mut rest)
                .ok_or(ApplyError::InvalidCommand { index: header.index, epoch: header.epoch })?;
            if self.load_and_apply(&ctx, &command)? != CommandStep::Done {
                return Ok(false);
            }

            // A long command ends the turn, so that the reads that waited for it can run.
            *is_turn_over = self.cx.batches.is_within_command() || self.outcomes.should_yield();
            if command.envelope.origin == Origin::default() {
                self.leader.on_own_command_applied();
            }
            self.cx.batches.advance_to(body.len() - rest.len());
        }
        Ok(true)
    }

    /// Whether the messages that were sent in the middle of this batch leave no room for more, or
    /// have left reads that must precede the next command.
    #[inline]
    fn must_pause_for_edges(&mut self) -> bool {
        std::mem::take(&mut self.has_sent_early)
            && (!self.cx.has_output_capacity() || self.reads.blocks_commands())
    }

    /// Applies a command if all leaves that it needs are in memory.
    #[inline]
    fn load_and_apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
    ) -> Result<CommandStep, ApplyError> {
        if !self.paging.is_active() {
            return self.apply_command(ctx, command);
        }

        // If the command meets a damaged leaf, the next process must know its position.
        let position = self.cx.batches.position();
        self.cx.config.volume.command_index.set(position.index.0);
        self.cx.config.volume.command_offset.set(position.offset);
        let step = self.apply_paged_command(ctx, command);
        self.cx.config.volume.command_index.set(0);
        step
    }

    fn apply_paged_command(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
    ) -> Result<CommandStep, ApplyError> {
        let Some(leaves) = self.paging.prepare_command(&self.cx, command, self.outcomes.meter())
        else {
            return Ok(CommandStep::Blocked);
        };

        let loads_before = self.cx.machine.read_cache_len();
        let step = self.apply_command(ctx, command);

        // Count commands that read a leaf which `request_leaves` did not predict. If
        // `has_sent_early` is set, the queries that waited for this command have also run and may
        // have caused that read, so it is not counted.
        if leaves.is_exact
            && !self.has_sent_early
            && self.cx.machine.read_cache_len() > loads_before
        {
            self.cx.config.volume.checkpoints.prefetch_misses.add(1);
        }
        step
    }

    /// Runs one turn of a command. Once it is done, serves the reads that have waited for it.
    #[inline(always)]
    fn apply_command(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
    ) -> Result<CommandStep, ApplyError> {
        if !self.cx.batches.is_within_command() {
            self.prepare_views(ctx.index, command);
        }

        let result = self.outcomes.run(self.cx.machine.unshared_mut(), ctx, command)?;
        if result == ApplyResult::Pending {
            let turn_count = self.cx.batches.pause_command();
            self.stats.on_long_command(turn_count + 1);
            if turn_count >= LONG_COMMAND_TURNS {
                self.cx.cluster_view.live.long_command_at.set(self.cx.now.0);
            }
            self.outcomes.limit_changes(&mut self.cx);
            return Ok(CommandStep::Pending);
        }

        self.cx.machine.close_views();
        self.outcomes.report_lost_changes(&mut self.cx);
        self.stats.on_command(command, self.outcomes.last_command_bytes());
        // A dropped command is a duplicate of one that has already produced its outcome.
        let is_new = result == ApplyResult::Done;
        let Some(edge_id) = self.outcomes.collect(command, is_new) else {
            return Ok(CommandStep::Done);
        };

        if self.reads.on_write_applied(edge_id, command.envelope.sequence) {
            let Apply { cx, reads, paging, outcomes, .. } = self;
            reads.serve_after_write(cx, paging, outcomes, edge_id, ctx.index);
            self.has_sent_early = true;
        }
        Ok(CommandStep::Done)
    }

    /// Closes the views of the edges before a command begins. But a long command blocks the reads
    /// of this stage, so all edges get views from which to serve local reads meanwhile.
    #[inline(always)]
    fn prepare_views(&mut self, index: Index, command: &Command<'_>) {
        if self.cx.machine.may_take_long(command, self.outcomes.meter())
            && self.cx.has_output_capacity()
        {
            self.outcomes.send(&mut self.cx, index);
            self.cx.open_views_for_all();
            self.has_sent_early = true;
        } else {
            self.cx.machine.close_views();
        }
    }

    fn finish_batch(&mut self, batch: &Batch) {
        let cx = &mut self.cx;
        cx.batches.finish();
        cx.machine.end_batch();
        cx.cluster_view.live.log_time.set(batch.header().ticks.0);
        cx.order.announce_level(cx.machine.core().level());

        if batch.has_flag(flag::EPOCH_START) {
            self.leader.on_epoch_start(cx, batch.header().epoch);
        }
        if batch.has_flag(flag::DROP) {
            // The dropped records have caused no events.
            cx.edges.ids().for_each(|edge_id| cx.edges.reset(edge_id, 0));
        }

        let index = batch.index();
        let is_digest_due =
            self.outcomes.take_first_command() || index.0.is_multiple_of(self.digest_interval);
        if is_digest_due && cx.machine.lost_history().is_none() {
            cx.order.report(ApplyOut::Digest { index, digest: cx.machine.digest() });
        }

        self.checkpoints.on_batch(cx, batch);
        self.checkpoints.freeze_for_backups(cx);
    }

    // Requests of the checkpoint stage. They operate on a few leaves, or replace the whole state.

    fn execute_state_requests(&mut self) {
        for _ in 0..STATE_REQUESTS_PER_TURN {
            let may_roll_back = self.cx.machine.may_roll_back();
            match self.cx.checkpoint.next_request(may_roll_back) {
                Some(request) if may_roll_back && !request.can_overtake() => {
                    self.cx.checkpoint.defer(request)
                }
                Some(request) => self.execute_state_request(request),
                None => return,
            }
        }
    }

    fn execute_state_request(&mut self, request: StateRequest) {
        let Apply { cx, checkpoints, paging, eviction, .. } = self;
        match request {
            StateRequest::Pause(base) => self.pause(base),
            StateRequest::Replace(loaded) => self.replace_state(loaded),
            StateRequest::Resume => cx.is_paused = false,
            StateRequest::BeginCheckpoint { newer_than } => checkpoints.begin_after(cx, newer_than),
            StateRequest::Continue => checkpoints.on_continue(),
            StateRequest::DirtyLimit(bytes) => checkpoints.set_dirty_limit(bytes),
            StateRequest::Pin(leaves) => {
                let found = checkpoints.saved_tables().pin(&mut *cx.machine, &leaves);
                cx.checkpoint.send(StateEvent::Pinned(found));
            }
            StateRequest::Commit(reader, blocks) => {
                blocks.into_iter().for_each(|blocks| cx.machine.history_mut().attach(blocks));
                checkpoints.commit(cx, reader);
                eviction.on_checkpoint();
                self.spilling.on_checkpoint();
            }
            StateRequest::Install { leaves, offsets } => {
                // A long command keeps the views open.
                if !cx.batches.is_within_command() {
                    cx.machine.close_views();
                }
                leaves.install(cx.machine.unshared_mut());
                paging.on_loaded(&offsets);
                eviction.resume();
            }
            StateRequest::Evict(cold) => {
                paging.touch_awaited_leaves(cx, self.reads.queries().next_read());
                eviction.evict(cx, paging, checkpoints.saved_tables(), &cold);
            }
            StateRequest::MarkForRewrite(leaves) => checkpoints.mark_for_rewrite(cx, &leaves),
            StateRequest::RepairOverdue(offset) => paging.on_repair_overdue(cx, offset),
            StateRequest::HistoryBlockLost(entry) => losses::on_history_block_lost(cx, entry),
            StateRequest::Restart => cx.restart_or_halt(),
            StateRequest::Lost(leaves) => self.set_lost_leaves(Some(leaves)),
            StateRequest::Find(id, request) => {
                let has_no_state = cx.is_stateless || cx.is_paused && cx.batches.applied().0 == 0;
                let found = if has_no_state {
                    Default::default()
                } else {
                    request.find_in_state(cx.machine.unshared_mut())
                };
                cx.checkpoint.send(StateEvent::Found(id, found));
            }
        }
    }

    /// Stops serving until the checkpoint at `base` is loaded. The state is kept if it is at least
    /// as new. This happens when the node needs the checkpoint only because it has lost a batch of
    /// its log.
    fn pause(&mut self, base: Base) {
        let cx = &mut self.cx;
        let applied = cx.batches.applied();
        if !cx.is_stateless && base.index <= applied {
            cx.order.notify(ApplyOut::Loaded { base, applied, is_replaced: false });
            return cx.checkpoint.send(StateEvent::Kept);
        }

        cx.is_paused = true;
        cx.checkpoint.send(StateEvent::Paused { has_state: !cx.is_stateless });
    }

    /// Replaces the state with a checkpoint, or drops the state if `loaded` is `None`.
    fn replace_state(&mut self, loaded: Option<Box<LoadedState>>) {
        self.cx.is_stateless = loaded.is_none();
        match loaded.map(|loaded| *loaded) {
            Some(LoadedState { base, machine, saved_tables }) => {
                self.set_state(machine, saved_tables);
                self.resume_at(base);
            }
            None => self.set_state(Machine::new(self.cx.machine.specs()), SavedTables::default()),
        }

        // This follows `Loaded`, so the order stage learns of this load before the next transfer
        // begins.
        self.cx.checkpoint.send(StateEvent::Replaced);
    }

    /// Installs `machine`, and cancels all work on the old state.
    fn set_state(&mut self, mut machine: Machine, saved_tables: SavedTables) {
        // Batches for the old state may still be in the channel. The order stage sends no more
        // until the load has ended.
        self.receive_from_order();
        self.cx.batches.clear();

        machine.succeed(&self.cx.machine);
        *self.cx.machine = machine;

        self.reads.queries_mut().on_state_replaced();
        self.checkpoints.on_state_replaced(&self.cx, saved_tables);
        self.outcomes.end_command();
        self.paging.on_state_replaced();
        self.eviction.on_state_replaced();
        self.spilling = Spilling::default();
        self.update_paging_status();
        self.set_lost_leaves(None);
    }

    /// Serves from a state that was loaded from the checkpoint at `base`.
    fn resume_at(&mut self, base: Base) {
        let cx = &mut self.cx;
        let level = cx.machine.core().level();
        if let Err(error) = cx.machine.check_level(level) {
            return cx.halt(error.into());
        }

        cx.is_paused = false;
        cx.batches.skip_to(base);
        cx.order.announce_level(level);
        self.leader.advance_to(base.ticks);
        cx.machine.on_become_leader(self.leader.ticks());

        // The checkpoint includes the effects of every command that the local edges had in the log
        // up to its index.
        for edge_id in cx.edges.ids() {
            let last_sequence = self.outcomes.skip_applied(&cx.machine, edge_id);
            self.reads.on_write_applied(edge_id, last_sequence);
            cx.edges.reset(edge_id, last_sequence + 1);
        }

        cx.order.notify(ApplyOut::Loaded { base, applied: base.index, is_replaced: true });
        // Report now: the order stage keeps commands until they are reported as applied, and the
        // next batch may not arrive for a long time.
        self.outcomes.report_applied(cx);
    }

    fn set_lost_leaves(&mut self, leaves: Option<Vec<IndexedLeaf>>) {
        self.paging.set_lost_offsets(leaves.iter().flatten().map(IndexedLeaf::offset).collect());
        self.losses.set_leaves(leaves);
        self.losses.report(&mut self.cx, &self.paging);
    }

    // Diagnostics.

    /// The total work that this stage has done, in the unit of `quorate_base::work`.
    pub fn total_work(&self) -> usize {
        self.stats.total_work()
    }

    /// The most work that a command of several turns has taken, in the same unit.
    pub fn longest_command_work(&self) -> usize {
        self.stats.longest_command_work()
    }

    /// Describes the largest command of this round, to help diagnose a slow round.
    pub fn describe_largest_command(&self) -> String {
        self.stats.describe_largest_command()
    }

    /// Describes the work in progress.
    pub fn describe_progress(&self) -> String {
        format!(
            "applied {}, {} batches queued, stateless {}, paused {}, stalled {}, halted {}",
            self.applied(),
            self.cx.batches.iter().len(),
            self.cx.is_stateless,
            self.cx.is_paused,
            self.is_write_stalled(),
            self.cx.is_halted()
        )
    }
}
