//! Keeps a link to each peer, and sends this node's messages on these links.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use quorate_base::ports::{Net, Turn};
use quorate_base::{ConnId, Fingerprint, MEMBERS_MAX, Nanos, NodeId};
use quorate_replica::Msg;

use super::auth::Authenticator;
use super::dialer::Dialer;
use super::inbounds::Inbounds;
use super::link::{Handshake, Link, LinkState};
use super::local_node::LocalNode;
use super::message::PeerOut;
use super::non_members::NON_MEMBER_LINKS_MAX;
use super::reporter::Reporter;

/// The maximum bytes queued for one peer. Above this limit the link is closed, and the replica
/// resends what is still needed.
const OUTBOX_BYTES_MAX: usize = 32 << 20;

/// One link for each member, and for a few non-members while they are connected. The order stage
/// gets an event whenever a link comes up or goes down.
#[derive(Debug, Default)]
pub struct Links {
    links: BTreeMap<NodeId, Link>,
    /// The number of `PeerOut::Up` events so far.
    up_event_count: u64,
    /// Whether output was waiting for a send in flight after the last flush.
    is_blocked_on_send: bool,
}

impl Links {
    // Output.

    pub fn enqueue(
        &mut self,
        now: Nanos,
        to: NodeId,
        msg: &Msg,
        links_seen: u64,
        reporter: &mut Reporter,
    ) {
        if let Some(link) = self.links.get_mut(&to)
            && link.enqueue(msg, links_seen)
        {
            reporter.on_message_queued(now, to, msg);
        }
    }

    pub fn announce_shutdown(&mut self) {
        for link in self.links.values_mut() {
            link.enqueue(&Msg::ShuttingDown, 0);
        }
    }

    /// Starts one send per link with all its queued output. Also dials the links that are due, and
    /// ends overdue handshakes.
    pub fn flush(
        &mut self,
        now: Nanos,
        local: &LocalNode,
        is_secret_optional: bool,
        dialer: &mut Dialer,
        reporter: &mut Reporter,
        net: &mut impl Net,
    ) -> Turn {
        let mut turn = Turn::IDLE;
        let mut lost_ids = Vec::new();
        let mut unverified_links = Vec::new();

        for (&id, link) in &mut self.links {
            match link.state() {
                LinkState::Up(conn) => {
                    if let Some(buffer) = link.take_output() {
                        reporter.on_bytes_sent(id, buffer.len());
                        net.send(conn, buffer);
                    } else if link.queued_bytes() > OUTBOX_BYTES_MAX {
                        net.close(conn);
                        lost_ids.push(id);
                    }
                }
                LinkState::Down { dial_at } | LinkState::Dialling { redial_at: dial_at, .. } => {
                    let next_dial_at =
                        if dial_at <= now { dial(now, id, link, dialer, net) } else { dial_at };
                    turn.deadline = turn.deadline.min(next_dial_at);
                }
                LinkState::Authenticating { deadline, .. } if deadline > now => {
                    turn.deadline = turn.deadline.min(deadline);
                }
                // While the secret is optional, accept a node that sends no proof, because it may
                // not have the secret yet.
                LinkState::Authenticating { conn, .. } if is_secret_optional => {
                    unverified_links.push((id, conn));
                    turn.has_more_work = true;
                }
                LinkState::Authenticating { conn, .. } => {
                    log_missing_proof(now, id, link, reporter);
                    net.close(conn);
                    lost_ids.push(id);
                }
            }
        }
        self.publish(now, reporter);

        for id in lost_ids {
            self.on_lost(now, id, false, local, reporter);
        }
        for (id, conn) in unverified_links {
            self.activate(id, conn, Vec::new(), reporter);
        }
        turn
    }

    /// Updates the gauges and `is_blocked_on_send`.
    fn publish(&mut self, now: Nanos, reporter: &Reporter) {
        let mut up_count = 0;
        let mut outbox_bytes = 0;
        self.is_blocked_on_send = false;
        for (&id, link) in &self.links {
            reporter.publish_link(now, id, link.is_up());
            up_count += usize::from(link.is_up());
            outbox_bytes = outbox_bytes.max(link.queued_bytes());
            self.is_blocked_on_send |= link.is_blocked_on_send();
        }

        reporter.publish_totals(self.links.len(), up_count, outbox_bytes, OUTBOX_BYTES_MAX);
    }

