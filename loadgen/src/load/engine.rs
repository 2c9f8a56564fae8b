//! The event loop of one load thread, which manages connections, request slots and timeouts. It
//! takes operations from a `Source` and reports their outcomes to the `Recorder`. It does not
//! allocate per operation.

mod idle_links;
mod link;
mod poller;
mod slots;
mod timers;

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use idle_links::IdleLinks;
use link::{Link, State};
use poller::Poller;
use slots::PendingOp;
use timers::{Retry, Timers};

use crate::clock::{Clock, MILLI, SECOND};
use crate::drivers::poll::ReadyEvent;
use crate::drivers::security::TlsConfig;
use crate::drivers::socket::{BufferedSocket, DEFAULT_BUFFER_BYTES, FillResult};
use crate::drivers::{Completion, DecodeError, Driver, FinishedOp, Op, RequestSpec, Verdict};
use crate::load::record::{CODE_CONNECTION_LOST, CODE_MALFORMED, CODE_TIMEOUT, CODE_UNANSWERED};
use crate::load::recorder::Recorder;
use crate::load::source::{NextOp, Source};

/// The minimum number of slots per connection, so that even a single client can pipeline the
/// creation of its keys.
const SLOTS_MIN: usize = 64;
/// How long an interrupted run waits for outstanding operations.
pub const STOP_TIMEOUT: u64 = SECOND;

pub struct EngineSettings {
    pub servers: Vec<SocketAddr>,
    pub tls: Option<TlsConfig>,
    /// The indexes of this thread's connections among those of all threads. A connection's index
    /// selects its initial server.
    pub conns: Range<usize>,
    /// The maximum number of outstanding operations per connection.
    pub depth: usize,
    pub timeout: u64,
    /// Setting this flag ends the run early.
    pub stop_flag: Arc<AtomicBool>,
}

/// An error, with the server that caused it.
#[derive(Debug, thiserror::Error)]
#[error("{server}: {reason}")]
pub struct ServerError {
    pub server: SocketAddr,
    pub reason: String,
}

/// The reason why `Engine::issue` has stopped sending.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pause {
    SlotsBusy,
    /// The next operation is due at this time.
    Until(u64),
    Exhausted,
}

pub struct Engine<D> {
    clock: Clock,
    settings: EngineSettings,
    poller: Poller,
    timers: Timers,
    links: Vec<Link<D>>,
    idle_links: IdleLinks,
    /// The indexes of the links that have unflushed output.
    dirty_links: Vec<usize>,
    /// The current limit on outstanding operations per connection. It is raised while the keys are
    /// created before the run.
    depth: usize,
    outstanding_op_count: usize,
    /// The number of operations that have ended, with any outcome.
    finished_op_count: u64,
    completions: Vec<Completion>,
    last_error: Option<ServerError>,
    has_protocol_mismatch: bool,
    recorder: Recorder,
}

impl<D: Driver> Engine<D> {
    pub fn new(
        clock: Clock,
        settings: EngineSettings,
        spec: &Arc<RequestSpec>,
        recorder: Recorder,
    ) -> io::Result<Self> {
        let slot_count = settings.depth.max(SLOTS_MIN);
        let new_link = |id: usize| {
            Link::new(id as u32, D::new(spec, slot_count), id % settings.servers.len(), slot_count)
        };

        Ok(Engine {
            clock,
            poller: Poller::open()?,
            timers: Timers::default(),
            links: settings.conns.clone().map(new_link).collect(),
            idle_links: IdleLinks::new(settings.conns.len()),
            dirty_links: Vec::new(),
            depth: settings.depth,
            outstanding_op_count: 0,
            finished_op_count: 0,
            completions: Vec::new(),
            last_error: None,
            has_protocol_mismatch: false,
            recorder,
            settings,
        })
    }

    pub fn recorder(&mut self) -> &mut Recorder {
        &mut self.recorder
    }

