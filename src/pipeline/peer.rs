//! The peer stage: links to the other members.
//!
//! Every node dials every other one and sends on that connection; messages on accepted connections go to the replica. A
//! connection carries messages in one direction only, so each side notices at once when the other one ends. A link that closes is
//! dialled again at once: a refusal shows that the process is gone, and is reported to order.
//!
//! Messages of one member id reach the replica in the order in which they were sent; some may be lost.

mod counters;
mod dir_key;
mod guests;
mod inlet;
mod link;
mod lookups;
mod members;
mod proof;
mod questions;
mod roll;
mod secrets;
#[cfg(test)]
mod tests;
mod trips;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

pub use counters::PeerCounters;
pub use dir_key::DirKey;
pub use proof::Proofs;
pub use questions::{Asked, DOUBT, Desk, Question, take_answer};
use quorate_base::ports::{Ended, Names, Net, NetEvent, Turn};
use quorate_base::{BootCount, ClusterId, ConnId, Fingerprint, MemberId, Nanos, NodeId};
use quorate_observe::{Audit, Throttle};
use quorate_replica::{Hello, KeyReport, Msg, Standing};
pub use roll::Roll;
pub use secrets::Secrets;
use trips::Trips;

use crate::lane::{self, Rx, Tx};
use crate::peer::guests::Guests;
use crate::peer::inlet::{Inlet, calls};
use crate::peer::link::{Link, LinkState};
use crate::peer::lookups::Lookups;
use crate::strangers::Strangers;

/// Order to peer.
#[derive(Debug)]
pub enum PeerIn {
    Send {
        messages: Vec<(NodeId, Msg)>,
        /// This node's standing, which is at least as recent as these messages.
        standing: Standing,
        /// See `Link::accepts`.
        links_seen: u64,
    },
    /// The addresses of the nodes to keep links to, the member list for joining nodes, and the members' keys.
    Members {
        others: Vec<(NodeId, String)>,
        own: Option<SocketAddr>,
        roll: Roll,
        keys: Vec<(MemberId, Fingerprint)>,
    },
    /// Ask the nodes at these members' addresses, and the trusted peers, for keys.
    LookUpKeys(Vec<(NodeId, String)>),
    /// Close the connections from this node.
    Disconnect(NodeId),
    /// This node stops for good: it tells the other members.
    Leave,
}

/// Peer to order.
#[derive(Debug)]
pub enum PeerOut {
    Message {
        from: MemberId,
        key: Option<Fingerprint>,
        msg: Msg,
    },
    Keys(KeyReport),
    /// A node of this cluster has connected to this node; its messages follow.
    Hello {
        from: MemberId,
        standing: Standing,
        /// The key of its data directory, if it has proved that it has one.
        key: Option<Fingerprint>,
    },
    Up(NodeId),
    Down {
        id: NodeId,
        refused: bool,
    },
}

/// How long a failed dial waits before the next.
const REDIAL: Nanos = Nanos(20_000_000);
/// The longest such wait; and how long a dial may stay unanswered before another one is started beside it, in case the network
/// has recovered meanwhile. The first answer counts, however late: the other node may be far away.
const REDIAL_MAX: Nanos = Nanos(250_000_000);
/// How long the called node may take to prove that it has the secret, and how long if the secret is optional.
const PROOF_MAX: Nanos = Nanos(2_000_000_000);
const PROOF_OPTIONAL: Nanos = Nanos(200_000_000);
/// The maximum number of links to nodes that connect to this one but are no members, as far as this node knows.
const GUESTS_MAX: usize = 4;

/// The maximum number of callers whose newest call is remembered.
const INCARNATIONS_MAX: usize = 64;
/// The maximum number of bytes that wait for one peer: above it the link is cut, and the replica sends again what is still
/// needed.
const OUTBOX_MAX: usize = 32 << 20;

