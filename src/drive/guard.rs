//! TLS between the sockets and a station. The station gets plaintext, and sees a connection only after the handshake. Works with
//! every runtime. Connections without TLS pass through.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use quorate_base::ports::{Datagrams, Disk, DiskEvent, Ended, File, Listener, Net, NetEvent, Turn};
use quorate_base::{ANYBODY, Block, ConnId, Identity, Nanos, sum};
use quorate_doors::{Budget, Charge};
use quorate_observe::{Act, Audit, LoopCounters, Throttle};
use quorate_pipeline::station::{Ports, Station};
use quorate_pipeline::strangers::Strangers;
use quorate_tls as tls;
use rustls::{ClientConnection, Connection, ServerConnection};

use crate::keys::KeyRing;
use crate::{door_name, memory};

/// The time limit of a handshake, and of sending the last bytes. Both have the same limit, so that they fall due in order.
const HANDSHAKE: Nanos = Nanos(5_000_000_000);

/// An estimate for an idle session: its keys, its smallest input buffer, and a spare output buffer.
const SESSION_BYTES: usize = 12 << 10;
/// The largest output buffer that a client's connection keeps between sends.
const SPARE_MAX: usize = 2 << 10;
/// The most input that rustls buffers.
const INPUT_MAX: usize = 64 << 10;

/// A station with TLS, if there are keys.
pub struct Guard<S> {
    station: S,
    tls: Option<Box<Tls>>,
}

impl<S> Guard<S> {
    pub fn new(
        station: S,
        keys: Option<Arc<KeyRing>>,
        counters: Arc<LoopCounters>,
        budget: Budget,
    ) -> Guard<S> {
        let tls = keys.map(|keys| {
            let (links, plain) = (Vec::new(), Vec::new());
            let (strangers, throttle) = (Strangers::default(), Throttle::default());
            let (due, audit) = (VecDeque::new(), Audit::default());
            let edition = keys.edition();
            Box::new(Tls {
                keys,
                edition,
                counters,
                links,
                due,
                strangers,
                throttle,
                plain,
                audit,
                budget,
                examined: 0,
            })
        });
        Guard { station, tls }
    }

    pub fn into_station(self) -> S {
        self.station
    }
}

struct Tls {
    keys: Arc<KeyRing>,
    /// The edition of the keys that peers were last checked against.
    edition: u64,
    counters: Arc<LoopCounters>,
    /// By the slot of the connection.
    links: Vec<Option<Box<TlsConn>>>,
    /// Handshakes and closing connections with their time limits, the oldest first.
    due: VecDeque<(Nanos, ConnId)>,
    /// Connections at the peer port that have not shown a certificate yet.
    strangers: Strangers,
    /// By address and by the hash of the reason.
    throttle: Throttle<(IpAddr, u64)>,
    /// Decrypted bytes, on their way to the station.
    plain: Vec<u8>,
    audit: Audit,
    /// The memory for clients that the station does not know, and so cannot count.
    budget: Budget,
    /// So many entries at the front of `due` have no charge that `Guard::charge` could free.
    examined: usize,
}

/// One connection.
struct TlsConn {
    conn: ConnId,
    session: Connection,
    stage: Stage,
    /// The peer port or a dial: the other side is a member, or claims to be.
    is_peer: bool,
    /// The station's buffer. The session has its content; the buffer is returned once that is sent.
    lent: Option<Vec<u8>>,
    /// The bytes being sent include the end of `lent`.
    carries: bool,
    sending: bool,
    /// The buffer that is not being sent.
    spare: Vec<u8>,
    /// The bytes received since the last plaintext, and their maximum. rustls does not tell the size of its input buffer.
    incomplete: usize,
    incomplete_max: usize,
    /// Set for a client that is not `Open`.
    charge: Option<Charge>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The station does not know of it yet.
    Accepted {
        at: Listener,
        from: SocketAddr,
    },
    Dialled {
        token: u64,
    },
    Open,
    /// The station has closed it; the last bytes are being sent.
    Closing,
}

/// The ports as the station sees them.
struct TlsPorts<'a, P> {
    now: Nanos,
    ports: &'a mut P,
    tls: Option<&'a mut Tls>,
}

