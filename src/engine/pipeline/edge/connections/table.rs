//! The state of each connection, and the table that finds it.

use std::mem::take;
use std::net::{IpAddr, SocketAddr};

use quorate_api::door::{Link, SessionKey, Usage};
use quorate_base::ConnId;

use super::input::{Input, InputBlock};
use super::schedule::Waits;
use super::sends::SendState;
use crate::edge::read_order::ReadOrder;

/// One client's connection. Keep it small, because a node may have 50,000 idle connections.
pub struct Connection {
    generation: u32,
    remote_ip: IpAddr,
    remote_port: u16,
    session: SessionKey,
    /// False after the door has released the session, while only the last output remains to be
    /// sent.
    has_session: bool,
    /// Commands and queries issued since an operator last listed the connections.
    request_count: u32,

    pub link: Link,
    pub input: Input,
    pub send: SendState,
    pub waits: Waits,
    pub read_order: ReadOrder,
    /// The memory that this connection currently counts towards the node's `MemoryAccount`.
    pub usage: Usage,
}

impl Connection {
    pub fn new(conn: ConnId, remote: SocketAddr, session: SessionKey, link: Link) -> Connection {
        Connection {
            generation: conn.generation,
            remote_ip: remote.ip(),
            remote_port: remote.port(),
            session,
            has_session: true,
            request_count: 0,
            link,
            input: Input::new(),
            send: SendState::default(),
            waits: Waits::new(),
            read_order: ReadOrder::default(),
            usage: Usage::default(),
        }
    }

    pub fn remote_ip(&self) -> IpAddr {
        self.remote_ip
    }

    pub fn remote_port(&self) -> u16 {
        self.remote_port
    }

    /// The position of the connection's door in `Doors::names`.
    pub fn door_index(&self) -> usize {
        self.session.door_index().into()
    }

    #[inline]
    pub fn session(&self) -> Option<SessionKey> {
        self.has_session.then_some(self.session)
    }

    pub fn take_session(&mut self) -> Option<SessionKey> {
        take(&mut self.has_session).then_some(self.session)
    }

    #[inline]
    pub fn is_closing(&self) -> bool {
        self.link.close_reason.is_some()
    }

    /// Bytes of output that the client has not read.
    pub fn unsent_bytes(&self) -> usize {
        self.link.unsent_bytes() + self.send.bytes()
    }

    /// Whether output, input, the session or a close is waiting for the send in flight.
    pub fn waits_for_send(&self) -> bool {
        let is_waiting = self.link.unsent_bytes() > 0
            || self.is_closing()
            || self.link.awaits_drain
            || self.input.block() == InputBlock::Output;
        self.send.is_in_flight() && is_waiting
    }

    #[inline]
    pub fn count_requests(&mut self, count: u64) {
        self.request_count = self.request_count.saturating_add(count as u32);
    }

    pub fn take_request_count(&mut self) -> u64 {
        take(&mut self.request_count).into()
    }
}

/// The open connections, indexed by `ConnId::slot`. The network reuses slots, so a lookup also
/// compares the generation.
#[derive(Default)]
pub struct ConnectionTable {
    slots: Vec<Option<Connection>>,
    open_count: usize,
}

impl ConnectionTable {
    pub fn open_count(&self) -> usize {
        self.open_count
    }

    /// The number of slots, including the empty ones. It never shrinks.
    pub fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the connection, or `None` if it is closed.
    #[inline]
    pub fn get(&self, conn: ConnId) -> Option<&Connection> {
        let connection = self.slots.get(conn.slot as usize)?.as_ref()?;
        (connection.generation == conn.generation).then_some(connection)
    }

    #[inline]
    pub fn get_mut(&mut self, conn: ConnId) -> Option<&mut Connection> {
        let connection = self.slots.get_mut(conn.slot as usize)?.as_mut()?;
        (connection.generation == conn.generation).then_some(connection)
    }

    /// The connection in a slot, with its id.
    pub fn at_slot(&mut self, slot: usize) -> Option<(ConnId, &mut Connection)> {
        let connection = self.slots[slot].as_mut()?;
        Some((ConnId { slot: slot as u32, generation: connection.generation }, connection))
    }

    pub fn iter(&self) -> impl Iterator<Item = (ConnId, &Connection)> {
        (0..).zip(&self.slots).filter_map(|(slot, connection)| {
            let connection = connection.as_ref()?;
            Some((ConnId { slot, generation: connection.generation }, connection))
        })
    }

    pub fn insert(&mut self, conn: ConnId, connection: Connection) -> &mut Connection {
        let slot = conn.slot as usize;
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        assert!(self.slots[slot].is_none(), "the network assigned slot {slot} twice");

        self.open_count += 1;
        self.slots[slot].insert(connection)
    }

    pub fn remove(&mut self, conn: ConnId) -> Option<Connection> {
        self.get(conn)?;
        self.open_count -= 1;
        self.slots[conn.slot as usize].take()
    }
}