#[derive(Debug)]
pub struct Peers {
    me: MemberId,
    cluster: ClusterId,
    standing: Standing,
    /// This node's address in the configuration.
    address: Option<SocketAddr>,
    /// The address of its listener, used while no configuration names this node: a removed member may have batches that others
    /// have lost.
    listener: Option<SocketAddr>,
    links: BTreeMap<NodeId, Link>,
    inlets: BTreeMap<ConnId, Inlet>,
    /// Inlets that have not identified themselves yet.
    strangers: Strangers,
    throttle: Throttle<Option<IpAddr>>,
    /// The newest call of each caller; the last caller is at the end. An older call is refused: it is stale, or comes from a data
    /// directory that was put back to an old copy.
    latest_calls: Vec<(MemberId, (BootCount, u64), Option<Fingerprint>)>,
    /// Connections made in this boot.
    calls: u64,
    tokens: u64,
    links_opened: u64,
    rx: Rx<PeerIn>,
    tx: Tx<PeerOut>,
    /// Parcels that did not fit into the lane. While there are any, inlets are paused.
    backlog: std::collections::VecDeque<PeerOut>,
    /// Output waits for a send in flight.
    behind: bool,
    /// There is input for the next turn.
    news: bool,
    paused: bool,
    proofs: Proofs,
    /// The keys that members must have.
    keys: Vec<(MemberId, Fingerprint)>,
    lookups: Lookups,
    guests: Guests,
    /// Resolves members' host names.
    names: Option<Box<dyn Names>>,
    /// Certificates name members' hosts, not their ids.
    by_host: bool,
    roll: Roll,
    /// The lanes to the admin door; `None`: questions for its pages are not answered.
    desk: Option<Desk>,
    audit: Audit,
    counters: Arc<PeerCounters>,
    pub trips: Trips,
}

impl Peers {
    pub fn new(
        me: MemberId,
        cluster: ClusterId,
        standing: Standing,
        rx: Rx<PeerIn>,
        tx: Tx<PeerOut>,
    ) -> Peers {
        Peers {
            me,
            cluster,
            standing,
            address: None,
            listener: None,
            links: BTreeMap::new(),
            inlets: BTreeMap::new(),
            strangers: Strangers::default(),
            throttle: Throttle::default(),
            latest_calls: Vec::new(),
            calls: 0,
            tokens: 0,
            links_opened: 0,
            guests: Guests::new(tx.room()),
            rx,
            tx,
            backlog: Default::default(),
            behind: false,
            news: false,
            paused: false,
            proofs: Proofs::default(),
            keys: Vec::new(),
            lookups: Lookups::default(),
            names: None,
            by_host: false,
            roll: Roll::default(),
            desk: None,
            audit: Audit::default(),
            counters: Arc::default(),
            trips: Trips::default(),
        }
    }

    /// Sets the key of this node's data directory, with which it signs. `salt` is random and new in each boot.
    pub fn sign_with(&mut self, key: Option<Arc<DirKey>>, salt: [u8; 32]) {
        let before = std::mem::replace(&mut self.proofs, Proofs::new(key, salt));
        self.proofs.secrets = before.secrets;
    }

    /// Sets the members and their keys.
    pub fn know(&mut self, roll: Roll, keys: Vec<(MemberId, Fingerprint)>) {
        (self.roll, self.keys) = (roll, keys);
    }

    /// From now on, only nodes that prove to have one of these secrets are accepted.
    pub fn believe_only(&mut self, secrets: Secrets) {
        self.proofs.secrets = Some(secrets);
    }

    /// Sets the port to announce to other nodes. They take the IP address from this node's connections.
    pub fn listen_at(&mut self, port: u16) {
        self.listener = Some((Ipv4Addr::UNSPECIFIED, port).into());
    }

    /// For the metrics page; any thread may read them.
    pub fn counters(&self) -> Arc<PeerCounters> {
        self.counters.clone()
    }

