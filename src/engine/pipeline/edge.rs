//! The edge stage serves client connections and their sessions, and relays requests to the order
//! and apply stages.
//!
//! An edge owns its connections, their pending requests and their unsent output. The doors
//! implement the protocols. The edge bounds its memory in three ways: it limits the requests in
//! flight (each needs a *permit*), it stops reading from a client that does not read its output,
//! and it closes connections when the node's `MemoryAccount` reaches its limit.

mod admin;
mod connections;
mod counters;
mod limits;
mod reads;

use std::mem::replace;
use std::sync::Arc;

pub use admin::{ConnectionInfo, ConnectionList, EdgeAdminHandle, EdgeCommand, SortKey};
use connections::Connections;
pub use counters::Counters;
pub use limits::ConnectionLimits;
use quorate_api::Realms;
use quorate_api::door::{
    CommandBatch, Consistency, DoorGauges, Doors, INTERNAL_SLOT, Outcome, PendingWrite, QueryBatch,
    ReadItem, ReadResult, RequestLimits, Requester,
};
use quorate_base::channel::{self, Rx, Tx};
use quorate_base::ports::{Net, NetEvent, Turn};
use quorate_base::{ConnId, Nanos, Origin};
use quorate_observe::{Latency, SharedHistogram};
use quorate_tables::RealmId;
use reads::ReadQueue;
#[cfg(feature = "testing")]
pub use reads::WAIT_MAX;

use crate::account::{AbandonedReads, MemoryAccount};
use crate::message::{EdgeIn, EdgeOut, Outcomes, Proposals, ReadResponses, Reads};

/// The channels of one edge. The apply stage sends outcomes, read responses and changes on a single
/// channel, so a watch event never arrives after a response that shows the change.
pub struct EdgeChannels {
    pub to_order: Tx<EdgeIn>,
    /// The channel for the reads that the edge cannot serve itself.
    pub to_apply: Tx<Reads>,
    pub from_order: Rx<EdgeOut>,
    pub from_apply: Rx<EdgeOut>,
}

pub struct Edge {
    edge_id: u8,
    channels: EdgeChannels,
    doors: Doors,
    connections: Connections,
    reads: ReadQueue,
    /// Whether outgoing messages are waiting for a free slot in a channel.
    is_backpressured: bool,
    /// Whether any client has connected, sent bytes or disconnected since the last turn.
    has_events: bool,
    messages_received: u64,
    /// The current message from the apply stage, until it is fully delivered.
    delivery: Option<Delivery>,
    /// The latencies of each door. The last entry is for requests whose clients disconnected before
    /// the reply.
    latencies: Vec<[LatencyRecorder; OP_NAMES.len()]>,
}

/// A message that is being delivered to the sessions. One change may affect thousands of sessions,
/// so delivery can span several turns.
enum Delivery {
    Outcomes { message: Outcomes, next_change: usize, next_item: usize },
    Responses { message: ReadResponses, next_item: usize },
}

/// Kinds of operations whose latencies are measured separately.
const OP_NAMES: [&str; 3] = ["write", "read", "read_local"];
const WRITE_OP_INDEX: usize = 0;
const READ_OP_INDEX: usize = 1;
const LOCAL_READ_OP_INDEX: usize = 2;

/// How long clients of one door have waited for one kind of operation.
pub struct OpLatency {
    pub door: &'static str,
    pub op: &'static str,
    pub latency: SharedHistogram,
}

/// Records each run of equal latencies with one histogram update. Requests that complete in the
/// same turn often have equal latencies.
#[derive(Default)]
struct LatencyRecorder {
    latency: Latency,
    duration: Nanos,
    count: u64,
}

impl LatencyRecorder {
    fn record(&mut self, duration: Nanos) {
        if duration != self.duration {
            self.flush();
            self.duration = duration;
        }
        self.count += 1;
    }

    fn flush(&mut self) {
        if self.count > 0 {
            self.latency.record_n(self.duration, std::mem::take(&mut self.count));
        }
    }

