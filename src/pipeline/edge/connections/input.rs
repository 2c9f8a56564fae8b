//! Input of clients: it is offered to the session frame by frame, and kept when the session does not want more.

use quorate_base::ports::Net;
use quorate_base::{ConnId, work};
use quorate_doors::{Doors, PendingRequests, Stop, Taken};

use super::{Connections, Held, find};

impl Connections {
    pub(in crate::edge) fn on_bytes(
        &mut self,
        doors: &mut Doors,
        conn: ConnId,
        bytes: &[u8],
        net: &mut impl Net,
    ) {
        self.counters.bytes_in.add(bytes.len() as u64);
        let Some(connection) = find(&mut self.slots, conn) else { return };
        if connection.link.closing.is_some() {
            return;
        }
        if connection.held == Held::No {
            self.feed(doors, conn, bytes, net);
        } else {
            keep(&mut connection.inbox, bytes, &mut self.pending);
            self.pause(conn, true, net);
        }
        // Much input can arrive between two turns, and it can grow when it is parsed.
        self.measure(doors, conn, net);
        self.make_room(doors, net);
    }

    /// Offers the session the kept input and then `rest`, as far as it wants them.
    fn feed(&mut self, doors: &mut Doors, conn: ConnId, mut rest: &[u8], net: &mut impl Net) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        connection.held = Held::No;
        let mut inbox = std::mem::take(&mut connection.inbox);
        let mut need = connection.need;
        // First complete the frame whose beginning is kept: copy only its missing bytes, not all new input.
        while !inbox.is_empty() {
            let missing = need.saturating_sub(inbox.len());
            if missing > rest.len() {
                keep(&mut inbox, rest, &mut self.pending);
                return self.set_aside(conn, inbox, need, Held::No, net);
            }
            // A session that asks for one more byte does not know how many it needs. If it were called after each byte, it would
            // parse the whole input each time.
            let more = if missing == 1 { inbox.len().min(rest.len()) } else { missing };
            inbox.extend_from_slice(&rest[..more]);
            rest = &rest[more..];
            let Some(taken) = self.offer(doors, conn, &inbox) else { return };
            inbox.drain(..taken.bytes);
            if let Some(held) = self.holds(conn, taken.stop) {
                keep(&mut inbox, rest, &mut self.pending);
                return self.set_aside(conn, inbox, 1, held, net);
            }
            need = frame_of(taken.stop, inbox.len());
        }
        self.pending.give_back(inbox);
        let (mut left, mut held) = (rest, None);
        if !rest.is_empty() {
            let Some(taken) = self.offer(doors, conn, rest) else { return };
            left = &rest[taken.bytes..];
            held = self.holds(conn, taken.stop);
            need = if held.is_some() { 1 } else { frame_of(taken.stop, left.len()) };
        }
        if left.is_empty() && held.is_none() {
            return self.set_aside(conn, Vec::new(), 1, Held::No, net);
        }
        let mut inbox = Vec::new();
        keep(&mut inbox, left, &mut self.pending);
        self.set_aside(conn, inbox, need, held.unwrap_or(Held::No), net);
    }

    /// Returns `None` if the session is closing and wants no more input.
    fn offer(&mut self, doors: &mut Doors, conn: ConnId, bytes: &[u8]) -> Option<Taken> {
        let taken = self.with(conn, |session, cx| doors.on_bytes(session, cx, bytes))?;
        let connection = find(&mut self.slots, conn)?;
        assert!(taken.bytes <= bytes.len(), "a session consumed more bytes than it received");
        if connection.link.closing.is_some() { None } else { Some(taken) }
    }

    /// Whether the rest of the input has to be kept for now.
    fn holds(&mut self, conn: ConnId, stop: Stop) -> Option<Held> {
        let connection = find(&mut self.slots, conn)?;
        match stop {
            Stop::Session => Some(Held::Session),
            Stop::Permits => Some(Held::Permits),
            Stop::Frame(_) if connection.link.unsent() + connection.sending > self.limits.out_high_bytes => {
                Some(Held::Output)
            }
            Stop::Frame(_) => None,
        }
    }

    fn set_aside(&mut self, conn: ConnId, inbox: Vec<u8>, need: usize, held: Held, net: &mut impl Net) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        let is_empty = inbox.is_empty();
        (connection.inbox, connection.need, connection.held) = (inbox, need, held);
        self.note_pending_output(conn);
        match held {
            Held::No => return self.pause(conn, false, net),
            Held::Permits => {
                self.counters.parked.add(1);
                self.parked.push_back(conn);
            }
            // The session waits for the log, during a handshake. Its client usually waits, too: pause only if it sends more.
            Held::Session if is_empty => return,
            Held::Session | Held::Output => {}
        }
        self.pause(conn, true, net);
    }

    fn pause(&mut self, conn: ConnId, paused: bool, net: &mut impl Net) {
        if let Some(connection) = find(&mut self.slots, conn)
            && connection.paused != paused
        {
            connection.paused = paused;
            net.throttle(conn, paused);
        }
    }

    /// Offers kept input again, if the reason for keeping it is gone. Returns true if connections wait only for the next turn.
    pub(in crate::edge) fn resume(&mut self, doors: &mut Doors, net: &mut impl Net) -> bool {
        let mut retry = std::mem::take(&mut self.retry);
        for conn in retry.drain(..) {
            let Some(connection) = find(&mut self.slots, conn) else { continue };
            connection.is_retrying = false;
            if connection.link.closing.is_none() && matches!(connection.held, Held::Session | Held::Output) {
                self.feed(doors, conn, &[], net);
            }
        }
        // Feeding may have added some of them again: those wait for the next turn.
        retry.append(&mut self.retry);
        self.retry = retry;
        // Each waiting connection is called at most once per turn.
        let end = self.work + work::TURN;
        for _ in 0..self.parked.len() {
            if !self.pending.admits() || self.work >= end {
                break;
            }
            let Some(conn) = self.parked.pop_front() else { break };
            let Some(connection) = find(&mut self.slots, conn) else { continue };
            if !self.pending.admits_from(&connection.link) {
                self.parked.push_back(conn);
            } else if std::mem::take(&mut connection.is_parked) {
                self.with(conn, |session, cx| doors.on_alarm(session, cx));
            } else if connection.held == Held::Permits {
                self.feed(doors, conn, &[], net);
            }
        }
        let is_admitted = |conn: &ConnId| {
            find(&mut self.slots, *conn).is_some_and(|connection| self.pending.admits_from(&connection.link))
        };
        self.pending.admits() && self.parked.iter().any(is_admitted)
    }
}

/// Appends to an inbox. Its memory is allocated only now.
fn keep(inbox: &mut Vec<u8>, bytes: &[u8], pending: &mut PendingRequests) {
    if bytes.is_empty() {
        return;
    }
    if inbox.capacity() == 0 {
        *inbox = pending.pooled();
    }
    inbox.extend_from_slice(bytes);
}

/// Returns how many bytes the first frame needs. It must be more than there are, or the session would be called forever.
fn frame_of(stop: Stop, there: usize) -> usize {
    match stop {
        Stop::Frame(need) => {
            assert!(need > there, "a session waits for {need} bytes and has {there}");
            need
        }
        Stop::Permits | Stop::Session => unreachable!("such input is held"),
    }
}