    /// True if the event was for this stage: a connection of the peer door, or one that it dialled.
    pub fn on_net(&mut self, now: Nanos, event: &NetEvent<'_>, net: &mut impl Net) -> bool {
        // Members' messages go to order at once, and a finished send matters only if something waits behind it: neither needs a
        // turn.
        self.news |= match event {
            NetEvent::Bytes { conn, .. } => self.inlets.get(conn).is_none_or(|inlet| inlet.from.is_none()),
            NetEvent::Sent { .. } => false,
            _ => true,
        };
        if self.on_lookup_event(event, net) {
            return true;
        }
        match event {
            NetEvent::Accepted { conn, at: quorate_base::ports::Listener::PEERS, by, from } => {
                let address = Some(from.ip());
                self.inlets.insert(*conn, Inlet { by: by.clone(), address, since: now, ..Inlet::default() });
                if let Some(oldest) = self.strangers.admit(now, *conn) {
                    self.inlets.remove(&oldest);
                    net.close(oldest);
                }
                if self.paused {
                    net.pause(*conn, true);
                }
            }
            NetEvent::Dialled { token, conn, by } => match self.by_token(*token) {
                Some(id) if self.speaks_for(by.as_deref(), id, None) => self.on_dialled(now, id, *conn, net),
                Some(id) => {
                    let subject = by.as_ref().map(|by| by.subject.as_str());
                    if let Some(more) = self.throttle.event(now, "certificate", self.links[&id].ip()) {
                        tracing::warn!(%id, subject, more, "the peer's certificate does not name the dialled node");
                    }
                    net.close(*conn);
                    self.on_link_lost(now, id, false);
                }
                None => net.close(*conn),
            },
            NetEvent::DialFailed { token, why } => {
                let refused = *why == Ended::Refused;
                // A failed dial counts only if no newer one is in progress.
                if let Some(id) = self.by_token(*token).filter(|id| refused || self.is_last(*id, *token)) {
                    self.on_link_lost(now, id, refused);
                }
            }
            NetEvent::Bytes { conn, bytes } => {
                self.counters.bytes_in.add(bytes.len() as u64);
                self.trips.now = now;
                let Some(place) = self.inlets.get_mut(conn) else {
                    return self.on_proof(now, *conn, bytes, net);
                };
                let mut inlet = std::mem::take(place);
                let known = inlet.from;
                known.inspect(|from| {
                    self.trips.traffic[usize::from(from.id.0)].bytes_in.add(bytes.len() as u64)
                });
                match self.take_bytes(&mut inlet, bytes) {
                    Ok(()) => {
                        if let Some(from) = inlet.from.filter(|_| known.is_none()) {
                            self.strangers.forget(*conn);
                            self.end_earlier_calls(from, net);
                        }
                        inlet.answer(*conn, net);
                        let page = inlet.page.take();
                        let is_guest = inlet.from.is_some_and(|from| self.is_guest(from));
                        self.inlets.insert(*conn, inlet);
                        if is_guest {
                            self.evict_guests(net);
                        }
                        page.into_iter().for_each(|page| self.hand_on(*conn, page));
                    }
                    Err(why) => {
                        self.news = true;
                        let (address, peer) = (inlet.address, inlet.from);
                        if let Some(more) = self.throttle.event(now, why, address) {
                            tracing::warn!(?address, ?peer, why, more, "closing a peer's connection");
                        }
                        self.strangers.forget(*conn);
                        self.counters.malformed.add(1);
                        self.inlets.remove(conn);
                        net.close(*conn);
                        self.on_inlet_lost(&inlet, net);
                    }
                }
            }
            NetEvent::Ended { conn, .. } => {
                if let Some(inlet) = self.inlets.remove(conn) {
                    self.strangers.forget(*conn);
                    self.on_inlet_lost(&inlet, net);
                    return true;
                }
                let Some(id) = self.by_conn(*conn) else { return false };
                self.on_link_lost(now, id, false);
            }
            NetEvent::Sent { conn, .. } => {
                let Some(inlet) = self.inlets.get_mut(conn) else { return self.is_link(*conn) };
                inlet.sending = false;
                inlet.answer(*conn, net);
            }
            NetEvent::Accepted { .. } | NetEvent::Datagrams { .. } => return false,
        }
        true
    }

    /// The buffer of a finished send comes back.
    pub fn on_sent(&mut self, conn: ConnId, buffer: Vec<u8>) {
        if let Some(link) = self.links.values_mut().find(|link| link.state.conn() == Some(conn)) {
            link.in_flight = false;
            link.spare = buffer;
            self.news |= !link.outbox.is_empty();
        }
    }

    fn is_link(&self, conn: ConnId) -> bool {
        self.by_conn(conn).is_some()
    }

    fn by_conn(&self, conn: ConnId) -> Option<NodeId> {
        self.links.iter().find(|(_, link)| link.state.conn() == Some(conn)).map(|(id, _)| *id)
    }

    /// The node that was dialled with this token, if the answer still counts.
    fn by_token(&self, token: u64) -> Option<NodeId> {
        let id = NodeId(token as u8);
        let state = self.links.get(&id)?.state;
        matches!(state, LinkState::Dialling { first, .. } if first <= token).then_some(id)
    }

    fn is_last(&self, id: NodeId, token: u64) -> bool {
        matches!(self.links[&id].state, LinkState::Dialling { last, .. } if last == token)
    }

    fn on_dialled(&mut self, now: Nanos, id: NodeId, conn: ConnId, net: &mut impl Net) {
        self.calls += 1;
        let hello = self.proofs.sign(Hello {
            cluster: self.cluster,
            from: self.me,
            to: id,
            standing: self.standing,
            call: self.calls,
            address: self.address.or(self.listener),
            nonce: None,
            signed: None,
        });
        let link = self.links.get_mut(&id).expect("found by its token");
        link.state = LinkState::Up(conn);
        link.outbox.clear();
        (link.in_flight, link.told) = (true, self.address.is_some());
        let mut buffer = std::mem::take(&mut link.spare);
        buffer.clear();
        hello.encode(&mut buffer);
        net.send(conn, buffer);
        if let Some(secrets) = &self.proofs.secrets {
            let patience = if secrets.is_optional { PROOF_OPTIONAL } else { PROOF_MAX };
            link.state = LinkState::Greeted { conn, until: now.plus(patience) };
            link.greeting = Some((hello, Vec::new()));
        } else {
            self.open(id, conn, Vec::new());
        }
    }