    /// Publishes the recorded latencies. Returns the time at which to call this method again.
    fn publish(&mut self, now: Nanos) -> Nanos {
        self.flush();
        self.latency.publish(now)
    }
}

/// The maximum number of messages from the apply stage that one turn handles, so that the sockets
/// are not starved.
const MESSAGES_PER_TURN: usize = 16;

impl Edge {
    /// Creates an edge. `origin` identifies it for this boot of the node. The sequence numbers of
    /// its commands start at 1.
    pub fn new(
        origin: Origin,
        request_limits: RequestLimits,
        limits: ConnectionLimits,
        doors: Doors,
        realms: &Realms,
        channels: EdgeChannels,
    ) -> Edge {
        let latencies = (0..=doors.names().len()).map(|_| Default::default()).collect();
        Edge {
            edge_id: origin.edge_id(),
            channels,
            doors,
            connections: Connections::new(origin, request_limits, limits),
            reads: ReadQueue::new(realms),
            is_backpressured: false,
            has_events: false,
            messages_received: 0,
            delivery: None,
            latencies,
        }
    }

    /// Makes the memory of this edge's clients count towards the node-wide `account`. Until this
    /// call, the edge uses a private account.
    pub fn set_account(&mut self, account: Arc<MemoryAccount>, edge_id: usize) {
        self.connections.memory.account = account;
        self.connections.memory.edge_id = edge_id;
    }

    /// The set in which this edge marks the reads of closed connections. Pass it to
    /// `Apply::set_abandoned_reads`.
    pub fn abandoned_reads(&self) -> Arc<AbandonedReads> {
        self.connections.memory.abandoned_reads.clone()
    }

    /// The counters for the metrics page. Any thread may read them.
    pub fn counters(&self) -> Arc<Counters> {
        self.connections.counters.clone()
    }

    /// The handle through which the admin port sends commands to this edge.
    pub fn admin_handle(&self) -> Arc<EdgeAdminHandle> {
        self.connections.admin_handle.clone()
    }

    /// Latencies from parsing a request to its reply: writes, linearizable reads and local reads of
    /// each door.
    pub fn latencies(&self) -> Vec<OpLatency> {
        let mut latencies = Vec::new();
        for (door, recorders) in self.doors.names().chain(["closed"]).zip(&self.latencies) {
            for (op, recorder) in OP_NAMES.into_iter().zip(recorders) {
                latencies.push(OpLatency { door, op, latency: recorder.latency.published() });
            }
        }
        latencies
    }

    /// Records the latency of a client's request. Requests that a door issues itself are not
    /// recorded.
    fn record_latency(&mut self, conn: ConnId, op: usize, started_at: Nanos) {
        if conn.slot != INTERNAL_SLOT {
            let door = self.connections.door_of(conn).unwrap_or(self.latencies.len() - 1);
            self.latencies[door][op].record(self.connections.now.since(started_at));
        }
    }

    /// The total number of commands and queries issued, connections accepted, and messages received
    /// from other stages. It stays constant while clients send only heartbeats.
    pub fn activity_count(&self) -> u64 {
        self.connections.pending.issued_count()
            + self.connections.counters.accepted.read()
            + self.messages_received
    }

    /// The total work that this stage has done, in the unit of `quorate_base::work`.
    pub fn total_work(&self) -> usize {
        self.connections.work
    }

    /// Whether any client is waiting for a response.
    pub fn has_pending_requests(&self) -> bool {
        self.connections.pending.writes.count() + self.connections.pending.reads.count() > 0
    }

    /// Describes the client that caused the most work in this round of the event loop, to help
    /// diagnose a slow round.
    pub fn describe_work(&self) -> String {
        self.connections.describe_work()
    }

    /// Whether any connection is waiting for an in-flight send to complete.
    pub fn is_blocked_on_send(&self) -> bool {
        self.connections.is_blocked_on_send()
    }

