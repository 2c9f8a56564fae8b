//! The ZooKeeper door, which serves unmodified ZooKeeper clients from the tree realm.
//!
//! Start with [`Zk`], the door of one edge, and [`Session`], the state of one connection. A
//! ZooKeeper session outlives its connections: it is stored in the realm, and each connection only
//! attaches to it.
//!
//! - `wire` encodes frames. `handshake` and `local_sessions` open sessions.
//! - `login`, `auth`, `sasl` and `jaas` authenticate clients. `audit` writes the audit log.
//! - `precheck` keeps writes without permission out of the log.
//! - `classify` classifies requests, and `session` keeps them in order. `long_reads` and `reconfig`
//!   handle the requests that take several steps.
//! - `watches` stores the watches, and `watch_ops` handles the requests that add and remove them.
//!   `audience` checks who may receive an event.
//! - `words` and `pages` serve the four-letter words and admin pages from `stats`, `conn_stats`,
//!   `listings` and `watch_lists`.

mod accounts;
mod audience;
mod audit;
pub mod auth;
mod classify;
mod conn_stats;
mod handshake;
mod jaas;
mod keeper;
pub mod listings;
mod local_sessions;
mod login;
mod long_reads;
pub mod pages;
mod passwords;
mod precheck;
mod queue;
mod reconfig;
pub mod sasl;
mod scans;
mod server;
mod session;
mod stats;
mod timeouts;
mod watch_lists;
mod watch_ops;
mod watches;
pub mod wire;
mod words;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

pub use local_sessions::LocalSessionMode;
use quorate_api::door::{
    ClientInfo, Consumed, Cx, Door, ListenerSpec, Outcome, ReadResult, RevokedViews, SessionAccess,
    TlsMode, Usage, WriteHeader,
};
use quorate_api::{Meter, Rate};
use quorate_base::ports::Listener;
use quorate_base::work::TURN_BUDGET;
use quorate_base::{ConnId, Identity, Index, Nanos, Origin};
use quorate_observe::Audit;
use quorate_tables::RealmId;
use quorate_tables::timers::ById;
pub use server::{Args, Server};
pub use session::Session;
pub use stats::{EdgeStats, Mode, ServerStats};
use watches::{WatchKind, Watches};
pub use wire::{DEFAULT_FRAME_MAX, FRAME_LIMIT};

pub use crate::realm::acl::IDS_MAX;
use crate::realm::acl::Scheme;
use crate::realm::changes::{self, Change};
use crate::realm::ops::kind;
use crate::realm::read::event;
use crate::realm::{REAP_INTERVAL_DEFAULT, Settings, Tree, config, paths};

/// The listeners for ZooKeeper clients, without and with TLS.
pub const PLAIN_LISTENER: Listener = Listener { door: DOOR_ID, index: 0 };
pub const TLS_LISTENER: Listener = Listener { door: DOOR_ID, index: 1 };

/// This door's id, which must be unique among all doors.
pub const DOOR_ID: u32 = 1;

/// The work that the events of one command may cause, because all later responses wait for them.
/// It stands for about 200 ms. Beyond it, each event closes the connections that have a persistent
/// watch for it. One-time watches need no limit, because each fires only once.
const DELIVERY_WORK_MAX: usize = 384 * TURN_BUDGET;

/// Each byte of the changes adds this much, so that a few watchers can follow any command.
const DELIVERY_ALLOWANCE: Rate = Rate::units(128);

// ZooKeeper's protocol has no error for an oversized request, so each frame that the door accepts
// must fit into a command.
const _: () = assert!(FRAME_LIMIT as usize + IDS_MAX + 32 <= quorate_tables::PAYLOAD_MAX);

