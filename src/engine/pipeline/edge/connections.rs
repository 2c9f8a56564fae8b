//! The connections of one edge, with their sessions, unprocessed input and unsent output.
//!
//! Every call into a session goes through `with_session`, which then queues the session's timer,
//! schedules its output, and schedules a retry of its buffered input. Idle connections own no
//! buffers.

mod access;
mod disconnect;
mod input;
mod list;
mod memory;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use list::Listing;
use memory::MemoryTracker;
use quorate_api::door::{Cx, Doors, Link, PendingRequests, RequestLimits, SessionKey, Usage};
use quorate_base::ports::{Listener, Net};
use quorate_base::{ConnId, Identity, Nanos, Origin, work};
use quorate_observe::Throttle;

use crate::edge::admin::EdgeAdminHandle;
use crate::edge::counters::Counters;
use crate::edge::limits::ConnectionLimits;
use crate::edge::reads::ReadOrder;

/// The reason why buffered input is not processed, although it may contain complete frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InputBlock {
    /// The input is not blocked. At most an incomplete frame is buffered.
    Unblocked,
    /// Too many requests are in flight.
    Permits,
    /// The session is busy.
    Session,
    /// The unsent output exceeds `ConnectionLimits::output_high_water_bytes`.
    Output,
}

pub(super) struct Connection {
    generation: u32,
    remote_ip: IpAddr,
    remote_port: u16,
    /// The position of the connection's door in `Doors::names`.
    door_index: u8,
    /// The session, or `None` after the door has released it and only the last output remains to be
    /// sent.
    session: Option<SessionKey>,
    link: Link,
    read_order: ReadOrder,
    input: Vec<u8>,
    /// The length that `input` must reach before the session is called again.
    needed_bytes: usize,
    input_block: InputBlock,
    is_paused: bool,
    /// The length of the send in flight, or 0 if there is none.
    sending_bytes: usize,
    /// The buffer capacity of the send in flight.
    sending_capacity: usize,
    send_started_at: Nanos,
    /// The memory that this connection currently counts towards the node's `MemoryAccount`.
    usage: Usage,
    /// Whether more output, blocked input or a close is waiting for the send in flight to complete.
    is_blocked_on_send: bool,
    /// Whether the connection is listed in `Connections::dirty_connections`.
    is_dirty: bool,
    /// Whether the connection is listed in `Connections::connections_to_retry`.
    is_retrying: bool,
    /// Whether the session is waiting because the edge has too many requests in flight. The session
    /// is called once another request can be admitted.
    is_parked: bool,
    /// Whether a send has completed that the session was waiting for. If so, the session is called
    /// in the next turn, even if it has since rescheduled its timer.
    is_woken: bool,
    /// The deadline of this connection's earliest entry in `timers`.
    queued_timer_at: Nanos,
    /// Commands and queries issued since an operator last listed the connections.
    request_count: u32,
}

impl Connection {
    /// Bytes of output that the client has not read.
    fn unsent_bytes(&self) -> usize {
        self.link.unsent_bytes() + self.sending_bytes
    }

    /// Adds this connection, whose id is `conn`, to the list `dirty_connections` unless it is
    /// already listed.
    fn mark_dirty(&mut self, conn: ConnId, dirty_connections: &mut Vec<ConnId>) {
        if !self.is_dirty {
            self.is_dirty = true;
            dirty_connections.push(conn);
        }
    }
}