    /// The origin of all commands from this edge.
    pub fn origin(&self) -> Origin {
        self.connections.pending.writes.origin()
    }

    /// Whether this edge owns the connection.
    pub fn has_connection(&self, conn: ConnId) -> bool {
        self.connections.get(conn).is_some()
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.has_events
            || self.is_backpressured
            || self.delivery.is_some()
            || !(self.channels.from_order.is_empty() && self.channels.from_apply.is_empty())
            || self.connections.has_buffered_input()
    }

    pub fn on_net<N: Net>(&mut self, now: Nanos, event: NetEvent<'_>, net: &mut N) {
        self.connections.now = now;
        let mut needs_turn = true;
        match event {
            NetEvent::Accepted { conn, listener, from, identity } => self.connections.accept(
                &mut self.doors,
                conn,
                listener,
                from,
                identity.as_deref(),
                net,
            ),
            NetEvent::Bytes { conn, bytes } => {
                self.connections.on_bytes(&mut self.doors, conn, bytes, net)
            }
            NetEvent::Sent { conn, buffer } => needs_turn = self.connections.on_sent(conn, buffer),
            NetEvent::Closed { conn, .. } => self.connections.on_closed(&mut self.doors, conn),
            NetEvent::Datagrams { listener, datagrams } => {
                self.doors.on_datagrams(listener, datagrams, &mut self.connections)
            }
            NetEvent::Dialled { .. } | NetEvent::DialFailed { .. } => {} // Edges never dial.
        }
        self.has_events |= needs_turn;
    }

    /// Handles messages from the apply and order stages, submits the requests received since the
    /// last turn, and flushes each connection's output in one send.
    pub fn turn<N: Net>(&mut self, now: Nanos, net: &mut N) -> Turn {
        self.connections.begin_turn(now);
        self.has_events = false;
        self.doors.on_turn(now, &mut self.connections);
        let mut has_more_work = self.receive_messages();
        has_more_work |= self.connections.scan_connections(&mut self.doors);
        has_more_work |= self.connections.serve_admin_requests(&self.doors);
        self.connections.fire_timers(&mut self.doors);
        has_more_work |= self.connections.resume(&mut self.doors, net);
        // A result may unblock the input of its connection.
        has_more_work |= self.serve_reads() && self.connections.has_blocked_input();
        self.send_messages();
        self.connections.flush(&mut self.doors, net);
        let queued_datagrams = self.connections.pending.datagrams.iter_mut();
        for (listener, datagrams) in queued_datagrams.filter(|(_, datagrams)| !datagrams.is_empty())
        {
            net.send_datagrams(*listener, datagrams);
            datagrams.clear();
        }
        self.connections.update_gauges();
        let Connections { memory, pending, .. } = &self.connections;
        memory.account.publish(
            memory.edge_id,
            memory.usage,
            pending.size_bytes(),
            self.channels.from_apply.size_bytes(),
        );
        let DoorGauges { watches, leases } = self.doors.gauges();
        self.connections.counters.native_watches.set(watches as u64);
        self.connections.counters.native_leases.set(leases as u64);
        let next_publish_at =
            self.latencies.iter_mut().flatten().map(|recorder| recorder.publish(now)).min();
        let mut deadline = self
            .connections
            .deadline()
            .min(self.doors.deadline())
            .min(next_publish_at.unwrap_or(Nanos::MAX));
        if self.is_backpressured {
            deadline = deadline.min(now.plus(channel::RETRY_INTERVAL));
        }
        let read_deadline = self.reads.deadline();
        Turn {
            has_more_work: has_more_work || read_deadline <= now,
            deadline: deadline.min(read_deadline.max(now)),
        }
    }