    /// Sets how long the thread spins before it sleeps.
    pub fn set_busy_poll(&mut self, nanos: u64) {
        self.poller.set_busy_poll(nanos);
    }

    fn is_stopped(&self) -> bool {
        self.settings.stop_flag.load(Ordering::Relaxed)
    }

    /// Opens all connections and waits until they are ready.
    pub fn connect(&mut self, timeout: u64) -> Result<(), ServerError> {
        let deadline = self.clock.now() + timeout;
        loop {
            let now = self.clock.now();
            self.run_timers(now);
            if self.links.iter().all(|link| link.state == State::Ready) {
                return Ok(());
            }
            if self.has_protocol_mismatch || now >= deadline || self.is_stopped() {
                return Err(self.last_error.take().unwrap_or_else(|| self.unresponsive_error()));
            }

            if let Err(error) = self.wait(deadline) {
                let server = self.settings.servers[0];
                return Err(ServerError { server, reason: format!("epoll: {error}") });
            }
            while let Some(event) = self.poller.next_event() {
                self.on_ready(event);
            }
        }
    }

    fn unresponsive_error(&self) -> ServerError {
        let link =
            self.links.iter().find(|link| link.state != State::Ready).expect("a link is not ready");
        let reason = "the server accepts connections but does not respond".into();
        ServerError { server: self.settings.servers[link.server_index], reason }
    }

    /// Sets how many operations each connection may have outstanding. `None` lets a connection use
    /// all its slots.
    pub fn set_depth(&mut self, depth: Option<usize>) {
        self.depth = depth.unwrap_or(SLOTS_MIN.max(self.settings.depth));
        for index in 0..self.links.len() {
            self.mark_idle(index);
        }
    }

    /// Sends operations from `source` until the time `issue_until`, then waits for responses until
    /// the time `give_up_at`.
    pub fn run<S: Source>(
        &mut self,
        source: &mut S,
        issue_until: u64,
        mut give_up_at: u64,
    ) -> io::Result<()> {
        let mut is_exhausted = false;
        loop {
            let now = self.clock.now();
            self.run_timers(now);
            if !is_exhausted && self.is_stopped() {
                is_exhausted = true;
                give_up_at = give_up_at.min(now + STOP_TIMEOUT);
            }

            let mut wake_at = issue_until;
            if !is_exhausted {
                is_exhausted = now >= issue_until;
                match self.issue(source, now) {
                    Pause::Exhausted => is_exhausted = true,
                    Pause::Until(time) => wake_at = wake_at.min(time),
                    Pause::SlotsBusy => {}
                }
            }
            if (is_exhausted && self.outstanding_op_count == 0) || now >= give_up_at {
                return Ok(());
            }

            self.wait(if is_exhausted { give_up_at } else { wake_at.min(give_up_at) })?;
            while let Some(event) = self.poller.next_event() {
                if let Some(now) = self.on_ready(event)
                    && !S::IS_OPEN_LOOP
                    && !is_exhausted
                {
                    // A closed loop sends the next operation before it handles other connections.
                    is_exhausted = self.issue(source, now) == Pause::Exhausted;
                }
            }
        }
    }

    /// Ends all outstanding operations with an unknown outcome, and records their age as their
    /// latency.
    pub fn abandon(&mut self) {
        let now = self.clock.now();
        for index in 0..self.links.len() {
            if self.links[index].slots.in_flight() > 0 {
                self.on_disconnect(index, now, CODE_UNANSWERED);
            }
        }
    }

    /// Waits for the sockets until `deadline`, or until a timer is due.
    fn wait(&mut self, deadline: u64) -> io::Result<()> {
        let next_timer_at = self.timers.next_deadline().min(self.recorder.next_tick());
        self.poller.wait(self.clock, deadline.min(next_timer_at))
    }

