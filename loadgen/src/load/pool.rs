//! `ClientPool` runs thousands of clients with sessions, watches and keys on one thread. It handles
//! sockets, handshakes and heartbeats. A job chooses the requests, and a `ClientProtocol` encodes
//! and decodes them for each connection.

pub mod consul;
pub mod etcd;
pub mod native;
mod protocol;
pub mod zk;

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};

use protocol::NO_TAG;
pub use protocol::{
    ClientProtocol, ClientSettings, ConsulRequest, EtcdRequest, Event, LOCK_HELD, MultiOp, NO_NODE,
    NODE_EXISTS, NOT_FOUND, REVISION_MISMATCH, Request, WATCH_KEY_MISSING,
};

use crate::clock::{Clock, MILLI, SECOND};
use crate::drivers::DecodeError;
use crate::drivers::poll::{Poll, ReadyEvent};
use crate::drivers::socket::{BufferedSocket, FillResult};

/// The maximum number of concurrent handshakes. The limit keeps a server's short accept backlog
/// from overflowing.
const HANDSHAKES_MAX: usize = 48;
const BUFFER_BYTES: usize = 2 << 10;
const CLOSED_BY_SERVER: &str = "the server closed the connection";
const HEARTBEAT_SCAN_INTERVAL: u64 = 100 * MILLI;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Connecting,
    Handshaking,
    Ready,
    Closed,
}

struct Client<T> {
    protocol: T,
    socket: Option<BufferedSocket>,
    state: State,
    server: SocketAddr,
    wants_write: bool,
    last_send_at: u64,
}

/// An event, with the index of the client that received it and its arrival time.
#[derive(Clone, Copy, Debug)]
pub struct ClientEvent {
    pub client: usize,
    pub event: Event,
    pub time: u64,
}

pub struct ClientPool<T> {
    pub clock: Clock,
    /// The local address of new connections, unless the kernel chooses it.
    pub source: Option<IpAddr>,
    poll: Poll,
    settings: ClientSettings,
    clients: Vec<Client<T>>,
    dial_queue: VecDeque<usize>,
    handshake_count: usize,
    next_heartbeat_scan_at: u64,
    ready_events: Vec<ReadyEvent>,
    events: Vec<Event>,
    last_error: Option<String>,
    /// The bytes that closed sockets have received and sent since `take_byte_counts`.
    closed_byte_counts: (u64, u64),
}

impl<T: ClientProtocol> ClientPool<T> {
    pub fn new(clock: Clock, settings: ClientSettings) -> io::Result<ClientPool<T>> {
        Ok(ClientPool {
            clock,
            source: None,
            poll: Poll::open()?,
            settings,
            clients: Vec::new(),
            dial_queue: VecDeque::new(),
            handshake_count: 0,
            next_heartbeat_scan_at: 0,
            ready_events: Vec::new(),
            events: Vec::new(),
            last_error: None,
            closed_byte_counts: (0, 0),
        })
    }

    /// Adds a client and returns its index. The client connects to `server` during a later call of
    /// `turn`.
    pub fn add(&mut self, server: SocketAddr) -> usize {
        self.add_with(server, &self.settings.clone())
    }

    /// Like `add`, for a client whose session has other settings than the pool.
    pub fn add_with(&mut self, server: SocketAddr, settings: &ClientSettings) -> usize {
        let index = self.clients.len();
        self.clients.push(Client {
            protocol: T::new(settings),
            socket: None,
            state: State::Waiting,
            server,
            wants_write: false,
            last_send_at: 0,
        });
        self.dial_queue.push_back(index);
        index
    }

    /// Reconnects a client with a new session.
    pub fn reset_session(&mut self, index: usize) {
        self.clients[index].protocol = T::new(&self.settings);
        self.redial(index, self.server(index));
    }

    /// Reconnects a client to `server`. The client keeps its session if the protocol allows that.
    pub fn redial(&mut self, index: usize, server: SocketAddr) {
        self.clients[index].server = server;
        self.clients[index].socket = None;
        self.clients[index].state = State::Waiting;
        self.dial_queue.push_back(index);
    }

    pub fn server(&self, index: usize) -> SocketAddr {
        self.clients[index].server
    }