    /// The link is up; `first` is sent before all messages.
    fn open(&mut self, id: NodeId, conn: ConnId, first: Vec<u8>) {
        self.trips.forget(id);
        let link = self.links.get_mut(&id).expect("a dialled link exists");
        (link.state, link.greeting, link.outbox, link.pause) = (LinkState::Up(conn), None, first, REDIAL);
        self.links_opened += 1;
        link.number = self.links_opened;
        self.notify_order(PeerOut::Up(id));
    }

    fn on_link_lost(&mut self, now: Nanos, id: NodeId, refused: bool) {
        tracing::debug!(node = %self.me.id, peer = %id, refused, "link lost");
        let link = self.links.get_mut(&id).expect("a known link");
        let was_up = matches!(link.state, LinkState::Up(_));
        link.greeting = None;
        self.counters.links_lost.add(u64::from(was_up));
        self.trips.traffic[usize::from(id.0)].links_lost.add(u64::from(was_up));
        if self.standing.last.0 == 0
            && !link.guest
            && self.throttle.event(now, "founder", Some(IpAddr::from([0, 0, 0, id.0]))).is_some()
        {
            let address = &link.address;
            tracing::info!(
                "waiting for node {id} at {address}; a new cluster starts once all its founding members run"
            );
        }
        // The first dial after a loss starts at once: if it is refused, the process is gone.
        let dial_at = if was_up { now } else { now.plus(link.pause) };
        link.pause = if was_up { REDIAL } else { Nanos((link.pause.0 * 2).min(REDIAL_MAX.0)) };
        link.state = LinkState::Down { dial_at };
        link.outbox.clear();
        link.in_flight = false;
        if was_up || refused {
            self.notify_order(PeerOut::Down { id, refused });
        }
    }