    /// Handles messages from the order and apply stages. Returns true if more may be waiting.
    fn receive_messages(&mut self) -> bool {
        // Messages from the order stage need no limit per turn, because they are small and their
        // channel is bounded.
        while let Some(message) = self.channels.from_order.try_recv() {
            self.handle_message(message);
        }
        for _ in 0..MESSAGES_PER_TURN {
            if self.delivery.is_none() {
                let Some(message) = self.channels.from_apply.try_recv() else { return false };
                self.handle_message(message);
            }
            if !self.deliver() {
                break;
            }
        }
        true
    }

    fn handle_message(&mut self, message: EdgeOut) {
        self.messages_received += 1;
        let applied = &mut self.connections.pending.applied;
        match message {
            EdgeOut::Outcomes(message) => {
                *applied = message.index.max(*applied);
                self.delivery = Some(Delivery::Outcomes { message, next_change: 0, next_item: 0 });
            }
            EdgeOut::ReadResponses(message) => {
                *applied = message.index.max(*applied);
                self.delivery = Some(Delivery::Responses { message, next_item: 0 });
            }
            EdgeOut::View(view) => {
                *applied = view.index.max(*applied);
                self.reads.on_view(view);
            }
            EdgeOut::ReadAt { index, reads } => self.reads.on_confirmed(index, &reads),
            EdgeOut::Serving(serving) => {
                self.connections.on_serving(serving);
                self.announce();
            }
            EdgeOut::ClusterView(cluster_view) => {
                self.connections.pending.cluster_view = cluster_view;
                self.announce();
            }
            EdgeOut::ReadsFailed(tags) => {
                self.connections.counters.reads_failed.add(tags.len() as u64);
                tags.into_iter().for_each(|tag| self.complete_read(tag, ReadResult::Unconfirmed));
            }
            EdgeOut::MemberChangeResult { tag, outcome } => {
                self.complete_read(tag, ReadResult::MemberChange(outcome))
            }
            EdgeOut::LeaseReply { tag, reply } => {
                self.complete_read(tag, ReadResult::Reply(&reply))
            }
            EdgeOut::Revoked(views) => self.connections.memory.revoked_views = Some(views),
            EdgeOut::Expired(ids) => {
                for (realm, id) in ids {
                    self.doors.on_expired(RealmId(realm), id, &mut self.connections);
                }
            }
            EdgeOut::OutcomesUnknown { below_sequence } => {
                self.doors.on_snapshot_restored(&mut self.connections);
                self.fail_writes_below(below_sequence);
            }
        }
    }

    /// Lets the doors write this node's settings, such as its client URLs, to the log. Only edge 0
    /// does so, on behalf of the whole node.
    fn announce(&mut self) {
        if self.connections.is_serving && self.edge_id == 0 {
            let doors = &mut self.doors;
            self.connections.with_door_context(u32::MAX, |cx| doors.announce(cx));
        }
    }

    /// Delivers as much of the current message as this turn's work limit allows. Returns true once
    /// it is fully delivered.
    fn deliver(&mut self) -> bool {
        let Some(mut delivery) = self.delivery.take() else { return true };
        let is_done = match &mut delivery {
            Delivery::Outcomes { message, next_change, next_item } => {
                self.deliver_changes(message, next_change)
                    && self.deliver_outcomes(message, next_item)
            }
            Delivery::Responses { message, next_item } => {
                self.deliver_responses(message, next_item)
            }
        };
        if !is_done {
            self.delivery = Some(delivery);
        }
        is_done
    }

    fn deliver_changes(&mut self, outcomes: &Outcomes, index: &mut usize) -> bool {
        let items = &outcomes.changes.items;
        while let Some(&(realm, end)) = items.get(*index) {
            if self.connections.is_budget_spent() {
                return false;
            }
            let changes = &outcomes.changes.bytes[start_offset(items, *index)..end as usize];
            if !self.doors.on_changes(outcomes.index, realm, changes, &mut self.connections) {
                return false;
            }
            *index += 1;
        }
        true
    }

