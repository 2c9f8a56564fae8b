//! An event loop's table of connections. Each slot counts its pending kernel requests, and has a
//! generation number that increases whenever the slot is released.
//!
//! A slot is reused only after the kernel has completed all requests of its last connection. The
//! slot index alone therefore identifies the connection of a completion.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use quorate_base::ports::CloseReason;
use quorate_base::{ConnId, SendBuffer};

use crate::balancer::Reservation;
use crate::client_table::{ClientTable, EVICTED_MAX};
use crate::setup::PEERS_MAX;
use crate::socket::RawAddr;

#[derive(Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConnClass {
    #[default]
    Client,
    /// A connection that this node has opened to another node, or that was accepted on the peer
    /// port.
    Peer,
    /// A client that was evicted in favour of a new connection.
    Evicted,
}

#[derive(Default)]
pub struct Socket {
    pub phase: Phase,
    pub class: ConnClass,
    pub generation: u32,
    pub fd: Option<OwnedFd>,
    /// Set while the connection counts towards the limit of clients.
    pub reservation: Option<Reservation>,
    /// The number of kernel requests that have not completed yet.
    pub pending_ops: u8,
    pub is_receiving: bool,
    /// Whether a cancellation of the receive request is pending.
    pub is_cancelling: bool,
    pub is_paused: bool,
    /// Input that arrived after a pause, before the receive request was cancelled.
    pub paused_input: Vec<u8>,
    /// Whether input that arrives during a pause is delivered instead of buffered. See
    /// `Net::throttle`.
    pub delivers_while_paused: bool,
    /// Why the connection has ended, if the stage group has not been told yet because
    /// `paused_input` must be delivered first.
    pub close_reason: Option<CloseReason>,
    pub received_bytes: u64,
    /// Whether the end of the input has been ignored once. See `Socket::defers_end_of_input`.
    pub is_half_closed: bool,
    pub is_sending: bool,
    /// The buffer being sent. Its first `sent_bytes` bytes have been written.
    pub send_buffer: SendBuffer,
    pub sent_bytes: usize,
    /// The arguments of the last vectored send. They are on the heap, because sockets move when
    /// their table grows.
    pub message: Option<Box<Message>>,
    /// The address to which the socket is connecting. It is stored here because the kernel reads it
    /// through a pointer.
    pub address: Option<Box<RawAddr>>,
}

/// The arguments of `sendmsg`.
pub struct Message {
    header: libc::msghdr,
    /// Further slices must wait for the next call.
    slices: [libc::iovec; 16],
}

impl Default for Message {
    fn default() -> Message {
        // SAFETY: all fields are integers or raw pointers, for which zero is valid.
        unsafe { std::mem::zeroed() }
    }
}

impl Message {
    /// Returns a header that refers to `slices`. It is valid until this message or the slices move
    /// or change.
    pub fn fill<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>) -> *const libc::msghdr {
        self.header.msg_iovlen = 0;
        for (entry, slice) in self.slices.iter_mut().zip(slices) {
            *entry =
                libc::iovec { iov_base: slice.as_ptr().cast_mut().cast(), iov_len: slice.len() };
            self.header.msg_iovlen += 1;
        }
        self.header.msg_iov = self.slices.as_mut_ptr();
        &raw const self.header
    }
}

/// The maximum size of a command that a shell pipes into a connection, such as `ruok` and a line
/// end.
const SHELL_COMMAND_BYTES_MAX: u64 = 8;

impl Socket {
    /// Whether the connection stays open for a while after its input has ended. Programs such as
    /// `nc` close their sending side right after a short command, and then wait for the response.
    pub fn defers_end_of_input(&self) -> bool {
        let is_unanswered =
            (1..=SHELL_COMMAND_BYTES_MAX).contains(&self.received_bytes) && self.sent_bytes == 0;
        self.class == ConnClass::Client
            && self.phase == Phase::Open
            && is_unanswered
            && !self.is_half_closed
    }

    pub fn fd(&self) -> RawFd {
        self.borrow_fd().as_raw_fd()
    }

    pub fn borrow_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_ref().expect("a socket in use has a descriptor").as_fd()
    }
}

pub struct SocketTable {
    slots: Vec<Socket>,
    free_slots: Vec<u32>,
    /// The current number of connections, indexed by `ConnClass`. `limits` holds the maximum for
    /// each class.
    counts: [usize; 3],
    limits: [usize; 3],
    pub clients: ClientTable,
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

    /// Assigns a slot to `fd`. Returns `None` if `class` has reached its limit.
    pub fn insert(&mut self, fd: OwnedFd, class: ConnClass, phase: Phase) -> Option<u32> {
        if self.is_full(class) {
            return None;
        }
        self.counts[class as usize] += 1;
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(Socket::default());
            self.slots.len() as u32 - 1
        });
        let socket = &mut self.slots[slot as usize];
        assert!(socket.phase == Phase::Free && socket.pending_ops == 0);
        socket.phase = phase;
        socket.class = class;
        socket.fd = Some(fd);
        Some(slot)
    }

    /// Evicts a client if the client limit has been reached. Returns the slot of the evicted
    /// connection, which the caller must close.
    pub fn evict(&mut self) -> Option<u32> {
        if !self.is_full(ConnClass::Client) || self.is_full(ConnClass::Evicted) {
            return None;
        }
        let slot = self.clients.evict()?.slot;
        self.get_mut(slot).class = ConnClass::Evicted;
        self.get_mut(slot).reservation = None;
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
            self.clients.remove(ConnId { slot, generation: socket.generation });
        }
        *socket = Socket { generation: socket.generation.wrapping_add(1), ..Socket::default() };
        self.free_slots.push(slot);
    }

    pub fn get_mut(&mut self, slot: u32) -> &mut Socket {
        &mut self.slots[slot as usize]
    }

    pub fn conn_id(&self, slot: u32) -> ConnId {
        ConnId { slot, generation: self.slots[slot as usize].generation }
    }

    /// Returns the slot of an open connection, or `None` if the connection has ended or is being
    /// closed.
    pub fn find(&self, conn: ConnId) -> Option<u32> {
        let socket = self.slots.get(conn.slot as usize)?;
        (socket.generation == conn.generation && socket.phase == Phase::Open).then_some(conn.slot)
    }

    /// Returns the file descriptor of an open connection.
    pub fn open_fd(&self, conn: ConnId) -> Option<BorrowedFd<'_>> {
        self.find(conn).map(|slot| self.slots[slot as usize].borrow_fd())
    }

    pub fn iter(&self) -> impl Iterator<Item = &Socket> {
        self.slots.iter()
    }
}
