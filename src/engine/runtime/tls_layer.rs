//! TLS between the sockets and a stage group. The stage group receives plaintext, and sees a
//! connection only after the handshake. The layer works with every I/O backend. Connections without
//! TLS pass through unchanged.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use quorate_base::ports::{
    CloseReason, Datagrams, Disk, DiskEvent, File, Listener, Net, NetEvent, Turn,
};
use quorate_base::{ANYBODY, Block, ConnId, Nanos, SendBuffer, checksum};
use quorate_doors::{Budget, Charge};
use quorate_observe::{Audit, AuditEvent, LoopCounters, Throttle};
use quorate_pipeline::stage_group::{Ports, StageGroup};
use quorate_pipeline::unauthenticated::UnauthenticatedPeers;
use quorate_tls as tls;
use rustls::{ClientConnection, Connection, ServerConnection};

use crate::key_ring::KeyRing;
use crate::{door_name, memory};

/// The timeout for a handshake, and for flushing a connection that is closing. Using one timeout
/// for both keeps `deadlines` sorted.
const HANDSHAKE_TIMEOUT: Nanos = Nanos(5_000_000_000);

/// The estimated memory of an idle TLS session: its keys, its smallest input buffer, and a spare
/// output buffer.
const SESSION_BYTES: usize = 12 << 10;
/// The capacity of the largest output buffer that a client's connection keeps for reuse between
/// sends.
const SPARE_BYTES_MAX: usize = 2 << 10;
/// The maximum amount of input that rustls buffers.
const INPUT_BYTES_MAX: usize = 64 << 10;
/// A closing connection may finish sending up to this many bytes, even if the memory budget
/// `TlsState::budget` is exhausted.
const SMALL_OUTPUT_BYTES_MAX: usize = 16 << 10;

/// Wraps a stage group and adds TLS if keys are configured.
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
        let tls = keys.map(|keys| {
            Box::new(TlsState {
                keys_version: keys.version(),
                keys,
                counters,
                connections: Vec::new(),
                deadlines: VecDeque::new(),
                unauthenticated_peers: UnauthenticatedPeers::default(),
                throttle: Throttle::default(),
                plaintext: Vec::new(),
                audit: Audit::default(),
                budget,
                eviction_cursor: 0,
            })
        });
        TlsLayer { stage_group, tls }
    }

    pub fn into_inner(self) -> S {
        self.stage_group
    }
}

struct TlsState {
    keys: Arc<KeyRing>,
    /// The version of the key ring at the last check for revoked peer certificates.
    keys_version: u64,
    counters: Arc<LoopCounters>,
    /// The TLS connections, indexed by connection slot.
    connections: Vec<Option<Box<TlsConn>>>,
    /// The deadlines of handshakes and of closing connections, earliest first.
    deadlines: VecDeque<(Nanos, ConnId)>,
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
    /// The index in `deadlines` at which `TlsLayer::charge` resumes its search for a connection to
    /// evict. The connections at lower indexes have nothing charged to `budget`.
    eviction_cursor: usize,
}

struct TlsConn {
    conn: ConnId,
    session: Connection,
    state: ConnState,
    /// Whether the remote end is a member or claims to be one: this node opened the connection, or
    /// accepted it on the peer port.
    is_peer: bool,
    /// The plaintext buffer of the stage group's current send. Its content has already been copied
    /// into `session`. The buffer is returned to the stage group once the ciphertext has been sent.
    pending_buffer: Option<Vec<u8>>,
    /// Whether the send in flight includes the end of `pending_buffer`.
    is_pending_buffer_in_flight: bool,
    is_sending: bool,
    /// The ciphertext buffer, kept for reuse between sends.
    spare_buffer: Vec<u8>,
    /// The number of ciphertext bytes received since the last complete plaintext, and the peak of
    /// that number. The layer needs both to estimate the size of the input buffer of rustls, which
    /// rustls does not report.
    incomplete_bytes: usize,
    incomplete_bytes_peak: usize,
    /// The memory charged to `TlsState::budget`. Set only for a client that is handshaking or
    /// closing.
    charge: Option<Charge>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnState {
    /// An inbound handshake is in progress. The stage group has not seen the connection yet.
    Accepted {
        listener: Listener,
        from: SocketAddr,
    },
    Dialled {
        token: u64,
    },
    Open,
    /// The stage group has closed the connection, and the remaining output is being sent.
    Closing,
}

/// The `Ports` that the wrapped stage group uses. They encrypt the data that it sends on TLS
/// connections.
struct TlsPorts<'a, P> {
    now: Nanos,
    ports: &'a mut P,
    tls: Option<&'a mut TlsState>,
}

