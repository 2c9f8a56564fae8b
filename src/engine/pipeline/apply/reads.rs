//! Serves reads in arrival order, with a bounded amount of work per turn. A long read of the tree
//! is offloaded to its edge together with a read view, so that it does not delay writes.

use std::sync::Arc;

use quorate_base::{Index, Nanos, work};
use quorate_realms::{Progress, QueryBudget, reply};
use quorate_tables::RealmId;
use quorate_tables::table::PREFETCH_KEYS_MAX;

use super::paging::Readiness;
use super::read_views::IssuedViews;
use super::{Apply, RESERVED_SLOTS};
use crate::account::AbandonedReads;
use crate::deferred_reads::DeferredReads;
use crate::gate::SUBSCRIPTION_TIME;
use crate::message::{EdgeOut, ReadResponses, Reads};

/// The number of records that reads may visit per turn, about half a millisecond of work.
pub const READ_RECORDS_PER_TURN: usize = work::RECORDS_PER_TURN;
/// Buffered responses are sent to the edge once they reach this size.
pub(super) const MESSAGE_BYTES: usize = 256 << 10;
/// The maximum bytes reserved for a response before its size is known.
const RESPONSE_RESERVE_MAX: usize = 16 << 10;
/// An edge that has this many unread messages gets no further views.
const VIEW_BACKLOG_MAX: usize = 32;

/// The apply stage's state for reads in progress.
#[derive(Debug, Default)]
pub(super) struct ReadState {
    budget: QueryBudget,
    /// For each edge, the reads whose connections have closed.
    abandoned_reads: Vec<Arc<AbandonedReads>>,
    pub issued_views: IssuedViews,
    /// The message of reads that is being served, and the position of its next unserved read.
    pub current_message: Option<(Reads, usize)>,
    responses: ReadResponses,
    /// The average size of recent responses, used to preallocate the response buffer.
    average_response_bytes: usize,
    /// For each edge, the number of read messages to serve before the next batch starts. An empty
    /// list means that the next turn must count the messages in the channels.
    pending_messages: Vec<usize>,
    /// Local reads wait until this index is applied. It is the commit index that this node knew at
    /// startup.
    min_read_index: Index,
    /// The index of the last batch that was queued when `pending_messages` was counted. Later
    /// batches must wait, because a client may have sent their writes after a read that has not
    /// been counted yet.
    pub apply_limit: Index,
    /// For each edge, the time until which it gets views.
    subscriptions: Vec<Nanos>,
}

impl ReadState {
    pub fn new(edge_count: usize) -> ReadState {
        ReadState { subscriptions: vec![Nanos(0); edge_count], ..ReadState::default() }
    }
}

impl Apply {
    /// Delays local reads until `index` is applied.
    pub fn set_min_read_index(&mut self, index: Index) {
        self.reads.min_read_index = index;
    }

    /// Whether the state has reached the commit index that this node knew at startup.
    pub(super) fn can_serve_local_reads(&self) -> bool {
        self.applied >= self.reads.min_read_index
    }

    /// Tells the doors the revision, and whether access control is enabled. Until the state is
    /// recovered, they must assume that it is.
    pub(super) fn publish_live_status(&self) {
        if self.is_stateless || !self.can_serve_local_reads() {
            self.cluster_view.live.assume_authentication();
        } else {
            self.cluster_view.live.publish(&self.machine);
        }
    }

    /// Lets this stage skip the reads of closed connections. There is one entry for each edge.
    pub fn set_abandoned_reads(&mut self, abandoned_reads: Vec<Arc<AbandonedReads>>) {
        self.reads.abandoned_reads = abandoned_reads;
    }

    /// Sets the number of records that reads may visit per turn.
    pub fn set_read_budget(&mut self, records_per_turn: usize) {
        self.read_records_per_turn = records_per_turn;
    }

    /// The total work that this stage has done, in the unit of `quorate_base::work`.
    pub fn total_work(&self) -> usize {
        self.work
    }

    pub(super) fn account_read_work(&mut self) {
        self.work +=
            self.read_records_per_turn.saturating_sub(self.reads.budget.visits) * work::RECORD_COST;
    }

    pub(super) fn begin_reads(&mut self) {
        self.reads.budget.visits = self.read_records_per_turn;
    }

