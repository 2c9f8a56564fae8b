//! The requests that this lane has passed to the mover, because etcd leads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_base::ConnId;
use quorate_door::exchange::{Exchange, ToLane, ToMover};
use quorate_door::{Budget, Charge, Cx, Write};
use quorate_realms::kv::source::Bounced;

/// The limits on pending requests. Further ones fail without being executed.
const HELD_MAX: usize = 16 << 10;
const HELD_BYTES_MAX: usize = 64 << 20;
/// The lane keeps a request, and the mover holds it in four forms. Its task has a fixed size.
const COPIES: usize = 5;
const TASK_BYTES: usize = 2 << 10;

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
    held: BTreeMap<u64, (Caller, Vec<u8>, Charge)>,
    budget: Budget,
    held_bytes: usize,
    tickets: u64,
    /// Items from the mover that wait for time in a turn.
    mail: VecDeque<ToLane>,
    reads: u32,
}

impl Relays {
    pub fn new(lane: u8, exchange: Option<Arc<Exchange>>, budget: Budget) -> Relays {
        Relays { lane, exchange, budget, ..Relays::default() }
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
        let mut charge = self.budget.charge();
        if !charge.grow_to(TASK_BYTES + COPIES * request.len()) {
            return false;
        }
        self.tickets += 1;
        self.held_bytes += request.len();
        self.held.insert(self.tickets, (caller, request.to_vec(), charge));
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
            let start = request.len();
            payload(&mut request);
            if !self.pass_on(Caller { conn: Some(cx.conn), token }, &request) {
                cx.write(write, token, |out| out.extend_from_slice(&request[start..]));
            }
        } else {
            cx.write(write, token, payload);
        }
    }

    pub fn take(&mut self, ticket: u64) -> Option<(Caller, Vec<u8>)> {
        let (caller, request, _) = self.held.remove(&ticket)?;
        self.held_bytes -= request.len();
        Some((caller, request))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_lanes_share_the_memory_for_relays() {
        let (exchange, budget) = (Arc::new(Exchange::new(2, || ())), Budget::new(1 << 20));
        let [mut one, mut two] = [0, 1].map(|lane| Relays::new(lane, Some(exchange.clone()), budget.clone()));
        let (caller, mut request) = (Caller { conn: None, token: 0 }, Vec::new());
        Bounced { kind: 1, is_guarded: false, user: 0, payload: &[0; 100_000] }.write(&mut request);
        assert!(one.pass_on(caller, &request) && !two.pass_on(caller, &request));
        one.take(1);
        assert!(two.pass_on(caller, &request));
    }
}
