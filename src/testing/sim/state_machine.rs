//! A user's state machine behind its production adapter and door, and the clients that use it.

mod oracle;
mod tickets;

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use oracle::{Oracle, Request};
use quorate_base::{Nanos, Rng};
use quorate_state_machine::wire::{self, GREETING, HEADER_BYTES, Header, Kind, Status};
pub use tickets::{REALM, Tickets};

use crate::callers::RESPONSE_TIMEOUT;
use crate::cluster::Cluster;
use crate::environment::Environment;
use crate::event::Event;
use crate::net::{
    ClientSocket, DialState, OwnedNetEvent, STATE_MACHINE_CLIENTS, SocketEvent, VirtualNet,
    caller_id,
};
use crate::phases::Phase;

/// The maximum number of pending requests of one client.
const PIPELINE_DEPTH: usize = 8;
/// The time between two steps of a client.
const THINK_TIME_NS: Range<u64> = 2_000_000..40_000_000;

pub struct StateMachineClients {
    /// The clients, by caller index.
    clients: BTreeMap<usize, Client>,
    oracle: Oracle,
}

impl StateMachineClients {
    /// Starts the clients' machines, and schedules their first steps.
    pub fn start(env: &mut Environment, mut rng: Rng) -> StateMachineClients {
        let mut clients = BTreeMap::new();
        for index in STATE_MACHINE_CLIENTS {
            env.net.start(caller_id(index));
            env.schedule(Nanos::from_millis(100), Event::Caller(index));
            clients.insert(index, Client::new(index, rng.fork()));
        }
        StateMachineClients { clients, oracle: Oracle::default() }
    }

    pub fn step(&mut self, env: &mut Environment, index: usize) {
        let client = self.clients.get_mut(&index).expect("only existing clients have events");
        env.net.now = env.now();
        client.step(env, &mut self.oracle);

        let pause = Nanos(client.rng.between(THINK_TIME_NS.start, THINK_TIME_NS.end));
        env.schedule(pause, Event::Caller(index));
    }

    pub fn on_event(&mut self, env: &mut Environment, index: usize, event: OwnedNetEvent) {
        let client = self.clients.get_mut(&index).expect("only existing clients have events");
        match client.socket.on_event(&mut env.net, event) {
            Some(SocketEvent::Received(bytes)) => {
                let result = client.receive(env, &bytes, &mut self.oracle);
                env.fail_on_error(result);
            }
            Some(SocketEvent::Closed) => client.disconnect(&mut env.net),
            Some(SocketEvent::Connected) | None => {}
        }
    }

    /// Describes why the clients keep the run from ending, or returns `None` if they do not.
    pub fn busy_reason(&self) -> Option<String> {
        let (index, _) = self.clients.iter().find(|(_, client)| client.is_waiting())?;
        Some(format!("client {index} is waiting for a response"))
    }

    pub fn check_final_state(&self, cluster: &Cluster) -> Result<()> {
        let mut processes = cluster.processes();
        processes.try_for_each(|(id, node)| self.oracle.check_state(id, node.core.apply.machine()))
    }
}

/// A client that pipelines its requests, and never repeats one.
struct Client {
    rng: Rng,
    socket: ClientSocket,
    connection: Connection,
}

/// What a client forgets when it disconnects.
#[derive(Default)]
struct Connection {
    has_greeting: bool,
    /// Received bytes that do not yet form a complete response.
    input: Vec<u8>,
    /// The requests that have no response yet, by id.
    pending: BTreeMap<u64, Request>,
    /// The newest ticket that this connection has received.
    last_ticket: u64,
}

impl Client {
    fn new(index: usize, rng: Rng) -> Client {
        let socket = ClientSocket::new(caller_id(index));
        Client { rng, socket, connection: Connection::default() }
    }

    fn is_waiting(&self) -> bool {
        !self.connection.pending.is_empty()
    }

