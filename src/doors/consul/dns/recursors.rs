//! Forwards queries for other domains to upstream servers, with a concurrency limit and a timeout.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name};
use quorate_base::ports::{Ends, Listener};
use quorate_base::{ConnId, Nanos};
use quorate_door::{Cx, Numbered};
use ring::hmac;

use super::answer::Alias;
use super::question::{DATAGRAM_MAX, Question};
use super::session::Session;

/// The maximum number of forwarded queries in flight on one lane.
const WAITING_MAX: usize = 1024;
/// The timeout for each recursor.
const TIMEOUT: Nanos = Nanos(2_000_000_000);

/// The destination of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    Datagram(Ends),
    Connection(ConnId, IpAddr),
}

impl Destination {
    pub fn address(&self) -> IpAddr {
        match self {
            Destination::Datagram(ends) => ends.remote.ip(),
            Destination::Connection(_, from) => *from,
        }
    }
}

pub struct Waiting {
    pub question: Question,
    pub to: Destination,
    /// The CNAME target being resolved. `None` if the client's own query is forwarded.
    pub alias: Option<Alias>,
    /// The query to send to the recursors.
    query: Vec<u8>,
    /// The number of recursors that have failed.
    failed: usize,
    /// The index of the current recursor.
    server: usize,
    until: Nanos,
}

impl Waiting {
    pub fn new(question: Question, to: Destination, alias: Option<Alias>) -> Box<Waiting> {
        let query = match (&alias, to) {
            (Some(alias), _) => build_query(&alias.name, &question),
            (None, Destination::Connection(..)) => build_query(&question.name, &question),
            (None, Destination::Datagram(_)) => question.bytes().to_vec(),
        };
        Box::new(Waiting { question, to, alias, query, failed: 0, server: 0, until: Nanos(0) })
    }
}

/// Builds a query that accepts the largest UDP response.
fn build_query(name: &Name<Vec<u8>>, of: &Question) -> Vec<u8> {
    let mut builder = MessageBuilder::new_vec().question();
    builder.header_mut().set_rd(true);
    // Many servers do not answer ANY queries in full.
    let rtype = if of.rtype == Rtype::ANY { Rtype::A } else { of.rtype };
    builder.push((name, rtype, of.class)).expect("a Vec has no size limit");
    let mut builder = builder.additional();
    let pushed = builder.opt(|options| {
        options.set_udp_payload_size(DATAGRAM_MAX);
        Ok(())
    });
    pushed.expect("a Vec has no size limit");
    builder.finish()
}

pub struct Recursors {
    /// Message ids are signatures of a counter, so that earlier ids reveal nothing about the next.
    id_key: hmac::Key,
    ids_drawn: u64,
    /// The queries in flight, by upstream message id.
    waiting: BTreeMap<u16, Box<Waiting>>,
    /// Deadlines and message ids. All queries have the same timeout, so the queue is sorted.
    due: VecDeque<(Nanos, u16)>,
    /// The recursor that answered last. It is tried first.
    first: usize,
}

impl Recursors {
    pub fn new(secret: &[u8]) -> Recursors {
        let id_key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        Recursors { id_key, ids_drawn: 0, waiting: BTreeMap::new(), due: VecDeque::new(), first: 0 }
    }

    fn draw_id(&mut self) -> u16 {
        self.ids_drawn += 1;
        let signature = hmac::sign(&self.id_key, &self.ids_drawn.to_le_bytes());
        u16::from_le_bytes(*signature.as_ref().first_chunk().expect("a signature has 32 bytes"))
    }

    /// Sends the query to the next recursor. Returns it as an error if none is left or too many queries are in flight.
    pub fn forward(
        &mut self,
        cx: &mut Cx<'_>,
        servers: &[SocketAddr],
        mut waiting: Box<Waiting>,
    ) -> Result<(), Box<Waiting>> {
        if waiting.failed >= servers.len() || self.waiting.len() >= WAITING_MAX {
            return Err(waiting);
        }
        waiting.server = (self.first + waiting.failed) % servers.len();
        let server = servers[waiting.server];
        // A random id and source port make responses hard to forge.
        let id = loop {
            let id = self.draw_id();
            if !self.waiting.contains_key(&id) {
                break id;
            }
        };
        cx.send_datagram(Listener::to_ask(Session::DOOR, server.ip()), server, |out| {
            out.extend_from_slice(&id.to_be_bytes());
            out.extend_from_slice(&waiting.query[2..]);
        });
        waiting.until = cx.now.plus(TIMEOUT);
        self.due.push_back((waiting.until, id));
        self.waiting.insert(id, waiting);
        Ok(())
    }

    /// Matches a response to its pending query, if any. The flag is false if the recursor failed and the next should be tried.
    pub fn on_answer(
        &mut self,
        from: SocketAddr,
        bytes: &[u8],
        servers: &[SocketAddr],
    ) -> Option<(Box<Waiting>, bool)> {
        let message = Message::from_octets(bytes).ok()?;
        let id = message.header().id();
        let waiting = self.waiting.get(&id)?;
        let is_match = message.header().qr()
            && servers.get(waiting.server) == Some(&from)
            && message.sole_question().ok()?
                == Message::from_octets(&waiting.query).ok()?.sole_question().ok()?;
        let mut waiting = if is_match { self.waiting.remove(&id)? } else { return None };
        let is_answer = [Rcode::NOERROR, Rcode::NXDOMAIN].contains(&message.header().rcode());
        if is_answer {
            self.first = waiting.server;
        }
        waiting.failed += usize::from(!is_answer);
        Some((waiting, is_answer))
    }

    /// Removes and returns a query whose recursor has timed out.
    pub fn overdue(&mut self, now: Nanos) -> Option<Box<Waiting>> {
        while let Some(&(due, id)) = self.due.front().filter(|(due, _)| *due <= now) {
            self.due.pop_front();
            if self.waiting.get(&id).is_some_and(|waiting| waiting.until == due) {
                let mut waiting = self.waiting.remove(&id)?;
                waiting.failed += 1;
                return Some(waiting);
            }
        }
        None
    }

    pub fn deadline(&self) -> Nanos {
        self.due.front().map_or(Nanos::MAX, |(due, _)| *due)
    }
}