    /// Serves the local reads that arrived before the next batch and do not wait for a write.
    /// Returns false if some remain.
    pub(super) fn serve_local_reads(&mut self) -> bool {
        if !self.can_serve_local_reads() {
            // The reads wait in their channels. Apply no batch beyond `min_read_index`, because the
            // reads must not see writes that were sent after them.
            self.reads.apply_limit = self.reads.min_read_index;
            return true;
        }
        let edges = &self.channels.edges;
        if self.reads.pending_messages.is_empty() {
            self.reads.pending_messages.extend(edges.iter().map(|(_, reads)| reads.len()));
            self.reads.apply_limit = self.queue.back().map_or(self.applied, |batch| batch.index());
        }
        if !self.continue_reads() {
            return false;
        }
        while let Some(reads) = self.paging.resumed_reads.pop() {
            if !self.serve_reads(reads) {
                return false;
            }
        }
        for edge_id in 0..self.channels.edges.len() {
            if !self.serve_ready_reads(edge_id) {
                return false;
            }
            while self.reads.pending_messages[edge_id] > 0 {
                if self.channels.edges[edge_id].0.free_slots() <= 1 {
                    return false;
                }
                self.reads.pending_messages[edge_id] -= 1;
                let Some(mut reads) = self.channels.edges[edge_id].1.try_recv() else { break };
                if reads.wants_views {
                    self.reads.subscriptions[edge_id] = self.now.plus(SUBSCRIPTION_TIME);
                }
                self.queue_linearizable_reads(&mut reads);
                let reads = self.deferred_reads[edge_id].defer_blocked(reads);
                if !self.serve_reads(reads) {
                    return false;
                }
            }
        }
        true
    }

    /// Clears the counts of pending read messages. `serve_local_reads` then counts again, and
    /// includes the reads that arrived while batches were applied.
    pub(super) fn end_reads(&mut self) {
        self.reads.pending_messages.clear();
    }

    /// Serves the deferred reads whose write has been applied. Returns false if some remain, in
    /// which case no command may be applied.
    pub(super) fn serve_ready_reads(&mut self, edge_id: usize) -> bool {
        while self.deferred_reads[edge_id].has_ready() {
            if self.reads.current_message.is_some()
                || self.channels.edges[edge_id].0.free_slots() <= 1
            {
                return false;
            }
            let reads = self.deferred_reads[edge_id].take_ready().expect("checked above");
            if !self.serve_reads(reads) {
                return false;
            }
        }
        true
    }

    /// Serves the linearizable reads whose read index has been applied.
    pub(super) fn serve_linearizable_reads(&mut self) {
        while self.reads.current_message.is_none()
            && let Some(mut entry) = self.waiting_reads.first_entry()
            && *entry.key() <= self.applied
        {
            let Some(next) = entry.get().first() else {
                entry.remove();
                continue;
            };
            if self.channels.edges[usize::from(next.edge_id)].0.free_slots() <= 1 {
                return;
            }
            let reads = entry.get_mut().remove(0);
            if !self.serve_reads(reads) {
                return;
            }
        }
    }

    /// Starts serving `reads`. Returns false if some of them must wait for a later turn.
    fn serve_reads(&mut self, reads: Reads) -> bool {
        assert!(self.reads.current_message.is_none(), "reads would be served out of order");
        if reads.items.is_empty() {
            return true;
        }
        self.reads.current_message = Some((reads, 0));
        self.continue_reads()
    }

    /// Continues serving the current read message. Returns true once all its reads are served.
    pub(super) fn continue_reads(&mut self) -> bool {
        let has_capacity =
            |reads: &Reads| self.channels.edges[usize::from(reads.edge_id)].0.free_slots() > 1;
        let Some((reads, mut index)) =
            self.reads.current_message.take_if(|(reads, _)| has_capacity(reads))
        else {
            return self.reads.current_message.is_none();
        };
        let expected_bytes = self.reads.average_response_bytes
            * (reads.items.len() - index).min(READ_RECORDS_PER_TURN);
        self.reads.responses.bytes.reserve(expected_bytes.min(MESSAGE_BYTES));
        let is_done = loop {
            if index == reads.items.len() {
                break true;
            }
            if self.machine.unshared_mut().trim_read_cache() {
                self.reads.budget.visits = 0;
            }
            if self.reads.budget.visits == 0 {
                break false;
            }
            if self.reads.responses.bytes.len() >= MESSAGE_BYTES
                && self.reads.budget.resume.is_none()
            {
                if self.channels.edges[usize::from(reads.edge_id)].0.free_slots() <= 1 {
                    break false;
                }
                self.send_responses(reads.edge_id);
            }
            if index.is_multiple_of(PREFETCH_KEYS_MAX) && self.reads.budget.resume.is_none() {
                reads.prefetch_group(index, |realm, queries| {
                    self.machine.unshared_mut().prefetch_reads(realm, queries)
                });
            }
            match self.reads.budget.resume.is_none().then(|| self.prepare_query(&reads, index)) {
                Some(Readiness::Blocked) => break false,
                Some(Readiness::Parked) => {
                    self.reads.budget.spend(1, 0);
                    index += 1;
                    continue;
                }
                Some(Readiness::Ready) | None => {}
            }
            let item = reads.items[index];
            let query = reads.query(index);
            // A read counts as long if it began in an earlier turn. Such a read may visit all the
            // records that this turn allows.
            let is_long = self.reads.budget.resume.is_some();
            let ReadResponses { items, bytes, kv_views, tree_views, catalog, .. } =
                &mut self.reads.responses;
            let abandoned_reads = self.reads.abandoned_reads.get(usize::from(reads.edge_id));
            let mut visit_count = 0;
            let permission =
                self.machine.authorize_query(item.realm, item.user, query, &mut visit_count);
            self.reads.budget.spend(visit_count, 0);
            if let Err(error) = permission {
                self.reads.budget.spend(1, 0);
                reply::write_status(bytes, error, self.machine.kv().revision());
            } else if !is_long
                && abandoned_reads.is_some_and(|reads| reads.contains(item.tag as u32))
            {
                self.reads.budget.spend(1, 0);
            } else if self.machine.try_forward_query(
                item.realm,
                item.user,
                item.is_linearizable,
                query,
                bytes,
            ) {
                self.reads.budget.spend(1, query.len());
            } else if let Some(view) = self.machine.kv_view(item.realm, query) {
                self.reads.issued_views.add(&self.machine, item.realm, &view);
                kv_views.push((item.tag, view));
            } else if item.realm == RealmId::Catalog as u8 {
                let view = catalog.insert(self.machine.catalog_view(query));
                self.reads.issued_views.add(&self.machine, item.realm, view);
                self.reads.budget.spend(1, 0);
            } else if let progress @ (None | Some(Progress::Pending)) =
                self.machine.try_read_step(item.realm, query, &mut self.reads.budget, bytes)
            {
                if progress.is_none() {
                    break false;
                }
                let view = is_long
                    .then(|| self.machine.tree_view(item.realm, query, self.read_records_per_turn));
                // This turn may visit no more records, so the next iteration ends the loop.
                let Some(view) = view.flatten() else { continue };
                bytes.truncate(
                    self.reads
                        .budget
                        .resume
                        .as_ref()
                        .map_or(bytes.len(), |position| position.response_offset),
                );
                bytes.extend_from_slice(query);
                self.reads.issued_views.add(&self.machine, item.realm, &view);
                tree_views.push((item.tag, view));
            }
            self.reads.budget.resume = None;
            items.push((item.tag, bytes.len() as u32));
            index += 1;
        };
        if is_done || self.reads.budget.resume.is_none() {
            let ReadResponses { items, bytes, .. } = &self.reads.responses;
            self.reads.average_response_bytes =
                (bytes.len() / items.len().max(1)).min(RESPONSE_RESERVE_MAX);
            self.send_responses(reads.edge_id);
        }
        if !is_done {
            self.reads.current_message = Some((reads, index));
        }
        is_done
    }