    /// Drops a connection without ending its session.
    pub fn disconnect(&mut self, index: usize) {
        self.end_handshake(index);
        if let Some(socket) = self.clients[index].socket.take() {
            self.closed_byte_counts.0 += socket.bytes_in;
            self.closed_byte_counts.1 += socket.bytes_out;
        }
        self.clients[index].state = State::Closed;
    }

    /// Stops reading from a client's connection. The pool still reports `Disconnected` if the
    /// server closes it.
    pub fn stop_reading(&mut self, index: usize) {
        if let Some(socket) = &self.clients[index].socket {
            let _ = self.poll.watch_close_only(socket.stream(), index);
        }
    }

    /// Whether the client can send requests.
    pub fn is_ready(&self, index: usize) -> bool {
        self.clients[index].state == State::Ready
    }

    /// Whether the client has dialled, and has not yet finished its handshake.
    pub fn is_connecting(&self, index: usize) -> bool {
        matches!(self.clients[index].state, State::Connecting | State::Handshaking)
    }

    /// Sets the value of the client's next writes.
    pub fn set_value(&mut self, index: usize, value: &[u8]) {
        value.clone_into(self.clients[index].protocol.value_mut());
    }

    /// Returns the bytes that all clients have received and sent since the last call.
    pub fn take_byte_counts(&mut self) -> (u64, u64) {
        let (mut bytes_in, mut bytes_out) = std::mem::take(&mut self.closed_byte_counts);
        for socket in self.clients.iter_mut().filter_map(|client| client.socket.as_mut()) {
            bytes_in += std::mem::take(&mut socket.bytes_in);
            bytes_out += std::mem::take(&mut socket.bytes_out);
        }
        (bytes_in, bytes_out)
    }

    /// The time at which the client last dialled or sent.
    pub fn last_send_at(&self, index: usize) -> u64 {
        self.clients[index].last_send_at
    }

    pub fn take_last_error(&mut self) -> Option<String> {
        self.last_error.take()
    }

    pub fn take_error(&mut self) -> String {
        self.take_last_error().unwrap_or_else(|| "no response".into())
    }

    /// Sends a request, or drops it if the client is not connected.
    pub fn send(&mut self, index: usize, request: Request<'_>, tag: u32) {
        self.send_repeated(index, request, tag..=tag);
    }

    /// Sends a request once with each tag, in one system call.
    pub fn send_repeated(
        &mut self,
        index: usize,
        request: Request<'_>,
        tags: impl IntoIterator<Item = u32>,
    ) {
        let client = &mut self.clients[index];
        if let (Some(socket), State::Ready) = (&mut client.socket, client.state) {
            for tag in tags {
                client.protocol.encode(request, tag, &mut socket.out);
            }
            self.flush(index);
        }
    }

    /// Waits for events, at most until `deadline`, and appends them to `events`.
    pub fn turn(&mut self, deadline: u64, events: &mut Vec<ClientEvent>) -> io::Result<()> {
        let now = self.clock.now();
        self.dial(events);
        if now >= self.next_heartbeat_scan_at {
            self.next_heartbeat_scan_at = now + HEARTBEAT_SCAN_INTERVAL;
            self.send_heartbeats(now);
        }

        let timeout = deadline.min(self.next_heartbeat_scan_at).saturating_sub(self.clock.now());
        self.poll.wait(Some(timeout), &mut self.ready_events)?;

        let mut ready_events = std::mem::take(&mut self.ready_events);
        for event in ready_events.drain(..) {
            self.on_ready(event, events);
        }
        self.ready_events = ready_events;
        Ok(())
    }

    fn dial(&mut self, events: &mut Vec<ClientEvent>) {
        while self.handshake_count < HANDSHAKES_MAX
            && let Some(index) = self.dial_queue.pop_front()
        {
            let client = &mut self.clients[index];

            let tls = self.settings.security.tls.as_ref();
            let result =
                BufferedSocket::connect_from(self.source, client.server, tls, BUFFER_BYTES);
            self.handshake_count += 1;
            client.state = State::Connecting;
            client.last_send_at = self.clock.now();

            match result.and_then(|socket| socket.register(&self.poll, index)) {
                Ok(socket) => client.socket = Some(socket),
                Err(error) => self.on_disconnect(index, error.to_string(), events),
            }
        }
    }

