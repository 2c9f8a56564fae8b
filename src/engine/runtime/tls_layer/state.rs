//! The TLS connections of one event loop, and the limits on those that the stage group does not
//! see.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use quorate_api::door::Budget;
use quorate_base::ports::{Listener, Net, NetEvent};
use quorate_base::{ANYBODY, ConnId, Nanos, checksum};
use quorate_observe::{Audit, AuditEvent, LoopCounters, Throttle};
use quorate_pipeline::unauthenticated::UnauthenticatedPeers;
use rustls::{ClientConfig, Connection, ServerConfig};

use super::connection::{ConnState, TlsConn};
use crate::deadlines::DeadlineQueue;
use crate::key_ring::KeyRing;

/// The timeout for a handshake, and for flushing a connection that is closing.
const HANDSHAKE_TIMEOUT: Nanos = Nanos(5_000_000_000);

/// Each connection that is in its handshake or closing has an entry in `deadlines`.
pub struct TlsState {
    keys: Arc<KeyRing>,
    /// The version of the key ring at the last check for revoked peer certificates.
    keys_version: u64,
    counters: Arc<LoopCounters>,
    /// The TLS connections, indexed by connection slot.
    connections: Vec<Option<Box<TlsConn>>>,
    deadlines: DeadlineQueue,
    /// Connections on the peer port that have not completed the handshake yet.
    unauthenticated_peers: UnauthenticatedPeers,
    /// Limits the rate of warnings, separately for each pair of a remote address and a hash of the
    /// failure's reason.
    throttle: Throttle<(IpAddr, u64)>,
    /// Reusable buffer for the decrypted bytes that are passed to the stage group.
    plaintext: Vec<u8>,
    audit: Audit,
    /// The memory budget for client connections that are in their handshake or closing. The stage
    /// group does not see these connections, so it cannot account for their memory.
    budget: Budget,
    /// The position in `deadlines` at which `next_charged_conn` resumes its search. The connections
    /// at lower positions have nothing charged to `budget`.
    eviction_cursor: usize,
}

impl TlsState {
    pub fn new(keys: Arc<KeyRing>, counters: Arc<LoopCounters>, budget: Budget) -> TlsState {
        TlsState {
            keys_version: keys.version(),
            keys,
            counters,
            connections: Vec::new(),
            deadlines: DeadlineQueue::new(HANDSHAKE_TIMEOUT),
            unauthenticated_peers: UnauthenticatedPeers::default(),
            throttle: Throttle::default(),
            plaintext: Vec::new(),
            audit: Audit::default(),
            budget,
            eviction_cursor: 0,
        }
    }

    /// The configuration for connections to `listener`, or `None` if they do not use TLS.
    pub fn server_config(&self, listener: Listener) -> Option<Arc<ServerConfig>> {
        self.keys.server_config(listener)
    }

    /// The configuration for outgoing connections, or `None` if they do not use TLS.
    pub fn client_config(&self) -> Option<Arc<ClientConfig>> {
        self.keys.current().outbound.clone()
    }

    pub fn contains(&self, conn: ConnId) -> bool {
        self.get(conn).is_some()
    }

    pub fn get(&self, conn: ConnId) -> Option<&TlsConn> {
        find(&self.connections, conn)
    }

    pub fn get_mut(&mut self, conn: ConnId) -> Option<&mut TlsConn> {
        find_mut(&mut self.connections, conn)
    }

    /// Adds a connection whose handshake begins.
    pub fn insert(
        &mut self,
        now: Nanos,
        conn: ConnId,
        session: Connection,
        state: ConnState,
    ) -> &mut TlsConn {
        self.deadlines.push(now, conn);

        let slot = conn.slot as usize;
        if self.connections.len() <= slot {
            self.connections.resize_with(slot + 1, || None);
        }
        self.connections[slot].insert(Box::new(TlsConn::new(conn, session, state)))
    }

    /// Counts a handshake on the peer port. If there are too many, returns the oldest connection,
    /// which the caller must close.
    pub fn admit_peer(&mut self, now: Nanos, conn: ConnId) -> Option<ConnId> {
        self.unauthenticated_peers.admit(now, conn)
    }

    /// Opens a connection whose handshake is done. Returns the event for the stage group.
    pub fn open(&mut self, conn: ConnId) -> NetEvent<'static> {
        let tls_conn = find_mut(&mut self.connections, conn).expect("the connection exists");
        let is_verified = !tls_conn.is_peer() || self.keys.current().trust.is_some();
        let event = tls_conn.open(is_verified);