pub(super) struct Connections {
    pub(super) now: Nanos,
    pub(super) pending: PendingRequests,
    pub(super) counters: Arc<Counters>,
    pub(super) admin_handle: Arc<EdgeAdminHandle>,
    listing: Listing,
    /// Whether this node is in contact with a leader that a quorum follows.
    pub(super) is_serving: bool,
    limits: ConnectionLimits,
    slots: Vec<Option<Connection>>,
    open_count: usize,
    /// Connections whose session was called, or that have output or are about to close.
    dirty_connections: Vec<ConnId>,
    /// Connections whose blocked input should be retried.
    connections_to_retry: Vec<ConnId>,
    /// Connections that wait because the edge has too many requests in flight, the oldest first.
    parked_connections: VecDeque<ConnId>,
    timers: BinaryHeap<Reverse<(Nanos, ConnId)>>,
    /// The slot of the next connection to notify that `is_serving` has changed.
    notify_cursor: Option<usize>,
    /// The slot of the next connection to check for a stalled send.
    stall_check_cursor: Option<usize>,
    next_stall_check_at: Nanos,
    sends_in_flight: usize,
    /// The number of connections with `is_blocked_on_send` set.
    send_blocked_count: usize,
    /// Bytes of output that clients have not read.
    unsent_bytes: usize,
    pub(super) memory: MemoryTracker,
    log_throttle: Throttle<(&'static str, IpAddr)>,
    /// The total work so far, in the unit of `quorate_base::work`.
    pub(super) work: usize,
    /// The value of `work` at which this turn must end.
    turn_work_limit: usize,
    /// The most expensive call into a session in this round of the event loop, as (time, work in
    /// the unit of `quorate_base::work`, connection).
    largest_call: (Nanos, usize, ConnId),
}

/// The number of connections that a scan over all connections visits per turn. Also limits the
/// timers that fire per turn.
const CONNECTIONS_PER_TURN: usize = 1000;

/// A connection may be closed while a send of up to this size is in flight. The network layer
/// completes the send.
const CLOSABLE_SEND_BYTES_MAX: usize = 16 << 10;

impl Connections {
    pub(super) fn new(
        origin: Origin,
        request_limits: RequestLimits,
        limits: ConnectionLimits,
    ) -> Connections {
        let counters = Counters::default();
        counters.connections_max.set(limits.connections_max as u64);
        counters.writes_pending_max.set(request_limits.writes as u64);
        counters.write_bytes_pending_max.set(request_limits.write_bytes as u64);
        counters.reads_pending_max.set(request_limits.reads as u64);
        Connections {
            now: Nanos(0),
            pending: PendingRequests::new(origin, request_limits),
            counters: Arc::new(counters),
            admin_handle: Arc::default(),
            listing: Listing::default(),
            is_serving: false,
            limits,
            slots: Vec::new(),
            open_count: 0,
            dirty_connections: Vec::new(),
            connections_to_retry: Vec::new(),
            parked_connections: VecDeque::new(),
            timers: BinaryHeap::new(),
            notify_cursor: None,
            stall_check_cursor: None,
            next_stall_check_at: Nanos::MAX,
            sends_in_flight: 0,
            send_blocked_count: 0,
            unsent_bytes: 0,
            memory: MemoryTracker::new(request_limits.reads),
            log_throttle: Throttle::default(),
            work: 0,
            turn_work_limit: work::TURN_BUDGET,
            largest_call: (Nanos(0), 0, ConnId { slot: 0, generation: 0 }),
        }
    }

    pub(super) fn begin_turn(&mut self, now: Nanos) {
        self.now = now;
        self.turn_work_limit = self.work + work::TURN_BUDGET;
        self.log_throttle.flush(now, |text, suppressed| {
            tracing::warn!("{suppressed} similar events in the last minute: {text}")
        });
    }

    /// Adds the cost of one call that handles `bytes` bytes to `work`. Returns false if this turn
    /// had already reached its work limit.
    pub(super) fn charge_work(&mut self, bytes: usize) -> bool {
        let has_budget = !self.is_budget_spent();
        self.work += work::CALL_COST + bytes + std::mem::take(&mut self.pending.work_spent);
        has_budget
    }

    /// Whether this turn has done the maximum amount of work, `work::TURN_BUDGET`.
    pub(super) fn is_budget_spent(&self) -> bool {
        self.work >= self.turn_work_limit
    }

    /// Whether any connection has buffered input that is ready for a retry.
    pub(super) fn has_buffered_input(&self) -> bool {
        !self.connections_to_retry.is_empty()
    }

    /// Whether any connection has input that waits for its session or for a permit.
    pub(super) fn has_blocked_input(&self) -> bool {
        self.has_buffered_input() || !self.parked_connections.is_empty()
    }