/// The door's configuration, shared by all edges of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The minimum and maximum session timeout.
    pub timeout_ms: (i32, i32),
    /// The maximum size of a frame's body (`jute.maxbuffer`).
    pub frame_max: u32,
    /// The maximum number of connections from one address. 0 means no limit.
    pub per_address_max: u32,
    /// The enabled four-letter words. The other words are recognized but rejected.
    pub allowed_words: Vec<String>,
    /// The superuser's digest id, as `user:hash`.
    pub super_digest: Option<String>,
    /// The JAAS file with the SASL users.
    pub jaas_file: Option<PathBuf>,
    /// The SASL user who is a superuser.
    pub sasl_super: Option<String>,
    /// The schemes with which a client may authenticate before it is served. If the list is empty,
    /// authentication is optional.
    pub required_schemes: Vec<Scheme>,
    /// Whether clients may change the cluster's membership with `reconfig`.
    pub reconfig: bool,
    /// Whether to tell ClickHouse that this server supports the additional operations of ClickHouse
    /// Keeper.
    pub keeper: bool,
    /// Whether a request fails with `THROTTLED_OP` once it has waited too long for its turn.
    pub throttled_ops: bool,
    pub local_sessions: LocalSessionMode,
    /// The key-value pairs that the four-letter word `conf` prints, in order.
    pub conf_entries: Vec<(String, String)>,
    /// The client address that this node publishes in `/zookeeper/config`.
    pub advertised_address: Option<String>,
    /// The realm settings that this node writes to the log at startup, if any. When several nodes
    /// write settings, the last write wins on all replicas.
    pub settings: Option<Settings>,
    /// How often the leader looks for containers and TTL znodes that are due for removal.
    pub reap_interval: Nanos,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            timeout_ms: (4_000, 40_000),
            frame_max: wire::DEFAULT_FRAME_MAX,
            per_address_max: 60,
            allowed_words: vec!["srvr".into()],
            super_digest: None,
            jaas_file: None,
            sasl_super: None,
            required_schemes: Vec::new(),
            reconfig: false,
            keeper: true,
            throttled_ops: false,
            local_sessions: LocalSessionMode::Off,
            conf_entries: Vec::new(),
            advertised_address: None,
            settings: None,
            reap_interval: REAP_INTERVAL_DEFAULT,
        }
    }
}

/// The state that the ZooKeeper sessions of one edge share.
pub struct Zk {
    origin: Origin,
    config: Arc<Config>,
    stats: Arc<ServerStats>,
    wake_edges: Arc<dyn Fn() + Send + Sync>,
    /// The users who may log in with SASL, or `None` if SASL is not configured.
    users: Option<Arc<sasl::Users>>,
    watches: Watches,
    watch_list: watch_lists::WatchList,
    /// The current connection of each session on this edge, by session id. The flag is true if the
    /// session's password is derived from the cluster's secret (see the module `passwords`).
    conns: ById<(ConnId, bool)>,
    passwords: passwords::Passwords,
    /// Each connection's session id, or 0 until its handshake is complete.
    session_ids: BTreeMap<ConnId, u64>,
    /// The time at which this edge noticed that the node has no leader.
    leaderless_since: Option<Nanos>,
    /// The highest zxid that this edge has seen applied.
    zxid: u64,
    /// The encoded watch event that is being delivered.
    event: Vec<u8>,
    /// The connections that have not received `event` yet.
    recipients: Vec<ConnId>,
    /// The connections to close before `event` is sent. See `DELIVERY_WORK_MAX`.
    dropped_watchers: Vec<ConnId>,
    /// The work that earlier turns have spent on the current command's changes.
    delivery_work: usize,
    audience: audience::Audience,
    /// Whether the delivery of `event` has begun and is not finished.
    is_notifying: bool,
    scans: scans::ScanScheduler,
    /// Connections that wait for `/zookeeper/config` to show a membership change, with their
    /// deadlines.
    pending_reconfigs: Vec<(ConnId, Nanos)>,
    /// The offset in the encoded changes at which `on_changes` resumes after it has used up a turn.
    changes_offset: usize,
    /// Whether only the watchers of the parent remain to be notified of the change at
    /// `changes_offset`.
    is_notifying_parent: bool,
    /// Whether `announce` has run since the node started.
    has_announced: bool,
    /// The time at which the door last received bytes.
    now: Nanos,
    audit: Audit,
    /// Whether this edge has seen a denied write. `Tree::has_acls` alone does not predict denials,
    /// because the built-in read-only ACL can deny a write while that flag is false.
    has_denied_write: bool,
}

