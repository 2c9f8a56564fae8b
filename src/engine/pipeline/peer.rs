//! The peer stage maintains the network links to the other members.
//!
//! Every node dials every other node and sends on that outbound connection, called a link. Messages
//! from accepted connections go to the replica. Each connection carries messages in one direction
//! only. A closed link is redialled immediately. If that dial fails with "connection refused", the
//! peer's process is gone, and the stage notifies the order stage.
//!
//! The messages from each member reach the replica in the order in which they were sent, but some
//! may be lost.
//!
//! `links.rs` has the outbound connections, and `inbounds.rs` the accepted ones. [`Peers`] passes
//! network events to them, and decides which callers are admitted.

mod auth;
mod counters;
mod dialer;
mod dir_key;
mod inbound;
mod inbounds;
mod key_lookups;
mod latest_connections;
mod link;
mod link_stats;
mod links;
mod local_node;
mod member_list;
mod members;
mod message;
mod non_members;
mod queries;
mod query_server;
mod reporter;
mod secrets;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_api::door::Traffic;
use quorate_base::channel::{Rx, Tx};
use quorate_base::ports::{CloseReason, Listener, NameResolver, Net, NetEvent, Turn};
use quorate_base::{BootCount, ClusterId, ConnId, Fingerprint, Identity, MemberId, Nanos, NodeId};
use quorate_observe::Buckets;
use quorate_replica::{Hello, Msg, PeerState};

pub use self::auth::Authenticator;
use self::auth::VerifiedHello;
pub use self::counters::PeerCounters;
use self::dialer::Dialer;
pub use self::dir_key::DirKey;
use self::inbound::{Inbound, Remote, Sender};
use self::inbounds::Inbounds;
use self::key_lookups::KeyLookups;
use self::latest_connections::LatestConnections;
use self::link::Handshake;
use self::links::Links;
use self::local_node::LocalNode;
pub use self::member_list::MemberList;
use self::members::Members;
pub use self::message::{PeerIn, PeerOut};
pub use self::queries::{CHALLENGE_PREFIX, PeerQuery, decode_response};
pub use self::query_server::{AdminQuery, Mailbox};
use self::query_server::{AdminRelay, NOT_A_MEMBER_BODY, QueryProgress};
use self::reporter::Reporter;
pub use self::secrets::{Secrets, SecretsError};

/// The peer stage.
#[derive(Debug)]
pub struct Peers {
    rx: Rx<PeerIn>,
    reporter: Reporter,
    /// Whether a network event has left work for the next turn.
    needs_turn: bool,

    // The nodes, and how they prove who they are.
    local: LocalNode,
    members: Members,
    auth: Authenticator,

    // The connections that this node dials.
    dialer: Dialer,
    links: Links,
    lookups: KeyLookups,

