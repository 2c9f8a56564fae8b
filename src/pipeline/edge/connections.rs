//! The connections of one edge lane: sessions, input that is not processed yet, and output that is not sent yet.
//!
//! Every call of a session goes through `with`, which updates the connection afterwards: its alarm is queued, its output is
//! scheduled, and its input is offered again. Idle connections own no buffers.

mod cuts;
mod input;
mod list;
mod memory;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use list::Listing;
use memory::Memory;
use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, Origin, work};
use quorate_doors::{AnySession, Bounds, Cx, Doors, Link, PendingRequests, Usage, place};
use quorate_observe::Throttle;

use crate::edge::counters::Counters;
use crate::edge::doors::Accepted;
use crate::edge::limits::Limits;
use crate::edge::roster::Roster;

/// Why input is kept although it may contain complete frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// Nothing is held back. At most an incomplete frame is buffered.
    No,
    Permits,
    Session,
    Output,
}

struct Connection {
    generation: u32,
    from: IpAddr,
    port: u16,
    /// The place of its door in the list of doors.
    door: u8,
    /// `None` once the connection has ended for the door and only its last output is being sent.
    session: Option<AnySession>,
    link: Link,
    inbox: Vec<u8>,
    /// Bytes that `inbox` must have before the session is called again.
    need: usize,
    held: Held,
    paused: bool,
    /// Bytes that the network has taken but not sent; 0: no send is in flight.
    sending: usize,
    /// The memory of that send, and when it started.
    sending_capacity: usize,
    moved_at: Nanos,
    /// What the account has charged for this connection.
    usage: Usage,
    /// Something waits for the send in flight: more output, input, or the end of the connection.
    is_behind: bool,
    is_dirty: bool,
    is_retrying: bool,
    /// Its session waits for a permit: it is called when another request may enter.
    is_parked: bool,
    /// The client has read the output that its session was waiting for. The session is called in the next turn, even if it has
    /// moved its alarm since.
    is_woken: bool,
    /// The earliest entry for this connection among the alarms.
    alarm_queued: Nanos,
    /// Commands and queries since the last list for operators.
    issued: u32,
}

impl Connection {
    /// Bytes of output that the client has not read.
    fn unsent(&self) -> usize {
        self.link.unsent() + self.sending
    }
}

pub(super) struct Connections {
    pub(super) now: Nanos,
    pub(super) pending: PendingRequests,
    pub(super) counters: Arc<Counters>,
    pub(super) roster: Arc<Roster>,
    listing: Listing,
    serving: bool,
    limits: Limits,
    slots: Vec<Option<Connection>>,
    open: usize,
    /// Connections whose session was called, or that have output or are about to close.
    dirty: Vec<ConnId>,
    /// Connections whose session may want its input now.
    retry: Vec<ConnId>,
    /// Connections that wait for a permit, the oldest first.
    parked: VecDeque<ConnId>,
    alarms: BinaryHeap<Reverse<(Nanos, ConnId)>>,
    /// The next connection to notify that `serving` has changed.
    telling: Option<usize>,
    /// The next connection to be checked for a stalled send.
    sweeping: Option<usize>,
    sweep_at: Nanos,
    sends_under_way: usize,
    /// Connections where something waits for a send in flight.
    behind: usize,
    /// Bytes of output that clients have not read.
    unsent: usize,
    pub(super) memory: Memory,
    throttle: Throttle<(&'static str, IpAddr)>,
    /// All work so far, in the unit of `quorate_base::work`, and the amount at which this turn has used its budget.
    pub(super) work: usize,
    turn_end: usize,
    /// The longest call of this round, in bytes written, and its connection.
    longest: (Nanos, usize, ConnId),
}

/// Connections visited by one slice of a walk over all of them.
const WALK: usize = 1000;

/// The longest send that the network finishes by itself after its connection is closed.
const SHORT_SEND: usize = 16 << 10;

impl Connections {
    pub(super) fn new(origin: Origin, bounds: Bounds, limits: Limits) -> Connections {
        let counters = Counters::default();
        counters.connections_max.set(limits.connections as u64);
        counters.writes_pending_max.set(bounds.writes as u64);
        counters.write_bytes_pending_max.set(bounds.write_bytes as u64);
        counters.reads_pending_max.set(bounds.reads as u64);
        Connections {
            now: Nanos(0),
            pending: PendingRequests::new(origin, bounds),
            counters: Arc::new(counters),
            roster: Arc::default(),
            listing: Listing::default(),
            serving: false,
            limits,
            slots: Vec::new(),
            open: 0,
            dirty: Vec::new(),
            retry: Vec::new(),
            parked: VecDeque::new(),
            alarms: BinaryHeap::new(),
            telling: None,
            sweeping: None,
            sweep_at: Nanos::MAX,
            sends_under_way: 0,
            behind: 0,
            unsent: 0,
            memory: Memory::new(bounds.reads),
            throttle: Throttle::default(),
            work: 0,
            turn_end: work::TURN,
            longest: (Nanos(0), 0, ConnId { slot: 0, generation: 0 }),
        }
    }