    /// Handles a completed send. Returns true if the link has more output.
    pub fn on_sent(&mut self, conn: ConnId, buffer: Vec<u8>) -> bool {
        let Some(link) = self.links.values_mut().find(|link| link.conn() == Some(conn)) else {
            return false;
        };
        link.on_sent(buffer);
        link.queued_bytes() > 0
    }

    // Dials and handshakes.

    pub fn dial_now(&mut self, id: NodeId) {
        if let Some(link) = self.links.get_mut(&id) {
            link.dial_now();
        }
    }

    /// The node that was dialled with this token, unless the dial is obsolete.
    pub fn node_dialled_with(&self, token: u64) -> Option<NodeId> {
        let id = Dialer::node_of(token);
        self.links.get(&id)?.awaits_dial(token).then_some(id)
    }

    pub fn on_dial_failed(
        &mut self,
        now: Nanos,
        token: u64,
        refused: bool,
        local: &LocalNode,
        reporter: &mut Reporter,
    ) {
        // Ignore the failure of a superseded dial, unless the error is "connection refused".
        if let Some(id) = self.node_dialled_with(token)
            && (refused || self.links[&id].is_latest_dial(token))
        {
            self.on_lost(now, id, refused, local, reporter);
        }
    }

    /// Begins the handshake on a new connection to node `id`.
    pub fn send_hello(
        &mut self,
        now: Nanos,
        id: NodeId,
        conn: ConnId,
        local: &mut LocalNode,
        auth: &mut Authenticator,
        net: &mut impl Net,
    ) -> Handshake {
        let hello = local.next_hello(id);
        self.link_mut(id).send_hello(now, conn, hello, local.has_address(), auth, net)
    }

    /// Activates the link once the peer's challenge is complete and valid. If this fails, the
    /// caller must close the connection.
    pub fn on_challenge_bytes(
        &mut self,
        now: Nanos,
        id: NodeId,
        conn: ConnId,
        bytes: &[u8],
        auth: &Authenticator,
        reporter: &mut Reporter,
    ) -> Result<(), &'static str> {
        let link = self.link_mut(id);
        let result = link.on_challenge_bytes(bytes, auth);
        let address = link.address();
        if let Err(error) = result
            && let Some(suppressed) = reporter.throttle(now, error, link.ip())
        {
            tracing::warn!(peer = %id, address, error, suppressed, "a link is closed");
        }
        let Some((response, is_first_secret)) = result? else { return Ok(()) };