    /// Returns `None` if the connection is closing or closed, or belongs to a door.
    pub(super) fn read_order(&mut self, conn: ConnId) -> Option<&mut ReadOrder> {
        let connection = find_connection(&mut self.slots, conn)?;
        connection.link.close_reason.is_none().then_some(&mut connection.read_order)
    }

    pub(super) fn has_unsent_write(&self, conn: ConnId) -> bool {
        self.get(conn).is_some_and(|connection| self.pending.has_unsent_write(&connection.link))
    }

    pub(super) fn is_blocked_on_send(&self) -> bool {
        self.send_blocked_count > 0
    }

    pub(super) fn update_gauges(&mut self) {
        let counters = &self.counters;
        let writes = self.pending.writes.count();
        let bytes = self.pending.writes.size_bytes();
        counters.connections.set(self.open_count as u64);
        counters.unsent_bytes.set(self.unsent_bytes as u64);
        counters.throttled_connections.set(self.parked_connections.len() as u64);
        counters.writes_pending.set(writes as u64);
        counters.write_bytes_pending.set(bytes as u64);
        counters.reads_pending.set(self.pending.reads.count() as u64);
        counters.keep_alives_dropped.set(self.pending.for_order.keep_alives_dropped());
    }

    /// Returns the connection, or `None` if it is closed.
    pub(super) fn get(&self, conn: ConnId) -> Option<&Connection> {
        self.slots
            .get(conn.slot as usize)?
            .as_ref()
            .filter(|connection| connection.generation == conn.generation)
    }

    /// Returns the index of the connection's door, or `None` if the connection is closed.
    pub(super) fn door_of(&self, conn: ConnId) -> Option<usize> {
        self.get(conn).map(|connection| usize::from(connection.door_index))
    }

    pub(super) fn accept(
        &mut self,
        doors: &mut Doors,
        conn: ConnId,
        listener: Listener,
        remote_addr: SocketAddr,
        identity: Option<&Identity>,
        net: &mut impl Net,
    ) {
        let mut link = Link::default();
        let mut cx = Cx::new(self.now, conn, self.is_serving, &mut link, &mut self.pending);
        if identity.is_some() {
            cx.mark_authenticated();
        }
        let session = match self.open_count < self.limits.connections_max {
            true => doors.open(&mut cx, listener, remote_addr, identity),
            false => None,
        };
        let Some(session) = session else {
            self.counters.rejected.add(1);
            net.close(conn);
            return;
        };
        let slot = conn.slot as usize;
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        assert!(self.slots[slot].is_none(), "the network assigned slot {slot} twice");
        // A door may reject a client immediately. `with_session` skips closing connections, so the
        // close must be scheduled here.
        self.unsent_bytes += link.unsent_bytes();
        let is_closing = link.close_reason.is_some();
        self.slots[slot] = Some(Connection {
            generation: conn.generation,
            remote_ip: remote_addr.ip(),
            remote_port: remote_addr.port(),
            door_index: session.door_index(),
            session: Some(session),
            link,
            read_order: ReadOrder::default(),
            input: Vec::new(),
            needed_bytes: 1,
            input_block: InputBlock::Unblocked,
            is_paused: false,
            sending_bytes: 0,
            send_started_at: Nanos(0),
            sending_capacity: 0,
            usage: Usage::default(),
            is_blocked_on_send: false,
            is_dirty: is_closing,
            is_retrying: false,
            is_parked: false,
            is_woken: false,
            queued_timer_at: Nanos::MAX,
            request_count: 0,
        });
        self.open_count += 1;
        self.counters.accepted.add(1);
        if is_closing {
            self.dirty_connections.push(conn);
        }
        self.with_session(conn, |_, _| {});
    }