impl<S: Station> Guard<S> {
    /// Passes an event to the station.
    fn tell<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        let mut through = TlsPorts { now, ports, tls: self.tls.as_deref_mut() };
        self.station.on_net(now, event, &mut through);
    }

    fn is_ours(&self, conn: ConnId) -> bool {
        let slot = |tls: &Tls| tls.links.get(conn.slot as usize)?.as_ref().map(|link| link.conn);
        self.tls.as_deref().and_then(slot) == Some(conn)
    }

    fn on_cipher<P: Ports>(&mut self, now: Nanos, conn: ConnId, mut bytes: &[u8], ports: &mut P) {
        while !bytes.is_empty() {
            let Some(tls) = self.tls.as_deref_mut() else { return };
            let Some(link) = find(&mut tls.links, conn) else { return };
            let offered = bytes.len();
            let taken = link.session.read_tls(&mut bytes).map_err(|_| None);
            if matches!(taken, Ok(0)) {
                // The session takes nothing after close_notify, so this loop would never end.
                return self.fail(now, conn, "it sent data after it had closed the TLS session", ports);
            }
            let read = taken.and_then(|_| link.session.process_new_packets().map_err(Some));
            if let Err(why) = read {
                let why = why.map_or("the TLS receive buffer is full".into(), |why| tls::words(&why));
                return self.fail(now, conn, &why, ports);
            }
            let has_plaintext = read.is_ok_and(|state| state.plaintext_bytes_to_read() > 0);
            link.incomplete = if has_plaintext { 0 } else { link.incomplete + offered - bytes.len() };
            let has_grown = link.incomplete > link.incomplete_max && !link.is_peer;
            link.incomplete_max = link.incomplete_max.max(link.incomplete);
            let stage = link.stage;
            let greeted = link.stage.is_early() && !link.session.is_handshaking();
            link.flush(ports);
            if greeted {
                let is_proven = !link.is_peer || tls.keys.now().trust.is_some();
                let by = tls::identity(link.session.peer_certificates().filter(|_| is_proven));
                (link.stage, link.charge, link.incomplete) = (Stage::Open, None, 0);
                tls.strangers.forget(conn);
                tls.counters.handshakes.add(1);
                self.greet(now, conn, stage, by, ports);
            } else if has_grown && stage == Stage::Open {
                self.tell(now, NetEvent::Bytes { conn, bytes: &[] }, ports);
            } else if has_grown {
                self.charge(now, conn, ports);
            }
            self.hand_over(now, conn, ports);
        }
    }

    /// Charges a client's session to the budget. Closes the oldest such sessions of this loop until it fits.
    fn charge<P: Ports>(&mut self, now: Nanos, conn: ConnId, ports: &mut P) {
        while let Some(tls) = self.tls.as_deref_mut()
            && find(&mut tls.links, conn).is_some_and(|link| !link.charge_to(&tls.budget))
        {
            let oldest = tls.due.iter().skip(tls.examined).map(|(_, conn)| *conn).find(|conn| {
                tls.examined += 1;
                find(&mut tls.links, *conn).is_some_and(|link| link.charge.is_some())
            });
            self.fail(now, oldest.unwrap_or(conn), "handshakes have used up their part of --memory", ports);
        }
    }

    fn greet<P: Ports>(
        &mut self,
        now: Nanos,
        conn: ConnId,
        stage: Stage,
        by: Option<Arc<Identity>>,
        ports: &mut P,
    ) {
        match stage {
            Stage::Accepted { at, from } => self.tell(now, NetEvent::Accepted { conn, at, from, by }, ports),
            Stage::Dialled { token } => self.tell(now, NetEvent::Dialled { token, conn, by }, ports),
            Stage::Open | Stage::Closing => unreachable!("a handshake completes only once"),
        }
    }

    /// Passes decrypted bytes to the station.
    fn hand_over<P: Ports>(&mut self, now: Nanos, conn: ConnId, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(link) = find(&mut tls.links, conn).filter(|link| link.stage == Stage::Open) else { return };
        let mut plain = std::mem::take(&mut tls.plain);
        plain.clear();
        // Ends with `WouldBlock`, or at the peer's close_notify, after which its socket closes too.
        let _ = link.session.reader().read_to_end(&mut plain);
        if !plain.is_empty() {
            self.tell(now, NetEvent::Bytes { conn, bytes: &plain }, ports);
        }
        if let Some(tls) = &mut self.tls {
            tls.plain = plain;
        }
    }

    /// Ends a failed connection: sends an alert, closes it, and notifies the station if the station knows of it.
    fn fail<P: Ports>(&mut self, now: Nanos, conn: ConnId, why: &str, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(link) = find(&mut tls.links, conn) else { return };
        link.flush(ports);
        let stage = link.stage;
        tls.links[conn.slot as usize] = None;
        ports.close(conn);
        if stage.is_early() {
            tls.counters.handshakes_failed.add(1);
        }
        tls.strangers.forget(conn);
        match stage {
            Stage::Accepted { at: Listener::PEERS, from } => {
                if let Some(more) =
                    tls.throttle.event(now, "unproven", (from.ip(), sum::hash64(why.as_bytes())))
                {
                    tracing::warn!(%from, why, more, "a peer failed to authenticate");
                }
            }
            Stage::Accepted { at, from } => {
                let act = Act { door: door_name(at), who: ANYBODY, from, what: "TLS handshake" };
                tls.audit.refuse(now, (act.door, b""), from, || act.refused(why));
            }
            Stage::Dialled { token } => {
                if let Some(more) = tls.throttle.event(now, "dialled", (Ipv4Addr::UNSPECIFIED.into(), 0)) {
                    tracing::warn!(why, more, "the TLS handshake with a dialled peer failed");
                }
                self.tell(now, NetEvent::DialFailed { token, why: Ended::Broken }, ports);
            }
            Stage::Open => self.tell(now, NetEvent::Ended { conn, why: Ended::Broken }, ports),
            Stage::Closing => {}
        }
    }

    fn on_cipher_sent<P: Ports>(&mut self, now: Nanos, conn: ConnId, buffer: Vec<u8>, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(link) = find(&mut tls.links, conn) else { return };
        link.sending = false;
        if link.is_peer || buffer.capacity() <= SPARE_MAX {
            link.spare = buffer;
        }
        let lent = if std::mem::take(&mut link.carries) { link.lent.take() } else { None };
        link.flush(ports);
        if link.stage == Stage::Closing && !link.sending {
            tls.links[conn.slot as usize] = None;
            return ports.close(conn);
        }
        if let Some(mut buffer) = lent.filter(|_| link.stage == Stage::Open) {
            buffer.clear();
            self.tell(now, NetEvent::Sent { conn, buffer }, ports);
        }
    }

    fn on_cipher_ended<P: Ports>(&mut self, now: Nanos, conn: ConnId, why: Ended, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else { return };
        let Some(stage) = find(&mut tls.links, conn).map(|link| link.stage) else { return };
        tls.strangers.forget(conn);
        tls.links[conn.slot as usize] = None;
        if stage.is_early() {
            tls.counters.handshakes_failed.add(1);
        }
        match stage {
            Stage::Open => self.tell(now, NetEvent::Ended { conn, why }, ports),
            // The peer answered the dial, so its process is alive: this is not `Refused`.
            Stage::Dialled { token } => {
                self.tell(now, NetEvent::DialFailed { token, why: Ended::Broken }, ports);
            }
            Stage::Accepted { .. } | Stage::Closing => {}
        }
    }

    /// Ends links to peers whose certificates a new list revokes.
    fn end_revoked<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut().filter(|tls| tls.keys.edition() != tls.edition) else {
            return;
        };
        tls.edition = tls.keys.edition();
        let Some(trust) = tls.keys.now().trust.clone() else { return };
        let peers = tls.links.iter().flatten().filter(|link| link.is_peer && link.stage == Stage::Open);
        let revoked = peers
            .filter(|link| link.session.peer_certificates().is_some_and(|shown| trust.has_revoked(shown)));
        for conn in revoked.map(|link| link.conn).collect::<Vec<_>>() {
            tracing::warn!("closing a link to a peer: its certificate has been revoked");
            self.fail(now, conn, "its certificate has been revoked", ports);
        }
    }

    /// Ends connections whose time is over. Returns when to call this again.
    fn on_due<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Nanos {
        while let Some(tls) = self.tls.as_deref_mut() {
            let Some(&(at, conn)) = tls.due.front() else { break };
            if at > now {
                return at;
            }
            tls.due.pop_front();
            tls.examined = tls.examined.saturating_sub(1);
            if find(&mut tls.links, conn).is_some_and(|link| link.stage != Stage::Open) {
                self.fail(now, conn, "the handshake timed out", ports);
            }
        }
        Nanos::MAX
    }
}