    /// Sends operations for as long as one is due and a slot is free.
    fn issue<S: Source>(&mut self, source: &mut S, now: u64) -> Pause {
        let pause = loop {
            let Some(index) = self.idle_links.current() else { break Pause::SlotsBusy };
            if !self.links[index].has_room(self.depth) {
                self.idle_links.remove_current();
                continue;
            }

            let (op, intended_at) = match source.next(now) {
                NextOp::Op(op, intended_at) => (op, intended_at),
                NextOp::WaitUntil(time) => break Pause::Until(time),
                NextOp::Exhausted => break Pause::Exhausted,
            };

            let due_at = S::IS_OPEN_LOOP.then(|| source.due_at(intended_at));
            self.send(index, op, intended_at, now, due_at);
            if S::IS_OPEN_LOOP {
                self.idle_links.advance();
            }
        };
        self.idle_links.end_turn();

        while let Some(index) = self.dirty_links.pop() {
            self.links[index].is_dirty = false;
            self.flush(index, now);
        }
        pause
    }

    /// Encodes an operation into the output buffer of the link at `index`. `intended_at` is the
    /// time from which its latency is measured. In an open loop, `due_at` is the time at which it
    /// should have been sent.
    fn send(&mut self, index: usize, op: Op, intended_at: u64, now: u64, due_at: Option<u64>) {
        let link = &mut self.links[index];
        let tag = link.slots.insert(op, intended_at, now);
        link.last_send_at = now;
        self.outstanding_op_count += 1;

        let socket = link.socket.as_mut().expect("a ready link has a socket");
        link.driver.encode(&op, tag, &mut socket.out);
        if !link.is_dirty {
            link.is_dirty = true;
            self.dirty_links.push(index);
        }

        // If all slots were busy when the operation became due, the delay is the server's fault.
        // Otherwise it is loadgen's.
        let unblocked_at = self.idle_links.unblocked_at();
        let was_queued = due_at.is_some_and(|due_at| unblocked_at > due_at);
        let sendable_at = due_at.map_or(now, |due_at| due_at.max(unblocked_at));
        self.recorder.on_send(intended_at, was_queued, sendable_at..now);
    }

    fn flush(&mut self, index: usize, now: u64) {
        let link = &mut self.links[index];
        let Some(socket) = link.socket.as_mut() else { return };
        let is_flushed = match socket.flush() {
            Ok(is_flushed) => is_flushed,
            Err(error) => {
                return self.fail_link(index, now, CODE_CONNECTION_LOST, error.to_string());
            }
        };

        if is_flushed == link.wants_write {
            link.wants_write = !is_flushed;
            let token = poll_token(index, link.generation);
            if let Err(error) = self.poller.registry().modify(socket.stream(), token, !is_flushed) {
                self.fail_link(index, now, CODE_CONNECTION_LOST, error.to_string());
            }
        }
    }

    /// Handles a poll event. If it reads from the socket, which may finish operations, it returns
    /// the time of that read.
    fn on_ready(&mut self, event: ReadyEvent) -> Option<u64> {
        let index = event.token & 0xffff_ffff;
        let link = &self.links[index];
        if link.generation as usize != event.token >> 32 || link.socket.is_none() {
            return None;
        }

        if matches!(link.state, State::Connecting { .. }) {
            self.start_handshake(index);
            return None;
        }

        if event.is_writable && link.wants_write {
            let now = self.clock.now();
            self.flush(index, now);
        }
        if event.is_readable { self.receive(index) } else { None }
    }

    fn start_handshake(&mut self, index: usize) {
        let now = self.clock.now();
        let link = &mut self.links[index];
        let socket = link.socket.as_mut().expect("a connecting link has a socket");
        if let Err(error) = socket.check_connected() {
            return self.fail_link(index, now, CODE_CONNECTION_LOST, error.to_string());
        }

        link.driver.handshake(&mut socket.out);
        link.state = State::Handshaking { since: now };

        // `dial` registered the socket for writability. `flush` updates the registration.
        link.wants_write = true;
        self.flush(index, now);
        self.check_ready(index);
    }

