//! The peer stage maintains the network links to the other members.
//!
//! Every node dials every other node and sends on that outbound connection, called a link. Messages
//! from accepted connections go to the replica. Each connection carries messages in one direction
//! only. A closed link is redialled immediately. If that dial fails with "connection refused", the
//! peer's process is gone, and the stage notifies the order stage.
//!
//! The messages from each member reach the replica in the order in which they were sent, but some
//! may be lost.

mod auth;
mod counters;
mod dir_key;
mod inbound;
mod key_lookups;
mod link;
mod link_stats;
mod member_list;
mod members;
mod non_members;
mod queries;
mod secrets;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

pub use auth::Authenticator;
pub use counters::PeerCounters;
pub use dir_key::DirKey;
use link_stats::LinkStats;
pub use member_list::MemberList;
pub use queries::{AdminQuery, CHALLENGE_PREFIX, Mailbox, PeerQuery, decode_response};
use quorate_base::ports::{CloseReason, NameResolver, Net, NetEvent, Turn};
use quorate_base::{BootCount, ClusterId, ConnId, Fingerprint, MemberId, Nanos, NodeId};
use quorate_observe::{Audit, Throttle};
use quorate_replica::{KeyReport, Msg, PeerState};
pub use secrets::{Secrets, SecretsError};

use crate::peer::inbound::{Inbound, has_inbound_from};
use crate::peer::key_lookups::KeyLookups;
use crate::peer::link::{Link, LinkState};
use crate::peer::non_members::NonMemberBudget;
use crate::unauthenticated::UnauthenticatedPeers;
use quorate_base::channel::{self, Rx, Tx};

/// A message from the order stage to the peer stage.
#[derive(Debug)]
pub enum PeerIn {
    Send {
        messages: Vec<(NodeId, Msg)>,
        /// The state that this node reports in the hello message that opens each new link. The
        /// state is at least as recent as `messages`.
        peer_state: PeerState,
        /// The number of `PeerOut::Up` events that the order stage had seen when it created
        /// `messages`. See `Link::accepts`.
        links_seen: u64,
    },
    /// The addresses of the nodes to keep links to, the member list for joining nodes, and the
    /// members' keys.
    Members {
        peers: Vec<(NodeId, String)>,
        local_addr: Option<SocketAddr>,
        member_list: MemberList,
        keys: Vec<(MemberId, Fingerprint)>,
    },
    /// Ask the trusted peers, and the nodes at these members' addresses, which public keys the
    /// members have.
    LookUpKeys(Vec<(NodeId, String)>),
    /// Close the inbound connections from the given node.
    Disconnect(NodeId),
    /// Notify the other members that this node is shutting down.
    Leave,
}

/// A message from the peer stage to the order stage.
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
        peer_state: PeerState,
        /// The verified key of the peer's data directory, if it presented one.
        key: Option<Fingerprint>,
    },
    Up(NodeId),
    Down {
        id: NodeId,
        refused: bool,
    },
}

/// The initial backoff after a failed dial.
const REDIAL_DELAY: Nanos = Nanos(20_000_000);
/// The maximum delay between dials. If a dial is still pending after this long, a second dial
/// starts in parallel, in case the network has recovered. The first dial to succeed wins, however
/// late, because the peer may be distant.
const REDIAL_DELAY_MAX: Nanos = Nanos(250_000_000);
/// How long the dialled node may take to prove that it has the cluster's secret.
const AUTH_TIMEOUT: Nanos = Nanos(2_000_000_000);
/// Replaces `AUTH_TIMEOUT` while the secret is optional and the peer has never sent a challenge.
/// After this time, the link is used without a proof.
const OPTIONAL_AUTH_TIMEOUT: Nanos = Nanos(200_000_000);
/// The maximum number of links to nodes that connect to this node but are not in its configuration.
const NON_MEMBER_LINKS_MAX: usize = 4;