impl<S: Station> Station for Guard<S> {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        let Some(tls) = self.tls.as_deref_mut() else {
            return self.station.on_net(now, event, &mut TlsPorts { now, ports, tls: None });
        };
        match event {
            NetEvent::Accepted { conn, at, from, .. } => match tls.keys.now().of(at) {
                None => self.tell(now, event, ports),
                Some(config) => match ServerConnection::new(config.clone()) {
                    Ok(session) => {
                        tls.seat(now, conn, session.into(), Stage::Accepted { at, from });
                        let oldest =
                            if at == Listener::PEERS { tls.strangers.admit(now, conn) } else { None };
                        if let Some(oldest) = oldest {
                            self.fail(now, oldest, "too many handshakes are pending", ports);
                        }
                        self.charge(now, conn, ports);
                    }
                    Err(_) => ports.close(conn), // Not expected: the configuration was tested at the start.
                },
            },
            NetEvent::Dialled { token, conn, .. } => match tls.keys.now().dials.clone() {
                None => self.tell(now, event, ports),
                // The certificate says which node it is; this name is not checked.
                Some(config) => match ClientConnection::new(config, IpAddr::V4(Ipv4Addr::UNSPECIFIED).into())
                {
                    Ok(session) => {
                        tls.seat(now, conn, session.into(), Stage::Dialled { token });
                        find(&mut tls.links, conn).expect("just seated").flush(ports);
                    }
                    Err(_) => ports.close(conn),
                },
            },
            NetEvent::Bytes { conn, bytes } if self.is_ours(conn) => self.on_cipher(now, conn, bytes, ports),
            NetEvent::Sent { conn, buffer } if self.is_ours(conn) => {
                self.on_cipher_sent(now, conn, buffer, ports);
            }
            NetEvent::Ended { conn, why } if self.is_ours(conn) => {
                self.on_cipher_ended(now, conn, why, ports)
            }
            event => self.tell(now, event, ports),
        }
    }

    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P) {
        self.station.on_disk(now, event, &mut TlsPorts { now, ports, tls: self.tls.as_deref_mut() });
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        memory::heed();
        if let Some(tls) = &mut self.tls {
            tls.audit.due(now);
        }
        self.end_revoked(now, ports);
        let due = self.on_due(now, ports);
        let turn = self.station.turn(now, &mut TlsPorts { now, ports, tls: self.tls.as_deref_mut() });
        turn.and(Turn { again: false, deadline: due })
    }

    fn on_bell(&mut self) {
        self.station.on_bell();
    }

    fn is_quiet(&mut self) -> bool {
        self.station.is_quiet()
    }

    /// A session sends bytes of its own, and may hold back the station's.
    fn awaits_sent(&self) -> bool {
        self.tls.is_some() || self.station.awaits_sent()
    }

    fn doing(&self) -> String {
        self.station.doing()
    }

    fn on_stop(&mut self, now: Nanos) {
        self.station.on_stop(now);
    }

    fn is_done(&self) -> bool {
        self.station.is_done()
    }
}