    pub(super) fn begin_turn(&mut self, now: Nanos) {
        self.now = now;
        self.turn_end = self.work + work::TURN;
        self.throttle.due(now, |text, suppressed| {
            tracing::warn!("{suppressed} similar events in the last minute: {text}")
        });
    }

    /// Counts one more step of work. Returns false if the turn has done enough.
    pub(super) fn step(&mut self, bytes: usize) -> bool {
        let has_time = !self.is_budget_spent();
        self.work += work::CALL + bytes + std::mem::take(&mut self.pending.spent);
        has_time
    }

    /// Whether this turn has passed on as much to sessions as a turn may.
    pub(super) fn is_budget_spent(&self) -> bool {
        self.work >= self.turn_end
    }

    /// Whether a session may now want input that was kept for it.
    pub(super) fn has_kept_input(&self) -> bool {
        !self.retry.is_empty()
    }

    pub(super) fn awaits_sent(&self) -> bool {
        self.behind > 0
    }

    /// Updates the gauges.
    pub(super) fn gauge(&mut self) {
        let counters = &self.counters;
        let (writes, bytes) = self.pending.writing();
        counters.connections.set(self.open as u64);
        counters.unsent_bytes.set(self.unsent as u64);
        counters.parked_now.set(self.parked.len() as u64);
        counters.writes_pending.set(writes as u64);
        counters.write_bytes_pending.set(bytes as u64);
        counters.reads_pending.set(self.pending.reading() as u64);
        counters.touches_dropped.set(self.pending.touches_dropped);
    }

    pub(super) fn has(&self, conn: ConnId) -> bool {
        let connection = self.slots.get(conn.slot as usize).and_then(Option::as_ref);
        connection.is_some_and(|connection| connection.generation == conn.generation)
    }

    /// Returns `None` if the connection is gone.
    pub(super) fn door_of(&self, conn: ConnId) -> Option<usize> {
        let connection = self.slots.get(conn.slot as usize)?.as_ref()?;
        (connection.generation == conn.generation).then_some(usize::from(connection.door))
    }

