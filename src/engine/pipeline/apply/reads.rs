//! Decides when each read runs. A local read sees no write that its connection has sent after it,
//! and a linearizable read sees all batches up to its read index.

use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::Arc;

use quorate_base::Index;
use quorate_base::ports::CommandPosition;

use super::context::Context;
use super::deferred_reads::DeferredReads;
use super::outcomes::OutcomeCollector;
use super::paging::{Paging, Waiter};
use super::queries::QueryRunner;
use crate::message::Reads;
use crate::read_barrier::ReadBarrier;

/// A command that has waited for reads for this many turns may overtake them.
const COMMAND_DELAY_MAX: usize = 8;

/// Holds each read until it may run, and holds batches back until the earlier reads have run.
///
/// Reads and batches alternate in *rounds*. A round counts the messages in the channels from the
/// edges, serves them, and then lets the batches run that were queued when it began. If that
/// takes long, commands overtake the reads, unless a `ReadBarrier` forbids it.
pub(super) struct ReadScheduler {
    queries: QueryRunner,
    /// For each edge, the local reads that wait for an earlier write to be applied.
    deferred: Vec<DeferredReads>,
    /// Linearizable reads that wait for their read index to be applied, keyed by that index.
    confirmed: BTreeMap<Index, Vec<Reads>>,
    /// Whether such reads were ready, but the channel to their edge was full.
    has_lacked_room: bool,
    /// For each edge, the number of messages that this round has yet to serve. The list is empty
    /// between rounds.
    remaining_messages: Vec<usize>,
    /// The last batch of this round. Later batches must wait, because a client may have sent their
    /// writes after a read that has not been counted yet.
    apply_limit: Index,
    /// Indexed by edge id. If the list is empty, no command overtakes a read.
    barriers: Vec<Arc<ReadBarrier>>,
    /// The next command, and the number of turns for which it has waited.
    next_command: CommandPosition,
    command_delay: usize,
}

impl ReadScheduler {
    pub fn new(edge_count: usize) -> ReadScheduler {
        ReadScheduler {
            queries: QueryRunner::default(),
            deferred: (0..edge_count).map(|_| DeferredReads::default()).collect(),
            confirmed: BTreeMap::new(),
            has_lacked_room: false,
            remaining_messages: Vec::new(),
            apply_limit: Index(0),
            barriers: Vec::new(),
            next_command: CommandPosition::default(),
            command_delay: 0,
        }
    }

    pub fn set_barriers(&mut self, barriers: Vec<Arc<ReadBarrier>>) {
        self.barriers = barriers;
    }

    pub fn queries(&self) -> &QueryRunner {
        &self.queries
    }

    pub fn queries_mut(&mut self) -> &mut QueryRunner {
        &mut self.queries
    }

    /// The last batch that may be applied now.
    pub fn apply_limit(&self) -> Index {
        self.apply_limit
    }

    /// Whether a message is partly served, or linearizable reads are ready.
    pub fn has_servable(&self, applied: Index) -> bool {
        let first_index = self.confirmed.keys().next();
        self.queries.is_busy() || first_index.is_some_and(|index| *index <= applied)
    }

    /// Whether any reads must be served before the next command is applied.
    pub fn blocks_commands(&self) -> bool {
        self.queries.is_busy() || self.deferred.iter().any(DeferredReads::has_ready)
    }

    // Commands that overtake reads.

    /// Counts a turn. Returns true if commands get this turn, although earlier reads may remain.
    pub fn yields_to_commands(&mut self, cx: &Context, paging: &Paging) -> bool {
        let position = cx.batches.position();
        if replace(&mut self.next_command, position) != position || cx.batches.is_empty() {
            self.command_delay = 0;
            return false;
        }

        self.command_delay += 1;
        self.command_delay >= COMMAND_DELAY_MAX && self.try_yield(cx, paging)
    }

    #[cold]
    fn try_yield(&mut self, cx: &Context, paging: &Paging) -> bool {
        let has_room = cx.edges.has_output_capacity();
        let is_delayed_by_reads = !self.remaining_messages.is_empty() || !has_room;
        let is_loading = paging.blocks(Waiter::Query) || paging.has_resumed_reads();
        if !is_delayed_by_reads || is_loading || !self.has_passed_barriers() {
            return false;
        }

        if self.queries.is_within_query() {
            self.queries.limit_turn_to_one_step();
            return false;
        }

        // Otherwise the reads stay paused, until the edges have taken enough of their responses.
        if has_room {
            self.command_delay = 0;
        }
        self.apply_limit = cx.batches.last_index();
        true
    }

    /// Whether no queued command follows a pending local read of its own connection.
    fn has_passed_barriers(&self) -> bool {
        let mut edges = self.barriers.iter().zip(&self.deferred);
        !self.barriers.is_empty()
            && edges.all(|(barrier, deferred)| deferred.is_applied(barrier.sequence()))
    }

    // Local reads.

    /// Serves the local reads of this round that do not wait for a write. Returns false if some
    /// remain.
    pub fn serve_local(&mut self, cx: &mut Context, paging: &mut Paging) -> bool {
        if !cx.batches.is_recovered() {
            // The reads wait in their channels. Apply no batch beyond the recovery index, because
            // the reads must not see writes that were sent after them.
            self.apply_limit = cx.batches.recovery_index();
            return true;
        }

        if self.remaining_messages.is_empty() {
            self.remaining_messages.extend(cx.edges.message_counts());
            self.apply_limit = cx.batches.last_index();
        }

        self.queries.resume(cx, paging)
            && self.serve_resumed(cx, paging)
            && cx.edges.ids().all(|edge_id| self.serve_edge(cx, paging, edge_id))
            && self.retry_linearizable(cx, paging)
    }