impl Tls {
    fn seat(&mut self, now: Nanos, conn: ConnId, mut session: Connection, stage: Stage) {
        session.set_buffer_limit(None); // The station limits what it sends.
        let slot = conn.slot as usize;
        if self.links.len() <= slot {
            self.links.resize_with(slot + 1, || None);
        }
        let is_peer = matches!(stage, Stage::Dialled { .. } | Stage::Accepted { at: Listener::PEERS, .. });
        let (lent, spare) = (None, Vec::new());
        let link = TlsConn {
            conn,
            session,
            stage,
            is_peer,
            lent,
            carries: false,
            sending: false,
            spare,
            incomplete: 0,
            incomplete_max: 0,
            charge: None,
        };
        self.links[slot] = Some(Box::new(link));
        self.due.push_back((now.plus(HANDSHAKE), conn));
    }
}

fn find(links: &mut [Option<Box<TlsConn>>], conn: ConnId) -> Option<&mut TlsConn> {
    links.get_mut(conn.slot as usize)?.as_deref_mut().filter(|link| link.conn == conn)
}

impl Stage {
    fn is_early(self) -> bool {
        !matches!(self, Stage::Open | Stage::Closing)
    }
}

impl TlsConn {
    /// The input buffer grows by doubling.
    fn memory(&self) -> usize {
        SESSION_BYTES + INPUT_MAX.min(2 * self.incomplete_max)
    }

