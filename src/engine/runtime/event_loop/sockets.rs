//! An event loop's table of connections. Each slot counts its pending kernel requests, and has a
//! generation number that increases whenever the slot is released.
//!
//! A slot is reused only after the kernel has completed all requests of its last connection. The
//! slot index alone therefore identifies the connection of a completion.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use quorate_base::{ConnId, SendBuffer};

use super::input::Input;
use super::output::Output;
use crate::balancer::Reservation;
use crate::client_table::{ClientTable, EVICTED_MAX};
use crate::kernel::{Kernel, Request, RequestKind};
use crate::setup::PEERS_MAX;
use crate::socket::{self, RawAddr};

/// The maximum size of a *small* send. Such a send fits into the socket buffer immediately, unless
/// the receiver has stalled.
const SMALL_SEND_BYTES_MAX: usize = 16 << 10;

/// The maximum size of a command that a shell pipes into a connection, such as `ruok` and a line
/// end.
const SHELL_COMMAND_BYTES_MAX: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Free,
    /// The socket is connecting. Holds the stage group's token for the dial.
    Dialling(u64),
    Open,
    /// The stage group has closed the connection. Pending output is still sent, and input is
    /// discarded until the remote side closes too.
    Closing,
    /// The connection has ended, and the slot waits for its last completions.
    Dead,
}

/// The class of a connection. Each class has its own connection limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnClass {
    Client,
    /// A connection that this node has opened to another node, or that was accepted on the peer
    /// port.
    Peer,
    /// A client that was evicted in favour of a new connection.
    Evicted,
}

/// The state of a socket's multishot receive request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReceiveState {
    Idle,
    Active,
    /// The request is still active, and its cancellation is pending.
    Cancelling,
}

/// One slot of the table. It makes all kernel requests for its connection, and counts them. The
/// table keeps the descriptor and the requests' memory until that count is zero.
pub struct Socket {
    conn: ConnId,
    phase: Phase,
    class: ConnClass,
    fd: Option<OwnedFd>,
    /// Set while the connection counts towards the limit of clients.
    reservation: Option<Reservation>,
    /// The number of kernel requests that have not completed yet.
    pending_ops: u8,
    receive: ReceiveState,
    received_bytes: u64,
    /// Whether the end of the input has been ignored once. See `Socket::try_defer_end_of_input`.
    is_half_closed: bool,
    pub input: Input,
    output: Output,
    /// The address to which the socket is connecting. It is stored here because the kernel reads it
    /// through a pointer.
    address: Option<Box<RawAddr>>,
}

impl Socket {
    /// Returns a free slot, whose next connection gets the id `conn`.
    fn free(conn: ConnId) -> Socket {
        Socket {
            conn,
            phase: Phase::Free,
            class: ConnClass::Client,
            fd: None,
            reservation: None,
            pending_ops: 0,
            receive: ReceiveState::Idle,
            received_bytes: 0,
            is_half_closed: false,
            input: Input::default(),
            output: Output::default(),
            address: None,
        }
    }