    /// Calls `f` for the session of `conn`, then updates the connection. Returns `None` if the
    /// connection is closing or closed.
    pub(super) fn with_session<R>(
        &mut self,
        conn: ConnId,
        f: impl FnOnce(SessionKey, &mut Cx<'_>) -> R,
    ) -> Option<R> {
        let connection = find_connection(&mut self.slots, conn)
            .filter(|connection| connection.link.close_reason.is_none())?;
        let session = connection.session?;
        let unsent_before = connection.link.unsent_bytes();
        let issued_before = self.pending.issued_count();
        let mut cx =
            Cx::new(self.now, conn, self.is_serving, &mut connection.link, &mut self.pending);
        let result = f(session, &mut cx);
        connection.request_count = connection
            .request_count
            .saturating_add((self.pending.issued_count() - issued_before) as u32);
        self.unsent_bytes += connection.link.unsent_bytes() - unsent_before;
        let work = connection.link.unsent_bytes() - unsent_before
            + std::mem::take(&mut self.pending.work_spent);
        self.work += work::CALL_COST + work;
        if work >= self.largest_call.1 || self.largest_call.0 != self.now {
            self.largest_call = (self.now, work, conn);
        }
        connection.mark_dirty(conn, &mut self.dirty_connections);
        if !connection.is_retrying && connection.input_block == InputBlock::Session {
            connection.is_retrying = true;
            self.connections_to_retry.push(conn);
        }
        if std::mem::take(&mut connection.link.awaits_permit) && !connection.is_parked {
            connection.is_parked = true;
            self.parked_connections.push_back(conn);
        }
        if connection.link.alarm < connection.queued_timer_at {
            connection.queued_timer_at = connection.link.alarm;
            self.timers.push(Reverse((connection.link.alarm, conn)));
        }
        Some(result)
    }

    /// Handles a completed send. Returns true if more work was waiting for it.
    pub(super) fn on_sent(&mut self, conn: ConnId, buffer: Vec<u8>) -> bool {
        self.pending.buffers.recycle(buffer);
        let Some(connection) = find_connection(&mut self.slots, conn) else { return false };
        self.unsent_bytes -= std::mem::take(&mut connection.sending_bytes);
        connection.usage.responses -= connection.sending_capacity;
        self.memory.usage.responses -= std::mem::take(&mut connection.sending_capacity);
        self.sends_in_flight -= 1;
        self.send_blocked_count -= usize::from(std::mem::take(&mut connection.is_blocked_on_send));
        if connection.link.close_reason.is_some() || connection.link.unsent_bytes() > 0 {
            connection.mark_dirty(conn, &mut self.dirty_connections);
        }
        if !connection.is_retrying
            && connection.input_block == InputBlock::Output
            && connection.link.unsent_bytes() <= self.limits.output_high_water_bytes
        {
            connection.is_retrying = true;
            self.connections_to_retry.push(conn);
        }
        if std::mem::take(&mut connection.link.awaits_drain) {
            connection.is_woken = true;
            connection.queued_timer_at = self.now;
            self.timers.push(Reverse((self.now, conn)));
        }
        !(self.dirty_connections.is_empty() && self.connections_to_retry.is_empty())
            || self.deadline() <= self.now
    }

    pub(super) fn on_closed(&mut self, doors: &mut Doors, conn: ConnId) {
        self.counters.closed_by_client.add(1);
        self.remove(doors, conn);
    }

    /// Starts at most one send for each connection with pending output, and finishes closing
    /// connections.
    pub(super) fn flush(&mut self, doors: &mut Doors, net: &mut impl Net) {
        self.pending.notices.authenticated.drain(..).for_each(|conn| net.mark_authenticated(conn));
        for (conn, reason) in std::mem::take(&mut self.pending.notices.timed_out) {
            self.log_timeout(conn, reason);
        }
        for (conn, reason) in std::mem::take(&mut self.pending.notices.evicted) {
            self.with_session(conn, |_, cx| cx.close(reason));
        }
        let mut dirty_connections = std::mem::take(&mut self.dirty_connections);
        for conn in dirty_connections.drain(..) {
            self.flush_connection(doors, conn, net);
        }
        self.dirty_connections = dirty_connections;
        self.close_revoked(doors, net);
        self.enforce_memory_limit(doors, net);
        self.abandon_reads();
    }

    fn flush_connection(&mut self, doors: &mut Doors, conn: ConnId, net: &mut impl Net) {
        let Some(connection) = find_connection(&mut self.slots, conn) else { return };
        connection.is_dirty = false;
        if connection.sending_bytes == 0
            && let Some(buffer) = connection.link.next_chunk()
        {
            connection.sending_bytes = buffer.len();
            connection.send_started_at = self.now;
            // With TLS, count the bytes a second time, because TLS holds an encrypted copy.
            connection.sending_capacity =
                buffer.capacity() + if net.tls_bytes(conn) > 0 { buffer.len() } else { 0 };
            self.sends_in_flight += 1;
            self.counters.sends.add(1);
            self.counters.bytes_out.add(buffer.len() as u64);
            if self.next_stall_check_at == Nanos::MAX {
                self.next_stall_check_at = self.now.plus(self.limits.stall_timeout);
            }
            net.send_vectored(conn, buffer);
        }
        if connection.link.unsent_bytes() == 0 && connection.link.owns_buffer() {
            self.pending.buffers.recycle(connection.link.discard_output());
        }
        self.update_send_blocked(conn);
        self.update_usage(doors, conn, net);
        let Some(connection) = find_connection(&mut self.slots, conn) else { return };
        if connection.link.close_reason.is_some() {
            self.end_session(doors, conn);
            // If output is queued behind the send in flight, `on_sent` reschedules the connection.
            // The close also waits for a large send, because its buffer must keep counting towards
            // the memory limit until the send completes.
            let is_done = |connection: &mut Connection| {
                connection.link.unsent_bytes() == 0
                    && (connection.sending_bytes <= CLOSABLE_SEND_BYTES_MAX
                        || self.now.since(connection.send_started_at) >= self.limits.stall_timeout)
            };
            if find_connection(&mut self.slots, conn).is_some_and(is_done) {
                self.counters.closed_by_server.add(1);
                net.close(conn);
                self.remove(doors, conn);
            }
        }
    }

    /// Sets `is_blocked_on_send` if output, input or a close is waiting for the send in flight.
    fn update_send_blocked(&mut self, conn: ConnId) {
        let Some(connection) = find_connection(&mut self.slots, conn) else { return };
        let is_waiting = connection.link.unsent_bytes() > 0
            || connection.link.close_reason.is_some()
            || connection.input_block == InputBlock::Output;
        if connection.sending_bytes > 0
            && is_waiting
            && !std::mem::replace(&mut connection.is_blocked_on_send, true)
        {
            self.send_blocked_count += 1;
        }
    }

    /// Removes the session from its door. Later replies are dropped.
    fn end_session(&mut self, doors: &mut Doors, conn: ConnId) {
        let Some(connection) = find_connection(&mut self.slots, conn) else { return };
        self.pending.buffers.recycle(std::mem::take(&mut connection.input));
        if let Some(session) = connection.session.take() {
            doors.close(session, conn);
        }
    }

    fn remove(&mut self, doors: &mut Doors, conn: ConnId) {
        self.end_session(doors, conn);
        if let Some(connection) = find_connection(&mut self.slots, conn) {
            self.open_count -= 1;
            self.sends_in_flight -= usize::from(connection.sending_bytes > 0);
            self.send_blocked_count -= usize::from(connection.is_blocked_on_send);
            self.unsent_bytes -= connection.unsent_bytes();
            self.memory.usage = self.memory.usage - connection.usage;
            self.memory.has_closed_connection = true;
            self.pending.buffers.recycle(connection.link.discard_output());
            self.slots[conn.slot as usize] = None;
        }
    }

    pub(super) fn on_serving(&mut self, is_serving: bool) {
        if is_serving != self.is_serving {
            self.is_serving = is_serving;
            self.notify_cursor = Some(0);
            self.counters.leader_losses.add(u64::from(!is_serving));
        }
    }

    /// Continues two scans over all connections. One tells the sessions that `is_serving` has
    /// changed, and the other detects stalled sends. Returns true if either scan is unfinished.
    pub(super) fn scan_connections(&mut self, doors: &mut Doors) -> bool {
        if let Some(start) = self.notify_cursor {
            let end = self.slots.len().min(start + CONNECTIONS_PER_TURN);
            for slot in start..end {
                if let Some(conn) = self.conn_at(slot) {
                    self.with_session(conn, |session, cx| doors.on_serving_changed(session, cx));
                }
            }
            self.notify_cursor = (end < self.slots.len()).then_some(end);
        }
        if self.now >= self.next_stall_check_at && self.stall_check_cursor.is_none() {
            self.stall_check_cursor = Some(0);
        }
        if let Some(start) = self.stall_check_cursor {
            let end = self.slots.len().min(start + CONNECTIONS_PER_TURN);
            for slot in start..end {
                self.check_stall(slot);
            }
            self.stall_check_cursor = (end < self.slots.len()).then_some(end);
            if self.stall_check_cursor.is_none() {
                let is_idle = self.sends_in_flight == 0;
                self.next_stall_check_at = if is_idle {
                    Nanos::MAX
                } else {
                    self.now.plus(Nanos(self.limits.stall_timeout.0 / 2))
                };
            }
        }
        self.notify_cursor.is_some() || self.stall_check_cursor.is_some()
    }

    fn check_stall(&mut self, slot: usize) {
        let Some(connection) = &mut self.slots[slot] else { return };
        if connection.sending_bytes > 0
            && self.now.since(connection.send_started_at) >= self.limits.stall_timeout
        {
            let conn = ConnId { slot: slot as u32, generation: connection.generation };
            self.counters.disconnects_stalled.add(1);
            self.unsent_bytes -= connection.link.unsent_bytes();
            drop(connection.link.discard_output());
            connection.link.close_reason.get_or_insert("client does not read");
            connection.mark_dirty(conn, &mut self.dirty_connections);
            self.log_disconnect(conn, "it has read nothing for ten minutes");
        }
    }

    pub(super) fn fire_timers(&mut self, doors: &mut Doors) {
        // Timers get a separate work limit, so that a busy edge does not starve them.
        let work_limit = self.work + work::TURN_BUDGET;
        for _ in 0..CONNECTIONS_PER_TURN {
            let Some(&Reverse((deadline, conn))) = self.timers.peek() else { break };
            if deadline > self.now || self.work >= work_limit {
                break;
            }
            self.timers.pop();
            let Some(connection) = find_connection(&mut self.slots, conn) else { continue };
            if connection.queued_timer_at != deadline {
                continue; // This entry was superseded by an earlier timer.
            }
            connection.queued_timer_at = Nanos::MAX;
            let is_due = connection.link.alarm <= self.now;
            if is_due {
                connection.link.alarm = Nanos::MAX;
            }
            if std::mem::take(&mut connection.is_woken) || is_due {
                self.with_session(conn, |session, cx| doors.on_alarm(session, cx));
            } else {
                // The session has postponed its timer. This empty call queues the timer again.
                self.with_session(conn, |_, _| {});
            }
        }
    }

    pub(super) fn deadline(&self) -> Nanos {
        let next_timer = self.timers.peek().map_or(Nanos::MAX, |Reverse((deadline, _))| *deadline);
        next_timer.min(self.next_stall_check_at).min(self.memory.deadline(self.now))
    }

    fn conn_at(&self, slot: usize) -> Option<ConnId> {
        let connection = self.slots[slot].as_ref()?;
        Some(ConnId { slot: slot as u32, generation: connection.generation })
    }
}

fn find_connection(slots: &mut [Option<Connection>], conn: ConnId) -> Option<&mut Connection> {
    slots
        .get_mut(conn.slot as usize)?
        .as_mut()
        .filter(|connection| connection.generation == conn.generation)
}

#[cfg(feature = "testing")]
impl Connections {
    /// The number of allocated buffers across all connections.
    pub(super) fn allocated_buffer_count(&self) -> usize {
        let connections = self.slots.iter().flatten();
        connections
            .map(|open| {
                usize::from(open.input.capacity() > 0) + usize::from(open.link.owns_buffer())
            })
            .sum()
    }
}