    /// Returns false if the budget has no room for this session and its output. Peers have limits of their own.
    fn charge_to(&mut self, budget: &Budget) -> bool {
        let bytes = self.memory() + self.lent.as_ref().map_or(0, |lent| lent.capacity() + lent.len());
        self.is_peer || self.charge.get_or_insert_with(|| budget.charge()).grow_to(bytes)
    }

    /// Sends the session's output, if no send is under way.
    fn flush(&mut self, net: &mut impl Net) {
        if self.sending || !self.session.wants_write() && self.lent.is_none() {
            return;
        }
        let mut out = std::mem::take(&mut self.spare);
        out.clear();
        // Each record of up to 16 KiB adds a header and a tag.
        out.reserve_exact(self.lent.as_ref().map_or(0, |lent| lent.len() + lent.len() / 512 + 64));
        while self.session.wants_write() {
            self.session.write_tls(&mut out).expect("memory takes all");
        }
        (self.sending, self.carries) = (true, self.lent.is_some());
        net.send(self.conn, out);
    }
}

impl<P: Ports> Net for TlsPorts<'_, P> {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        let link = self.tls.as_deref_mut().and_then(|tls| find(&mut tls.links, conn));
        let Some(link) = link else { return self.ports.send(conn, buffer) };
        assert!(link.lent.is_none(), "a second send before the first came back");
        link.session.writer().write_all(&buffer).expect("a session without a limit takes all");
        link.lent = Some(buffer);
        link.flush(self.ports);
    }

    fn tls_bytes(&self, conn: ConnId) -> usize {
        let link = self.tls.as_deref().and_then(|tls| tls.links.get(conn.slot as usize)?.as_deref());
        link.filter(|link| link.conn == conn).map_or(0, TlsConn::memory)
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
        if let Some(tls) = self.tls.as_deref_mut()
            && find(&mut tls.links, conn).is_some()
        {
            tls.links[conn.slot as usize] = None;
        }
        self.ports.abort(conn);
    }

    fn close(&mut self, conn: ConnId) {
        let Some(tls) = self.tls.as_deref_mut() else { return self.ports.close(conn) };
        let Some(link) = find(&mut tls.links, conn) else { return self.ports.close(conn) };
        link.session.send_close_notify();
        link.flush(self.ports);
        if link.sending && link.charge_to(&tls.budget) {
            // Closed once the output is sent, or at the time limit.
            link.stage = Stage::Closing;
            self.ports.pause(conn, false);
            tls.due.push_back((self.now.plus(HANDSHAKE), conn));
        } else {
            tls.links[conn.slot as usize] = None;
            self.ports.close(conn);
        }
    }

    fn start(&mut self) {
        self.ports.start();
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        self.ports.dial(token, to);
    }

    /// Datagrams are not encrypted: their protocols have no encryption.
    fn send_datagrams(&mut self, by: Listener, all: &Datagrams) {
        self.ports.send_datagrams(by, all);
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

    fn end(&mut self, token: u64, file: File, len: u64) {
        self.ports.end(token, file, len);
    }

    fn release(&mut self, token: u64, file: File, ranges: Vec<Range<u64>>) {
        self.ports.release(token, file, ranges);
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
