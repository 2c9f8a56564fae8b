//! The connections of one thread. A lost connection is opened again, to the next server.

use std::net::SocketAddr;

use crate::clock::{Clock, MILLI, SECOND};
use crate::cluster::detect;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, ClientSettings, Event};
use crate::plan::Plan;

/// The session timeout of a client without a lease.
const SESSION_MS: u32 = 30_000;
/// How long the thread waits for each connection before the run.
const CONNECT_TIMEOUT: u64 = 5 * SECOND;
const BACKOFF_MAX: u64 = 100 * MILLI;
pub const TIMEOUT_CHECK_INTERVAL: u64 = 100 * MILLI;

struct Connection {
    server_index: usize,
    backoff: u64,
}

pub struct Connections<'a, T> {
    pub pool: ClientPool<T>,
    plan: &'a Plan,
    connections: Vec<Connection>,
    /// The lost connections, each with the time of its next attempt.
    redials: Vec<(u64, usize)>,
    next_timeout_check_at: u64,
    pub last_error: Option<String>,
}

fn settings(plan: &Plan, session_ms: u32) -> ClientSettings {
    ClientSettings { value: Vec::new(), session_ms, security: plan.servers().security().clone() }
}

impl<'a, T: ClientProtocol> Connections<'a, T> {
    pub fn new(plan: &'a Plan, clock: Clock) -> Result<Connections<'a, T>, RunError> {
        Ok(Connections {
            pool: ClientPool::new(clock, settings(plan, SESSION_MS)).map_err(RunError::epoll)?,
            plan,
            connections: Vec::new(),
            redials: Vec::new(),
            next_timeout_check_at: 0,
            last_error: None,
        })
    }

    pub fn count(&self) -> usize {
        self.connections.len()
    }

    /// Adds a connection and returns its index. `number` counts the connections of all threads.
    pub fn add(&mut self, number: usize, session_secs: Option<u32>) -> usize {
        let servers = self.plan.servers().addresses();
        let server_index = number % servers.len();
        self.connections.push(Connection { server_index, backoff: 0 });

        let session_ms = session_secs.map_or(SESSION_MS, |secs| secs * 1000);
        self.pool.add_with(servers[server_index], &settings(self.plan, session_ms))
    }

    /// Waits until all connections are open.
    pub fn open_all(&mut self, is_stopped: impl Fn() -> bool) -> Result<(), RunError> {
        let clock = self.pool.clock;
        let mut deadline = clock.now() + CONNECT_TIMEOUT;
        let mut events = Vec::new();

        for index in 0..self.count() {
            while !self.pool.is_ready(index) {
                if clock.now() >= deadline || is_stopped() {
                    return Err(self.connect_error(self.pool.server(index)));
                }
                self.turn(deadline, &mut events)?;
                events.clear();
            }
            deadline = clock.now() + CONNECT_TIMEOUT;
        }
        Ok(())
    }

    fn connect_error(&mut self, server: SocketAddr) -> RunError {
        let silence = || format!("{server}: the server accepts connections but does not respond");
        let error = self.last_error.take().unwrap_or_else(silence);
        let uses_tls = self.plan.servers().uses_tls();
        RunError::Connect(detect::explain(error, server, self.plan.protocol(), uses_tls))
    }

    /// Waits for events, at most until `deadline`, and appends them to `events`.
    pub fn turn(&mut self, deadline: u64, events: &mut Vec<ClientEvent>) -> Result<(), RunError> {
        let now = self.pool.clock.now();
        self.end_overdue_handshakes(now);
        let next_redial_at = self.redial(now);

        let first_new = events.len();
        self.pool.turn(deadline.min(next_redial_at), events).map_err(RunError::epoll)?;
        for &ClientEvent { client: index, event, time } in &events[first_new..] {
            match event {
                Event::Ready => self.connections[index].backoff = 0,
                Event::Disconnected => self.schedule_redial(index, time),
                _ => {}
            }
        }

        if let Some(error) = self.pool.take_last_error() {
            self.last_error = Some(error);
        }
        Ok(())
    }

    /// Closes a connection whose server has not responded in time. No event reports this.
    pub fn abort(&mut self, index: usize, now: u64) {
        let timeout_ms = self.plan.clients().timeout_ns() / MILLI;
        let server = self.pool.server(index);
        self.last_error = Some(format!("{server}: no response within {timeout_ms} ms"));

        self.pool.disconnect(index);
        self.schedule_redial(index, now);
    }

    fn schedule_redial(&mut self, index: usize, now: u64) {
        let Connection { server_index, backoff } = &mut self.connections[index];
        self.redials.push((now + *backoff, index));
        *backoff = (*backoff * 2).clamp(MILLI, BACKOFF_MAX);
        *server_index = (*server_index + 1) % self.plan.servers().addresses().len();
    }

    /// Returns the time of the next attempt.
    fn redial(&mut self, now: u64) -> u64 {
        for (_, index) in self.redials.extract_if(.., |(time, _)| *time <= now) {
            let server = self.plan.servers().address_for(self.connections[index].server_index);
            self.pool.redial(index, server);
        }
        self.redials.iter().map(|(time, _)| *time).min().unwrap_or(u64::MAX)
    }

    fn end_overdue_handshakes(&mut self, now: u64) {
        if now < self.next_timeout_check_at {
            return;
        }
        self.next_timeout_check_at = now + TIMEOUT_CHECK_INTERVAL;

        let timeout = self.plan.clients().timeout_ns();
        for index in 0..self.count() {
            if self.pool.is_connecting(index) && self.pool.last_send_at(index) + timeout < now {
                self.abort(index, now);
            }
        }
    }
}