        self.unauthenticated_peers.remove(conn);
        self.counters.handshakes.add(1);
        event
    }

    /// Returns the decrypted input of an open connection. The caller passes the buffer to
    /// `recycle_plaintext` afterwards.
    pub fn read_plaintext(&mut self, conn: ConnId) -> Option<Vec<u8>> {
        let tls_conn = find_mut(&mut self.connections, conn)?;
        if tls_conn.state() != ConnState::Open {
            return None;
        }

        let mut plaintext = std::mem::take(&mut self.plaintext);
        plaintext.clear();
        tls_conn.read_plaintext(&mut plaintext);
        Some(plaintext)
    }

    pub fn recycle_plaintext(&mut self, plaintext: Vec<u8>) {
        self.plaintext = plaintext;
    }

    /// Closes a connection for the stage group. It need not be a TLS connection.
    pub fn close(&mut self, now: Nanos, conn: ConnId, net: &mut impl Net) {
        let Some(tls_conn) = find_mut(&mut self.connections, conn) else { return net.close(conn) };

        if tls_conn.begin_close(&self.budget, net) {
            // The socket is closed once the output has been sent or the timeout expires.
            net.pause(conn, false);
            self.deadlines.push(now, conn);
        } else {
            self.discard(conn);
            net.close(conn);
        }
    }

    /// Drops the session of a connection that the stage group has closed, if it has one.
    pub fn discard(&mut self, conn: ConnId) {
        if self.contains(conn) {
            self.connections[conn.slot as usize] = None;
        }
    }

    /// Removes a failed or closed connection. `state` is its last state.
    pub fn remove(&mut self, conn: ConnId, state: ConnState) {
        self.connections[conn.slot as usize] = None;
        self.unauthenticated_peers.remove(conn);
        if state.is_handshaking() {
            self.counters.handshakes_failed.add(1);
        }
    }

    /// Charges a connection's memory to the budget. Returns false if the connection exists and its
    /// memory does not fit.
    pub fn try_charge(&mut self, conn: ConnId) -> bool {
        let tls_conn = find_mut(&mut self.connections, conn);
        tls_conn.is_none_or(|tls_conn| tls_conn.charge_to(&self.budget))
    }

    /// Returns the oldest connection that has memory charged to the budget. The caller must close
    /// it.
    pub fn next_charged_conn(&mut self) -> Option<ConnId> {
        for conn in self.deadlines.iter_from(self.eviction_cursor) {
            self.eviction_cursor += 1;
            if find(&self.connections, conn).is_some_and(TlsConn::is_charged) {
                return Some(conn);
            }
        }
        None
    }

    /// Returns a connection whose handshake or shutdown has timed out. The caller must close it.
    pub fn pop_expired(&mut self, now: Nanos) -> Option<ConnId> {
        while let Some(conn) = self.deadlines.pop_expired(now) {
            self.eviction_cursor = self.eviction_cursor.saturating_sub(1);
            if self.get(conn).is_some_and(|tls_conn| tls_conn.state() != ConnState::Open) {
                return Some(conn);
            }
        }
        None
    }

    pub fn next_deadline(&self) -> Nanos {
        self.deadlines.next_deadline()
    }

    /// If the keys have been reloaded since the last call, returns the connections of peers whose
    /// certificates are now revoked.
    pub fn newly_revoked_peers(&mut self) -> Vec<ConnId> {
        let version = self.keys.version();
        if version == self.keys_version {
            return Vec::new();
        }
        self.keys_version = version;

        let Some(trust) = self.keys.current().trust.clone() else { return Vec::new() };
        let connections = self.connections.iter().flatten();
        let revoked_peers = connections.filter(|tls_conn| tls_conn.is_revoked_peer(&trust));
        revoked_peers.map(|tls_conn| tls_conn.conn()).collect()
    }

    /// Logs why a connection in `state` has failed, if it failed in its handshake.
    pub fn log_failure(&mut self, now: Nanos, state: ConnState, reason: &str) {
        match state {
            ConnState::Accepted { listener: Listener::PEERS, from } => {
                let key = (from.ip(), checksum::hash64(reason.as_bytes()));
                if let Some(suppressed) = self.throttle.record(now, "accepted", key) {
                    tracing::warn!(%from, reason, suppressed, "a peer failed to authenticate");
                }
            }
            ConnState::Accepted { listener, from } => {
                let door = self.keys.listener_name(listener);
                let event = AuditEvent { door, user: ANYBODY, from, action: "TLS handshake" };
                self.audit.log_denial(now, (door, b""), from, || event.denial_line(reason));
            }
            ConnState::Dialled { .. } => {
                let key = (Ipv4Addr::UNSPECIFIED.into(), 0);
                if let Some(suppressed) = self.throttle.record(now, "dialled", key) {
                    tracing::warn!(
                        reason,
                        suppressed,
                        "the TLS handshake with a dialled peer failed"
                    );
                }
            }
            ConnState::Open | ConnState::Closing => {}
        }
    }

    /// Logs the number of denials that the audit log's rate limit has suppressed.
    pub fn flush_audit_log(&mut self, now: Nanos) {
        self.audit.flush(now);
    }
}

fn find(connections: &[Option<Box<TlsConn>>], conn: ConnId) -> Option<&TlsConn> {
    let tls_conn = connections.get(conn.slot as usize)?.as_deref();
    tls_conn.filter(|tls_conn| tls_conn.conn() == conn)
}

fn find_mut(connections: &mut [Option<Box<TlsConn>>], conn: ConnId) -> Option<&mut TlsConn> {
    let tls_conn = connections.get_mut(conn.slot as usize)?.as_deref_mut();
    tls_conn.filter(|tls_conn| tls_conn.conn() == conn)
}
