//! The event loop of one load thread, which manages connections, request slots and timeouts. It
//! takes operations from a `Source` and reports their outcomes to the `Recorder`. It does not
//! allocate per operation.

mod link;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use link::{FREE_SLOT, Link, Slot, State};

use crate::clock::{Clock, MILLI, SECOND};
use crate::drivers::poll::{Poll, ReadyEvent};
use crate::drivers::security::TlsConfig;
use crate::drivers::socket::{BufferedSocket, DEFAULT_BUFFER_BYTES, FillResult};
use crate::drivers::{Completion, Driver, FinishedOp, Op, RequestSpec, Verdict};
use crate::load::record::{CODE_CONNECTION_LOST, CODE_MALFORMED, CODE_TIMEOUT, CODE_UNANSWERED};
use crate::load::recorder::Recorder;
use crate::load::source::{NextOp, Source};

/// The minimum number of slots per connection, so that even a single client can pipeline the
/// creation of its keys.
const SLOTS_MIN: usize = 64;
/// A send counts as late if loadgen delays it by more than this time. Late sends mean that the
/// client is too slow.
const LATE_THRESHOLD: u64 = MILLI;
/// The maximum number of connections over which an open loop spreads the operations that are due at
/// once. Each connection costs a system call, so using more connections would delay later sends.
/// The next iteration uses the next group of connections.
const CONNS_PER_TURN: usize = 64;
const HEARTBEAT_INTERVAL: u64 = 8 * SECOND;
const BACKOFF_MAX: u64 = 100 * MILLI;
/// The delay before a rejected operation is retried.
const RETRY_PAUSE: u64 = 10 * MILLI;
/// How long an interrupted run waits for outstanding operations.
const STOP_TIMEOUT: u64 = SECOND;

pub struct EngineSettings {
    pub servers: Vec<SocketAddr>,
    pub tls: Option<TlsConfig>,
    /// The number of connections that this thread opens.
    pub conns: usize,
    /// The index of this thread's first connection among those of all threads. A connection's index
    /// selects its initial server.
    pub first_conn: usize,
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

pub struct Engine<D> {
    clock: Clock,
    poll: Poll,
    settings: EngineSettings,
    links: Vec<Link<D>>,
    /// The current limit on outstanding operations per connection. It is raised while the keys are
    /// created before the run.
    depth: usize,
    /// The indexes of the links that have a free slot, in the order in which they are used.
    idle_links: VecDeque<usize>,
    /// The indexes of the links that have unflushed output.
    dirty_links: Vec<usize>,
    outstanding_op_count: usize,
    /// The last time at which a slot became free after all slots had been busy.
    unblocked_at: u64,
    /// The rejected operations that wait for a retry, as (retry time, link index, link generation,
    /// slot index).
    retry_queue: VecDeque<(u64, usize, u32, u32)>,
    next_timeout_check_at: u64,
    next_reconnect_at: u64,
    ready_events: Vec<ReadyEvent>,
    completions: Vec<Completion>,
    last_error: Option<ServerError>,
    has_protocol_mismatch: bool,
    /// The number of operations that have ended, with any outcome.
    finished_op_count: u64,
    pub recorder: Recorder,
    /// How long the thread spins before it sleeps.
    pub busy_poll: u64,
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
        let links =
            (settings.first_conn..settings.first_conn + settings.conns).map(new_link).collect();
        Ok(Engine {
            clock,
            poll: Poll::open()?,
            depth: settings.depth,
            settings,
            links,
            idle_links: VecDeque::new(),
            dirty_links: Vec::new(),
            outstanding_op_count: 0,
            unblocked_at: 0,
            retry_queue: VecDeque::new(),
            next_timeout_check_at: 0,
            next_reconnect_at: 0,
            ready_events: Vec::new(),
            completions: Vec::new(),
            last_error: None,
            has_protocol_mismatch: false,
            finished_op_count: 0,
            recorder,
            busy_poll: 0,
        })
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
            if self.has_protocol_mismatch
                || now >= deadline
                || self.settings.stop_flag.load(Ordering::Relaxed)
            {
                return Err(self.last_error.take().unwrap_or_else(|| self.unresponsive_error()));
            }
            if let Err(error) = self.turn(deadline) {
                return Err(ServerError {
                    server: self.settings.servers[0],
                    reason: format!("epoll: {error}"),
                });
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
        give_up_at: u64,
    ) -> io::Result<()> {
        let mut is_exhausted = false;
        let mut give_up_at = give_up_at;
        loop {
            let now = self.clock.now();
            self.run_timers(now);
            if !is_exhausted && self.settings.stop_flag.load(Ordering::Relaxed) {
                is_exhausted = true;
                give_up_at = give_up_at.min(now + STOP_TIMEOUT);
            }
            let mut wake_at = issue_until;
            if !is_exhausted {
                is_exhausted = now >= issue_until;
                match self.issue(source, now) {
                    NextOp::Exhausted => is_exhausted = true,
                    NextOp::WaitUntil(time) => wake_at = wake_at.min(time),
                    NextOp::Op(..) => {}
                }
            }
            if (is_exhausted && self.outstanding_op_count == 0) || now >= give_up_at {
                return Ok(());
            }
            self.wait(if is_exhausted { give_up_at } else { wake_at.min(give_up_at) })?;
            let mut ready_events = std::mem::take(&mut self.ready_events);
            for event in ready_events.drain(..) {
                if let Some(now) = self.on_ready(event)
                    && !S::IS_OPEN_LOOP
                    && !is_exhausted
                {
                    // A closed loop sends the next operation before it handles other connections.
                    is_exhausted = matches!(self.issue(source, now), NextOp::Exhausted);
                }
            }
            self.ready_events = ready_events;
        }
    }