impl Zk {
    /// Creates the door. `origin` identifies the edge, which the realm records as the owner of its
    /// sessions.
    pub fn new(origin: Origin, config: Arc<Config>, stats: Arc<ServerStats>) -> Zk {
        Zk {
            origin,
            config,
            stats,
            wake_edges: Arc::new(|| ()),
            users: None,
            watches: Watches::default(),
            watch_list: watch_lists::WatchList::default(),
            conns: ById::default(),
            passwords: passwords::Passwords::default(),
            session_ids: BTreeMap::new(),
            leaderless_since: None,
            zxid: 0,
            event: Vec::new(),
            recipients: Vec::new(),
            dropped_watchers: Vec::new(),
            delivery_work: 0,
            audience: audience::Audience::default(),
            is_notifying: false,
            scans: scans::ScanScheduler::default(),
            pending_reconfigs: Vec::new(),
            changes_offset: 0,
            is_notifying_parent: false,
            has_announced: false,
            now: Nanos(0),
            audit: Audit::default(),
            has_denied_write: false,
        }
    }

    /// Sets the users who may log in with SASL.
    pub fn set_sasl_users(&mut self, users: Option<Arc<sasl::Users>>) {
        self.users = users;
    }

    /// Sets the random bytes that become the secret for session passwords, if the cluster has none
    /// yet.
    pub fn propose_secret(&mut self, random: [u8; 32]) {
        self.passwords.proposed_secret = random;
    }

    pub fn edge_stats(&self) -> &EdgeStats {
        self.stats.edge(self.origin.edge_id())
    }

    fn session_of(&self, conn: ConnId) -> u64 {
        self.session_ids.get(&conn).copied().unwrap_or(0)
    }

    /// Copies the watch counts to the edge's statistics. Call this function after watches have been
    /// added or removed.
    fn update_watch_stats(&self) {
        let edge_stats = self.edge_stats();
        edge_stats.watches.set(self.watches.len() as u64);
        let (watch_count, connection_count, path_count) = self.watches.summary();
        edge_stats.data_watches.set(watch_count as u64);
        edge_stats.watching_conns.set(connection_count as u64);
        edge_stats.watched_paths.set(path_count as u64);
    }

    /// Returns the zxid at the start of a reply or a list of changes from the realm, and raises
    /// `self.zxid` to it.
    fn observe_reply(&mut self, reply: &[u8]) -> u64 {
        self.observe_zxid(reply.first_chunk::<8>().map_or(0, |header| u64::from_be_bytes(*header)))
    }

    fn observe_zxid(&mut self, zxid: u64) -> u64 {
        self.zxid = self.zxid.max(zxid);
        zxid
    }

    /// Handles one command's changes. Returns false if it must continue in the next turn.
    fn deliver_changes(
        &mut self,
        bytes: &[u8],
        sessions: &mut impl SessionAccess<Session>,
    ) -> bool {
        let zxid = self.observe_reply(bytes);
        let (_, mut changes) = changes::parse(bytes);
        changes.offset = changes.offset.max(self.changes_offset);

        loop {
            self.changes_offset = changes.offset;
            let Some(change) = changes.next() else { break };
            if !self.is_notifying && !sessions.meter().take_step() {
                return false;
            }

            if matches!(change, Change::DataChanged { path: config::PATH, .. }) {
                self.poll_reconfigs(sessions, |_| true);
            }

            match change {
                Change::SessionEnded { session } => {
                    self.disconnect_session(session, "the session has ended", sessions)
                }
                Change::SessionMoved { session, origin } if origin != self.origin.0 => {
                    self.disconnect_session(
                        session,
                        "the session has moved to another connection",
                        sessions,
                    );
                }
                Change::SessionMoved { .. } => {}
                _ if self.watches.is_empty() && !self.is_notifying => {}
                _ => {
                    if !self.is_notifying_parent
                        && !self.notify_watchers(sessions, zxid, &change, false)
                    {
                        return false;
                    }
                    self.is_notifying_parent = true;
                    if !self.notify_watchers(sessions, zxid, &change, true) {
                        return false;
                    }
                    self.is_notifying_parent = false;
                }
            }
        }

        self.changes_offset = 0;
        true
    }