    /// Marks the link as ready once its driver is ready. Some protocols are ready without a
    /// handshake response.
    fn check_ready(&mut self, index: usize) {
        let link = &mut self.links[index];
        if matches!(link.state, State::Handshaking { .. }) && link.driver.is_ready() {
            link.state = State::Ready;
            link.backoff = 0;
            link.last_send_at = self.clock.now();
            self.mark_idle(index);
        }
    }

    fn receive(&mut self, index: usize) -> Option<u64> {
        let link = &mut self.links[index];
        let read_result = link.socket.as_mut()?.fill();
        let now = self.clock.now();

        match read_result {
            Ok(FillResult::Data) => self.decode(index, now),
            Ok(FillResult::WouldBlock) => return None,
            Ok(FillResult::Closed) => {
                let reason = "the server closed the connection".into();
                self.fail_link(index, now, CODE_CONNECTION_LOST, reason);
            }
            Err(error) => {
                // A TLS error in the first handshake is fatal, because an untrusted certificate
                // would still be untrusted at the next attempt.
                let is_tls_error = error.kind() == io::ErrorKind::Other;
                self.has_protocol_mismatch |= is_tls_error && link.is_first_handshake();
                self.fail_link(index, now, CODE_CONNECTION_LOST, error.to_string());
            }
        }
        Some(now)
    }

    /// Decodes a link's input, and finishes the operations that it answers.
    fn decode(&mut self, index: usize, now: u64) {
        let link = &mut self.links[index];
        let socket = link.socket.as_mut().expect("the socket has just received data");
        let (input, out) = socket.buffers();
        match link.driver.decode(input, out, &mut self.completions) {
            Ok(consumed_bytes) => socket.consume(consumed_bytes),
            Err(DecodeError(reason)) => {
                self.has_protocol_mismatch |= link.is_first_handshake();
                self.completions.clear();
                return self.fail_link(index, now, CODE_MALFORMED, reason);
            }
        }
        let needs_flush = socket.has_output() && !link.wants_write;

        let mut completions = std::mem::take(&mut self.completions);
        for completion in completions.drain(..) {
            self.finish(index, completion, now);
        }
        self.completions = completions;

        if needs_flush {
            self.flush(index, now);
        }
        self.check_ready(index);
        self.mark_idle(index);
    }

    fn finish(&mut self, index: usize, completion: Completion, now: u64) {
        let Completion { tag, verdict, revision, stamp } = completion;
        let link = &mut self.links[index];
        let Some(PendingOp { op, intended_at, sent_at, .. }) = link.slots.get(tag) else { return };

        if let Verdict::Retry(code) = verdict {
            self.recorder.on_rejection(intended_at);
            self.timers
                .add_retry(Retry { link_index: index, generation: link.generation, tag }, now);
            self.last_error.get_or_insert_with(|| ServerError {
                server: self.settings.servers[link.server_index],
                reason: format!("the server rejected a request with code {code}"),
            });
            return;
        }

        link.slots.remove(tag);
        self.outstanding_op_count -= 1;
        self.finished_op_count += 1;
        self.recorder.on_end(&FinishedOp {
            client: link.id,
            op,
            intended_at,
            sent_at,
            finished_at: now,
            verdict,
            revision,
            stamp,
        });
    }

    /// Adds a link to `idle_links` if it is ready and has a free slot.
    fn mark_idle(&mut self, index: usize) {
        if self.links[index].has_room(self.depth) {
            self.idle_links.insert(index, self.clock);
        }
    }

    fn fail_link(&mut self, index: usize, now: u64, code: i32, reason: String) {
        let server = self.settings.servers[self.links[index].server_index];
        self.last_error = Some(ServerError { server, reason });
        self.on_disconnect(index, now, code);
    }