    /// Ends all outstanding operations with an unknown outcome, and records their age as their
    /// latency.
    pub fn abandon(&mut self) {
        let now = self.clock.now();
        for index in 0..self.links.len() {
            if self.links[index].in_flight > 0 {
                self.on_disconnect(index, now, CODE_UNANSWERED);
            }
        }
    }

    fn turn(&mut self, deadline: u64) -> io::Result<()> {
        self.wait(deadline)?;
        for event in std::mem::take(&mut self.ready_events) {
            self.on_ready(event);
        }
        Ok(())
    }

    fn wait(&mut self, deadline: u64) -> io::Result<()> {
        let next_resend_at = self.retry_queue.front().map_or(u64::MAX, |(time, ..)| *time);
        let deadline = deadline
            .min(self.next_timeout_check_at)
            .min(self.next_reconnect_at)
            .min(self.recorder.next_tick())
            .min(next_resend_at);
        let mut now = self.clock.now();
        let spin_until = deadline.min(now + self.busy_poll);
        while now < spin_until {
            self.poll.wait(Some(0), &mut self.ready_events)?;
            if !self.ready_events.is_empty() {
                return Ok(());
            }
            now = self.clock.now();
        }
        self.poll.wait(Some(deadline.saturating_sub(now)), &mut self.ready_events)
    }

    /// Sends operations while slots are free. Returns a placeholder `NextOp::Op` if all slots are
    /// busy. Otherwise returns the last result of `source`.
    fn issue<S: Source>(&mut self, source: &mut S, now: u64) -> NextOp {
        let mut last_result = NextOp::Op(FREE_SLOT.op, 0);
        let mut queue_position = 0;
        let mut used_link_count = 0;
        // A closed loop fills the first link of the queue before it uses the next. An open loop
        // goes round-robin over the first `CONNS_PER_TURN` links, and afterwards moves the links
        // that it used to the end of the queue.
        while let Some(&index) = self.idle_links.get(queue_position) {
            let link = &mut self.links[index];
            if link.state != State::Ready || link.in_flight >= self.depth {
                link.is_in_idle_queue = false;
                self.idle_links.remove(queue_position);
                queue_position =
                    if queue_position < self.idle_links.len() { queue_position } else { 0 };
                continue;
            }
            match source.next(now) {
                NextOp::Op(op, intended_at) => {
                    self.send(
                        index,
                        op,
                        intended_at,
                        now,
                        S::IS_OPEN_LOOP.then(|| source.due_at(intended_at)),
                    );
                    if S::IS_OPEN_LOOP {
                        queue_position += 1;
                        used_link_count = used_link_count.max(queue_position);
                        queue_position =
                            if queue_position < self.idle_links.len().min(CONNS_PER_TURN) {
                                queue_position
                            } else {
                                0
                            };
                    }
                }
                other => {
                    last_result = other;
                    break;
                }
            }
        }
        self.idle_links.rotate_left(used_link_count.min(self.idle_links.len()));
        while let Some(index) = self.dirty_links.pop() {
            self.links[index].is_dirty = false;
            self.flush(index, now);
        }
        last_result
    }