impl<S: StageGroup> TlsLayer<S> {
    /// Passes an event to the stage group.
    fn dispatch<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        let mut tls_ports = TlsPorts { now, ports, tls: self.tls.as_deref_mut() };
        self.stage_group.on_net(now, event, &mut tls_ports);
    }

    fn is_tls(&self, conn: ConnId) -> bool {
        self.tls.as_deref().is_some_and(|tls| tls.get(conn).is_some())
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
            let Some(tls_conn) = find_conn(&mut tls.connections, conn) else { return };
            let input_len = bytes.len();
            let read_result = tls_conn.session.read_tls(&mut bytes).map_err(|_| None);
            if matches!(read_result, Ok(0)) {
                // The session consumes no input after TLS's `close_notify` alert. Close the
                // connection, or this loop would never end.
                return self.fail(
                    now,
                    conn,
                    "it sent data after it had closed the TLS session",
                    ports,
                );
            }
            let io_state =
                read_result.and_then(|_| tls_conn.session.process_new_packets().map_err(Some));
            if let Err(error) = io_state {
                let error = error.map_or("the TLS receive buffer is full".into(), |error| {
                    tls::describe_error(&error)
                });
                return self.fail(now, conn, &error, ports);
            }
            let has_plaintext = io_state.is_ok_and(|state| state.plaintext_bytes_to_read() > 0);
            tls_conn.incomplete_bytes =
                if has_plaintext { 0 } else { tls_conn.incomplete_bytes + input_len - bytes.len() };
            let has_input_buffer_grown =
                tls_conn.incomplete_bytes > tls_conn.incomplete_bytes_peak && !tls_conn.is_peer;
            tls_conn.incomplete_bytes_peak =
                tls_conn.incomplete_bytes_peak.max(tls_conn.incomplete_bytes);
            let state = tls_conn.state;
            let is_handshake_done =
                tls_conn.state.is_handshaking() && !tls_conn.session.is_handshaking();
            tls_conn.flush(ports);
            if is_handshake_done {
                let is_verified = !tls_conn.is_peer || tls.keys.current().trust.is_some();
                let identity =
                    tls::identity(tls_conn.session.peer_certificates().filter(|_| is_verified));
                tls_conn.state = ConnState::Open;
                tls_conn.charge = None;
                tls_conn.incomplete_bytes = 0;
                tls.unauthenticated_peers.remove(conn);
                tls.counters.handshakes.add(1);
                let event = match state {
                    ConnState::Accepted { listener, from } => {
                        NetEvent::Accepted { conn, listener, from, identity }
                    }
                    ConnState::Dialled { token } => NetEvent::Dialled { token, conn, identity },
                    ConnState::Open | ConnState::Closing => {
                        unreachable!("a handshake completes only once")
                    }
                };
                self.dispatch(now, event, ports);
            } else if has_input_buffer_grown && state == ConnState::Open {
                // An empty event makes the stage group account for the larger input buffer.
                self.dispatch(now, NetEvent::Bytes { conn, bytes: &[] }, ports);
            } else if has_input_buffer_grown {
                self.charge(now, conn, ports);
            }
            self.deliver_plaintext(now, conn, ports);
        }
    }

    /// Charges the memory of a client connection that is in its handshake or closing to
    /// `TlsState::budget`. While the charge does not fit, closes the oldest of this loop's charged
    /// connections.
    fn charge<P: Ports>(&mut self, now: Nanos, conn: ConnId, ports: &mut P) {
        while let Some(tls) = self.tls.as_deref_mut()
            && find_conn(&mut tls.connections, conn)
                .is_some_and(|tls_conn| !tls_conn.charge_to(&tls.budget))
        {
            let oldest_conn =
                tls.deadlines.iter().skip(tls.eviction_cursor).map(|(_, conn)| *conn).find(
                    |conn| {
                        tls.eviction_cursor += 1;
                        find_conn(&mut tls.connections, *conn)
                            .is_some_and(|tls_conn| tls_conn.charge.is_some())
                    },
                );
            self.fail(
                now,
                oldest_conn.unwrap_or(conn),
                "handshakes have used up their part of --memory",
                ports,
            );
        }
    }

    /// Passes decrypted bytes to the stage group.
    fn deliver_plaintext<P: Ports>(&mut self, now: Nanos, conn: ConnId, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let tls_conn = find_conn(&mut tls.connections, conn);
        let Some(tls_conn) = tls_conn.filter(|tls_conn| tls_conn.state == ConnState::Open) else {
            return;
        };
        let mut plaintext = std::mem::take(&mut tls.plaintext);
        plaintext.clear();
        // The read stops at `WouldBlock` or at a `close_notify` alert. The alert needs no handling,
        // because a socket close follows it.
        let _ = tls_conn.session.reader().read_to_end(&mut plaintext);
        if !plaintext.is_empty() {
            self.dispatch(now, NetEvent::Bytes { conn, bytes: &plaintext }, ports);
        }
        if let Some(tls) = &mut self.tls {
            tls.plaintext = plaintext;
        }
    }

    /// Sends any pending alert and closes the connection. Notifies the stage group if the
    /// connection was open or being dialled.
    fn fail<P: Ports>(&mut self, now: Nanos, conn: ConnId, reason: &str, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(tls_conn) = find_conn(&mut tls.connections, conn) else { return };
        tls_conn.flush(ports);
        let state = tls_conn.state;
        tls.remove(conn, state);
        ports.close(conn);
        match state {
            ConnState::Accepted { listener: Listener::PEERS, from } => {
                let key = (from.ip(), checksum::hash64(reason.as_bytes()));
                if let Some(suppressed) = tls.throttle.record(now, "accepted", key) {
                    tracing::warn!(%from, reason, suppressed, "a peer failed to authenticate");
                }
            }
            ConnState::Accepted { listener, from } => {
                let event = AuditEvent {
                    door: door_name(listener),
                    user: ANYBODY,
                    from,
                    action: "TLS handshake",
                };
                tls.audit.log_denial(now, (event.door, b""), from, || event.denial_line(reason));
            }
            ConnState::Dialled { token } => {
                if let Some(suppressed) =
                    tls.throttle.record(now, "dialled", (Ipv4Addr::UNSPECIFIED.into(), 0))
                {
                    tracing::warn!(
                        reason,
                        suppressed,
                        "the TLS handshake with a dialled peer failed"
                    );
                }
                self.dispatch(
                    now,
                    NetEvent::DialFailed { token, reason: CloseReason::Broken },
                    ports,
                );
            }
            ConnState::Open => {
                self.dispatch(now, NetEvent::Closed { conn, reason: CloseReason::Broken }, ports)
            }
            ConnState::Closing => {}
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
        let Some(tls_conn) = find_conn(&mut tls.connections, conn) else { return };
        tls_conn.is_sending = false;
        if tls_conn.is_peer || buffer.capacity() <= SPARE_BYTES_MAX {
            tls_conn.spare_buffer = buffer;
        }
        let pending_buffer = if std::mem::take(&mut tls_conn.is_pending_buffer_in_flight) {
            tls_conn.pending_buffer.take()
        } else {
            None
        };
        tls_conn.flush(ports);
        if tls_conn.state == ConnState::Closing && !tls_conn.is_sending {
            tls.connections[conn.slot as usize] = None;
            return ports.close(conn);
        }
        if let Some(mut buffer) = pending_buffer.filter(|_| tls_conn.state == ConnState::Open) {
            buffer.clear();
            self.dispatch(now, NetEvent::Sent { conn, buffer }, ports);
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
        let Some(state) = tls.get(conn).map(|tls_conn| tls_conn.state) else { return };
        tls.remove(conn, state);
        match state {
            ConnState::Open => self.dispatch(now, NetEvent::Closed { conn, reason }, ports),
            // The peer accepted the TCP connection, so its process is alive and the reason must not
            // be `Refused`.
            ConnState::Dialled { token } => {
                self.dispatch(
                    now,
                    NetEvent::DialFailed { token, reason: CloseReason::Broken },
                    ports,
                );
            }
            ConnState::Accepted { .. } | ConnState::Closing => {}
        }
    }

    /// After a reload of the keys, closes the connections of peers whose certificates are now
    /// revoked.
    fn close_revoked<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        let Some(tls) =
            self.tls.as_deref_mut().filter(|tls| tls.keys.version() != tls.keys_version)
        else {
            return;
        };
        tls.keys_version = tls.keys.version();
        let Some(trust) = tls.keys.current().trust.clone() else { return };
        let peers = tls
            .connections
            .iter()
            .flatten()
            .filter(|tls_conn| tls_conn.is_peer && tls_conn.state == ConnState::Open);
        let revoked_peers = peers.filter(|tls_conn| {
            tls_conn.session.peer_certificates().is_some_and(|chain| trust.is_revoked(chain))
        });
        for conn in revoked_peers.map(|tls_conn| tls_conn.conn).collect::<Vec<_>>() {
            tracing::warn!("closing a link to a peer: its certificate has been revoked");
            self.fail(now, conn, "its certificate has been revoked", ports);
        }
    }

    /// Closes connections whose handshake or shutdown has timed out. Returns the next deadline.
    fn expire_deadlines<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Nanos {
        while let Some(tls) = self.tls.as_deref_mut()
            && let Some(&(deadline, conn)) = tls.deadlines.front()
        {
            if deadline > now {
                return deadline;
            }
            tls.deadlines.pop_front();
            tls.eviction_cursor = tls.eviction_cursor.saturating_sub(1);
            if tls.get(conn).is_some_and(|tls_conn| tls_conn.state != ConnState::Open) {
                self.fail(now, conn, "the handshake timed out", ports);
            }
        }
        Nanos::MAX
    }
}