    fn deliver_outcomes(&mut self, outcomes: &Outcomes, index: &mut usize) -> bool {
        while let Some(&(sequence, end)) = outcomes.items.get(*index) {
            if self.connections.is_budget_spent() {
                return false;
            }
            let reply = &outcomes.replies[start_offset(&outcomes.items, *index)..end as usize];
            *index += 1;
            if sequence < self.connections.pending.writes.oldest_sequence() {
                continue; // A duplicate after a leader change. The client already has its response.
            }
            // The apply stage applies an edge's commands without gaps. If an outcome is missing,
            // the command has expired, or this node has received its effect as part of a peer's
            // checkpoint.
            self.fail_writes_below(sequence);
            self.complete_write(sequence, Outcome::Done { index: outcomes.index, reply });
        }
        self.fail_writes_below(outcomes.last_expired + 1);
        true
    }

    /// Completes all pending writes below this sequence number with an unknown outcome.
    fn fail_writes_below(&mut self, sequence: u64) {
        while self.connections.pending.writes.oldest_sequence() < sequence
            && self.connections.pending.writes.count() > 0
        {
            self.complete_write(
                self.connections.pending.writes.oldest_sequence(),
                Outcome::Unknown,
            );
        }
    }

    fn complete_write(&mut self, sequence: u64, outcome: Outcome<'_>) {
        match outcome {
            Outcome::Done { .. } => self.connections.counters.writes.add(1),
            Outcome::Unknown => self.connections.counters.writes_unknown.add(1),
        }
        let PendingWrite { conn, token, started_at, .. } =
            self.connections.pending.writes.complete(sequence);
        self.record_latency(conn, WRITE_OP_INDEX, started_at);
        let doors = &mut self.doors;
        if conn.slot == INTERNAL_SLOT {
            return doors.on_internal_outcome(
                conn.generation,
                token,
                outcome,
                &mut self.connections,
            );
        }
        self.connections
            .with_session(conn, |session, cx| doors.on_outcome(session, cx, token, outcome));
    }

    fn deliver_responses(&mut self, responses: &ReadResponses, index: &mut usize) -> bool {
        while let Some(&(tag, end)) = responses.items.get(*index) {
            if self.connections.is_budget_spent() {
                return false;
            }
            let bytes = &responses.bytes[start_offset(&responses.items, *index)..end as usize];
            let result = match responses.view(*index) {
                Some(view) => ReadResult::View(view, bytes),
                None => ReadResult::Reply(bytes),
            };
            *index += 1;
            self.complete_read(tag, result);
        }
        true
    }

    /// Ends a pending read, and gives its result to the door.
    fn complete_read(&mut self, tag: u64, result: ReadResult<'_>) {
        let bytes_before = self.connections.pending.size_bytes();
        let Some(requester) = self.connections.pending.reads.complete(tag) else { return };
        let query_bytes = bytes_before - self.connections.pending.size_bytes();
        self.account_for_read(tag, &requester, query_bytes, result);

        let Requester { conn, token, is_in_place, .. } = requester;
        let response = match result {
            ReadResult::Reply(reply) if is_in_place => ReadResult::Copied(reply),
            result => result,
        };

        let doors = &mut self.doors;
        if conn.slot == INTERNAL_SLOT {
            return doors.on_internal_read(conn.generation, token, response, &mut self.connections);
        }
        self.connections
            .with_session(conn, |session, cx| doors.on_read_result(session, cx, token, response));
    }

    /// Updates the connection's limits and the metrics for a read that has ended.
    #[inline]
    fn account_for_read(
        &mut self,
        tag: u64,
        requester: &Requester,
        query_bytes: usize,
        result: ReadResult<'_>,
    ) {
        let Requester { conn, started_at, consistency, is_forwarded, .. } = *requester;
        if is_forwarded && let Some(order) = self.connections.read_order(conn) {
            order.forwarded_count -= 1;
        }

        let reply_bytes = match result {
            ReadResult::Reply(reply) => reply.len(),
            ReadResult::Borrowed(reply) => reply.size_bytes(),
            _ => 0,
        };
        self.connections.end_read(conn, tag, query_bytes, reply_bytes);
        if matches!(result, ReadResult::Unconfirmed) {
            self.connections.log_timeout(conn, "no majority of the members has confirmed the read");
        }

        let op =
            if consistency == Consistency::Local { LOCAL_READ_OP_INDEX } else { READ_OP_INDEX };
        self.record_latency(conn, op, started_at);
        self.connections.counters.reads.add(1);
    }