    /// Sends an event to the watchers of the changed znode, or to those of its parent if
    /// `for_parent` is true. Skips watchers that may not read the watched znode. Returns false if
    /// the turn's slice ran out before all watchers were served.
    fn notify_watchers(
        &mut self,
        sessions: &mut impl SessionAccess<Session>,
        zxid: u64,
        change: &Change<'_>,
        for_parent: bool,
    ) -> bool {
        let (event_type, path, acl) = match (*change, for_parent) {
            (Change::Created { path, acl, .. }, false) => (event::CREATED, path, acl),
            (Change::Deleted { path, acl, .. }, false) => (event::DELETED, path, acl),
            (Change::DataChanged { path, acl }, false) => (event::DATA_CHANGED, path, acl),
            (
                Change::Created { path, parent_acl, .. } | Change::Deleted { path, parent_acl, .. },
                true,
            ) => {
                let parent = paths::split(path).0;
                (event::CHILDREN_CHANGED, if parent.is_empty() { b"/" } else { parent }, parent_acl)
            }
            _ => return true,
        };

        let meter = sessions.meter();
        if !std::mem::replace(&mut self.is_notifying, true) {
            fire(&mut self.watches, event_type, path, &mut self.recipients, &meter);
            if self.is_delivery_too_long(&meter) {
                // The one-time watches are gone now, so this finds only the persistent ones.
                fire(&mut self.watches, event_type, path, &mut self.dropped_watchers, &meter);
            }
            if !self.recipients.is_empty() {
                self.update_watch_stats();
                self.audience.select(acl, &meter);
                self.event.clear();
                wire::write_event(&mut self.event, zxid as i64, event_type, path);
            }
        }

        if !self.dropped_watchers.is_empty() && !self.drop_watchers(sessions) {
            return false;
        }

        while let Some(&conn) = self.recipients.last() {
            if !meter.take_step() {
                return false;
            }
            self.recipients.pop();
            sessions.with_session(conn, |session, cx| {
                if self.audience.includes(acl, session.ids(), cx.meter()) {
                    session.write_event(cx, &self.event);
                }
            });
        }

        self.is_notifying = false;
        true
    }

    fn is_delivery_too_long(&self, meter: &Meter) -> bool {
        let work_max =
            DELIVERY_WORK_MAX.saturating_add(DELIVERY_ALLOWANCE.cost(self.changes_offset));
        self.delivery_work.saturating_add(meter.work()) > work_max
    }

    /// Closes the connections in `dropped_watchers`, and removes their watches, so that the next
    /// events do not visit them. Returns false if it must continue in the next turn.
    fn drop_watchers(&mut self, sessions: &mut impl SessionAccess<Session>) -> bool {
        let meter = sessions.meter();
        while let Some(&conn) = self.dropped_watchers.last() {
            if !meter.take_step() {
                return false;
            }

            sessions.with_session(conn, |_, cx| cx.close("a write has caused too many events"));
            self.watches.on_closed(conn);
            while self.watches.has_pending_cleanup() {
                self.watches.cleanup_step(&meter);
                if meter.should_yield() {
                    return false;
                }
            }
            self.dropped_watchers.pop();
        }

        self.update_watch_stats();
        true
    }

    fn disconnect_session(
        &mut self,
        id: u64,
        reason: &'static str,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        if let Some(&(conn, _)) = self.conns.get(&id) {
            sessions.with_session(conn, |session, cx| session.on_session_lost(cx, reason));
        }
    }
}