/// The maximum number of peer incarnations that `Peers::latest_connections` remembers.
const INCARNATIONS_MAX: usize = 64;
/// The maximum bytes queued for one peer. Above this limit the link is closed, and the replica
/// resends what is still needed.
const OUTBOX_BYTES_MAX: usize = 32 << 20;

#[derive(Debug)]
pub struct Peers {
    member_id: MemberId,
    cluster: ClusterId,
    peer_state: PeerState,
    /// This node's address in the configuration.
    address: Option<SocketAddr>,
    /// The listener's address, announced while the configuration does not list this node. A removed
    /// member must stay reachable, because it may hold batches that others have lost.
    listen_addr: Option<SocketAddr>,
    links: BTreeMap<NodeId, Link>,
    inbounds: BTreeMap<ConnId, Inbound>,
    /// Inbound connections that have not identified themselves yet.
    unauthenticated: UnauthenticatedPeers,
    log_throttle: Throttle<Option<IpAddr>>,
    /// Each peer's newest connection, as (peer, (boot count, connection sequence), key), most
    /// recent peer last. An older connection is rejected, because it is stale or comes from a data
    /// directory restored from an old copy.
    latest_connections: Vec<(MemberId, (BootCount, u64), Option<Fingerprint>)>,
    /// The number of outbound connections established in this boot.
    connection_count: u64,
    dial_count: u64,
    links_opened: u64,
    rx: Rx<PeerIn>,
    /// Inbound connections are paused while this channel has overflow messages.
    tx: Tx<PeerOut>,
    /// Whether output is waiting for a send in flight.
    is_blocked_on_send: bool,
    /// Whether a network event has left work for the next turn.
    needs_turn: bool,
    is_paused: bool,
    auth: Authenticator,
    /// The key that each member must authenticate with.
    keys: Vec<(MemberId, Fingerprint)>,
    lookups: KeyLookups,
    non_member_budget: NonMemberBudget,
    /// Resolves members' host names.
    resolver: Option<Box<dyn NameResolver>>,
    /// Whether certificates identify members by host instead of by node id.
    verifies_by_host: bool,
    member_list: MemberList,
    /// The channels to and from the admin port. If `None`, queries for admin pages get no response.
    mailbox: Option<Mailbox>,
    audit: Audit,
    counters: Arc<PeerCounters>,
    pub stats: LinkStats,
}

impl Peers {
    pub fn new(
        member_id: MemberId,
        cluster: ClusterId,
        peer_state: PeerState,
        rx: Rx<PeerIn>,
        tx: Tx<PeerOut>,
    ) -> Peers {
        Peers {
            member_id,
            cluster,
            peer_state,
            address: None,
            listen_addr: None,
            links: BTreeMap::new(),
            inbounds: BTreeMap::new(),
            unauthenticated: UnauthenticatedPeers::default(),
            log_throttle: Throttle::default(),
            latest_connections: Vec::new(),
            connection_count: 0,
            dial_count: 0,
            links_opened: 0,
            non_member_budget: NonMemberBudget::default(),
            rx,
            tx,
            is_blocked_on_send: false,
            needs_turn: false,
            is_paused: false,
            auth: Authenticator::default(),
            keys: Vec::new(),
            lookups: KeyLookups::default(),
            resolver: None,
            verifies_by_host: false,
            member_list: MemberList::default(),
            mailbox: None,
            audit: Audit::default(),
            counters: Arc::default(),
            stats: LinkStats::default(),
        }
    }

    /// Sets the key with which this node signs its handshakes. The key belongs to its data
    /// directory. `salt` is random and new in each boot.
    pub fn set_signing_key(&mut self, key: Option<Arc<DirKey>>, salt: [u8; 32]) {
        let previous = std::mem::replace(&mut self.auth, Authenticator::new(key, salt));
        self.auth.secrets = previous.secrets;
    }

    pub fn set_members(&mut self, member_list: MemberList, keys: Vec<(MemberId, Fingerprint)>) {
        self.member_list = member_list;
        self.keys = keys;
    }

    /// Requires peers to prove that they have one of these secrets, unless the secrets are
    /// optional.
    pub fn set_secrets(&mut self, secrets: Secrets) {
        self.auth.secrets = Some(secrets);
    }

