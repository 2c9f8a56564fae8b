//! Forwards queries for other domains to upstream DNS servers, which Consul calls recursors.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name};
use quorate_api::door::Cx;
use quorate_base::ports::{Endpoints, Listener};
use quorate_base::{ConnId, Nanos};
use ring::hmac;

use super::answer::Alias;
use super::question::{DATAGRAM_MAX, Question};
use super::session::DOOR_ID;

/// The maximum number of forwarded queries in flight on one edge.
const PENDING_MAX: usize = 1024;
/// How long to wait for one recursor before trying the next.
const TIMEOUT: Nanos = Nanos(2_000_000_000);

/// The destination of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    Datagram(Endpoints),
    Connection(ConnId, IpAddr),
}

impl Destination {
    pub fn address(&self) -> IpAddr {
        match self {
            Destination::Datagram(endpoints) => endpoints.remote.ip(),
            Destination::Connection(_, from) => *from,
        }
    }
}

pub struct PendingQuery {
    pub question: Question,
    pub destination: Destination,
    /// The CNAME target that is being resolved, or `None` if the client's own query is forwarded.
    pub alias: Option<Alias>,
    /// The query to send to the recursors.
    query: Vec<u8>,
    /// The number of recursors that have failed.
    failure_count: usize,
    /// The index in `Config::recursors` of the recursor that is being tried.
    server_index: usize,
    deadline: Nanos,
}

impl PendingQuery {
    pub fn new(
        question: Question,
        destination: Destination,
        alias: Option<Alias>,
    ) -> Box<PendingQuery> {
        let query = match (&alias, destination) {
            (Some(alias), _) => build_query(&alias.name, &question),
            (None, Destination::Connection(..)) => build_query(&question.name, &question),
            (None, Destination::Datagram(_)) => question.bytes().to_vec(),
        };
        Box::new(PendingQuery {
            question,
            destination,
            alias,
            query,
            failure_count: 0,
            server_index: 0,
            deadline: Nanos(0),
        })
    }
}

/// Builds a query for `name` that accepts a UDP response of up to `DATAGRAM_MAX` bytes.
fn build_query(name: &Name<Vec<u8>>, question: &Question) -> Vec<u8> {
    let mut builder = MessageBuilder::new_vec().question();
    builder.header_mut().set_rd(true);
    // Ask for A instead of ANY, because many servers do not answer ANY queries in full.
    let rtype = if question.rtype == Rtype::ANY { Rtype::A } else { question.rtype };
    builder.push((name, rtype, question.class)).expect("a Vec has no size limit");
    let mut builder = builder.additional();
    let result = builder.opt(|options| {
        options.set_udp_payload_size(DATAGRAM_MAX);
        Ok(())
    });
    result.expect("a Vec has no size limit");
    builder.finish()
}

pub struct Recursors {
    /// The key for generating message ids. Each id is an HMAC of `id_counter`, so that earlier ids
    /// reveal nothing about the next.
    id_key: hmac::Key,
    id_counter: u64,
    /// The queries in flight, by upstream message id.
    pending: BTreeMap<u16, Box<PendingQuery>>,
    /// The deadline and the message id of each forwarded query. All queries have the same timeout,
    /// so the queue is sorted by deadline.
    deadlines: VecDeque<(Nanos, u16)>,
    /// The index of the recursor that most recently gave an answer. New queries try this recursor
    /// first.
    preferred_server: usize,
}

impl Recursors {
    pub fn new(secret: &[u8]) -> Recursors {
        let id_key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        Recursors {
            id_key,
            id_counter: 0,
            pending: BTreeMap::new(),
            deadlines: VecDeque::new(),
            preferred_server: 0,
        }
    }

    fn generate_id(&mut self) -> u16 {
        self.id_counter += 1;
        let signature = hmac::sign(&self.id_key, &self.id_counter.to_le_bytes());
        u16::from_le_bytes(*signature.as_ref().first_chunk().expect("a signature has 32 bytes"))
    }

    /// Sends the query to the next recursor. Returns the query as an error if no recursor is left,
    /// the query is too large, or too many queries are in flight.
    pub fn forward(
        &mut self,
        cx: &mut Cx<'_>,
        servers: &[SocketAddr],
        mut pending: Box<PendingQuery>,
    ) -> Result<(), Box<PendingQuery>> {
        let is_too_large = pending.question.bytes().len() > DATAGRAM_MAX.into();
        if is_too_large
            || pending.failure_count >= servers.len()
            || self.pending.len() >= PENDING_MAX
        {
            return Err(pending);
        }
        pending.server_index = (self.preferred_server + pending.failure_count) % servers.len();
        let server = servers[pending.server_index];
        // A random id and source port make responses hard to forge.
        let id = loop {
            let id = self.generate_id();
            if !self.pending.contains_key(&id) {
                break id;
            }
        };
        cx.send_datagram(Listener::outbound(DOOR_ID, server.ip()), server, |out| {
            out.extend_from_slice(&id.to_be_bytes());
            out.extend_from_slice(&pending.query[2..]);
        });
        pending.deadline = cx.now.plus(TIMEOUT);
        self.deadlines.push_back((pending.deadline, id));
        self.pending.insert(id, pending);
        Ok(())
    }

    /// Finds and removes the pending query that a response belongs to. Also returns whether the
    /// recursor succeeded. If it did not, the caller must try the next recursor.
    pub fn on_response(
        &mut self,
        from: SocketAddr,
        bytes: &[u8],
        servers: &[SocketAddr],
    ) -> Option<(Box<PendingQuery>, bool)> {
        let message = Message::from_octets(bytes).ok()?;
        let id = message.header().id();
        let pending = self.pending.get(&id)?;
        let is_match = message.header().qr()
            && servers.get(pending.server_index) == Some(&from)
            && message.sole_question().ok()?
                == Message::from_octets(&pending.query).ok()?.sole_question().ok()?;
        let mut pending = if is_match { self.pending.remove(&id)? } else { return None };
        let is_success = [Rcode::NOERROR, Rcode::NXDOMAIN].contains(&message.header().rcode());
        if is_success {
            self.preferred_server = pending.server_index;
        }
        pending.failure_count += usize::from(!is_success);
        Some((pending, is_success))
    }

    /// Removes and returns a query whose recursor has timed out.
    pub fn pop_expired(&mut self, now: Nanos) -> Option<Box<PendingQuery>> {
        while let Some(&(deadline, id)) =
            self.deadlines.front().filter(|(deadline, _)| *deadline <= now)
        {
            self.deadlines.pop_front();
            if self.pending.get(&id).is_some_and(|pending| pending.deadline == deadline) {
                let mut pending = self.pending.remove(&id)?;
                pending.failure_count += 1;
                return Some(pending);
            }
        }
        None
    }

    pub fn deadline(&self) -> Nanos {
        self.deadlines.front().map_or(Nanos::MAX, |(deadline, _)| *deadline)
    }
}