    fn notify_order(&mut self, news: PeerOut) {
        self.guests.parcels += 1;
        if self.backlog.is_empty() && self.tx.room() > 0 {
            self.tx.send(news);
        } else {
            self.backlog.push_back(news);
        }
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_news(&self) -> bool {
        self.news || self.pending() || !self.backlog.is_empty()
    }

    /// Whether a lane has input.
    pub fn pending(&self) -> bool {
        !self.rx.is_empty() || self.desk.as_ref().is_some_and(|desk| !desk.said.is_empty())
    }

    pub fn turn(&mut self, now: Nanos, net: &mut impl Net) -> Turn {
        self.news = false;
        while self.tx.room() > 0
            && let Some(news) = self.backlog.pop_front()
        {
            self.tx.send(news);
        }
        let full = !self.backlog.is_empty();
        if full != self.paused {
            self.paused = full;
            self.inlets.keys().for_each(|conn| net.pause(*conn, full));
        }
        self.trips.now = now;
        self.audit.due(now);
        self.pass_on(net);
        while let Some(parcel) = self.rx.take() {
            match parcel {
                PeerIn::Send { messages, standing, links_seen } => {
                    self.standing = standing;
                    messages.iter().for_each(|(to, msg)| self.post(*to, msg, links_seen));
                }
                PeerIn::Members { others, own, roll, keys } => {
                    self.address = own;
                    self.know(roll, keys);
                    self.end_impostors(net);
                    self.meet(now, others, net);
                }
                PeerIn::LookUpKeys(members) => self.look_up(now, members, net),
                PeerIn::Disconnect(id) => self.disconnect(id, net),
                PeerIn::Leave => {
                    let all: Vec<NodeId> = self.links.keys().copied().collect();
                    all.into_iter().for_each(|id| self.post(id, &Msg::Leaving, 0));
                }
            }
        }
        while let Some(conn) = self.strangers.overdue(now) {
            self.inlets.remove(&conn);
            net.close(conn);
        }
        let turn = self.flush(now, net);
        let retry = if self.backlog.is_empty() { Nanos::MAX } else { now.plus(lane::RETRY) };
        let timeout = self.lookups.expire(now, net).min(self.strangers.deadline());
        Turn { deadline: turn.deadline.min(timeout).min(retry), ..turn }
    }

    fn post(&mut self, to: NodeId, msg: &Msg, links_seen: u64) {
        if let Some(link) = self.links.get_mut(&to)
            && link.accepts(msg, links_seen)
        {
            self.trips.ask(to, msg);
            msg.encode(&mut link.outbox);
        }
    }

    /// Starts one send per link, with all output that waits for it.
    fn flush(&mut self, now: Nanos, net: &mut impl Net) -> Turn {
        let mut turn = Turn::IDLE;
        let (mut lost, mut believed) = (Vec::new(), Vec::new());
        let optional = self.proofs.secrets.as_ref().is_some_and(|secrets| secrets.is_optional);
        for (id, link) in &mut self.links {
            match link.state {
                LinkState::Up(conn) if !link.in_flight && !link.outbox.is_empty() => {
                    let buffer = std::mem::replace(&mut link.outbox, std::mem::take(&mut link.spare));
                    link.outbox.clear();
                    link.in_flight = true;
                    self.counters.bytes_out.add(buffer.len() as u64);
                    self.trips.traffic[usize::from(id.0)].bytes_out.add(buffer.len() as u64);
                    net.send(conn, buffer);
                }
                LinkState::Up(conn) if link.outbox.len() > OUTBOX_MAX => {
                    net.close(conn);
                    lost.push(*id);
                }
                LinkState::Down { dial_at: next } | LinkState::Dialling { next, .. } if next <= now => {
                    self.tokens += 1;
                    let last = self.tokens << 8 | u64::from(id.0);
                    let first = if let LinkState::Dialling { first, .. } = link.state { first } else { last };
                    let next = now.plus(REDIAL_MAX);
                    link.state = LinkState::Dialling { first, last, next };
                    turn.deadline = turn.deadline.min(next);
                    // A host name that cannot be resolved yet is tried again, like a node that does not answer.
                    if let Some(to) = members::find(self.names.as_deref(), &link.address) {
                        net.dial(last, to);
                    }
                }
                // While the secret is optional, a node that sends no proof is accepted: it may not have the secret yet.
                LinkState::Greeted { conn, until } if until <= now && optional => {
                    believed.push((*id, conn));
                    turn.again = true;
                }
                LinkState::Greeted { conn, until } if until <= now => {
                    if let Some(more) = self.throttle.event(now, "no proof", link.ip()) {
                        tracing::warn!(peer = %id, address = %link.address, more, "the peer did not prove the cluster's \
                            secret in time: it is still starting, or has another --peer-secret");
                    }
                    net.close(conn);
                    lost.push(*id);
                }
                LinkState::Down { dial_at: next }
                | LinkState::Dialling { next, .. }
                | LinkState::Greeted { until: next, .. } => {
                    turn.deadline = turn.deadline.min(next);
                }
                _ => {}
            }
        }
        let (mut up, mut longest, mut behind) = (0, 0, false);
        for (id, link) in &self.links {
            let is_up = u64::from(matches!(link.state, LinkState::Up(_)));
            let traffic = &self.trips.traffic[usize::from(id.0)];
            if traffic.is_up.read() != is_up {
                traffic.up_since.set(now.0);
                traffic.is_up.set(is_up);
            }
            up += is_up;
            longest = longest.max(link.outbox.len());
            behind |= link.in_flight && !link.outbox.is_empty();
        }
        self.behind = behind;
        self.counters.links.set(self.links.len() as u64);
        self.counters.links_up.set(up);
        self.counters.outbox_bytes.set(longest as u64);
        self.counters.outbox_bytes_max.set(OUTBOX_MAX as u64);
        lost.into_iter().for_each(|id| self.on_link_lost(now, id, false));
        believed.into_iter().for_each(|(id, conn)| self.open(id, conn, Vec::new()));
        turn.again |= !self.backlog.is_empty() && self.tx.room() > 0;
        turn
    }

    pub fn awaits_sent(&self) -> bool {
        self.behind || self.lookups.awaits_sent()
    }

    /// Whether the link to this node is up.
    pub fn reaches(&self, id: NodeId) -> bool {
        self.links.get(&id).is_some_and(|link| matches!(link.state, LinkState::Up(_)))
    }

    /// Describes the links.
    pub fn standing(&self) -> String {
        let link = |(id, link): (&NodeId, &Link)| {
            format!("{id}: {:?}, {} bytes wait, in flight {}", link.state, link.outbox.len(), link.in_flight)
        };
        self.links.iter().map(link).collect::<Vec<_>>().join("; ")
    }

    /// Whether all output of the links has been sent.
    pub fn is_drained(&self) -> bool {
        self.links.values().all(|link| !link.in_flight && link.outbox.is_empty())
    }
}