    /// Sets the port to announce to other nodes. Those nodes take the IP address from this node's
    /// connections.
    pub fn set_listen_port(&mut self, port: u16) {
        self.listen_addr = Some((Ipv4Addr::UNSPECIFIED, port).into());
    }

    /// The counters for the metrics page. Any thread may read them.
    pub fn counters(&self) -> Arc<PeerCounters> {
        self.counters.clone()
    }

    /// Returns true if the event belongs to this stage, which owns the peer port's connections and
    /// the connections that it dialled.
    pub fn on_net(&mut self, now: Nanos, event: &NetEvent<'_>, net: &mut impl Net) -> bool {
        // Received messages go to the order stage immediately, so they need no turn. A completed
        // send needs a turn only if output is queued, which `on_sent` checks.
        self.needs_turn |= match event {
            NetEvent::Bytes { conn, .. } => {
                self.inbounds.get(conn).is_none_or(|inbound| inbound.sender.is_none())
            }
            NetEvent::Sent { .. } => false,
            _ => true,
        };
        if self.on_lookup_event(event, net) {
            return true;
        }
        match event {
            NetEvent::Accepted {
                conn,
                listener: quorate_base::ports::Listener::PEERS,
                identity,
                from,
            } => {
                let identity = identity.clone();
                let address = Some(from.ip());
                self.inbounds.insert(
                    *conn,
                    Inbound { identity, address, accepted_at: now, ..Inbound::default() },
                );
                if let Some(oldest) = self.unauthenticated.admit(now, *conn) {
                    self.inbounds.remove(&oldest);
                    net.close(oldest);
                }
                if self.is_paused {
                    net.pause(*conn, true);
                }
            }
            NetEvent::Dialled { token, conn, identity } => match self.node_by_token(*token) {
                Some(id) if self.is_certificate_valid_for(identity.as_deref(), id, None) => {
                    self.on_dialled(now, id, *conn, net)
                }
                Some(id) => {
                    let subject = identity.as_ref().map(|identity| identity.subject.as_str());
                    if let Some(suppressed) =
                        self.log_throttle.record(now, "certificate", self.links[&id].ip())
                    {
                        tracing::warn!(%id, subject, suppressed, "the peer's certificate does not name the dialled node");
                    }
                    net.close(*conn);
                    self.on_link_lost(now, id, false);
                }
                None => net.close(*conn),
            },
            NetEvent::DialFailed { token, reason } => {
                let refused = *reason == CloseReason::Refused;
                // Ignore the failure of a superseded dial, unless the error is "connection
                // refused".
                if let Some(id) = self
                    .node_by_token(*token)
                    .filter(|id| refused || self.is_latest_dial(*id, *token))
                {
                    self.on_link_lost(now, id, refused);
                }
            }
            NetEvent::Bytes { conn, bytes } => {
                self.counters.bytes_in.add(bytes.len() as u64);
                self.stats.now = now;
                let Some(entry) = self.inbounds.get_mut(conn) else {
                    return self.on_challenge_bytes(now, *conn, bytes, net);
                };
                let mut inbound = std::mem::take(entry);
                let known_sender = inbound.sender;
                known_sender.inspect(|from| {
                    self.stats.traffic[usize::from(from.id.0)].bytes_in.add(bytes.len() as u64)
                });
                let result = self.process_bytes(&mut inbound, bytes);
                // If these bytes completed the sender's hello message, the replica now identifies
                // the sender by the key in that message. Close the sender's older connections, even
                // if an invalid message followed the hello.
                if let Some(from) = inbound.sender.filter(|_| known_sender.is_none()) {
                    self.unauthenticated.remove(*conn);
                    self.redial_if_restarted(now, from, inbound.boot, net);
                    self.close_older_connections(from, net);
                }
                match result {
                    Ok(()) => {
                        inbound.flush_reply(*conn, net);
                        let admin_query = inbound.admin_query.take();
                        let is_non_member =
                            inbound.sender.is_some_and(|from| self.is_non_member(from));
                        self.inbounds.insert(*conn, inbound);
                        if is_non_member {
                            self.evict_non_members(net);
                        }
                        admin_query
                            .into_iter()
                            .for_each(|admin_query| self.forward_to_admin(*conn, admin_query));
                    }
                    Err(reason) => {
                        self.needs_turn = true;
                        let address = inbound.address;
                        let peer = inbound.sender;
                        if let Some(suppressed) = self.log_throttle.record(now, reason, address) {
                            tracing::warn!(
                                ?address,
                                ?peer,
                                reason,
                                suppressed,
                                "closing a peer's connection"
                            );
                        }
                        self.unauthenticated.remove(*conn);
                        self.counters.malformed.add(1);
                        self.inbounds.remove(conn);
                        net.close(*conn);
                        self.on_inbound_closed(&inbound, net);
                    }
                }
            }
            NetEvent::Closed { conn, .. } => {
                if let Some(inbound) = self.inbounds.remove(conn) {
                    self.unauthenticated.remove(*conn);
                    self.on_inbound_closed(&inbound, net);
                    return true;
                }
                let Some(id) = self.node_by_conn(*conn) else { return false };
                self.on_link_lost(now, id, false);
            }
            NetEvent::Sent { conn, .. } => {
                let Some(inbound) = self.inbounds.get_mut(conn) else {
                    return self.node_by_conn(*conn).is_some();
                };
                inbound.is_sending = false;
                inbound.flush_reply(*conn, net);
            }
            NetEvent::Accepted { .. } | NetEvent::Datagrams { .. } => return false,
        }
        true
    }