    pub(super) fn accept(
        &mut self,
        doors: &mut Doors,
        conn: ConnId,
        accepted: &Accepted,
        net: &mut impl Net,
    ) {
        let mut link = Link::default();
        let mut cx = Cx::new(self.now, conn, self.serving, &mut link, &mut self.pending);
        let Accepted { at, from, by } = accepted;
        if by.is_some() {
            cx.mark_authenticated();
        }
        let session = match self.open < self.limits.connections {
            true => doors.open(&mut cx, *at, *from, by.as_deref()),
            false => None,
        };
        if session.is_none() {
            self.counters.refused.add(1);
            net.close(conn);
            return;
        }
        let slot = conn.slot as usize;
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        assert!(self.slots[slot].is_none(), "the network assigned slot {slot} twice");
        // A door may refuse a client at once. `with` skips connections that are closing, so this one is scheduled here.
        self.unsent += link.unsent();
        let is_leaving = link.closing.is_some();
        self.slots[slot] = Some(Connection {
            generation: conn.generation,
            from: accepted.from.ip(),
            port: accepted.from.port(),
            door: place(accepted.at.door) as u8,
            session,
            link,
            inbox: Vec::new(),
            need: 1,
            held: Held::No,
            paused: false,
            sending: 0,
            moved_at: Nanos(0),
            sending_capacity: 0,
            usage: Usage::default(),
            is_behind: false,
            is_dirty: is_leaving,
            is_retrying: false,
            is_parked: false,
            is_woken: false,
            alarm_queued: Nanos::MAX,
            issued: 0,
        });
        self.open += 1;
        self.counters.accepted.add(1);
        if is_leaving {
            self.dirty.push(conn);
        }
        self.with(conn, |_, _| {});
    }

    /// Calls `f` for the session of `conn`, then updates the connection. Returns `None` if it is gone or closing.
    pub(super) fn with<R>(
        &mut self,
        conn: ConnId,
        f: impl FnOnce(&mut AnySession, &mut Cx<'_>) -> R,
    ) -> Option<R> {
        let connection = find(&mut self.slots, conn)?;
        if connection.link.closing.is_some() {
            return None;
        }
        let session = connection.session.as_mut()?;
        let (before, issued) = (connection.link.unsent(), self.pending.issued);
        let mut cx = Cx::new(self.now, conn, self.serving, &mut connection.link, &mut self.pending);
        let result = f(session, &mut cx);
        connection.issued = connection.issued.saturating_add((self.pending.issued - issued) as u32);
        self.unsent += connection.link.unsent() - before;
        let work = connection.link.unsent() - before + std::mem::take(&mut self.pending.spent);
        self.work += work::CALL + work;
        if work >= self.longest.1 || self.longest.0 != self.now {
            self.longest = (self.now, work, conn);
        }
        if !connection.is_dirty {
            connection.is_dirty = true;
            self.dirty.push(conn);
        }
        if !connection.is_retrying && connection.held == Held::Session {
            connection.is_retrying = true;
            self.retry.push(conn);
        }
        if std::mem::take(&mut connection.link.awaits_permit) && !connection.is_parked {
            connection.is_parked = true;
            self.parked.push_back(conn);
        }
        if connection.link.alarm < connection.alarm_queued {
            connection.alarm_queued = connection.link.alarm;
            self.alarms.push(Reverse((connection.link.alarm, conn)));
        }
        Some(result)
    }

    /// Handles a completed send. Returns true if more work was waiting for it.
    pub(super) fn on_sent(&mut self, conn: ConnId, buffer: Vec<u8>) -> bool {
        self.pending.give_back(buffer);
        let Some(connection) = find(&mut self.slots, conn) else { return false };
        self.unsent -= std::mem::take(&mut connection.sending);
        connection.usage.responses -= connection.sending_capacity;
        self.memory.usage.responses -= std::mem::take(&mut connection.sending_capacity);
        self.sends_under_way -= 1;
        self.behind -= usize::from(std::mem::take(&mut connection.is_behind));
        if !connection.is_dirty && (connection.link.closing.is_some() || connection.link.unsent() > 0) {
            connection.is_dirty = true;
            self.dirty.push(conn);
        }
        if !connection.is_retrying
            && connection.held == Held::Output
            && connection.link.unsent() <= self.limits.out_high_bytes
        {
            connection.is_retrying = true;
            self.retry.push(conn);
        }
        if std::mem::take(&mut connection.link.awaits_reader) {
            connection.is_woken = true;
            connection.alarm_queued = self.now;
            self.alarms.push(Reverse((self.now, conn)));
        }
        !(self.dirty.is_empty() && self.retry.is_empty()) || self.deadline() <= self.now
    }

    pub(super) fn on_ended(&mut self, doors: &mut Doors, conn: ConnId) {
        self.counters.ended.add(1);
        self.remove(doors, conn);
    }

    /// Sends all output that waits for each connection, in one send.
    pub(super) fn flush(&mut self, doors: &mut Doors, net: &mut impl Net) {
        self.pending.authenticated.drain(..).for_each(|conn| net.mark_authenticated(conn));
        for (conn, why) in std::mem::take(&mut self.pending.late) {
            self.log_timeout(conn, why);
        }
        for (conn, why) in std::mem::take(&mut self.pending.evicted) {
            self.with(conn, |_, cx| cx.hang_up(why));
        }
        let mut dirty = std::mem::take(&mut self.dirty);
        for conn in dirty.drain(..) {
            self.flush_one(doors, conn, net);
        }
        self.dirty = dirty;
        self.close_revoked(doors, net);
        self.make_room(doors, net);
        self.abandon_reads();
    }

    fn flush_one(&mut self, doors: &mut Doors, conn: ConnId, net: &mut impl Net) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        connection.is_dirty = false;
        if connection.sending == 0
            && let Some(buffer) = connection.link.next_piece()
        {
            (connection.sending, connection.moved_at) = (buffer.len(), self.now);
            // TLS holds an encrypted copy.
            connection.sending_capacity =
                buffer.capacity() + if net.tls_bytes(conn) > 0 { buffer.len() } else { 0 };
            self.sends_under_way += 1;
            self.counters.sends.add(1);
            self.counters.bytes_out.add(buffer.len() as u64);
            if self.sweep_at == Nanos::MAX {
                self.sweep_at = self.now.plus(self.limits.stall);
            }
            net.send(conn, buffer);
        }
        if connection.link.unsent() == 0 && connection.link.owns_buffer() {
            self.pending.give_back(connection.link.forget_output());
        }
        self.note_pending_output(conn);
        self.measure(doors, conn, net);
        let Some(connection) = find(&mut self.slots, conn) else { return };
        if connection.link.closing.is_some() {
            self.end_session(doors, conn);
            // If more output waits behind a send in flight, `on_sent` schedules the connection again.
            // It does the same after a long send, which must stay in the account.
            let is_done = |connection: &mut Connection| {
                connection.link.unsent() == 0
                    && (connection.sending <= SHORT_SEND
                        || self.now.since(connection.moved_at) >= self.limits.stall)
            };
            if find(&mut self.slots, conn).is_some_and(is_done) {
                self.counters.hung_up.add(1);
                net.close(conn);
                self.remove(doors, conn);
            }
        }
    }

