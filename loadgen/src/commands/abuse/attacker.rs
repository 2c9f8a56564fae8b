//! Runs all abusive connections on one thread. Connections that the server closes are replaced at
//! the rate of `--dial-rate`, so the attack continues even if the server defends itself.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use anyhow::{Result, anyhow};
use quorate_base::Rng;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;

use super::args::AbuseKind;
use super::traffic::AttackTraffic;
use crate::clock::{Clock, MILLI, SECOND};
use crate::drivers::poll::{Poll, ReadyEvent};
use crate::drivers::socket::{BufferedSocket, FillResult};
use crate::load::pool::{ClientProtocol, ClientSettings, Event};
use crate::plan::Plan;
use crate::types::Protocol;

const BUFFER_BYTES: usize = 1 << 10;
/// How far the attacker may fall behind its schedule. It skips actions that are overdue by more
/// than this time.
const LAG_MAX: u64 = 100 * MILLI;
/// The attacker checks at least this often whether it should stop.
const SLEEP_MAX: u64 = 20 * MILLI;
/// File descriptors reserved for uses other than connections.
const RESERVED_FILES: usize = 100;

#[derive(Clone)]
pub struct AttackConfig {
    pub kind: AbuseKind,
    pub target: Protocol,
    pub servers: Vec<SocketAddr>,
    pub connections: usize,
    /// The number of connections to open per second.
    pub dial_rate: f64,
    pub seed: u64,
    pub settings: ClientSettings,
    pub traffic: AttackTraffic,
}

impl AttackConfig {
    pub fn new(kind: AbuseKind, connections: usize, dial_rate: f64, plan: &Plan) -> AttackConfig {
        AttackConfig {
            kind,
            target: plan.protocol(),
            servers: plan.servers().addresses().to_vec(),
            connections,
            dial_rate,
            seed: plan.seed(),
            settings: ClientSettings {
                value: b"v".to_vec(),
                session_ms: 30_000,
                security: plan.servers().security().clone(),
            },
            traffic: AttackTraffic::new(plan),
        }
    }
}

/// Connection and traffic counters of an attack.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct AttackStats {
    #[serde(rename = "opened")]
    pub opened_connections: u64,
    #[serde(rename = "refused")]
    pub refused_connections: u64,
    /// Connections that the servers closed, or whose input could not be decoded.
    pub closed_by_server: u64,
    #[serde(rename = "held_max")]
    pub peak_connections: usize,
    #[serde(rename = "held_at_end")]
    pub final_connections: usize,
    /// The number of responses received, including the error responses that `errors` counts.
    pub responses: u64,
    pub errors: u64,
    pub bytes_out: u64,
    pub bytes_in: u64,
}