    /// Whether the batches of this round wait for room in the channels to the edges. Reads need
    /// less room than commands, so a new round would take it again, and no batch would ever run.
    pub fn batches_await_room(&self, cx: &Context) -> bool {
        cx.batches.front().is_some_and(|batch| batch.index() <= self.apply_limit)
            && !cx.edges.has_output_capacity()
    }

    /// Lets `serve_local` count again, and include the reads that arrived while batches were
    /// applied.
    pub fn end_round(&mut self) {
        self.remaining_messages.clear();
    }

    /// Serves the reads whose leaves have been loaded. Returns false if some remain.
    fn serve_resumed(&mut self, cx: &mut Context, paging: &mut Paging) -> bool {
        while let Some(reads) = paging.pop_resumed_reads() {
            if !self.queries.start(cx, paging, reads) {
                return false;
            }
        }
        true
    }

    /// Serves one edge's reads of this round. Returns false if some remain.
    fn serve_edge(&mut self, cx: &mut Context, paging: &mut Paging, edge_id: u8) -> bool {
        if !self.serve_deferred(cx, paging, edge_id) {
            return false;
        }

        let edge = usize::from(edge_id);
        while self.remaining_messages[edge] > 0 {
            if !cx.edges.has_room(edge_id) {
                return false;
            }
            self.remaining_messages[edge] -= 1;
            let Some(mut reads) = cx.edges.try_recv(edge_id, cx.now) else { break };

            self.set_linearizable_aside(&mut reads);
            let reads = self.deferred[edge].defer_blocked(reads);
            if !self.queries.start(cx, paging, reads) {
                return false;
            }
        }
        true
    }

    /// Records that an edge's writes up to `sequence` are applied. Returns true if reads have
    /// waited for that.
    #[inline]
    pub fn on_write_applied(&mut self, edge_id: u8, sequence: u64) -> bool {
        let deferred = &mut self.deferred[usize::from(edge_id)];
        deferred.advance_to(sequence);
        deferred.has_ready()
    }

    /// Serves the reads that have waited for the last command. Their responses join the message
    /// with its outcome if possible, so that a batch needs only one message. If `blocks_commands`
    /// is true afterwards, the commands must pause.
    pub fn serve_after_write(
        &mut self,
        cx: &mut Context,
        paging: &mut Paging,
        outcomes: &mut OutcomeCollector,
        edge_id: u8,
        index: Index,
    ) {
        // This command has overtaken a queue of reads, so its reads join that queue.
        if self.queries.is_busy() {
            return outcomes.send(cx, index);
        }

        let deferred = &mut self.deferred[usize::from(edge_id)];
        while let Some(reads) = deferred.take_ready() {
            let add = |responses: &mut _| outcomes.try_add_responses(edge_id, responses);
            let Some(buffer) = self.queries.try_serve(cx, paging, reads, add) else { break };
            deferred.recycle(buffer);
        }

        if self.queries.is_busy() {
            outcomes.send(cx, index);
            if self.queries.resume(cx, paging) {
                self.serve_deferred(cx, paging, edge_id);
            }
        }
    }

    /// Serves the deferred reads whose write has been applied. Returns false if some remain.
    fn serve_deferred(&mut self, cx: &mut Context, paging: &mut Paging, edge_id: u8) -> bool {
        let deferred = &mut self.deferred[usize::from(edge_id)];
        while deferred.has_ready() {
            if self.queries.is_busy() || !cx.edges.has_room(edge_id) {
                return false;
            }

            let reads = deferred.take_ready().expect("checked above");
            if !self.queries.start(cx, paging, reads) {
                return false;
            }
        }
        true
    }

    // Linearizable reads.

    /// Queues reads that a quorum has confirmed, until `read_index` is applied.
    pub fn on_confirmed(&mut self, read_index: Index, reads: Vec<Reads>) {
        self.confirmed.entry(read_index).or_default().extend(reads);
    }

    /// Does the same for the linearizable reads among those that an edge has forwarded.
    fn set_linearizable_aside(&mut self, reads: &mut Reads) {
        let Some(reads) = reads.extract(|item| item.is_linearizable) else { return };
        for (item, query) in reads.iter() {
            let groups = self.confirmed.entry(item.read_index).or_default();
            if groups.last().is_none_or(|group| group.edge_id != reads.edge_id) {
                groups.push(Reads { edge_id: reads.edge_id, ..Reads::default() });
            }
            groups.last_mut().expect("added above").push(item, query);
        }
    }

    /// Linearizable reads run after the commands of a turn. If each command fills the channel with
    /// its outcome, they must run before the next one instead. Returns false if some remain.
    fn retry_linearizable(&mut self, cx: &mut Context, paging: &mut Paging) -> bool {
        if replace(&mut self.has_lacked_room, false) {
            self.serve_linearizable(cx, paging);
        }
        !self.queries.is_busy()
    }

    /// Serves the linearizable reads whose read index has been applied.
    pub fn serve_linearizable(&mut self, cx: &mut Context, paging: &mut Paging) {
        while !self.queries.is_busy()
            && let Some(mut entry) = self.confirmed.first_entry()
            && *entry.key() <= cx.batches.applied()
        {
            let Some(next) = entry.get().first() else {
                entry.remove();
                continue;
            };
            if !cx.edges.has_room(next.edge_id) {
                self.has_lacked_room = true;
                return;
            }

            let reads = entry.get_mut().remove(0);
            if !self.queries.start(cx, paging, reads) {
                return;
            }
        }
    }
}