    // The connections that this node accepts.
    inbounds: Inbounds,
    latest_connections: LatestConnections,
    admin: AdminRelay,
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
            rx,
            reporter: Reporter::new(tx),
            needs_turn: false,
            local: LocalNode::new(member_id, cluster, peer_state),
            members: Members::default(),
            auth: Authenticator::default(),
            dialer: Dialer::default(),
            links: Links::default(),
            lookups: KeyLookups::default(),
            inbounds: Inbounds::default(),
            latest_connections: LatestConnections::default(),
            admin: AdminRelay::default(),
        }
    }

    // Settings.

    /// Sets the key with which this node signs its handshakes. The key belongs to its data
    /// directory. `salt` is random and new in each boot.
    pub fn set_signing_key(&mut self, key: Option<Arc<DirKey>>, salt: [u8; 32]) {
        let previous = std::mem::replace(&mut self.auth, Authenticator::new(key, salt));
        self.auth.secrets = previous.secrets;
    }

    /// Requires peers to prove that they have one of these secrets, unless the secrets are
    /// optional.
    pub fn set_secrets(&mut self, secrets: Secrets) {
        self.auth.secrets = Some(secrets);
    }

    pub fn set_members(&mut self, member_list: MemberList, keys: Vec<(MemberId, Fingerprint)>) {
        self.members.update(member_list, keys);
    }

    /// Makes certificates identify members by host instead of by node id.
    pub fn enable_host_verification(&mut self) {
        self.members.enable_host_verification();
    }

    /// Sets the port to announce to other nodes. Those nodes take the IP address from this node's
    /// connections.
    pub fn set_listen_port(&mut self, port: u16) {
        self.local.set_listen_port(port);
    }

    /// Enables host names in member addresses.
    pub fn set_resolver(&mut self, resolver: Box<dyn NameResolver>) {
        self.dialer.set_resolver(resolver);
    }

    /// Sets the addresses of the nodes that this node trusts to report the members' public keys.
    pub fn set_trusted_peers(&mut self, addresses: Vec<String>) {
        self.lookups.trust(addresses);
    }

    /// Like `set_trusted_peers`, but only until this node has joined. Later, the addresses may
    /// belong to removed members.
    pub fn set_join_peers(&mut self, addresses: Vec<String>) {
        self.lookups.trust_until_joined(addresses);
    }

    /// Enables forwarding of other nodes' queries to the admin port.
    pub fn set_mailbox(&mut self, mailbox: Mailbox) {
        self.admin.set_mailbox(mailbox);
    }

    // The turn.

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.needs_turn || self.has_pending_messages() || self.reporter.is_backlogged()
    }

    /// Whether a channel has input.
    pub fn has_pending_messages(&self) -> bool {
        !self.rx.is_empty() || self.admin.has_responses()
    }

    /// Sends the order stage's messages to the peers, and handles the timeouts of all connections.
    pub fn turn(&mut self, now: Nanos, net: &mut impl Net) -> Turn {
        self.needs_turn = false;
        self.reporter.flush();
        self.inbounds.set_paused(self.reporter.is_backlogged(), net);

        self.admin.flush_audit(now);
        while let Some((conn, body)) = self.admin.next_response() {
            self.inbounds.respond(conn, &body, net);
        }

        while let Some(request) = self.rx.try_recv() {
            self.on_request(now, request, net);
        }
        self.inbounds.close_expired(now, net);

        let Peers { links, local, auth, dialer, reporter, .. } = self;
        let links_turn = links.flush(now, local, auth.is_secret_optional(), dialer, reporter, net);
        let timeout = self.lookups.expire(now, net).min(self.inbounds.handshake_deadline());
        Turn {
            has_more_work: links_turn.has_more_work || self.reporter.can_flush(),
            deadline: links_turn.deadline.min(timeout).min(self.reporter.retry_at(now)),
        }
    }

    fn on_request(&mut self, now: Nanos, request: PeerIn, net: &mut impl Net) {
        match request {
            PeerIn::Send { messages, peer_state, links_seen } => {
                self.local.set_peer_state(peer_state);
                for (to, msg) in &messages {
                    self.links.enqueue(now, *to, msg, links_seen, &mut self.reporter);
                }
            }
            PeerIn::Members { peers, local_addr, member_list, keys } => {
                self.local.set_address(local_addr);
                self.members.update(member_list, keys);
                self.inbounds.close_wrong_keys(&self.members, net);
                self.update_links(now, peers, net);
            }
            PeerIn::LookUpKeys(members) => self.look_up_keys(now, members, net),
            PeerIn::Disconnect(id) => self.inbounds.close_node(id, net),
            PeerIn::Leave => self.links.announce_shutdown(),
        }
    }

    fn update_links(&mut self, now: Nanos, peers: Vec<(NodeId, String)>, net: &mut impl Net) {
        self.links.update(now, peers, &self.local, &self.inbounds, &mut self.reporter, net);
    }

    fn look_up_keys(&mut self, now: Nanos, members: Vec<(NodeId, String)>, net: &mut impl Net) {
        self.lookups.start(now, members, self.members.is_joining(), &mut self.dialer, net);
    }

    // Network events.

    /// Returns true if the event belongs to this stage, which owns the peer port's connections and
    /// the connections that it dialled.
    pub fn on_net(&mut self, now: Nanos, event: &NetEvent<'_>, net: &mut impl Net) -> bool {
        // Received messages go to the order stage immediately, so they need no turn. A completed
        // send needs a turn only if output is queued, which `on_sent` checks.
        self.needs_turn |= match event {
            NetEvent::Bytes { conn, .. } => self.inbounds.sender(*conn).is_none(),
            NetEvent::Sent { .. } => false,
            _ => true,
        };

        let Peers { lookups, local, members, auth, reporter, .. } = self;
        if lookups.on_net(event, local.cluster(), members, auth, reporter, net) {
            return true;
        }

        match event {
            NetEvent::Accepted { conn, listener: Listener::PEERS, identity, from } => {
                let remote = Remote { ip: Some(from.ip()), identity: identity.clone() };
                self.inbounds.accept(now, *conn, remote, net);
            }
            NetEvent::Dialled { token, conn, identity } => {
                self.on_dialled(now, *token, *conn, identity.as_deref(), net);
            }
            NetEvent::DialFailed { token, reason } => {
                let refused = *reason == CloseReason::Refused;
                self.links.on_dial_failed(now, *token, refused, &self.local, &mut self.reporter);
            }
            NetEvent::Bytes { conn, bytes } => return self.on_bytes(now, *conn, bytes, net),
            NetEvent::Closed { conn, .. } => return self.on_closed(now, *conn, net),
            NetEvent::Sent { conn, .. } => {
                return self.inbounds.on_sent(*conn, net) || self.links.node_at(*conn).is_some();
            }
            NetEvent::Accepted { .. } | NetEvent::Datagrams { .. } => return false,
        }
        true
    }

    /// Handles a completed send, and keeps its buffer for reuse.
    pub fn on_sent(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.needs_turn |= self.links.on_sent(conn, buffer);
    }

    fn on_dialled(
        &mut self,
        now: Nanos,
        token: u64,
        conn: ConnId,
        identity: Option<&Identity>,
        net: &mut impl Net,
    ) {
        let Peers { links, local, members, auth, reporter, .. } = self;
        let Some(id) = links.node_dialled_with(token) else {
            net.close(conn);
            return;
        };

        if members.is_certificate_valid(identity, id, links.host(id), None) {
            if links.send_hello(now, id, conn, local, auth, net) == Handshake::Complete {
                links.activate(id, conn, Vec::new(), reporter);
            }
            return;
        }

        if let Some(suppressed) = reporter.throttle(now, "certificate", links.ip(id)) {
            let subject = identity.map(|identity| identity.subject.as_str());
            tracing::warn!(
                %id,
                subject,
                suppressed,
                "the peer's certificate does not name the dialled node"
            );
        }
        net.close(conn);
        links.on_lost(now, id, false, local, reporter);
    }

    /// Returns false if the connection does not belong to this stage.
    fn on_bytes(&mut self, now: Nanos, conn: ConnId, bytes: &[u8], net: &mut impl Net) -> bool {
        if let Some(inbound) = self.inbounds.take(conn) {
            self.on_inbound_bytes(now, conn, inbound, bytes, net);
            return true;
        }

        // On a link, the peer only ever sends a challenge.
        let Peers { links, local, auth, reporter, .. } = self;
        reporter.on_bytes_received(None, bytes.len());
        let Some(id) = links.node_at(conn) else { return false };
        if links.on_challenge_bytes(now, id, conn, bytes, auth, reporter).is_err() {
            net.close(conn);
            links.on_lost(now, id, false, local, reporter);
        }
        true
    }

    /// Returns false if the connection does not belong to this stage.
    fn on_closed(&mut self, now: Nanos, conn: ConnId, net: &mut impl Net) -> bool {
        if let Some(inbound) = self.inbounds.remove(conn) {
            self.on_inbound_closed(&inbound, net);
            return true;
        }

        let Some(id) = self.links.node_at(conn) else { return false };
        self.links.on_lost(now, id, false, &self.local, &mut self.reporter);
        true
    }

    // Accepted connections.

    /// Processes input, and then puts `inbound` back into `inbounds` or closes it.
    fn on_inbound_bytes(
        &mut self,
        now: Nanos,
        conn: ConnId,
        mut inbound: Inbound,
        bytes: &[u8],
        net: &mut impl Net,
    ) {
        let known_sender = inbound.sender();
        self.reporter.on_bytes_received(known_sender.map(|sender| sender.node_id()), bytes.len());
        let result = inbound.receive(bytes, |inbound, input| self.read_frames(now, inbound, input));

        // If these bytes completed the sender's hello message, the replica now identifies the
        // sender by the key in that message. Close the sender's older connections, even if an
        // invalid message followed the hello.
        if known_sender.is_none()
            && let Some(sender) = inbound.sender()
        {
            self.redial_if_restarted(now, sender, net);
            self.inbounds.on_identified(conn, sender.member, net);
        }

        match result {
            Ok(()) => self.keep_inbound(conn, inbound, net),
            Err(reason) => self.reject_inbound(now, conn, &inbound, reason, net),
        }
    }

    /// Consumes the complete frames in `input`, and passes their messages to the order stage.
    fn read_frames(
        &mut self,
        now: Nanos,
        inbound: &mut Inbound,
        input: &mut &[u8],
    ) -> Result<(), &'static str> {
        if inbound.sender().is_none() {
            self.read_handshake(now, inbound, input)?;
        }
        let Some(Sender { member, key, .. }) = inbound.sender() else { return Ok(()) };
        let is_non_member = self.members.is_non_member(member);

        loop {
            let bytes_before = input.len();
            let Some(msg) = Msg::decode(input)? else { break };
            if is_non_member {
                self.reporter.charge_non_member(&msg, bytes_before - input.len())?;
            }
            inbound.on_message(now);
            self.reporter.deliver(now, member, key, msg);
        }

        // A large batch on a slow link must not make its leader look silent.
        if !input.is_empty() && !is_non_member && inbound.report_partial_message(now) {
            self.reporter.notify_order(PeerOut::PartialMessage(member.id));
        }
        Ok(())
    }

    /// Consumes what precedes the messages: at most one query, and then a hello. Sets the sender of
    /// `inbound` once the caller is admitted.
    fn read_handshake(
        &mut self,
        now: Nanos,
        inbound: &mut Inbound,
        input: &mut &[u8],
    ) -> Result<(), &'static str> {
        match inbound.read_query(input, self.local.node_id(), &self.members, &mut self.auth)? {
            QueryProgress::NoQuery => {}
            QueryProgress::Incomplete => return Ok(()),
            QueryProgress::Complete { query, signer } => self.on_query(now, inbound, query, signer),
        }

        let Peers { local, members, links, auth, .. } = self;
        let check = |hello: &Hello, remote: &Remote| {
            let id = hello.from.id;
            let identity = remote.identity.as_deref();
            if !members.is_certificate_valid(identity, id, links.host(id), remote.ip) {
                return Err(
                    "its certificate does not name the node that it claims to be, or that node's \
                     host",
                );
            }
            local.check_hello(hello)
        };
        let Some(verified) = inbound.read_hello(input, auth, check)? else { return Ok(()) };

        self.admit(&verified, inbound.remote().effective_address(verified.hello.address))?;
        inbound.identify(&verified);
        Ok(())
    }

    /// Responds to a query, or leaves it for the admin port.
    fn on_query(
        &mut self,
        now: Nanos,
        inbound: &mut Inbound,
        query: PeerQuery,
        signer: Option<NodeId>,
    ) {
        let remote_ip = inbound.remote().ip;
        match query {
            PeerQuery::Members => {
                let key = self.auth.fingerprint();
                self.members.list().encode(self.local.cluster(), key, inbound.reply_buffer());
            }
            PeerQuery::Page(page) if signer.is_none() && self.members.requires_key(&page) => {
                self.admin.audit_denial(now, remote_ip, &page);
                queries::encode_response(NOT_A_MEMBER_BODY, inbound.reply_buffer());
            }
            PeerQuery::Page(page) => {
                inbound.set_admin_query(AdminQuery { signer, remote_ip, page })
            }
        }
    }

    /// Admits a peer, unless its key is wrong or its connection is stale. The peer listens at
    /// `address`.
    fn admit(
        &mut self,
        verified: &VerifiedHello,
        address: Option<SocketAddr>,
    ) -> Result<(), &'static str> {
        let Hello { from, peer_state, .. } = verified.hello;
        let key = verified.key;
        if self.members.has_wrong_key(from, key) {
            return Err(
                "it claims to be a member, but does not have the key that the configuration \
                 records for that member: if the file `key` of that member's data directory was \
                 lost, format a new directory and replace the member",
            );
        }

        self.latest_connections.record(verified, |member| self.inbounds.is_connected(member))?;
        self.reporter.notify_order(PeerOut::Hello { from, peer_state, key });

        // A peer that has just connected is probably reachable.
        self.links.dial_now(from.id);
        if let Some(address) = address {
            self.links.link_to_non_member(from.id, address, key);
        }
        Ok(())
    }

    /// Replaces the link to a member that has restarted without closing its connections, for
    /// example after a power loss. Until it timed out, the old link would lose all messages,
    /// including the keep-alives of sessions.
    fn redial_if_restarted(&mut self, now: Nanos, sender: Sender, net: &mut impl Net) {
        if self.inbounds.has_earlier_boot(sender)
            && !self.members.is_non_member(sender.member)
            && let Some(conn) = self.links.conn(sender.node_id())
        {
            net.close(conn);
            self.links.on_lost(now, sender.node_id(), false, &self.local, &mut self.reporter);
        }
    }

    fn keep_inbound(&mut self, conn: ConnId, mut inbound: Inbound, net: &mut impl Net) {
        inbound.flush_reply(conn, net);
        let admin_query = inbound.take_admin_query();
        let is_non_member = inbound.is_from(|sender| self.members.is_non_member(sender.member));
        self.inbounds.put_back(conn, inbound);

        if is_non_member {
            while let Some(evicted) = self.inbounds.evict_non_member(&self.members, net) {
                self.on_inbound_closed(&evicted, net);
            }
        }
        if let Some(query) = admin_query {
            self.admin.forward(conn, query);
        }
    }

    fn reject_inbound(
        &mut self,
        now: Nanos,
        conn: ConnId,
        inbound: &Inbound,
        reason: &'static str,
        net: &mut impl Net,
    ) {
        self.needs_turn = true;
        let peer = inbound.sender().map(|sender| sender.member);
        self.reporter.on_invalid_input(now, inbound.remote().ip, peer, reason);

        self.inbounds.remove(conn);
        net.close(conn);
        self.on_inbound_closed(inbound, net);
    }

    /// Removes the link to a non-member whose last connection has closed.
    fn on_inbound_closed(&mut self, inbound: &Inbound, net: &mut impl Net) {
        if let Some(sender) = inbound.sender()
            && self.inbounds.find_sender(sender.node_id()).is_none()
        {
            self.links.remove_non_member(sender.node_id(), &mut self.reporter, net);
        }
    }

    // Status.

    pub fn is_blocked_on_send(&self) -> bool {
        self.links.is_blocked_on_send() || self.lookups.is_blocked_on_send()
    }

    /// Whether the link to node `id` is up.
    pub fn is_link_up(&self, id: NodeId) -> bool {
        self.links.is_up(id)
    }

    /// The boot count of this member's newest connection. A connection with a lower count is
    /// rejected.
    pub fn latest_boot(&self, member: MemberId) -> Option<BootCount> {
        self.latest_connections.boot(member)
    }

    /// The counters for the metrics page. Any thread may read them.
    pub fn counters(&self) -> Arc<PeerCounters> {
        self.reporter.counters()
    }

    /// The traffic counters of each peer, indexed by node id. Any thread may read them.
    pub fn traffic(&self) -> Arc<[Traffic]> {
        self.reporter.traffic()
    }

    /// The round-trip histograms, indexed by node id. Any thread may read them.
    pub fn round_trips(&self) -> Arc<[Buckets]> {
        self.reporter.round_trips()
    }

    /// Describes the state of each link, for diagnostics.
    pub fn describe_links(&self) -> String {
        self.links.describe()
    }
}