    /// Whether the last turn left any reads that are ready to be served.
    pub(super) fn has_servable_reads(&self) -> bool {
        let first_waiting_reads = self.waiting_reads.first_key_value();
        self.reads.current_message.is_some()
            || !self.paging.resumed_reads.is_empty()
            || first_waiting_reads.is_some_and(|(index, _)| *index <= self.applied)
    }

    /// Whether any reads must be served before the next command is applied.
    pub(super) fn has_blocking_reads(&self) -> bool {
        self.reads.current_message.is_some()
            || self.deferred_reads.iter().any(DeferredReads::has_ready)
    }

    /// Discards a partial response after the state has been replaced, so that the read starts over.
    pub(super) fn restart_read(&mut self) {
        self.reads.issued_views.on_state_replaced();
        if let Some(position) = self.reads.budget.resume.take() {
            self.reads.responses.bytes.truncate(position.response_offset);
        }
    }

    fn send_responses(&mut self, edge_id: u8) {
        let responses =
            ReadResponses { index: self.applied, ..std::mem::take(&mut self.reads.responses) };
        if !responses.items.is_empty() {
            self.channels.edges[usize::from(edge_id)].0.send(EdgeOut::ReadResponses(responses));
        }
    }

    /// Moves the linearizable reads that an edge has forwarded to `waiting_reads`.
    fn queue_linearizable_reads(&mut self, reads: &mut Reads) {
        let Some(reads) = reads.extract(|item| item.is_linearizable) else { return };
        for (item, query) in reads.iter() {
            let groups = self.waiting_reads.entry(item.read_index).or_default();
            if groups.last().is_none_or(|group| group.edge_id != reads.edge_id) {
                groups.push(Reads { edge_id: reads.edge_id, ..Reads::default() });
            }
            groups.last_mut().expect("added above").push(item, query);
        }
    }

    /// If no batch is left to apply, sends a view to each edge that wants one.
    pub(super) fn open_views(&mut self) {
        if self.queue.is_empty() {
            let now = self.now;
            self.send_views(|subscribed_until| now < subscribed_until);
        }
    }

    /// Sends views to the edges, between two commands. `is_wanted` receives the end of an edge's
    /// subscription.
    pub(super) fn send_views(&mut self, is_wanted: impl Fn(Nanos) -> bool) {
        if !self.is_serving() || !self.can_serve_local_reads() {
            return;
        }
        for (edge_id, (tx, _)) in self.channels.edges.iter_mut().enumerate() {
            if is_wanted(self.reads.subscriptions[edge_id])
                && tx.free_slots() > RESERVED_SLOTS
                && tx.pending_count() < VIEW_BACKLOG_MAX
                && let Some(view) = self.machine.open_view(edge_id, self.applied)
            {
                tx.send(EdgeOut::View(view));
            }
        }
    }
}