    pub fn conn(&self) -> ConnId {
        self.conn
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn class(&self) -> ConnClass {
        self.class
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_ref().expect("a socket in use has a descriptor").as_fd()
    }

    /// # Safety
    /// The memory that the request points to must stay valid until its last completion.
    unsafe fn enqueue(&mut self, kernel: &mut dyn Kernel, request: Request) {
        self.pending_ops += 1;
        // SAFETY: the descriptor stays open until the slot is released, after the last completion.
        // The caller keeps the memory valid.
        unsafe { kernel.enqueue(self.fd().as_raw_fd(), self.conn.slot, request) };
    }

    pub fn start_connect(&mut self, kernel: &mut dyn Kernel, to: SocketAddr) {
        let address = self.address.insert(Box::new(RawAddr::new(to)));
        let request = Request::Connect { address: &raw const **address };
        // SAFETY: the address stays in its box until the slot is released, after the last
        // completion.
        unsafe { self.enqueue(kernel, request) };
    }

    /// Handles the completion of the connect request. Returns the token of the dial.
    pub fn on_connect_ended(&mut self, is_connected: bool) -> u64 {
        self.pending_ops -= 1;
        let Phase::Dialling(token) = self.phase else {
            unreachable!("only a dialling socket has a connect request")
        };

        if is_connected {
            self.phase = Phase::Open;
        }
        token
    }

    /// Starts a receive request, unless one is active.
    pub fn ensure_receiving(&mut self, kernel: &mut dyn Kernel) {
        if self.receive == ReceiveState::Idle {
            self.receive = ReceiveState::Active;
            // SAFETY: the request contains no pointers.
            unsafe { self.enqueue(kernel, Request::Receive) };
        }
    }

    pub fn cancel_receive(&mut self, kernel: &mut dyn Kernel) {
        if self.receive == ReceiveState::Active {
            self.receive = ReceiveState::Cancelling;
            kernel.cancel(RequestKind::Receive, self.conn.slot);
        }
    }

    /// Handles the last completion of the receive request.
    pub fn on_receive_ended(&mut self) {
        self.receive = ReceiveState::Idle;
        self.pending_ops -= 1;
    }

    /// Handles received bytes. Returns whether the caller must deliver them now.
    pub fn on_bytes(&mut self, bytes: &[u8]) -> bool {
        self.received_bytes += bytes.len() as u64;
        self.phase == Phase::Open && !bytes.is_empty() && !self.input.try_hold_bytes(bytes)
    }

    /// Whether the socket should have a receive request.
    pub fn wants_input(&self) -> bool {
        match self.phase {
            Phase::Open => self.input.wants_more(),
            Phase::Closing => true,
            Phase::Free | Phase::Dialling(_) | Phase::Dead => false,
        }
    }

    /// Returns true, at most once, if the connection stays open for a while after its input has
    /// ended. Programs such as `nc` close their sending side right after a short command, and then
    /// wait for the response.
    pub fn try_defer_end_of_input(&mut self) -> bool {
        let is_open_client = self.class == ConnClass::Client && self.phase == Phase::Open;
        let is_short = (1..=SHELL_COMMAND_BYTES_MAX).contains(&self.received_bytes);
        let is_unanswered = self.output.sent_bytes() == 0;

        let is_deferred = is_open_client && is_short && is_unanswered && !self.is_half_closed;
        self.is_half_closed |= is_deferred;
        is_deferred
    }

    pub fn is_sending(&self) -> bool {
        self.output.is_sending()
    }

    pub fn start_send(&mut self, kernel: &mut dyn Kernel, buffer: SendBuffer) {
        let is_small = buffer.len() <= SMALL_SEND_BYTES_MAX;
        self.output.begin(buffer);
        self.enqueue_send(kernel, is_small);
    }

    fn enqueue_send(&mut self, kernel: &mut dyn Kernel, is_small: bool) {
        let request = self.output.request(is_small);
        // SAFETY: `output` keeps the request valid until `Output::request` or `Output::end` is
        // called. Only the handlers of this request's completion do that.
        unsafe { self.enqueue(kernel, request) };
    }

    /// Handles the completion of a send request that has written `sent_bytes`. Sends the rest of
    /// the buffer, unless the connection has ended.
    pub fn on_sent(&mut self, kernel: &mut dyn Kernel, sent_bytes: usize) {
        self.pending_ops -= 1;
        self.output.advance(sent_bytes);

        if self.output.has_unsent_bytes() && self.phase != Phase::Dead {
            self.enqueue_send(kernel, false);
        } else {
            self.output.end();
        }
    }

    pub fn on_send_failed(&mut self) {
        self.pending_ops -= 1;
        self.output.end();
    }

    /// Returns the emptied buffer of the last send, for reuse.
    pub fn take_send_buffer(&mut self) -> Vec<u8> {
        self.output.take_buffer()
    }

    /// Discards all further input, and shuts down the sending side unless a send is in flight.
    pub fn begin_close(&mut self, kernel: &mut dyn Kernel) {
        self.phase = Phase::Closing;
        self.input.set_paused(false);
        self.input.discard_bytes();

        if !self.is_sending() {
            socket::shutdown(self.fd(), libc::SHUT_WR);
        }
        self.ensure_receiving(kernel);
    }

    /// Stops all events for this connection. Shuts down both directions, so that its pending
    /// requests complete immediately.
    pub fn mark_dead(&mut self) {
        self.phase = Phase::Dead;
        if self.pending_ops > 0 {
            socket::shutdown(self.fd(), libc::SHUT_RDWR);
        }
    }

    /// Whether the connection has ended, and all its requests have completed.
    pub fn is_done(&self) -> bool {
        self.phase == Phase::Dead && self.pending_ops == 0
    }
}

pub struct SocketTable {
    slots: Vec<Socket>,
    free_slots: Vec<u32>,
    /// The current number of connections, indexed by `ConnClass`. `limits` holds the maximum for
    /// each class.
    counts: [usize; 3],
    limits: [usize; 3],
    clients: ClientTable,
}

impl SocketTable {
    pub fn new(clients_max: usize) -> SocketTable {
        SocketTable {
            slots: Vec::new(),
            free_slots: Vec::new(),
            counts: [0; 3],
            limits: [clients_max, PEERS_MAX, EVICTED_MAX],
            clients: ClientTable::new(clients_max),
        }
    }