impl<S: StageGroup> StageGroup for TlsLayer<S> {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return self.dispatch(now, event, ports) };
        match event {
            NetEvent::Accepted { conn, listener, from, .. } => {
                let config = tls.keys.current().for_listener(listener).cloned();
                let Some(config) = config else { return self.dispatch(now, event, ports) };
                // A failure is not expected, because the configuration was validated when it was
                // loaded.
                let Ok(session) = ServerConnection::new(config) else { return ports.close(conn) };
                tls.insert(now, conn, session.into(), ConnState::Accepted { listener, from });
                if listener == Listener::PEERS
                    && let Some(oldest_conn) = tls.unauthenticated_peers.admit(now, conn)
                {
                    self.fail(now, oldest_conn, "too many handshakes are pending", ports);
                }
                self.charge(now, conn, ports);
            }
            NetEvent::Dialled { token, conn, .. } => {
                let Some(config) = tls.keys.current().outbound.clone() else {
                    return self.dispatch(now, event, ports);
                };
                // The server name is a placeholder and is not checked. The certificate identifies
                // the node.
                let server_name = IpAddr::V4(Ipv4Addr::UNSPECIFIED).into();
                let Ok(session) = ClientConnection::new(config, server_name) else {
                    return ports.close(conn);
                };
                tls.insert(now, conn, session.into(), ConnState::Dialled { token });
                find_conn(&mut tls.connections, conn).expect("it was just inserted").flush(ports);
            }
            NetEvent::Bytes { conn, bytes } if self.is_tls(conn) => {
                self.on_ciphertext(now, conn, bytes, ports)
            }
            NetEvent::Sent { conn, buffer } if self.is_tls(conn) => {
                self.on_ciphertext_sent(now, conn, buffer, ports)
            }
            NetEvent::Closed { conn, reason } if self.is_tls(conn) => {
                self.on_closed(now, conn, reason, ports)
            }
            event => self.dispatch(now, event, ports),
        }
    }

    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P) {
        self.stage_group.on_disk(
            now,
            event,
            &mut TlsPorts { now, ports, tls: self.tls.as_deref_mut() },
        );
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        memory::check_heap_growth();
        if let Some(tls) = &mut self.tls {
            tls.audit.flush(now);
        }
        self.close_revoked(now, ports);
        let deadline = self.expire_deadlines(now, ports);
        let turn =
            self.stage_group.turn(now, &mut TlsPorts { now, ports, tls: self.tls.as_deref_mut() });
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

impl TlsState {
    fn get(&self, conn: ConnId) -> Option<&TlsConn> {
        self.connections
            .get(conn.slot as usize)?
            .as_deref()
            .filter(|tls_conn| tls_conn.conn == conn)
    }

    /// Removes a failed or closed connection. `state` is its last state.
    fn remove(&mut self, conn: ConnId, state: ConnState) {
        self.connections[conn.slot as usize] = None;
        self.unauthenticated_peers.remove(conn);
        if state.is_handshaking() {
            self.counters.handshakes_failed.add(1);
        }
    }

    fn insert(&mut self, now: Nanos, conn: ConnId, mut session: Connection, state: ConnState) {
        session.set_buffer_limit(None); // The stage group limits its own output.
        let slot = conn.slot as usize;
        if self.connections.len() <= slot {
            self.connections.resize_with(slot + 1, || None);
        }
        let is_peer = matches!(
            state,
            ConnState::Dialled { .. } | ConnState::Accepted { listener: Listener::PEERS, .. }
        );
        let tls_conn = TlsConn {
            conn,
            session,
            state,
            is_peer,
            pending_buffer: None,
            is_pending_buffer_in_flight: false,
            is_sending: false,
            spare_buffer: Vec::new(),
            incomplete_bytes: 0,
            incomplete_bytes_peak: 0,
            charge: None,
        };
        self.connections[slot] = Some(Box::new(tls_conn));
        self.deadlines.push_back((now.plus(HANDSHAKE_TIMEOUT), conn));
    }
}

fn find_conn(connections: &mut [Option<Box<TlsConn>>], conn: ConnId) -> Option<&mut TlsConn> {
    connections.get_mut(conn.slot as usize)?.as_deref_mut().filter(|tls_conn| tls_conn.conn == conn)
}

impl ConnState {
    fn is_handshaking(self) -> bool {
        !matches!(self, ConnState::Open | ConnState::Closing)
    }
}

impl TlsConn {
    /// Estimates the memory of this session. Buffered input is counted twice, because the input
    /// buffer grows by doubling.
    fn memory_bytes(&self) -> usize {
        SESSION_BYTES + INPUT_BYTES_MAX.min(2 * self.incomplete_bytes_peak)
    }

    /// Charges the memory of this session and of its output to `budget`. Returns false if that
    /// memory does not fit. A peer connection is never charged, because peers have separate limits.
    fn charge_to(&mut self, budget: &Budget) -> bool {
        let output_bytes =
            self.pending_buffer.as_ref().map_or(0, |buffer| buffer.capacity() + buffer.len());
        let bytes = self.memory_bytes() + output_bytes;
        self.is_peer || self.charge.get_or_insert_with(|| budget.charge()).grow_to(bytes)
    }

    /// Sends the session's output, unless a send is already in flight.
    fn flush(&mut self, net: &mut impl Net) {
        if self.is_sending || !self.session.wants_write() && self.pending_buffer.is_none() {
            return;
        }
        let mut ciphertext = std::mem::take(&mut self.spare_buffer);
        ciphertext.clear();
        // Reserve extra space for the header and the tag that TLS adds to each record of up to 16
        // KiB.
        ciphertext.reserve_exact(
            self.pending_buffer.as_ref().map_or(0, |buffer| buffer.len() + buffer.len() / 512 + 64),
        );
        while self.session.wants_write() {
            self.session.write_tls(&mut ciphertext).expect("writing to a vector cannot fail");
        }
        self.is_sending = true;
        self.is_pending_buffer_in_flight = self.pending_buffer.is_some();
        net.send(self.conn, ciphertext);
    }
}

impl<P: Ports> Net for TlsPorts<'_, P> {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.send_vectored(conn, buffer.into());
    }

    fn send_vectored(&mut self, conn: ConnId, buffer: SendBuffer) {
        let tls_conn =
            self.tls.as_deref_mut().and_then(|tls| find_conn(&mut tls.connections, conn));
        let Some(tls_conn) = tls_conn else { return self.ports.send_vectored(conn, buffer) };
        assert!(tls_conn.pending_buffer.is_none(), "a send is already in flight");
        for slice in buffer.slices_after(0) {
            tls_conn.session.writer().write_all(slice).expect("the session has no buffer limit");
        }
        tls_conn.pending_buffer = Some(buffer.owned);
        tls_conn.flush(self.ports);
    }

    fn tls_bytes(&self, conn: ConnId) -> usize {
        self.tls.as_deref().and_then(|tls| tls.get(conn)).map_or(0, TlsConn::memory_bytes)
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        self.ports.pause(conn, paused);
    }

    fn throttle(&mut self, conn: ConnId, paused: bool) {
        self.ports.throttle(conn, paused);
    }

    fn mark_authenticated(&mut self, conn: ConnId) {
        self.ports.mark_authenticated(conn);
    }

    fn abort(&mut self, conn: ConnId) {
        if let Some(tls) = self.tls.as_deref_mut().filter(|tls| tls.get(conn).is_some()) {
            tls.connections[conn.slot as usize] = None;
        }
        self.ports.abort(conn);
    }

    fn close(&mut self, conn: ConnId) {
        let Some(tls) = self.tls.as_deref_mut() else { return self.ports.close(conn) };
        let Some(tls_conn) = find_conn(&mut tls.connections, conn) else {
            return self.ports.close(conn);
        };
        tls_conn.session.send_close_notify();
        tls_conn.flush(self.ports);
        let is_small = tls_conn
            .pending_buffer
            .as_ref()
            .is_none_or(|buffer| buffer.len() <= SMALL_OUTPUT_BYTES_MAX);
        if tls_conn.is_sending && (tls_conn.charge_to(&tls.budget) || is_small) {
            // The socket is closed once the output has been sent or the timeout expires.
            tls_conn.state = ConnState::Closing;
            self.ports.pause(conn, false);
            tls.deadlines.push_back((self.now.plus(HANDSHAKE_TIMEOUT), conn));
        } else {
            tls.connections[conn.slot as usize] = None;
            self.ports.close(conn);
        }
    }

    fn submit(&mut self) {
        self.ports.submit();
    }

    fn dial(&mut self, token: u64, address: SocketAddr) {
        self.ports.dial(token, address);
    }

    /// Sends the datagrams unencrypted, because the protocols that use datagrams do not support
    /// encryption.
    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        self.ports.send_datagrams(listener, datagrams);
    }
}

impl<P: Ports> Disk for TlsPorts<'_, P> {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.ports.write(token, file, offset, block);
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.ports.read(token, file, offset, len);
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.ports.create(token, file, len);
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.ports.truncate(token, file, len);
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.ports.discard(token, file, offset, len);
    }

    fn remove(&mut self, token: u64, file: File) {
        self.ports.remove(token, file);
    }
}

impl<P: Ports> Ports for TlsPorts<'_, P> {
    fn wall_ms(&self) -> u64 {
        self.ports.wall_ms()
    }
}
