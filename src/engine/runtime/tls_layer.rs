//! TLS between the sockets and a stage group. The stage group receives plaintext, and sees a
//! connection only after the handshake. The layer works with every I/O backend. Connections without
//! TLS pass through unchanged.

mod connection;
mod ports;
mod state;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use quorate_api::door::Budget;
use quorate_base::ports::{CloseReason, DiskEvent, Listener, NetEvent, Turn};
use quorate_base::{ConnId, Nanos};
use quorate_observe::LoopCounters;
use quorate_pipeline::stage_group::{Ports, StageGroup};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use self::connection::ConnState;
use self::ports::TlsPorts;
use self::state::TlsState;
use crate::key_ring::KeyRing;
use crate::memory;

/// Wraps a stage group and adds TLS if keys are configured.
///
/// The stage group may close any connection while it handles an event. So a handler looks its
/// connection up again after each `dispatch`.
pub struct TlsLayer<S> {
    stage_group: S,
    tls: Option<Box<TlsState>>,
}

impl<S> TlsLayer<S> {
    pub fn new(
        stage_group: S,
        keys: Option<Arc<KeyRing>>,
        counters: Arc<LoopCounters>,
        budget: Budget,
    ) -> TlsLayer<S> {
        let tls = keys.map(|keys| Box::new(TlsState::new(keys, counters, budget)));
        TlsLayer { stage_group, tls }
    }

    pub fn into_inner(self) -> S {
        self.stage_group
    }
}

impl<S: StageGroup> TlsLayer<S> {
    /// Passes an event to the stage group.
    fn dispatch<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        let mut tls_ports = TlsPorts::new(now, ports, self.tls.as_deref_mut());
        self.stage_group.on_net(now, event, &mut tls_ports);
    }

    /// Begins the handshake with a client or peer that has connected to `listener`.
    fn accept<P: Ports>(
        &mut self,
        now: Nanos,
        conn: ConnId,
        listener: Listener,
        from: SocketAddr,
        config: Arc<ServerConfig>,
        ports: &mut P,
    ) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        // A failure is not expected, because the configuration was validated when it was loaded.
        let Ok(session) = ServerConnection::new(config) else { return ports.close(conn) };
        tls.insert(now, conn, session.into(), ConnState::Accepted { listener, from });

        if listener == Listener::PEERS
            && let Some(oldest_conn) = tls.admit_peer(now, conn)
        {
            self.fail(now, oldest_conn, "too many handshakes are pending", ports);
        }
        self.charge(now, conn, ports);
    }

    /// Begins the handshake with a peer that this node has dialled.
    fn connect<P: Ports>(
        &mut self,
        now: Nanos,
        conn: ConnId,
        token: u64,
        config: Arc<ClientConfig>,
        ports: &mut P,
    ) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        // The server name is a placeholder and is not checked. The certificate identifies the node.
        let server_name = IpAddr::V4(Ipv4Addr::UNSPECIFIED).into();
        let Ok(session) = ClientConnection::new(config, server_name) else {
            return ports.close(conn);
        };

        let tls_conn = tls.insert(now, conn, session.into(), ConnState::Dialled { token });
        tls_conn.flush(ports);
    }

    fn on_ciphertext<P: Ports>(
        &mut self,
        now: Nanos,
        conn: ConnId,
        mut bytes: &[u8],
        ports: &mut P,
    ) {
        while !bytes.is_empty() {
            let Some(tls) = self.tls.as_deref_mut() else { return };
            let Some(tls_conn) = tls.get_mut(conn) else { return };

            let has_input_buffer_grown = match tls_conn.receive(&mut bytes) {
                Ok(has_grown) => has_grown,
                Err(reason) => return self.fail(now, conn, &reason, ports),
            };
            let is_handshake_done = tls_conn.is_handshake_done();
            tls_conn.flush(ports);

            if is_handshake_done {
                let event = tls.open(conn);
                self.dispatch(now, event, ports);
            } else if has_input_buffer_grown && tls_conn.state() == ConnState::Open {
                // An empty event makes the stage group account for the larger input buffer.
                self.dispatch(now, NetEvent::Bytes { conn, bytes: &[] }, ports);
            } else if has_input_buffer_grown {
                self.charge(now, conn, ports);
            }

            self.deliver_plaintext(now, conn, ports);
        }
    }

    /// Charges the memory of a client connection that is in its handshake or closing to the budget.
    /// While the charge does not fit, closes the oldest of this loop's charged connections.
    fn charge<P: Ports>(&mut self, now: Nanos, conn: ConnId, ports: &mut P) {
        while let Some(tls) = self.tls.as_deref_mut()
            && !tls.try_charge(conn)
        {
            let oldest_conn = tls.next_charged_conn().unwrap_or(conn);
            self.fail(now, oldest_conn, "handshakes have used up their part of --memory", ports);
        }
    }

    /// Passes decrypted bytes to the stage group.
    fn deliver_plaintext<P: Ports>(&mut self, now: Nanos, conn: ConnId, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(plaintext) = tls.read_plaintext(conn) else { return };

        if !plaintext.is_empty() {
            self.dispatch(now, NetEvent::Bytes { conn, bytes: &plaintext }, ports);
        }
        if let Some(tls) = &mut self.tls {
            tls.recycle_plaintext(plaintext);
        }
    }

    /// Sends any pending alert and closes the connection. Notifies the stage group if the
    /// connection was open or being dialled.
    fn fail<P: Ports>(&mut self, now: Nanos, conn: ConnId, reason: &str, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(tls_conn) = tls.get_mut(conn) else { return };
        let state = tls_conn.state();

        tls_conn.flush(ports);
        tls.remove(conn, state);
        ports.close(conn);

        tls.log_failure(now, state, reason);
        if let Some(event) = state.end_event(conn, CloseReason::Broken) {
            self.dispatch(now, event, ports);
        }
    }

    fn on_ciphertext_sent<P: Ports>(
        &mut self,
        now: Nanos,
        conn: ConnId,
        buffer: Vec<u8>,
        ports: &mut P,
    ) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(tls_conn) = tls.get_mut(conn) else { return };
        let sent_plaintext = tls_conn.on_sent(buffer);
        tls_conn.flush(ports);

        match (tls_conn.state(), sent_plaintext) {
            (ConnState::Closing, _) if !tls_conn.is_sending() => {
                tls.discard(conn);
                ports.close(conn);
            }
            (ConnState::Open, Some(mut buffer)) => {
                buffer.clear();
                self.dispatch(now, NetEvent::Sent { conn, buffer }, ports);
            }
            _ => {}
        }
    }

    fn on_closed<P: Ports>(
        &mut self,
        now: Nanos,
        conn: ConnId,
        reason: CloseReason,
        ports: &mut P,
    ) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(state) = tls.get(conn).map(|tls_conn| tls_conn.state()) else { return };

        tls.remove(conn, state);
        if let Some(event) = state.end_event(conn, reason) {
            self.dispatch(now, event, ports);
        }
    }

    /// After a reload of the keys, closes the connections of peers whose certificates are now
    /// revoked.
    fn close_revoked<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        for conn in tls.newly_revoked_peers() {
            tracing::warn!("closing a link to a peer: its certificate has been revoked");
            self.fail(now, conn, "its certificate has been revoked", ports);
        }
    }

    /// Closes connections whose handshake or shutdown has timed out. Returns the next deadline.
    fn expire_deadlines<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Nanos {
        while let Some(tls) = self.tls.as_deref_mut()
            && let Some(conn) = tls.pop_expired(now)
        {
            self.fail(now, conn, "the handshake timed out", ports);
        }
        self.tls.as_deref().map_or(Nanos::MAX, TlsState::next_deadline)
    }
}