    /// Finishes the link's outstanding operations with an unknown outcome, and schedules a
    /// reconnect to the next server.
    fn on_disconnect(&mut self, index: usize, now: u64, code: i32) {
        for tag in self.links[index].slots.tags() {
            self.finish(index, Completion::new(tag, Verdict::Unknown(code)), now);
        }
        self.recorder.on_disconnect();

        let link = &mut self.links[index];
        if let Some(socket) = link.socket.take() {
            self.recorder.on_bytes(socket.bytes_in, socket.bytes_out);
        }
        link.back_off(now, self.settings.servers.len());
        self.timers.reconnect_by(now);
    }

    fn run_timers(&mut self, now: u64) {
        if now >= self.recorder.next_tick() {
            self.end_second(now);
        }
        if self.timers.poll_reconnect(now) {
            self.reconnect(now);
        }
        while let Some(retry) = self.timers.poll_retry(now) {
            self.resend(retry, now);
        }
        if self.timers.poll_timeout_check(now, self.settings.timeout) {
            self.check_timeouts(now);
        }
    }

    fn end_second(&mut self, now: u64) {
        for socket in self.links.iter_mut().filter_map(|link| link.socket.as_mut()) {
            let bytes_in = std::mem::take(&mut socket.bytes_in);
            let bytes_out = std::mem::take(&mut socket.bytes_out);
            self.recorder.on_bytes(bytes_in, bytes_out);
        }
        self.recorder.tick(now);
    }

    /// Sends a rejected operation again, if its connection is still open.
    fn resend(&mut self, Retry { link_index, generation, tag }: Retry, now: u64) {
        let link = &mut self.links[link_index];
        if link.generation != generation || link.state != State::Ready {
            return;
        }
        let Some(socket) = link.socket.as_mut() else { return };
        let Some(op) = link.slots.resend(tag, now) else { return };

        link.last_send_at = now;
        link.driver.encode(&op, tag, &mut socket.out);
        self.flush(link_index, now);
    }

    fn reconnect(&mut self, now: u64) {
        for index in 0..self.links.len() {
            match self.links[index].state {
                State::Down { retry_at } if retry_at > now => self.timers.reconnect_by(retry_at),
                State::Down { .. } => self.dial(index, now),
                _ => {}
            }
        }
    }

    fn dial(&mut self, index: usize, now: u64) {
        let link = &mut self.links[index];
        link.generation = link.generation.wrapping_add(1);
        let token = poll_token(index, link.generation);

        let server = self.settings.servers[link.server_index];
        let socket = if D::USES_DATAGRAMS {
            BufferedSocket::connect_udp(server)
        } else {
            BufferedSocket::connect(server, self.settings.tls.as_ref(), DEFAULT_BUFFER_BYTES)
        };

        match socket.and_then(|socket| socket.register(self.poller.registry(), token)) {
            Ok(socket) => {
                link.socket = Some(socket);
                link.state = State::Connecting { since: now };
            }
            Err(error) => self.fail_link(index, now, CODE_CONNECTION_LOST, error.to_string()),
        }
    }

    fn check_timeouts(&mut self, now: u64) {
        let timeout = self.settings.timeout;
        for index in 0..self.links.len() {
            let link = &mut self.links[index];
            if link.is_overdue(now, timeout) {
                let reason = format!("no response within {} ms", timeout / MILLI);
                self.fail_link(index, now, CODE_TIMEOUT, reason);
            } else if link.needs_heartbeat(now) {
                link.last_send_at = now;
                if let Some(socket) = link.socket.as_mut() {
                    link.driver.heartbeat(&mut socket.out);
                }
                self.flush(index, now);
            }
        }
    }

    /// The most recent connection error.
    pub fn last_error(&self) -> Option<String> {
        self.last_error.as_ref().map(ServerError::to_string)
    }

    pub fn finished_op_count(&self) -> u64 {
        self.finished_op_count
    }
}

/// Builds the poll token of a link. The upper 32 bits hold the link's generation, so that events
/// from an earlier socket can be recognized.
fn poll_token(index: usize, generation: u32) -> usize {
    index | (generation as usize) << 32
}

#[cfg(test)]
mod tests;