    /// Sends a heartbeat on each connection that has been idle for a third of the session timeout
    /// or for 8 seconds, whichever is shorter.
    fn send_heartbeats(&mut self, now: u64) {
        let interval = (u64::from(self.settings.session_ms) * MILLI / 3).min(8 * SECOND);
        for index in 0..self.clients.len() {
            let client = &mut self.clients[index];
            let idle_time = now.saturating_sub(client.last_send_at);
            if client.state == State::Ready
                && idle_time + HEARTBEAT_SCAN_INTERVAL > interval
                && let Some(socket) = &mut client.socket
            {
                client.protocol.heartbeat(&mut socket.out);
                client.last_send_at = now;
                self.flush(index);
            }
        }
    }

    fn flush(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let Some(socket) = &mut client.socket else { return };
        client.last_send_at = self.clock.now();

        // Ignore a write error, because the next read detects the broken socket.
        let is_flushed = socket.flush().unwrap_or(true);
        if is_flushed == client.wants_write {
            client.wants_write = !is_flushed;
            let _ = self.poll.modify(socket.stream(), index, !is_flushed);
        }
    }

    fn on_ready(&mut self, event: ReadyEvent, events: &mut Vec<ClientEvent>) {
        let index = event.token;
        let client = &mut self.clients[index];
        let Some(socket) = &mut client.socket else { return };

        if client.state == State::Connecting {
            if let Err(error) = socket.check_connected() {
                return self.on_disconnect(index, error.to_string(), events);
            }
            client.protocol.handshake(&mut socket.out);
            client.state = State::Handshaking;
            client.wants_write = true; // `dial` registered the socket for writability.
            return self.flush(index);
        }

        if !event.is_writable && !event.is_readable {
            return self.on_disconnect(index, CLOSED_BY_SERVER.into(), events);
        }
        if event.is_writable && client.wants_write {
            self.flush(index);
        }
        if event.is_readable {
            self.receive(index, events);
        }
    }

    fn receive(&mut self, index: usize, events: &mut Vec<ClientEvent>) {
        let Some(socket) = &mut self.clients[index].socket else { return };
        match socket.fill() {
            Ok(FillResult::Data) => self.decode(index, events),
            Ok(FillResult::WouldBlock) => {}
            Ok(FillResult::Closed) => self.on_disconnect(index, CLOSED_BY_SERVER.into(), events),
            Err(error) => self.on_disconnect(index, error.to_string(), events),
        }
    }

    fn decode(&mut self, index: usize, events: &mut Vec<ClientEvent>) {
        let now = self.clock.now();
        let client = &mut self.clients[index];
        let Some(socket) = &mut client.socket else { return };

        let (input, out) = socket.buffers();
        match client.protocol.decode(input, out, &mut self.events) {
            Ok(consumed_bytes) => socket.consume(consumed_bytes),
            Err(DecodeError(reason)) => {
                self.events.clear();
                return self.on_disconnect(index, reason, events);
            }
        }
        let needs_flush = socket.has_output() && !client.wants_write;

        let mut decoded_events = std::mem::take(&mut self.events);
        for event in decoded_events.drain(..) {
            if matches!(event, Event::Done { tag: NO_TAG, .. }) {
                continue;
            }
            if event == Event::Ready {
                self.end_handshake(index);
                self.clients[index].state = State::Ready;
            }
            events.push(ClientEvent { client: index, event, time: now });
        }
        self.events = decoded_events;

        if needs_flush {
            self.flush(index);
        }
    }

    fn end_handshake(&mut self, index: usize) {
        if self.is_connecting(index) {
            self.handshake_count -= 1;
        }
    }

    fn on_disconnect(&mut self, index: usize, reason: String, events: &mut Vec<ClientEvent>) {
        self.last_error = Some(format!("{}: {reason}", self.clients[index].server));
        self.disconnect(index);
        events.push(ClientEvent {
            client: index,
            event: Event::Disconnected,
            time: self.clock.now(),
        });
    }
}
