//! The table of connections: slots with generations, and the requests under way on each.
//!
//! A slot is reused only when the kernel has completed all requests of its last connection. So the slot's number alone tells
//! which connection a completion belongs to.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use quorate_base::ConnId;
use quorate_base::ports::Ended;

use crate::client_table::{ClientTable, EVICTED_MAX};
use crate::setup::PEERS_MAX;
use crate::socket::RawAddr;

#[derive(Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Free,
    /// Connecting; the station knows the dial by this token.
    Dialling(u64),
    Open,
    /// The station closed the connection. Pending output is still sent, and received bytes are dropped until the peer closes too.
    Closing,
    /// Waits for the last completions.
    Dead,
}

/// Clients and peers have separate limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Party {
    #[default]
    Client,
    /// Another node, or any connection at the peer port.
    Peer,
    /// A client whose place a new one has taken.
    Evicted,
}

#[derive(Default)]
pub struct Socket {
    pub phase: Phase,
    pub party: Party,
    pub generation: u32,
    pub fd: Option<OwnedFd>,
    /// Requests whose last completion has not come yet.
    pub pending: u8,
    pub receiving: bool,
    /// The receive is being cancelled.
    pub cancelling: bool,
    pub paused: bool,
    /// Bytes that arrived between a pause and the end of the receive.
    pub held: Vec<u8>,
    /// The station takes such bytes at once. See `Net::throttle`.
    pub takes_late_bytes: bool,
    /// The end, reported after `held`.
    pub ended: Option<Ended>,
    pub sending: bool,
    /// The buffer that is being sent, and how much of it has gone out.
    pub out: Vec<u8>,
    pub sent: usize,
    /// The address of a dial, which the kernel reads.
    pub address: Option<Box<RawAddr>>,
}

impl Socket {
    pub fn fd(&self) -> RawFd {
        self.borrowed().as_raw_fd()
    }

    pub fn borrowed(&self) -> BorrowedFd<'_> {
        self.fd.as_ref().expect("a socket in use has a descriptor").as_fd()
    }
}

pub struct Sockets {
    slots: Vec<Socket>,
    free: Vec<u32>,
    /// The present numbers of connections of each party, and their limits.
    counts: [usize; 3],
    max: [usize; 3],
    pub clients: ClientTable,
}

impl Sockets {
    pub fn new(clients_max: usize) -> Sockets {
        Sockets {
            slots: Vec::new(),
            free: Vec::new(),
            counts: [0; 3],
            max: [clients_max, PEERS_MAX, EVICTED_MAX],
            clients: ClientTable::new(clients_max),
        }
    }

    pub fn is_full(&self, party: Party) -> bool {
        self.counts[party as usize] >= self.max[party as usize]
    }

    pub fn in_use(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns a slot for this descriptor; `None` if its party has reached its limit.
    pub fn insert(&mut self, fd: OwnedFd, party: Party, phase: Phase) -> Option<u32> {
        if self.is_full(party) {
            return None;
        }
        self.counts[party as usize] += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Socket::default());
            self.slots.len() as u32 - 1
        });
        let socket = &mut self.slots[slot as usize];
        assert!(socket.phase == Phase::Free && socket.pending == 0);
        (socket.phase, socket.party, socket.fd) = (phase, party, Some(fd));
        Some(slot)
    }

    /// Frees a client's place if all are taken. Returns the slot of the connection that the caller must end.
    pub fn evict(&mut self) -> Option<u32> {
        if !self.is_full(Party::Client) || self.is_full(Party::Evicted) {
            return None;
        }
        let slot = self.clients.evict()?.slot;
        self.at(slot).party = Party::Evicted;
        self.counts[Party::Client as usize] -= 1;
        self.counts[Party::Evicted as usize] += 1;
        Some(slot)
    }

    /// Closes the descriptor and frees the slot for the next generation.
    pub fn release(&mut self, slot: u32) {
        let socket = &mut self.slots[slot as usize];
        assert!(socket.pending == 0, "the kernel still works on slot {slot}");
        self.counts[socket.party as usize] -= 1;
        if socket.party == Party::Client {
            self.clients.remove(ConnId { slot, generation: socket.generation });
        }
        *socket = Socket { generation: socket.generation.wrapping_add(1), ..Socket::default() };
        self.free.push(slot);
    }

    pub fn at(&mut self, slot: u32) -> &mut Socket {
        &mut self.slots[slot as usize]
    }

    pub fn name(&self, slot: u32) -> ConnId {
        ConnId { slot, generation: self.slots[slot as usize].generation }
    }

    /// The slot of an open connection; `None` if it has ended or is being closed.
    pub fn find(&self, conn: ConnId) -> Option<u32> {
        let socket = self.slots.get(conn.slot as usize)?;
        (socket.generation == conn.generation && socket.phase == Phase::Open).then_some(conn.slot)
    }

    /// The descriptor of an open connection.
    pub fn open(&self, conn: ConnId) -> Option<BorrowedFd<'_>> {
        self.find(conn).map(|slot| self.slots[slot as usize].borrowed())
    }

    pub fn all(&self) -> impl Iterator<Item = (u32, &Socket)> {
        (0..).zip(&self.slots)
    }
}