    /// Notes whether something waits for a send in flight.
    fn note_pending_output(&mut self, conn: ConnId) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        let waits = connection.link.unsent() > 0
            || connection.link.closing.is_some()
            || connection.held == Held::Output;
        if connection.sending > 0 && waits && !std::mem::replace(&mut connection.is_behind, true) {
            self.behind += 1;
        }
    }

    /// The door forgets the session; later replies are dropped.
    fn end_session(&mut self, doors: &mut Doors, conn: ConnId) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        self.pending.give_back(std::mem::take(&mut connection.inbox));
        if let Some(mut session) = connection.session.take() {
            doors.on_ended(&mut session, conn);
        }
    }

    fn remove(&mut self, doors: &mut Doors, conn: ConnId) {
        self.end_session(doors, conn);
        if let Some(connection) = find(&mut self.slots, conn) {
            self.open -= 1;
            self.sends_under_way -= usize::from(connection.sending > 0);
            self.behind -= usize::from(connection.is_behind);
            self.unsent -= connection.unsent();
            self.memory.usage = self.memory.usage - connection.usage;
            self.memory.has_closed = true;
            self.pending.give_back(connection.link.forget_output());
            self.slots[conn.slot as usize] = None;
        }
    }

    pub(super) fn on_serving(&mut self, serving: bool) {
        if serving != self.serving {
            self.serving = serving;
            self.telling = Some(0);
            self.counters.leaderless.add(u64::from(!serving));
        }
    }

    /// Does the next slice of work that visits every connection. Returns true if more is left.
    pub(super) fn walk(&mut self, doors: &mut Doors) -> bool {
        if let Some(from) = self.telling {
            let end = self.slots.len().min(from + WALK);
            for slot in from..end {
                if let Some(conn) = self.conn_at(slot) {
                    self.with(conn, |session, cx| doors.on_serving(session, cx));
                }
            }
            self.telling = (end < self.slots.len()).then_some(end);
        }
        if self.now >= self.sweep_at && self.sweeping.is_none() {
            self.sweeping = Some(0);
        }
        if let Some(from) = self.sweeping {
            let end = self.slots.len().min(from + WALK);
            for slot in from..end {
                self.check_stall(slot);
            }
            self.sweeping = (end < self.slots.len()).then_some(end);
            if self.sweeping.is_none() {
                let idle = self.sends_under_way == 0;
                self.sweep_at = if idle { Nanos::MAX } else { self.now.plus(Nanos(self.limits.stall.0 / 2)) };
            }
        }
        self.telling.is_some() || self.sweeping.is_some()
    }

    fn check_stall(&mut self, slot: usize) {
        let Some(connection) = &mut self.slots[slot] else { return };
        if connection.sending > 0 && self.now.since(connection.moved_at) >= self.limits.stall {
            let conn = ConnId { slot: slot as u32, generation: connection.generation };
            self.counters.cut_stalled.add(1);
            self.unsent -= connection.link.unsent();
            drop(connection.link.forget_output());
            connection.link.closing.get_or_insert("client does not read");
            if !connection.is_dirty {
                connection.is_dirty = true;
                self.dirty.push(conn);
            }
            self.log_cut(conn, "it has read nothing for ten minutes");
        }
    }

    pub(super) fn on_alarms(&mut self, doors: &mut Doors) {
        // Alarms have their own budget, so that a busy lane does not starve them.
        let end = self.work + work::TURN;
        for _ in 0..WALK {
            let Some(&Reverse((at, conn))) = self.alarms.peek() else { break };
            if at > self.now || self.work >= end {
                break;
            }
            self.alarms.pop();
            let Some(connection) = find(&mut self.slots, conn) else { continue };
            if connection.alarm_queued != at {
                continue; // An earlier alarm was queued for it since.
            }
            connection.alarm_queued = Nanos::MAX;
            let is_due = connection.link.alarm <= self.now;
            if is_due {
                connection.link.alarm = Nanos::MAX;
            }
            if std::mem::take(&mut connection.is_woken) || is_due {
                self.with(conn, |session, cx| doors.on_alarm(session, cx));
            } else {
                self.with(conn, |_, _| {}); // The alarm was moved meanwhile: queue it again.
            }
        }
    }

    pub(super) fn deadline(&self) -> Nanos {
        let alarm = self.alarms.peek().map_or(Nanos::MAX, |Reverse((at, _))| *at);
        alarm.min(self.sweep_at).min(self.memory.deadline(self.now))
    }

    fn conn_at(&self, slot: usize) -> Option<ConnId> {
        let connection = self.slots[slot].as_ref()?;
        Some(ConnId { slot: slot as u32, generation: connection.generation })
    }
}

fn find(slots: &mut [Option<Connection>], conn: ConnId) -> Option<&mut Connection> {
    slots.get_mut(conn.slot as usize)?.as_mut().filter(|connection| connection.generation == conn.generation)
}

#[cfg(test)]
impl Connections {
    /// Buffers with memory, over all connections.
    pub(super) fn buffers(&self) -> usize {
        let owned = |connection: &Connection| {
            usize::from(connection.inbox.capacity() > 0) + usize::from(connection.link.owns_buffer())
        };
        self.slots.iter().flatten().map(owned).sum()
    }

    pub(super) fn connection_bytes() -> usize {
        size_of::<Option<Connection>>()
    }
}
