//! The requests that this lane has passed to the mover, because etcd leads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_base::ConnId;
use quorate_door::exchange::{Exchange, ToLane, ToMover};
use quorate_door::{Cx, Write};
use quorate_realms::kv::source::Bounced;

/// The limits on pending requests. Further ones fail without being executed.
const HELD_MAX: usize = 16 << 10;
const HELD_BYTES_MAX: usize = 64 << 20;

/// The receiver of a request's result.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// `None` for the door's own writes.
    pub conn: Option<ConnId>,
    pub token: u64,
}

#[derive(Default)]
pub struct Relays {
    /// `None` if this node is not configured for a move.
    pub exchange: Option<Arc<Exchange>>,
    lane: u8,
    /// By ticket. Each request is encoded as a `Bounced`.
    held: BTreeMap<u64, (Caller, Vec<u8>)>,
    held_bytes: usize,
    tickets: u64,
    /// Items from the mover that wait for time in a turn.
    mail: VecDeque<ToLane>,
    reads: u32,
}

impl Relays {
    pub fn new(lane: u8, exchange: Option<Arc<Exchange>>) -> Relays {
        Relays { lane, exchange, ..Relays::default() }
    }

    pub fn tell(&self, item: ToMover) {
        if let Some(exchange) = &self.exchange {
            exchange.tell_mover(item);
        }
    }

    fn has_room(&self) -> bool {
        self.held.len() < HELD_MAX && self.held_bytes < HELD_BYTES_MAX
    }

    /// Passes a bounced request to the mover. Returns false if there is no mover, or no room.
    pub fn pass_on(&mut self, caller: Caller, request: &[u8]) -> bool {
        if self.exchange.is_none() || !self.has_room() || Bounced::open(request).is_none() {
            return false;
        }
        self.tickets += 1;
        self.held_bytes += request.len();
        self.held.insert(self.tickets, (caller, request.to_vec()));
        self.tell(ToMover::Relay { lane: self.lane, ticket: self.tickets, request: request.to_vec() });
        true
    }

    /// Like `Cx::write`, but saves the way through the log if the realm would only bounce the write.
    #[inline]
    pub fn write(&mut self, cx: &mut Cx<'_>, write: &Write, token: u64, payload: impl FnOnce(&mut Vec<u8>)) {
        if self.exchange.as_ref().is_some_and(|exchange| exchange.is_direct()) && self.has_room() {
            let mut request = Vec::new();
            Bounced { kind: write.kind, is_guarded: false, user: write.principal, payload: &[] }
                .write(&mut request);
            payload(&mut request);
            self.pass_on(Caller { conn: Some(cx.conn), token }, &request);
        } else {
            cx.write(write, token, payload);
        }
    }

    pub fn take(&mut self, ticket: u64) -> Option<(Caller, Vec<u8>)> {
        self.held.remove(&ticket).inspect(|(_, request)| self.held_bytes -= request.len())
    }

    pub fn has_mail(&self) -> bool {
        !self.mail.is_empty() || self.exchange.as_ref().is_some_and(|exchange| exchange.has_mail(self.lane))
    }

    pub fn next_mail(&mut self) -> Option<ToLane> {
        if self.mail.is_empty() {
            self.mail = self.exchange.as_ref()?.take_for_lane(self.lane).into();
        }
        self.mail.pop_front()
    }

    /// Counts a read. Returns true if it is to be compared with etcd's answer.
    #[inline]
    pub fn samples(&mut self) -> bool {
        let one_in = self.exchange.as_ref().map_or(0, |exchange| exchange.one_in());
        self.reads = self.reads.wrapping_add(1);
        one_in > 0 && self.reads.is_multiple_of(one_in)
    }
}