    /// Encodes an operation into the output buffer of the link at `index`. `intended_at` is the
    /// time from which its latency is measured. In an open loop, `due_at` is the time at which it
    /// should have been sent.
    fn send(&mut self, index: usize, op: Op, intended_at: u64, now: u64, due_at: Option<u64>) {
        let link = &mut self.links[index];
        let socket = link.socket.as_mut().expect("a ready link has a socket");
        let tag = link.free_slots.pop().expect("the link has a free slot");
        link.slots[tag as usize] =
            Slot { op, intended_at, sent_at: now, last_sent_at: now, is_busy: true };
        if link.in_flight == 0 {
            link.oldest_sent_at = now;
        }
        link.in_flight += 1;
        link.last_send_at = now;
        self.outstanding_op_count += 1;
        link.driver.encode(&op, tag, &mut socket.out);
        if !link.is_dirty {
            link.is_dirty = true;
            self.dirty_links.push(index);
        }
        // If all slots were busy when the operation became due, the delay is the server's fault.
        // Otherwise it is loadgen's.
        let was_queued = due_at.is_some_and(|due_at| self.unblocked_at > due_at);
        let is_late = due_at.is_some_and(|due_at| {
            now.saturating_sub(due_at.max(self.unblocked_at)) > LATE_THRESHOLD
        });
        self.recorder.on_send(intended_at, was_queued, is_late);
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
            if let Err(error) = self.poll.modify(socket.stream(), token, !is_flushed) {
                self.fail_link(index, now, CODE_CONNECTION_LOST, error.to_string());
            }
        }
    }