    /// Connects, disconnects or sends requests.
    fn step(&mut self, env: &mut Environment, oracle: &mut Oracle) {
        let should_leave = env.is_fault_phase() && self.rng.chance(0.01);

        match self.socket.state {
            DialState::Disconnected => {
                let server = *self.rng.pick(&env.cluster.members());
                self.socket.dial(&mut env.net, server);
            }
            _ if should_leave || self.is_overdue(env) => self.disconnect(&mut env.net),
            _ if self.connection.has_greeting && env.phase() < Phase::Converging => {
                self.send_requests(env, oracle)
            }
            _ => {}
        }
    }

    fn is_overdue(&self, env: &Environment) -> bool {
        if !self.connection.has_greeting {
            return env.now().since(self.socket.dialled_at) > RESPONSE_TIMEOUT;
        }

        // A server reports an unknown outcome only after it has found a leader again. The clients
        // of half of the worlds wait for that.
        let is_patient = env.seed % 2 == 1 && env.phase() < Phase::Converging;
        let mut requests = self.connection.pending.values();
        !is_patient && requests.any(|request| env.now().since(request.sent_at) > RESPONSE_TIMEOUT)
    }

    fn disconnect(&mut self, net: &mut VirtualNet) {
        self.socket.close(net);
        self.connection = Connection::default();
    }

    fn send_requests(&mut self, env: &mut Environment, oracle: &mut Oracle) {
        let room = PIPELINE_DEPTH - self.connection.pending.len();
        let count = room.min(self.rng.below(3) as usize);

        let mut frames = Vec::new();
        for _ in 0..count {
            let kind =
                *self.rng.pick(&[Kind::Command, Kind::Command, Kind::Query, Kind::LocalQuery]);
            let request = oracle.begin(kind, env.now(), self.connection.last_ticket);
            let body = match kind {
                Kind::Command => tickets::command(request.id, self.rng.below(200) as usize),
                Kind::Query | Kind::LocalQuery => tickets::COUNT_QUERY.to_vec(),
            };

            wire::write_request(&mut frames, kind, request.id, &body);
            self.connection.pending.insert(request.id, request);
        }
        self.socket.send(&mut env.net, &frames);
    }

    fn receive(&mut self, env: &mut Environment, bytes: &[u8], oracle: &mut Oracle) -> Result<()> {
        let connection = &mut self.connection;
        connection.input.extend_from_slice(bytes);
        if !connection.has_greeting && !connection.take_greeting() {
            return Ok(());
        }

        while let Some((header, body)) = connection.take_frame() {
            let status = Status::from_code(header.code).context("12: an invalid status")?;
            let request = connection.pending.remove(&header.id).context("12: an invalid id")?;
            env.log(|| format!("  {request:?} ends with {status:?}"));

            oracle.on_response(&request, status, &body)?;
            match status {
                Status::Done if request.kind == Kind::Command => {
                    connection.on_ticket(tickets::number(&body))?;
                    env.stats.state_machine_commands += 1;
                }
                Status::Done => env.stats.state_machine_queries += 1,
                Status::OutcomeUnknown => env.stats.state_machine_unknown_outcomes += 1,
                _ => env.stats.state_machine_refusals += 1,
            }
        }
        Ok(())
    }
}

impl Connection {
    /// Returns false until the whole greeting has arrived.
    fn take_greeting(&mut self) -> bool {
        self.has_greeting = self.input.starts_with(&GREETING);
        if self.has_greeting {
            self.input.drain(..GREETING.len());
        }
        self.has_greeting
    }

    fn take_frame(&mut self) -> Option<(Header, Vec<u8>)> {
        let header = Header::decode(self.input.first_chunk()?);
        let frame_len = HEADER_BYTES + header.body_len;
        let body = self.input.get(HEADER_BYTES..frame_len)?.to_vec();

        self.input.drain(..frame_len);
        Some((header, body))
    }

    /// Invariant 13: the commands of a connection are applied in order.
    fn on_ticket(&mut self, ticket: u64) -> Result<()> {
        ensure!(ticket > self.last_ticket, "13: ticket {ticket} follows {}", self.last_ticket);
        self.last_ticket = ticket;
        Ok(())
    }
}