    /// Handles a completed send, and keeps its buffer for reuse.
    pub fn on_sent(&mut self, conn: ConnId, buffer: Vec<u8>) {
        if let Some(link) = self.links.values_mut().find(|link| link.state.conn() == Some(conn)) {
            link.is_sending = false;
            link.spare_buffer = buffer;
            self.needs_turn |= !link.outbox.is_empty();
        }
    }

    fn node_by_conn(&self, conn: ConnId) -> Option<NodeId> {
        self.links.iter().find(|(_, link)| link.state.conn() == Some(conn)).map(|(id, _)| *id)
    }

    /// The node that was dialled with this token, unless the dial is obsolete.
    fn node_by_token(&self, token: u64) -> Option<NodeId> {
        let id = NodeId(token as u8);
        let state = self.links.get(&id)?.state;
        matches!(state, LinkState::Dialling { first_token, .. } if first_token <= token)
            .then_some(id)
    }

    fn is_latest_dial(&self, id: NodeId, token: u64) -> bool {
        matches!(self.links[&id].state, LinkState::Dialling { last_token, .. } if last_token == token)
    }

    /// Marks the link to node `id` as up, and queues `initial_bytes` to be sent before any message.
    fn activate_link(&mut self, id: NodeId, conn: ConnId, initial_bytes: Vec<u8>) {
        self.stats.reset(id);
        let link = self.links.get_mut(&id).expect("a dialled link exists");
        link.state = LinkState::Up(conn);
        link.handshake = None;
        link.outbox = initial_bytes;
        link.backoff = REDIAL_DELAY;
        self.links_opened += 1;
        link.up_event_number = self.links_opened;
        self.notify_order(PeerOut::Up(id));
    }

    fn on_link_lost(&mut self, now: Nanos, id: NodeId, refused: bool) {
        tracing::debug!(node = %self.member_id.id, peer = %id, refused, "link lost");
        let link = self.links.get_mut(&id).expect("a known link");
        let was_up = matches!(link.state, LinkState::Up(_));
        link.handshake = None;
        self.counters.links_lost.add(u64::from(was_up));
        self.stats.traffic[usize::from(id.0)].links_lost.add(u64::from(was_up));
        if self.peer_state.last_index.0 == 0
            && !link.is_non_member
            && self
                .log_throttle
                .record(now, "founder", Some(IpAddr::from([0, 0, 0, id.0])))
                .is_some()
        {
            let address = &link.address;
            tracing::info!(
                "waiting for node {id} at {address}; a new cluster starts once all its founding \
                 members run"
            );
        }
        link.schedule_redial(now);
        link.outbox.clear();
        link.is_sending = false;
        if was_up || refused {
            self.notify_order(PeerOut::Down { id, refused });
        }
    }