impl Door for Zk {
    type Session = Session;

    const ID: u32 = DOOR_ID;
    const NAME: &'static str = "zk";
    const LISTENERS: &'static [ListenerSpec] = &[
        ListenerSpec {
            name: "zk",
            tls: TlsMode::Off,
            http2: false,
            dev_port: Some(2181),
            datagrams: false,
        },
        ListenerSpec {
            name: "zk-tls",
            tls: TlsMode::EncryptOnly,
            http2: false,
            dev_port: None,
            datagrams: false,
        },
    ];

    /// Creates the session and enforces the connection limit per address. A client with a
    /// certificate gets the certificate's subject as an `x509` id, without having to log in.
    fn open(
        &mut self,
        cx: &mut Cx<'_>,
        _: Listener,
        remote_addr: SocketAddr,
        identity: Option<&Identity>,
    ) -> Session {
        let connections_max = self.config.per_address_max;
        if self.stats.addresses.increment(remote_addr.ip()) > connections_max && connections_max > 0
        {
            self.edge_stats().rejected_connections.add(1);
            cx.close("too many connections from this address");
        }
        self.edge_stats().connections.add(1);
        self.session_ids.insert(cx.conn, 0);
        let mut session = Session::new(cx, remote_addr);
        session.is_reconfig_enabled = self.config.reconfig;
        if let Some(identity) = identity {
            session.ids.add(Scheme::X509, identity.subject.as_bytes());
        }
        self.edge_stats().add_conn(cx.conn, session.stats.clone());
        session
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Consumed {
        self.now = cx.now;
        session.on_bytes(self, cx, bytes)
    }

    fn on_outcome(
        &mut self,
        session: &mut Session,
        cx: &mut Cx<'_>,
        token: u64,
        outcome: Outcome<'_>,
    ) {
        session.on_outcome(self, cx, token, outcome);
    }

    fn on_internal_outcome(
        &mut self,
        token: u64,
        outcome: Outcome<'_>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        if token == scans::SCAN_TOKEN {
            self.on_scan_outcome(outcome, sessions);
        }
    }

    fn on_internal_read(
        &mut self,
        token: u64,
        _: ReadResult<'_>,
        _: &mut impl SessionAccess<Session>,
    ) {
        if token == scans::SCAN_TOKEN {
            self.end_scan();
        }
    }

    fn on_read_result(
        &mut self,
        session: &mut Session,
        cx: &mut Cx<'_>,
        _token: u64,
        result: ReadResult<'_>,
    ) {
        session.on_read_result(self, cx, result);
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(self, cx);
    }

    fn on_admitted(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.continue_long_reads(self, cx);
        session.process_queue(self, cx);
    }

    fn on_delayed(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_delayed(self, cx);
    }

    fn on_serving_changed(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.awaits_leader(self, cx);
    }

    fn memory_usage(&self, session: &mut Session, conn: ConnId) -> Usage {
        Usage {
            requests: session.queue_bytes(),
            responses: session.long_read_bytes(),
            watches: self.watches.conn_bytes(conn),
            blocking_queries: 0,
        }
    }

    fn holds_revoked_view(&self, session: &mut Session, revoked_views: &RevokedViews) -> bool {
        session.holds_revoked_view(revoked_views)
    }

    fn on_closed(&mut self, session: &mut Session, conn: ConnId) {
        session.detach_local(self);
        self.watches.on_closed(conn);
        self.pending_reconfigs.retain(|(waiter, _)| *waiter != conn);
        self.session_ids.remove(&conn);
        self.passwords.pending_handshakes.remove(&conn);
        if self.conns.get(&session.id).is_some_and(|(session_conn, _)| *session_conn == conn) {
            self.conns.remove(&session.id);
        }
        self.stats.addresses.decrement(session.stats.remote_addr.ip());
        self.edge_stats().remove_conn(conn);
        self.edge_stats().connections.sub(1);
        self.edge_stats().outstanding_requests.sub(session.queue.len() as u64);
        self.update_watch_stats();
    }

    fn client_info(&self, session: &Session, conn: ConnId) -> ClientInfo {
        ClientInfo { watches: self.watches.path_count(conn), session: session.id }
    }

    /// Closes all connections, because their watches may have missed events. Clients receive those
    /// events when they reconnect and restore their watches.
    fn on_snapshot_restored(&mut self, sessions: &mut impl SessionAccess<Session>) {
        for &conn in self.session_ids.keys() {
            sessions.with_session(conn, |_, cx| cx.close("the state was replaced by a snapshot"));
        }
    }

    fn on_changes(
        &mut self,
        _: Index,
        _: RealmId,
        bytes: &[u8],
        sessions: &mut impl SessionAccess<Session>,
    ) -> bool {
        let is_done = self.deliver_changes(bytes, sessions);
        self.delivery_work = if is_done { 0 } else { self.delivery_work + sessions.meter().work() };
        is_done
    }

    fn announce(&mut self, cx: &mut Cx<'_>) {
        if std::mem::replace(&mut self.has_announced, true) {
            // One attempt is enough, because the pipeline retries accepted writes until they are
            // applied.
            return;
        }
        if let Some(address) = &self.config.advertised_address {
            cx.write(&write_header(kind::ANNOUNCE, 0), 0, |out| {
                out.extend_from_slice(address.as_bytes())
            });
        }
        if let Some(settings) = self.config.settings {
            cx.write(&write_header(kind::SETTINGS, 0), 0, |out| out.push(settings.to_byte()));
        }
    }

    fn on_turn(&mut self, now: Nanos) {
        self.audit.flush(now);
    }

    fn deadline(&self) -> Nanos {
        let can_scan = self.scans.has_work(&self.stats.scan_lock);
        let has_work = self.watches.has_pending_cleanup() || self.must_list_watches();
        match has_work || can_scan {
            true => Nanos(0),
            false => self
                .pending_reconfigs
                .iter()
                .map(|(_, deadline)| *deadline)
                .min()
                .unwrap_or(Nanos::MAX),
        }
    }

    fn on_deadline(&mut self, now: Nanos, sessions: &mut impl SessionAccess<Session>) {
        let meter = sessions.meter();
        while self.watches.has_pending_cleanup() && meter.take_step() {
            self.watches.cleanup_step(&meter);
        }
        self.update_watch_stats();
        self.list_watches(&meter);

        self.poll_reconfigs(sessions, |deadline| deadline <= now);
        self.begin_next_scan(sessions);
    }

    fn shed_caches(&mut self) {
        self.audience.shed_cache();
        self.discard_watch_list();
    }

    fn on_expired(&mut self, _: RealmId, id: u64, sessions: &mut impl SessionAccess<Session>) {
        self.disconnect_session(id, "the session has expired", sessions);
    }

    fn serves(&self, realm: RealmId) -> bool {
        realm == Tree::ID
    }
}

/// Fires the watches for an event, and fills the empty vector `recipients` with their connections.
fn fire(
    watches: &mut Watches,
    event_type: u8,
    path: &[u8],
    recipients: &mut Vec<ConnId>,
    meter: &Meter,
) {
    let is_for_children = event_type == event::CHILDREN_CHANGED;
    let kind = if is_for_children { WatchKind::Child } else { WatchKind::Data };
    watches.fire(kind, path, recipients, meter);

    if event_type == event::DELETED {
        // A deletion fires data and child watches, but each connection gets one event.
        watches.fire(WatchKind::Child, path, recipients, meter);
        recipients.sort_unstable();
        recipients.dedup();
    }
}

fn write_header(kind: u8, session: u64) -> WriteHeader {
    WriteHeader { realm: Tree::ID, kind, feature: 0, principal: 0, session, request: 0 }
}

/// How long a connection may be silent before it counts as dead. This equals the session's timeout.
fn idle_timeout(timeout_ms: i32) -> Nanos {
    Nanos::from_millis(timeout_ms.max(1) as u64)
}
