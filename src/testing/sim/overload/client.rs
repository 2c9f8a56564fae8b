//! A client of the load: its connections, the pace of its requests, and their latencies.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Result, bail, ensure};
use quorate_api::door::DELAY_MAX;
use quorate_base::{Nanos, NodeId};

use super::wire::{Door, Request, Response, TTL, Wire};
use crate::net::{ClientSocket, DialState, OwnedNetEvent, SocketEvent, VirtualNet, caller_id};

/// The time between two steps of a client.
pub const STEP_INTERVAL: Nanos = Nanos(1_000_000);

/// As in ZooKeeper's own client, a connection renews after a third of the timeout. It gives up if
/// it has received nothing for two thirds.
const RENEWAL_INTERVAL: Nanos = Nanos(TTL.0 / 3);
const ZK_SILENCE_MAX: Nanos = Nanos(TTL.0 / 3 * 2);

/// When a client sends its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// It sends nothing but renewals.
    Idle,
    /// Each connection sends each request once, one after the other.
    Once,
    /// Each connection keeps this many requests pending.
    Closed { depth: usize },
    /// It sends a request at this interval, however many are pending. A request that fails or
    /// reaches the timeout is sent once more, on the next connection.
    Open { interval: Nanos, timeout: Nanos },
    /// Each connection sends one request. It then closes, and opens a new session.
    Reconnect,
}

#[derive(Clone, Debug)]
pub struct ClientConfig {
    pub door: Door,
    /// Clients of one door with the same number share an address.
    pub machine: usize,
    /// The connections go to these nodes in turn.
    pub nodes: Vec<NodeId>,
    pub connection_count: usize,
    /// The client repeats these requests.
    pub requests: Vec<Request>,
}

impl ClientConfig {
    pub fn address(&self) -> NodeId {
        caller_id(self.door.first_caller() + self.machine)
    }
}

/// A request that has been sent.
#[derive(Clone, Copy)]
struct Attempt {
    /// The time at which the client should have sent the request first.
    planned_at: Nanos,
    sent_at: Nanos,
    is_retry: bool,
}

struct Connection {
    socket: ClientSocket,
    wire: Box<dyn Wire>,
    is_ready: bool,
    pending: BTreeMap<u64, Attempt>,
    sent_count: usize,
    /// The bytes for the next send.
    out: Vec<u8>,
    renewed_at: Nanos,
    received_at: Nanos,
}

pub struct Client {
    pub config: ClientConfig,
    /// The result of `Wire::encode` for each request.
    encoded: Vec<Vec<u8>>,
    connections: Vec<Connection>,
    pace: Pace,
    /// The time and the connection of the next request of an open loop.
    next_request_at: Nanos,
    next_connection: usize,
    next_lease: u64,
    /// The times at which each successful request was planned and completed.
    completions: Vec<Range<Nanos>>,
    /// The number of requests that the servers have rejected as an overload.
    rejection_count: u64,
    /// The first error that a request has got, apart from rejections after `DELAY_MAX`.
    pub first_error: Option<String>,
}

impl Client {
    /// `first_token` begins a range of dial tokens and lease ids that no other client uses.
    pub fn new(config: ClientConfig, first_token: u64) -> Client {
        let new_connection = |index: usize| Connection {
            socket: ClientSocket::with_tokens(config.address(), first_token + token_offset(index)),
            wire: config.door.new_wire(0),
            is_ready: false,
            pending: BTreeMap::new(),
            sent_count: 0,
            out: Vec::new(),
            renewed_at: Nanos(0),
            received_at: Nanos(0),
        };

        let wire = config.door.new_wire(0);
        Client {
            encoded: config.requests.iter().map(|request| wire.encode(request)).collect(),
            connections: (0..config.connection_count).map(new_connection).collect(),
            pace: Pace::Idle,
            next_request_at: Nanos(0),
            next_connection: 0,
            next_lease: first_token + 1,
            completions: Vec::new(),
            rejection_count: 0,
            first_error: None,
            config,
        }
    }