    fn notify_order(&mut self, event: PeerOut) {
        self.non_member_budget.message_count += 1;
        self.tx.send_or_queue(event);
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.needs_turn || self.has_pending_messages() || self.tx.has_overflow()
    }

    /// Whether a channel has input.
    pub fn has_pending_messages(&self) -> bool {
        !self.rx.is_empty()
            || self.mailbox.as_ref().is_some_and(|mailbox| !mailbox.responses.is_empty())
    }

    pub fn turn(&mut self, now: Nanos, net: &mut impl Net) -> Turn {
        self.needs_turn = false;
        let is_backlogged = !self.tx.flush();
        if is_backlogged != self.is_paused {
            self.is_paused = is_backlogged;
            self.inbounds.keys().for_each(|conn| net.pause(*conn, is_backlogged));
        }
        self.stats.now = now;
        self.audit.flush(now);
        self.send_admin_responses(net);
        while let Some(message) = self.rx.try_recv() {
            match message {
                PeerIn::Send { messages, peer_state, links_seen } => {
                    self.peer_state = peer_state;
                    messages.iter().for_each(|(to, msg)| self.enqueue(*to, msg, links_seen));
                }
                PeerIn::Members { peers, local_addr, member_list, keys } => {
                    self.address = local_addr;
                    self.set_members(member_list, keys);
                    self.close_wrong_key_connections(net);
                    self.update_links(now, peers, net);
                }
                PeerIn::LookUpKeys(members) => self.look_up_keys(now, members, net),
                PeerIn::Disconnect(id) => self.disconnect(id, net),
                PeerIn::Leave => {
                    let peer_ids: Vec<NodeId> = self.links.keys().copied().collect();
                    peer_ids.into_iter().for_each(|id| self.enqueue(id, &Msg::ShuttingDown, 0));
                }
            }
        }
        while let Some(conn) = self.unauthenticated.pop_expired(now) {
            self.inbounds.remove(&conn);
            net.close(conn);
        }
        let turn = self.flush(now, net);
        let retry_at =
            if self.tx.has_overflow() { now.plus(channel::RETRY_INTERVAL) } else { Nanos::MAX };
        let timeout = self.lookups.expire(now, net).min(self.unauthenticated.deadline());
        Turn { deadline: turn.deadline.min(timeout).min(retry_at), ..turn }
    }

    fn enqueue(&mut self, to: NodeId, msg: &Msg, links_seen: u64) {
        if let Some(link) = self.links.get_mut(&to)
            && link.accepts(msg, links_seen)
        {
            self.stats.on_sent(to, msg);
            msg.encode(&mut link.outbox);
        }
    }

