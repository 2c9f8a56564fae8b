//! The connections of one executor, and their limits.

use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;

use ::glommio::net::TcpStream;
use quorate_base::{ConnId, Nanos};

use super::connection::{Connection, Phase, Remote};
use crate::balancer::Reservation;
use crate::client_table::{ClientTable, EVICTED_MAX};
use crate::link_monitor::LinkMonitor;
use crate::setup::PEERS_MAX;
use crate::socket;

/// Holds each connection until its reader task has ended. A connection counts towards exactly one
/// limit: that of peers, of clients or of evicted clients.
pub struct ConnectionTable {
    by_slot: HashMap<u32, Rc<Connection>>,
    free_slots: Vec<u32>,
    generation: u32,
    /// Detects dead connections to other nodes.
    link_monitor: LinkMonitor,
    peer_count: usize,
    clients: ClientTable,
    clients_max: usize,
    /// The evicted connections whose reader tasks have not ended yet.
    evicted_conns: Vec<ConnId>,
}

impl ConnectionTable {
    pub fn new(clients_max: usize) -> ConnectionTable {
        ConnectionTable {
            by_slot: HashMap::new(),
            free_slots: Vec::new(),
            generation: 0,
            link_monitor: LinkMonitor::default(),
            peer_count: 0,
            clients: ClientTable::new(clients_max),
            clients_max,
            evicted_conns: Vec::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.by_slot.len()
    }

    /// Whether a connection has a send in flight.
    pub fn is_sending(&self) -> bool {
        self.by_slot.values().any(|connection| connection.is_sending())
    }

    fn is_full(&self, remote: Remote) -> bool {
        let client_count = self.len() - self.peer_count - self.evicted_conns.len();
        match remote {
            Remote::Peer => self.peer_count >= PEERS_MAX,
            Remote::Client => client_count >= self.clients_max,
        }
    }

    /// Returns an open connection, or `None` if the connection has ended or is being closed.
    pub fn find_open(&self, conn: ConnId) -> Option<Rc<Connection>> {
        let connection = self.by_slot.get(&conn.slot)?;
        (connection.id() == conn && connection.phase() == Phase::Open).then(|| connection.clone())
    }

    /// Assigns a slot to `stream`, and sets its socket options. Returns `None` if the limit for
    /// `remote` has been reached.
    pub fn insert(&mut self, stream: TcpStream, remote: Remote) -> Option<Rc<Connection>> {
        if self.is_full(remote) {
            return None;
        }

        let slot = self.free_slots.pop().unwrap_or(self.by_slot.len() as u32);
        self.generation = self.generation.wrapping_add(1);
        let conn = ConnId { slot, generation: self.generation };
        let connection = Rc::new(Connection::new(conn, stream, remote));
        self.by_slot.insert(slot, connection.clone());

        socket::set_nodelay(connection.fd());
        match remote {
            Remote::Client => socket::limit_unsent(connection.fd()),
            Remote::Peer => {
                self.peer_count += 1;
                self.link_monitor.watch(conn, connection.fd());
            }
        }
        Some(connection)
    }

    /// Counts a new connection towards the node's limit of clients, and makes it known to `evict`.
    pub fn register_client(&mut self, conn: ConnId, from: IpAddr, reservation: Reservation) {
        self.by_slot[&conn.slot].set_reservation(Some(reservation));
        self.clients.insert(conn, from);
    }

    pub fn mark_authenticated(&mut self, conn: ConnId) {
        self.clients.mark_authenticated(conn);
    }

    /// Evicts a client if the client limit has been reached. Returns the evicted connection, which
    /// the caller must close.
    pub fn evict(&mut self) -> Option<Rc<Connection>> {
        if !self.is_full(Remote::Client) || self.evicted_conns.len() >= EVICTED_MAX {
            return None;
        }
        let conn = self.clients.evict()?;
        self.evicted_conns.push(conn);

        let connection = self.by_slot[&conn.slot].clone();
        connection.set_reservation(None);
        Some(connection)
    }

    /// Removes a connection whose reader task has ended, and frees its slot.
    pub fn remove(&mut self, connection: &Connection) {
        let conn = connection.id();
        connection.set_reservation(None);
        self.by_slot.remove(&conn.slot);
        self.free_slots.push(conn.slot);

        if connection.remote() == Remote::Peer {
            self.peer_count -= 1;
        } else if let Some(index) = self.evicted_conns.iter().position(|other| *other == conn) {
            self.evicted_conns.swap_remove(index);
        } else {
            self.clients.remove(conn);
        }
    }

    /// Aborts the dead connections to other nodes.
    pub fn check_links(&mut self, now: Nanos) {
        self.link_monitor.check(now, |conn| {
            let connection = self.by_slot.get(&conn.slot)?;
            (connection.id() == conn).then(|| connection.fd())
        });
    }

    /// The time at which `check_links` must be called next.
    pub fn next_link_check(&self) -> Nanos {
        self.link_monitor.next_check()
    }
}