    /// Handles a poll event. If it reads from the socket, which may finish operations, it returns
    /// the time of that read.
    fn on_ready(&mut self, event: ReadyEvent) -> Option<u64> {
        let index = event.token & 0xffff_ffff;
        if self.links[index].generation as usize != event.token >> 32
            || self.links[index].socket.is_none()
        {
            return None;
        }
        if matches!(self.links[index].state, State::Connecting { .. }) {
            self.start_handshake(index);
            return None;
        }
        if event.is_writable && self.links[index].wants_write {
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
        // `reconnect` registered the socket for writability. `flush` updates the registration.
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
        let socket = link.socket.as_mut()?;
        let read_result = socket.fill();
        let now = self.clock.now();
        match read_result {
            Ok(FillResult::Data) => {}
            Ok(FillResult::WouldBlock) => return None,
            Ok(FillResult::Closed) => {
                self.fail_link(
                    index,
                    now,
                    CODE_CONNECTION_LOST,
                    "the server closed the connection".into(),
                );
                return Some(now);
            }
            Err(error) => {
                // A TLS error in the first handshake is fatal, because an untrusted certificate
                // would still be untrusted at the next attempt.
                let is_tls_error = error.kind() == io::ErrorKind::Other;
                self.has_protocol_mismatch |= is_tls_error && link.is_first_handshake();
                self.fail_link(index, now, CODE_CONNECTION_LOST, error.to_string());
                return Some(now);
            }
        }
        let (input, out) = socket.buffers();
        match link.driver.decode(input, out, &mut self.completions) {
            Ok(consumed_bytes) => socket.consume(consumed_bytes),
            Err(error) => {
                self.has_protocol_mismatch |= link.is_first_handshake();
                self.completions.clear();
                self.fail_link(index, now, CODE_MALFORMED, error.0);
                return Some(now);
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
        Some(now)
    }

    fn finish(&mut self, index: usize, completion: Completion, now: u64) {
        let link = &mut self.links[index];
        let slot = &mut link.slots[completion.tag as usize];
        if !slot.is_busy {
            return;
        }
        if let Verdict::Retry(code) = completion.verdict {
            self.recorder.on_rejection(slot.intended_at);
            self.retry_queue.push_back((now + RETRY_PAUSE, index, link.generation, completion.tag));
            let server = self.settings.servers[link.server_index];
            self.last_error.get_or_insert_with(|| ServerError {
                server,
                reason: format!("the server rejected a request with code {code}"),
            });
            return;
        }
        slot.is_busy = false;
        self.finished_op_count += 1;
        link.in_flight -= 1;
        link.free_slots.push(completion.tag);
        self.outstanding_op_count -= 1;
        self.recorder.on_end(&FinishedOp {
            client: link.id,
            op: slot.op,
            intended_at: slot.intended_at,
            sent_at: slot.sent_at,
            finished_at: now,
            verdict: completion.verdict,
            revision: completion.revision,
            stamp: completion.stamp,
        });
    }

    /// Adds a link to `idle_links` if it is ready and has a free slot.
    fn mark_idle(&mut self, index: usize) {
        let link = &mut self.links[index];
        if link.state == State::Ready && link.in_flight < self.depth && !link.is_in_idle_queue {
            if self.idle_links.is_empty() {
                self.unblocked_at = self.clock.now();
            }
            link.is_in_idle_queue = true;
            self.idle_links.push_back(index);
        }
    }

    fn fail_link(&mut self, index: usize, now: u64, code: i32, reason: String) {
        self.last_error = Some(ServerError {
            server: self.settings.servers[self.links[index].server_index],
            reason,
        });
        self.on_disconnect(index, now, code);
    }

    /// Finishes the link's outstanding operations with an unknown outcome, and schedules a
    /// reconnect to the next server.
    fn on_disconnect(&mut self, index: usize, now: u64, code: i32) {
        for tag in 0..self.links[index].slots.len() {
            if self.links[index].slots[tag].is_busy {
                self.finish(index, Completion::new(tag as u32, Verdict::Unknown(code)), now);
            }
        }
        self.recorder.on_disconnect();
        let link = &mut self.links[index];
        if let Some(socket) = link.socket.take() {
            self.recorder.on_bytes(socket.bytes_in, socket.bytes_out);
        }
        link.state = State::Down { retry_at: now + link.backoff };
        link.backoff = (link.backoff * 2).clamp(MILLI, BACKOFF_MAX);
        link.server_index = (link.server_index + 1) % self.settings.servers.len();
        self.next_reconnect_at = self.next_reconnect_at.min(now);
    }

    fn run_timers(&mut self, now: u64) {
        if now >= self.recorder.next_tick() {
            for link in &mut self.links {
                if let Some(socket) = &mut link.socket {
                    self.recorder.on_bytes(
                        std::mem::take(&mut socket.bytes_in),
                        std::mem::take(&mut socket.bytes_out),
                    );
                }
            }
            self.recorder.tick(now);
        }
        if now >= self.next_reconnect_at {
            self.reconnect(now);
        }
        self.resend_rejected(now);
        if now >= self.next_timeout_check_at {
            self.next_timeout_check_at =
                now + (self.settings.timeout / 50).clamp(MILLI, 50 * MILLI);
            self.check_timeouts(now);
        }
    }

    /// Resends the rejected operations that are due, each on its original connection if that
    /// connection is still open.
    fn resend_rejected(&mut self, now: u64) {
        while let Some(&(due_at, index, generation, tag)) = self.retry_queue.front()
            && due_at <= now
        {
            self.retry_queue.pop_front();
            let link = &mut self.links[index];
            let slot = &mut link.slots[tag as usize];
            if link.generation != generation || link.state != State::Ready || !slot.is_busy {
                continue;
            }
            let Some(socket) = link.socket.as_mut() else { continue };
            slot.last_sent_at = now;
            link.last_send_at = now;
            link.driver.encode(&slot.op, tag, &mut socket.out);
            self.flush(index, now);
        }
    }

    fn reconnect(&mut self, now: u64) {
        self.next_reconnect_at = u64::MAX;
        for index in 0..self.links.len() {
            let link = &mut self.links[index];
            let State::Down { retry_at } = link.state else { continue };
            if retry_at > now {
                self.next_reconnect_at = self.next_reconnect_at.min(retry_at);
                continue;
            }
            link.generation = link.generation.wrapping_add(1);
            let tls = self.settings.tls.as_ref();
            let server = self.settings.servers[link.server_index];
            let socket = if D::USES_DATAGRAMS {
                BufferedSocket::connect_udp(server)
            } else {
                BufferedSocket::connect(server, tls, DEFAULT_BUFFER_BYTES)
            };
            match socket
                .and_then(|socket| socket.register(&self.poll, poll_token(index, link.generation)))
            {
                Ok(socket) => {
                    link.socket = Some(socket);
                    link.state = State::Connecting { since: now };
                }
                Err(error) => self.fail_link(index, now, CODE_CONNECTION_LOST, error.to_string()),
            }
        }
    }

    fn check_timeouts(&mut self, now: u64) {
        let timeout = self.settings.timeout;
        for index in 0..self.links.len() {
            let link = &mut self.links[index];
            let is_overdue = match link.state {
                State::Down { .. } => false,
                State::Connecting { since } | State::Handshaking { since } => now - since > timeout,
                State::Ready => link.is_overdue(now, timeout),
            };
            if is_overdue {
                self.fail_link(
                    index,
                    now,
                    CODE_TIMEOUT,
                    format!("no response within {} ms", timeout / MILLI),
                );
            } else if link.state == State::Ready
                && link.in_flight == 0
                && now - link.last_send_at > HEARTBEAT_INTERVAL
            {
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