    /// Sends this turn's requests to the apply and order stages. Local reads go first, so that the
    /// apply stage receives them before any later write.
    fn send_messages(&mut self) {
        let pending = &mut self.connections.pending;
        // `is_backpressured` stays set unless everything was sent.
        self.is_backpressured = true;
        if !self.reads.forwarded.items.is_empty() && self.channels.to_apply.free_slots() > 0 {
            let Reads { items, queries, wants_views, .. } = &mut self.reads.forwarded;
            self.channels.to_apply.send(take_reads(
                items,
                queries,
                self.edge_id,
                std::mem::take(wants_views),
            ));
            self.reads.has_unsent_local_read = false;
        }
        // The apply stage takes no reads while it loads a checkpoint. That must not hold back the
        // keep-alives.
        if pending.writes.has_unsent()
            && !self.reads.has_unsent_local_read
            && self.reads.write_deadline.is_none()
        {
            if self.channels.to_order.free_slots() == 0 {
                return;
            }
            let CommandBatch { first_sequence, count, commands } = pending.writes.take_unsent();
            let proposals =
                Proposals { origin: pending.writes.origin(), first_sequence, count, commands };
            self.channels.to_order.send(EdgeIn::Proposals(proposals));
        }
        if self.channels.to_order.free_slots() > 0 && pending.for_order.take_defragment() {
            self.channels.to_order.send(EdgeIn::Defragment);
        }
        if pending.for_order.has_lease_requests() {
            if self.channels.to_order.free_slots() == 0 {
                return;
            }
            self.channels
                .to_order
                .send(EdgeIn::LeaseRequests(pending.for_order.take_lease_requests()));
        }
        while pending.for_order.has_member_changes() {
            if self.channels.to_order.free_slots() == 0 {
                return;
            }
            let (tag, change) = pending.for_order.pop_member_change().expect("checked above");
            self.channels.to_order.send(EdgeIn::MemberChange { tag, change });
        }
        let QueryBatch { items, bytes } = pending.reads.unsent(Consistency::Linearizable);
        if !items.is_empty() || pending.for_order.has_keep_alives() {
            if self.channels.to_order.free_slots() == 0 {
                return;
            }

            let reads = take_reads(items, bytes, self.edge_id, true);
            self.channels
                .to_order
                .send(EdgeIn::Reads { reads, keep_alives: pending.for_order.take_keep_alives() });
        }
        self.is_backpressured = !self.reads.forwarded.items.is_empty();
    }
}

/// Returns an item's start offset. Items store only their end offsets.
fn start_offset<T>(items: &[(T, u32)], index: usize) -> usize {
    index.checked_sub(1).map_or(0, |previous| items[previous].1 as usize)
}

/// Takes this turn's queries, and preallocates the same capacity for the next turn.
fn take_reads(
    items: &mut Vec<ReadItem>,
    queries: &mut Vec<u8>,
    edge_id: u8,
    wants_views: bool,
) -> Reads {
    let next_items = Vec::with_capacity(items.len());
    let next_queries = Vec::with_capacity(queries.len());
    Reads {
        edge_id,
        wants_views,
        items: replace(items, next_items),
        queries: replace(queries, next_queries),
    }
}

#[cfg(feature = "testing")]
impl Edge {
    /// The size of one entry in the table of connections. The session is not part of it.
    pub const CONNECTION_BYTES: usize = size_of::<Option<connections::Connection>>();

    /// The number of allocated buffers across all connections.
    pub fn allocated_buffer_count(&self) -> usize {
        self.connections.allocated_buffer_count()
    }
}