    /// Starts one send per link with all its queued output. Also dials the links that are due, and
    /// ends overdue handshakes.
    fn flush(&mut self, now: Nanos, net: &mut impl Net) -> Turn {
        let mut turn = Turn::IDLE;
        let mut lost_links = Vec::new();
        let mut unverified_links = Vec::new();
        let is_secret_optional =
            self.auth.secrets.as_ref().is_some_and(|secrets| secrets.is_optional);
        for (id, link) in &mut self.links {
            match link.state {
                LinkState::Up(conn) if !link.is_sending && !link.outbox.is_empty() => {
                    let buffer =
                        std::mem::replace(&mut link.outbox, std::mem::take(&mut link.spare_buffer));
                    link.outbox.clear();
                    link.is_sending = true;
                    self.counters.bytes_out.add(buffer.len() as u64);
                    self.stats.traffic[usize::from(id.0)].bytes_out.add(buffer.len() as u64);
                    net.send(conn, buffer);
                }
                LinkState::Up(conn) if link.outbox.len() > OUTBOX_BYTES_MAX => {
                    net.close(conn);
                    lost_links.push(*id);
                }
                LinkState::Down { dial_at: deadline }
                | LinkState::Dialling { redial_at: deadline, .. }
                    if deadline <= now =>
                {
                    self.dial_count += 1;
                    // The low byte of a token is the node id. The higher bits make tokens increase
                    // with each dial.
                    let last_token = self.dial_count << 8 | u64::from(id.0);
                    let first_token = if let LinkState::Dialling { first_token, .. } = link.state {
                        first_token
                    } else {
                        last_token
                    };
                    let deadline = now.plus(REDIAL_DELAY_MAX);
                    link.state =
                        LinkState::Dialling { first_token, last_token, redial_at: deadline };
                    turn.deadline = turn.deadline.min(deadline);
                    // If the host name cannot be resolved yet, the dial is retried later, as for a
                    // node that does not respond.
                    if let Some(address) = members::resolve(self.resolver.as_deref(), &link.address)
                    {
                        net.dial(last_token, address);
                    }
                }
                // While the secret is optional, accept a node that sends no proof, because it may
                // not have the secret yet.
                LinkState::Authenticating { conn, deadline }
                    if deadline <= now && is_secret_optional =>
                {
                    unverified_links.push((*id, conn));
                    turn.has_more_work = true;
                }
                LinkState::Authenticating { conn, deadline } if deadline <= now => {
                    if let Some(suppressed) = self.log_throttle.record(now, "no proof", link.ip()) {
                        tracing::warn!(peer = %id, address = %link.address, suppressed, "the peer \
                            did not authenticate in time: it is still starting, or has another \
                            --peer-secret");
                    }
                    net.close(conn);
                    lost_links.push(*id);
                }
                LinkState::Down { dial_at: deadline }
                | LinkState::Dialling { redial_at: deadline, .. }
                | LinkState::Authenticating { deadline, .. } => {
                    turn.deadline = turn.deadline.min(deadline);
                }
                _ => {}
            }
        }
        let mut up_count = 0;
        let mut max_outbox_bytes = 0;
        let mut is_blocked_on_send = false;
        for (id, link) in &self.links {
            let is_up = u64::from(matches!(link.state, LinkState::Up(_)));
            let traffic = &self.stats.traffic[usize::from(id.0)];
            if traffic.is_up.read() != is_up {
                traffic.up_since.set(now.0);
                traffic.is_up.set(is_up);
            }
            up_count += is_up;
            max_outbox_bytes = max_outbox_bytes.max(link.outbox.len());
            is_blocked_on_send |= link.is_sending && !link.outbox.is_empty();
        }
        self.is_blocked_on_send = is_blocked_on_send;
        self.counters.links.set(self.links.len() as u64);
        self.counters.links_up.set(up_count);
        self.counters.outbox_bytes.set(max_outbox_bytes as u64);
        self.counters.outbox_bytes_max.set(OUTBOX_BYTES_MAX as u64);
        lost_links.into_iter().for_each(|id| self.on_link_lost(now, id, false));
        unverified_links
            .into_iter()
            .for_each(|(id, conn)| self.activate_link(id, conn, Vec::new()));
        turn.has_more_work |= self.tx.can_flush();
        turn
    }

    pub fn is_blocked_on_send(&self) -> bool {
        self.is_blocked_on_send || self.lookups.is_blocked_on_send()
    }

    /// Whether the link to node `id` is up.
    pub fn is_link_up(&self, id: NodeId) -> bool {
        self.links.get(&id).is_some_and(|link| matches!(link.state, LinkState::Up(_)))
    }

    /// Describes the state of each link, for diagnostics.
    pub fn describe_links(&self) -> String {
        let link = |(id, link): (&NodeId, &Link)| {
            format!(
                "{id}: {:?}, {} bytes wait, in flight {}",
                link.state,
                link.outbox.len(),
                link.is_sending
            )
        };
        self.links.iter().map(link).collect::<Vec<_>>().join("; ")
    }
}