    pub fn set_pace(&mut self, now: Nanos, pace: Pace) {
        self.pace = pace;
        self.next_request_at = now;
    }

    /// Whether all connections are ready, and have no request pending or left to send.
    pub fn is_settled(&self) -> bool {
        let planned_count = if self.pace == Pace::Once { self.encoded.len() } else { 0 };
        self.connections.iter().all(|connection| {
            connection.is_ready
                && connection.pending.is_empty()
                && connection.sent_count >= planned_count
        })
    }

    /// The number of requests that may have taken effect.
    pub fn unrejected_count(&self) -> u64 {
        let sent_count: usize = self.connections.iter().map(|conn| conn.sent_count).sum();
        sent_count as u64 - self.rejection_count
    }

    /// The number of requests that have succeeded within `period`.
    pub fn completed_in(&self, period: &Range<Nanos>) -> usize {
        self.completions.iter().filter(|request| period.contains(&request.end)).count()
    }

    /// The longest latency of the requests that were planned within `period`. A pending request
    /// counts with its age.
    pub fn longest_latency(&self, now: Nanos, period: &Range<Nanos>) -> Nanos {
        let pending = self.connections.iter().flat_map(|connection| connection.pending.values());
        let requests = pending.map(|attempt| attempt.planned_at..now);
        let requests = requests.chain(self.completions.iter().cloned());

        let planned = requests.filter(|request| period.contains(&request.start));
        planned.map(|request| request.end.since(request.start)).max().unwrap_or_default()
    }

    /// Connects, renews, and sends the requests that are due.
    pub fn step(&mut self, net: &mut VirtualNet) -> Result<()> {
        let now = net.now;
        if let Pace::Open { interval, timeout } = self.pace {
            self.time_out(now, timeout);
            while self.next_request_at <= now {
                let planned_at = self.next_request_at;
                self.send_on_next_connection(Attempt { planned_at, sent_at: now, is_retry: false });
                self.next_request_at = planned_at.plus(interval);
            }
        }

        for index in 0..self.connections.len() {
            let node = self.config.nodes[index % self.config.nodes.len()];
            let connection = &mut self.connections[index];
            if connection.socket.state == DialState::Disconnected {
                connection.socket.dial(net, node);
            }
            if connection.is_ready {
                connection.keep_alive(now, self.config.door)?;
            }
            self.fill_and_flush(net, index);
        }
        Ok(())
    }

    fn time_out(&mut self, now: Nanos, timeout: Nanos) {
        let mut attempts = Vec::new();
        for Connection { pending, wire, out, .. } in &mut self.connections {
            while let Some(oldest) = pending.first_entry()
                && now.since(oldest.get().sent_at) >= timeout
            {
                wire.cancel(*oldest.key(), out);
                attempts.push(oldest.remove());
            }
        }
        attempts.into_iter().for_each(|attempt| self.on_failed(now, attempt, "timeout".into()));
    }

    fn on_failed(&mut self, now: Nanos, attempt: Attempt, error: String) {
        if !is_rejection(&error) || now.since(attempt.sent_at) < DELAY_MAX {
            self.first_error.get_or_insert(error);
        }
        if matches!(self.pace, Pace::Open { .. }) && !attempt.is_retry {
            self.send_on_next_connection(Attempt { sent_at: now, is_retry: true, ..attempt });
        }
    }

    fn send_on_next_connection(&mut self, attempt: Attempt) {
        self.next_connection = (self.next_connection + 1) % self.connections.len();
        self.send(self.next_connection, attempt);
    }

    fn send(&mut self, index: usize, attempt: Attempt) {
        let Connection { wire, pending, sent_count, out, .. } = &mut self.connections[index];
        let position = *sent_count % self.encoded.len();
        let id = wire.send(&self.config.requests[position], &self.encoded[position], out);

        pending.insert(id, attempt);
        *sent_count += 1;
    }