        if !is_first_secret
            && let Some(suppressed) = reporter.throttle(now, "older secret", link.ip())
        {
            tracing::warn!(
                peer = %id,
                address,
                suppressed,
                "the peer authenticated with a later secret of this node's --peer-secret, not with \
                 the first"
            );
        }
        self.activate(id, conn, response, reporter);
        Ok(())
    }

    /// Marks the link to node `id` as up, and queues `initial_bytes` to be sent before any message.
    pub fn activate(
        &mut self,
        id: NodeId,
        conn: ConnId,
        initial_bytes: Vec<u8>,
        reporter: &mut Reporter,
    ) {
        self.up_event_count += 1;
        let up_event_number = self.up_event_count;
        self.link_mut(id).activate(conn, initial_bytes, up_event_number);
        reporter.on_link_up(id);
    }

    /// Handles a failed dial or a lost connection.
    pub fn on_lost(
        &mut self,
        now: Nanos,
        id: NodeId,
        refused: bool,
        local: &LocalNode,
        reporter: &mut Reporter,
    ) {
        tracing::debug!(node = %local.node_id(), peer = %id, refused, "link lost");
        let link = self.link_mut(id);

        // The throttle identifies its sources by IP address, so derive one from the node id.
        if local.has_empty_log()
            && !link.is_non_member()
            && reporter.throttle(now, "founder", Some(IpAddr::from([0, 0, 0, id.0]))).is_some()
        {
            let address = link.address();
            tracing::info!(
                "waiting for node {id} at {address}; a new cluster starts once all its founding \
                 members run"
            );
        }

        reporter.on_link_lost(id, link.is_up(), refused);
        link.on_lost(now);
    }

    fn link_mut(&mut self, id: NodeId) -> &mut Link {
        self.links.get_mut(&id).expect("a known link")
    }

    // The set of links.

    /// Adds and removes links so that they match `members`.
    pub fn update(
        &mut self,
        now: Nanos,
        members: Vec<(NodeId, String)>,
        local: &LocalNode,
        inbounds: &Inbounds,
        reporter: &mut Reporter,
        net: &mut impl Net,
    ) {
        let mut removed_ids = Vec::new();
        for (&id, link) in &mut self.links {
            match members.iter().find(|(member_id, _)| *member_id == id) {
                Some((_, address)) if address == link.address() => link.mark_member(),
                Some(_) => removed_ids.push(id),
                None if link.is_non_member() => {}
                // A peer that is missing from the local configuration may have a newer log. Keep
                // the link while that peer is connected.
                None => match inbounds.find_sender(id) {
                    Some(sender) => link.mark_non_member(sender.key),
                    None => removed_ids.push(id),
                },
            }
        }

        if local.has_address() {
            self.redial_with_address(now, reporter, net);
        }
        for id in removed_ids {
            self.remove(id, reporter, net);
        }
        for (id, address) in members {
            self.links.entry(id).or_insert_with(|| Link::new(address, now));
        }
    }

    /// Redials the links that were opened before this node knew its own address. The new hello
    /// carries that address, so the other node can respond even if its configuration does not list
    /// this node.
    fn redial_with_address(&mut self, now: Nanos, reporter: &mut Reporter, net: &mut impl Net) {
        for (&id, link) in &mut self.links {
            if let Some(conn) = link.conn()
                && !link.has_sent_address()
            {
                net.close(conn);
                link.restart(now);
                reporter.notify_order(PeerOut::Down { id, refused: false });
            }
        }
    }

    /// Keeps a link to a caller at the address in its hello, unless the configuration has an
    /// address for its id.
    pub fn link_to_non_member(
        &mut self,
        id: NodeId,
        address: SocketAddr,
        key: Option<Fingerprint>,
    ) {
        let address = address.to_string();
        if let Some(link) = self.links.get_mut(&id) {
            link.redirect(address, key);
        } else if self.links.len() < MEMBERS_MAX + NON_MEMBER_LINKS_MAX {
            let mut link = Link::new(address, Nanos(0));
            link.mark_non_member(key);
            self.links.insert(id, link);
        }
    }

    /// Removes the link to node `id`, unless that node is a member.
    pub fn remove_non_member(&mut self, id: NodeId, reporter: &mut Reporter, net: &mut impl Net) {
        if self.links.get(&id).is_some_and(Link::is_non_member) {
            self.remove(id, reporter, net);
        }
    }

    /// Removes the link to node `id`. If the link has a connection, closes it and notifies the
    /// order stage.
    fn remove(&mut self, id: NodeId, reporter: &mut Reporter, net: &mut impl Net) {
        if let Some(conn) = self.links.remove(&id).and_then(|link| link.conn()) {
            net.close(conn);
            reporter.notify_order(PeerOut::Down { id, refused: false });
        }
    }

    // Status.

    /// The node at the other end of `conn`, if that connection is a link.
    pub fn node_at(&self, conn: ConnId) -> Option<NodeId> {
        self.links.iter().find(|(_, link)| link.conn() == Some(conn)).map(|(id, _)| *id)
    }

    pub fn conn(&self, id: NodeId) -> Option<ConnId> {
        self.links.get(&id)?.conn()
    }

    pub fn host(&self, id: NodeId) -> Option<&str> {
        self.links.get(&id).map(Link::host)
    }

    pub fn ip(&self, id: NodeId) -> Option<IpAddr> {
        self.links.get(&id)?.ip()
    }

    pub fn is_up(&self, id: NodeId) -> bool {
        self.links.get(&id).is_some_and(Link::is_up)
    }

    pub fn is_blocked_on_send(&self) -> bool {
        self.is_blocked_on_send
    }

    pub fn describe(&self) -> String {
        let lines = self.links.iter().map(|(id, link)| format!("{id}: {}", link.describe()));
        Vec::from_iter(lines).join("; ")
    }
}

/// Dials a peer, and returns the time of the next dial.
fn dial(now: Nanos, id: NodeId, link: &mut Link, dialer: &mut Dialer, net: &mut impl Net) -> Nanos {
    let token = dialer.link_token(id);

    // If the host name cannot be resolved yet, the dial is retried later, as for a node that does
    // not respond.
    if let Some(address) = dialer.resolve(link.address()) {
        net.dial(token, address);
    }
    link.begin_dial(now, token)
}

fn log_missing_proof(now: Nanos, id: NodeId, link: &Link, reporter: &mut Reporter) {
    if let Some(suppressed) = reporter.throttle(now, "no proof", link.ip()) {
        tracing::warn!(
            peer = %id,
            address = %link.address(),
            suppressed,
            "the peer did not authenticate in time: it is still starting, or has another \
             --peer-secret"
        );
    }
}