impl<S: StageGroup> StageGroup for TlsLayer<S> {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        let Some(tls) = self.tls.as_deref() else { return self.dispatch(now, event, ports) };

        match event {
            NetEvent::Accepted { conn, listener, from, .. } => match tls.server_config(listener) {
                Some(config) => self.accept(now, conn, listener, from, config, ports),
                None => self.dispatch(now, event, ports),
            },
            NetEvent::Dialled { token, conn, .. } => match tls.client_config() {
                Some(config) => self.connect(now, conn, token, config, ports),
                None => self.dispatch(now, event, ports),
            },
            NetEvent::Bytes { conn, bytes } if tls.contains(conn) => {
                self.on_ciphertext(now, conn, bytes, ports)
            }
            NetEvent::Sent { conn, buffer } if tls.contains(conn) => {
                self.on_ciphertext_sent(now, conn, buffer, ports)
            }
            NetEvent::Closed { conn, reason } if tls.contains(conn) => {
                self.on_closed(now, conn, reason, ports)
            }
            event => self.dispatch(now, event, ports),
        }
    }

    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P) {
        let mut tls_ports = TlsPorts::new(now, ports, self.tls.as_deref_mut());
        self.stage_group.on_disk(now, event, &mut tls_ports);
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        memory::check_heap_growth();

        if let Some(tls) = &mut self.tls {
            tls.flush_audit_log(now);
        }
        self.close_revoked(now, ports);
        let deadline = self.expire_deadlines(now, ports);

        let mut tls_ports = TlsPorts::new(now, ports, self.tls.as_deref_mut());
        let turn = self.stage_group.turn(now, &mut tls_ports);
        turn.merge(Turn { has_more_work: false, deadline })
    }

    fn on_wake(&mut self) {
        self.stage_group.on_wake();
    }

    fn is_quiet(&mut self) -> bool {
        self.stage_group.is_quiet()
    }

    /// Always true if TLS is configured, because a TLS session sends records of its own, which can
    /// delay the stage group's output.
    fn is_blocked_on_send(&self) -> bool {
        self.tls.is_some() || self.stage_group.is_blocked_on_send()
    }

    fn describe_work(&self) -> String {
        self.stage_group.describe_work()
    }

    fn on_stop(&mut self, now: Nanos) {
        self.stage_group.on_stop(now);
    }

    fn is_done(&self) -> bool {
        self.stage_group.is_done()
    }
}