    /// Adds the requests of a closed loop, and sends the output of one connection.
    fn fill_and_flush(&mut self, net: &mut VirtualNet, index: usize) {
        let connection = &self.connections[index];
        let depth = match self.pace {
            _ if !connection.is_ready => 0,
            Pace::Closed { depth } => depth,
            Pace::Once => usize::from(connection.sent_count < self.encoded.len()),
            Pace::Reconnect => usize::from(connection.sent_count == 0),
            Pace::Idle | Pace::Open { .. } => 0,
        };
        for _ in connection.pending.len()..depth {
            self.send(index, Attempt { planned_at: net.now, sent_at: net.now, is_retry: false });
        }

        let Connection { socket, out, .. } = &mut self.connections[index];
        socket.send(net, out);
        out.clear();
    }

    /// Handles an event of the connection with this index.
    pub fn on_event(
        &mut self,
        net: &mut VirtualNet,
        index: usize,
        event: OwnedNetEvent,
    ) -> Result<()> {
        let connection = &mut self.connections[index];
        let responses = match connection.socket.on_event(net, event) {
            Some(SocketEvent::Connected) => {
                connection.wire = self.config.door.new_wire(self.next_lease);
                self.next_lease += 1;
                Vec::from_iter(connection.wire.connect(&mut connection.out))
            }
            Some(SocketEvent::Received(bytes)) => {
                connection.received_at = net.now;
                connection.wire.receive(&bytes, &mut connection.out)?
            }
            Some(SocketEvent::Closed) => bail!("55: the server has closed a connection"),
            None => return Ok(()),
        };

        responses
            .into_iter()
            .try_for_each(|response| self.on_response(net.now, index, response))?;
        self.fill_and_flush(net, index);

        let connection = &mut self.connections[index];
        if self.pace == Pace::Reconnect && connection.is_ready && connection.pending.is_empty() {
            connection.socket.close(net);
            connection.is_ready = false;
            connection.sent_count = 0;
        }
        Ok(())
    }

    fn on_response(&mut self, now: Nanos, index: usize, response: Response) -> Result<()> {
        let connection = &mut self.connections[index];
        match response {
            Response::Ready => {
                connection.is_ready = true;
                connection.renewed_at = now;
            }
            Response::Done(id) => {
                let attempt = connection.pending.remove(&id);
                self.completions.extend(attempt.map(|attempt| attempt.planned_at..now));
            }
            Response::Failed(id, error) => {
                self.rejection_count += u64::from(is_rejection(&error));
                if let Some(attempt) = connection.pending.remove(&id) {
                    self.on_failed(now, attempt, error);
                }
            }
            Response::Expired => bail!("55: a lease that was renewed in time has expired"),
        }
        Ok(())
    }
}

impl Connection {
    /// Invariant 55: a ZooKeeper client has no reason to leave its server.
    fn keep_alive(&mut self, now: Nanos, door: Door) -> Result<()> {
        let silence = now.since(self.received_at);
        ensure!(
            door != Door::ZooKeeper || silence < ZK_SILENCE_MAX,
            "55: a session has received nothing for two thirds of its timeout"
        );

        if now.since(self.renewed_at) >= RENEWAL_INTERVAL {
            self.renewed_at = now;
            self.wire.renew(&mut self.out);
        }
        Ok(())
    }
}

/// Whether the text of an error reports an overload.
fn is_rejection(error: &str) -> bool {
    let texts = ["overloaded", "too many requests", "status 429", "status 503"];
    texts.iter().any(|text| error.contains(text))
}

/// The dial tokens of one connection differ only in this many bits.
const TOKEN_BITS: u32 = 20;

fn token_offset(connection_index: usize) -> u64 {
    (connection_index as u64) << TOKEN_BITS
}

/// The index of the connection that dials with the token at this offset in its client's range.
pub fn connection_index(token_offset: u64) -> usize {
    (token_offset >> TOKEN_BITS) as usize
}