/// Raises the limit on open files if it is too low for `connections`.
pub fn raise_file_limit(connections: usize) -> Result<()> {
    let required_files = (connections + RESERVED_FILES) as u64;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= required_files) {
        return Ok(());
    }

    let new_limit = Rlimit {
        current: Some(required_files),
        maximum: limit.maximum.map(|hard_limit| hard_limit.max(required_files)),
    };
    setrlimit(Resource::Nofile, new_limit).map_err(|_| {
        let hard_limit = limit.maximum.unwrap_or(0);
        anyhow!(
            "the run needs {required_files} open files, but the limit is {hard_limit}; run \
            `ulimit -Hn {required_files}`, or lower --attack-conns"
        )
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Dialling,
    /// The connection is established, and the attacker reads what the server sends.
    Open,
    /// The attacker has permanently stopped reading from the connection.
    Stalled,
}

struct Connection<T> {
    protocol: T,
    socket: BufferedSocket,
    state: State,
    /// Whether the connection begins with a valid handshake.
    sends_handshake: bool,
    /// The request that is sent one byte at a time. `sent_bytes` is the offset of its next byte.
    slow_request: Vec<u8>,
    sent_bytes: usize,
}

pub struct Attacker<T> {
    config: AttackConfig,
    clock: Clock,
    poll: Poll,
    rng: Rng,
    slots: Vec<Option<Connection<T>>>,
    free_slots: VecDeque<usize>,
    /// The slot of the connection to close next, in attacks where each new connection replaces the
    /// oldest one.
    oldest_slot: usize,
    next_dial_at: u64,
    /// The slot for which `send_slowly` was last called. The calls go round-robin, and reach each
    /// slot once per second.
    slow_send_slot: usize,
    next_slow_send_at: u64,
    dial_count: u64,
    events: Vec<Event>,
    stats: AttackStats,
}

impl<T: ClientProtocol> Attacker<T> {
    /// Runs the attack until `should_stop` returns true.
    pub fn run(config: AttackConfig, should_stop: impl Fn() -> bool) -> io::Result<AttackStats> {
        let mut attacker = Attacker::<T>::new(config)?;
        let mut ready_events = Vec::new();
        while !should_stop() {
            attacker.run_timers();
            attacker.poll.wait(Some(attacker.time_to_next_timer()), &mut ready_events)?;
            // A slot that is freed here is not reused before the next iteration, so no event
            // reaches the wrong connection.
            ready_events.drain(..).for_each(|event| attacker.on_ready(event));
        }

        attacker.stats.final_connections = attacker.open_count();
        (0..attacker.slots.len()).for_each(|slot| attacker.close(slot));
        Ok(attacker.stats)
    }

    fn new(config: AttackConfig) -> io::Result<Attacker<T>> {
        Ok(Attacker {
            clock: Clock::start(),
            poll: Poll::open()?,
            rng: Rng::new(config.seed ^ 0x6d6f62),
            slots: (0..config.connections).map(|_| None).collect(),
            free_slots: (0..config.connections).collect(),
            oldest_slot: 0,
            next_dial_at: 0,
            slow_send_slot: 0,
            next_slow_send_at: 0,
            dial_count: 0,
            events: Vec::new(),
            stats: AttackStats::default(),
            config,
        })
    }

    fn time_to_next_timer(&self) -> u64 {
        let next_timer_at = self.next_dial_at.min(self.next_slow_send_at);
        next_timer_at.saturating_sub(self.clock.now()).min(SLEEP_MAX)
    }

    fn open_count(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    fn run_timers(&mut self) {
        let now = self.clock.now();
        let interval = (SECOND as f64 / self.config.dial_rate) as u64;
        self.next_dial_at = self.next_dial_at.max(now.saturating_sub(LAG_MAX));
        while self.next_dial_at <= now {
            self.next_dial_at += interval;
            self.dial();
        }

        if !matches!(self.config.kind, AbuseKind::Slow | AbuseKind::NoRead) {
            self.next_slow_send_at = u64::MAX;
            return;
        }

        self.next_slow_send_at = self.next_slow_send_at.max(now.saturating_sub(LAG_MAX));
        while self.next_slow_send_at <= now {
            self.next_slow_send_at += SECOND / self.slots.len() as u64;
            self.slow_send_slot = (self.slow_send_slot + 1) % self.slots.len();
            self.send_slowly(self.slow_send_slot);
        }
    }

    fn dial(&mut self) {
        let evicts_oldest = matches!(self.config.kind, AbuseKind::Malformed | AbuseKind::Flood);
        if self.free_slots.is_empty() && evicts_oldest {
            self.close(self.oldest_slot);
            self.oldest_slot = (self.oldest_slot + 1) % self.slots.len();
        }
        let Some(slot) = self.free_slots.pop_front() else { return };

        let server = self.config.servers[self.dial_count as usize % self.config.servers.len()];
        let sends_handshake = self.dial_count as usize / self.config.servers.len() % 2 == 1;
        self.dial_count += 1;

        let tls = self.config.settings.security.tls.as_ref();
        let Ok(socket) = BufferedSocket::connect(server, tls, BUFFER_BYTES)
            .and_then(|socket| socket.register(&self.poll, slot))
        else {
            self.stats.refused_connections += 1;
            return self.free_slots.push_back(slot);
        };

        let protocol = T::new(&self.config.settings);
        let state = State::Dialling;
        self.slots[slot] = Some(Connection {
            protocol,
            socket,
            state,
            sends_handshake,
            slow_request: Vec::new(),
            sent_bytes: 0,
        });
        self.stats.peak_connections = self.stats.peak_connections.max(self.open_count());
    }

    fn close(&mut self, slot: usize) {
        if let Some(conn) = self.slots[slot].take() {
            self.stats.bytes_out += conn.socket.bytes_out;
            self.stats.bytes_in += conn.socket.bytes_in;
            self.free_slots.push_back(slot);
        }
    }

    fn on_ready(&mut self, event: ReadyEvent) {
        let slot = event.token;
        let Some(conn) = &mut self.slots[slot] else { return };
        match conn.state {
            State::Dialling if conn.socket.check_connected().is_err() => {
                self.stats.refused_connections += 1;
                return self.close(slot);
            }
            State::Dialling => return self.on_connected(slot),
            // A stalled connection is polled only for hang-up, so this event means that the server
            // has closed it.
            State::Stalled => {
                self.stats.closed_by_server += 1;
                return self.close(slot);
            }
            State::Open => {}
        }

        if event.is_writable {
            self.flush(slot);
        }
        if event.is_readable {
            self.receive(slot);
        }
    }

    /// Sends the first bytes of the attack on a newly established connection.
    fn on_connected(&mut self, slot: usize) {
        self.stats.opened_connections += 1;
        let Some(Connection { protocol, socket, state, sends_handshake, slow_request, .. }) =
            &mut self.slots[slot]
        else {
            return;
        };
        *state = State::Open;

        let traffic = &self.config.traffic;
        match self.config.kind {
            AbuseKind::Slow => {
                protocol.handshake(slow_request);
                traffic.send_get(protocol, slow_request);
                self.flush(slot); // Starts the TLS handshake, if any.
            }
            AbuseKind::Idle | AbuseKind::Flood if !*sends_handshake => {
                let _ = self.poll.modify(socket.stream(), slot, false);
            }
            AbuseKind::Malformed => {
                if *sends_handshake {
                    protocol.handshake(&mut socket.out);
                }
                traffic.send_malformed(protocol, &mut self.rng, &mut socket.out);
                self.flush(slot);
            }
            AbuseKind::Idle | AbuseKind::Flood | AbuseKind::NoRead | AbuseKind::Expensive => {
                protocol.handshake(&mut socket.out);
                self.flush(slot);
            }
        }

        if self.config.kind == AbuseKind::Flood {
            self.close(slot);
        }
    }

    fn flush(&mut self, slot: usize) {
        let Some(conn) = &mut self.slots[slot] else { return };
        // Ignore a write error, because the next read detects the broken socket.
        let is_flushed = conn.socket.flush().unwrap_or(true);
        if conn.state == State::Open {
            let _ = self.poll.modify(conn.socket.stream(), slot, !is_flushed);
        }
    }

    fn receive(&mut self, slot: usize) {
        let Some(conn) = &mut self.slots[slot] else { return };
        match conn.socket.fill() {
            Ok(FillResult::Data)
                if matches!(self.config.kind, AbuseKind::Slow | AbuseKind::Malformed) =>
            {
                let (input, _) = conn.socket.buffers();
                let count = input.len();
                conn.socket.consume(count);
            }
            Ok(FillResult::Data) => self.handle_input(slot),
            Ok(FillResult::WouldBlock) => {}
            Ok(FillResult::Closed) | Err(_) => {
                self.stats.closed_by_server += 1;
                self.close(slot);
            }
        }
    }

    /// Decodes the input and sends the next request that the kind of attack calls for.
    fn handle_input(&mut self, slot: usize) {
        let Some(Connection { protocol, socket, state, .. }) = &mut self.slots[slot] else {
            return;
        };

        let (input, out) = socket.buffers();
        let Ok(consumed_bytes) = protocol.decode(input, out, &mut self.events) else {
            self.events.clear();
            self.stats.closed_by_server += 1;
            return self.close(slot);
        };
        socket.consume(consumed_bytes);

        let mut should_stall = false;
        for event in self.events.drain(..) {
            if let Event::Done { code, .. } = event {
                self.stats.responses += 1;
                self.stats.errors += u64::from(code != 0);
            }
            match (self.config.kind, event) {
                (AbuseKind::NoRead, Event::Ready) => {
                    self.config.traffic.send_watch(protocol, &mut socket.out);
                    should_stall = true;
                }
                (AbuseKind::Expensive, Event::Ready | Event::Done { .. }) => {
                    let random = self.rng.next_u64();
                    self.config.traffic.send_expensive(protocol, random, &mut socket.out);
                }
                _ => {}
            }
        }

        if should_stall {
            *state = State::Stalled;
            let _ = self.poll.watch_close_only(socket.stream(), slot);
        }
        if socket.has_output() {
            self.flush(slot);
        }
    }

    /// Sends one more byte of a slow request, or one more request from a client that never reads.
    /// It is called once per second for each connection.
    fn send_slowly(&mut self, slot: usize) {
        let Some(Connection { protocol, socket, state, slow_request, sent_bytes, .. }) =
            &mut self.slots[slot]
        else {
            return;
        };

        match (self.config.kind, *state) {
            (AbuseKind::Slow, State::Open) => {
                if *sent_bytes == slow_request.len() {
                    *sent_bytes = 0;
                    slow_request.clear();
                    self.config.traffic.send_get(protocol, slow_request);
                }
                socket.out.push(slow_request[*sent_bytes]);
                *sent_bytes += 1;
            }
            // Stop queueing requests once the server no longer reads them.
            (AbuseKind::NoRead, State::Stalled) if !socket.has_output() => {
                self.config.traffic.send_list(protocol, &mut socket.out)
            }
            (AbuseKind::NoRead, State::Stalled) => {}
            _ => return,
        }
        self.flush(slot);
    }
}