    pub fn is_full(&self, class: ConnClass) -> bool {
        self.counts[class as usize] >= self.limits[class as usize]
    }

    pub fn in_use(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    /// Whether a connection that has not ended has a send in flight.
    pub fn is_sending(&self) -> bool {
        self.slots.iter().any(|socket| socket.is_sending() && socket.phase != Phase::Dead)
    }

    /// Assigns a slot to `fd`. Returns `None` if `class` has reached its limit.
    pub fn insert(&mut self, fd: OwnedFd, class: ConnClass, phase: Phase) -> Option<&mut Socket> {
        if self.is_full(class) {
            return None;
        }
        self.counts[class as usize] += 1;

        let slot = self.free_slots.pop().unwrap_or_else(|| {
            let slot = self.slots.len() as u32;
            self.slots.push(Socket::free(ConnId { slot, generation: 0 }));
            slot
        });

        let socket = self.slot_mut(slot);
        assert!(socket.phase == Phase::Free && socket.pending_ops == 0);
        socket.phase = phase;
        socket.class = class;
        socket.fd = Some(fd);
        Some(socket)
    }

    /// Counts a new connection towards the limit of clients, and makes it known to `evict`.
    pub fn register_client(&mut self, conn: ConnId, from: IpAddr, reservation: Reservation) {
        self.slot_mut(conn.slot).reservation = Some(reservation);
        self.clients.insert(conn, from);
    }

    pub fn mark_authenticated(&mut self, conn: ConnId) {
        self.clients.mark_authenticated(conn);
    }

    /// Evicts a client if the client limit has been reached, and discards its held input. Returns
    /// the slot of the evicted connection, which the caller must close.
    pub fn evict(&mut self) -> Option<u32> {
        if !self.is_full(ConnClass::Client) || self.is_full(ConnClass::Evicted) {
            return None;
        }
        let slot = self.clients.evict()?.slot;

        let socket = self.slot_mut(slot);
        socket.class = ConnClass::Evicted;
        socket.reservation = None;
        socket.input.discard_bytes();

        self.counts[ConnClass::Client as usize] -= 1;
        self.counts[ConnClass::Evicted as usize] += 1;
        Some(slot)
    }

    /// Closes the descriptor and frees the slot for the next generation.
    pub fn release(&mut self, slot: u32) {
        let socket = &mut self.slots[slot as usize];
        assert!(socket.pending_ops == 0, "slot {slot} has pending kernel requests");

        self.counts[socket.class as usize] -= 1;
        if socket.class == ConnClass::Client {
            self.clients.remove(socket.conn);
        }

        let generation = socket.conn.generation.wrapping_add(1);
        *socket = Socket::free(ConnId { slot, generation });
        self.free_slots.push(slot);
    }

    pub fn release_if_done(&mut self, slot: u32) {
        if self.slots[slot as usize].is_done() {
            self.release(slot);
        }
    }

    pub fn slot_mut(&mut self, slot: u32) -> &mut Socket {
        &mut self.slots[slot as usize]
    }

    /// Returns the socket of a connection in any phase, or `None` if its slot has been released.
    pub fn get(&self, conn: ConnId) -> Option<&Socket> {
        self.slots.get(conn.slot as usize).filter(|socket| socket.conn == conn)
    }

    /// Returns the socket of an open connection, or `None` if the connection has ended or is being
    /// closed.
    pub fn open_mut(&mut self, conn: ConnId) -> Option<&mut Socket> {
        let socket = self.slots.get_mut(conn.slot as usize)?;
        (socket.conn == conn && socket.phase == Phase::Open).then_some(socket)
    }

    /// Returns the file descriptor of an open connection.
    pub fn open_fd(&self, conn: ConnId) -> Option<BorrowedFd<'_>> {
        self.get(conn).filter(|socket| socket.phase == Phase::Open).map(Socket::fd)
    }
}
