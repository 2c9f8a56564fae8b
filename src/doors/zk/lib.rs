//! The ZooKeeper door, which serves unmodified ZooKeeper clients from the tree realm.
//!
//! Start with [`Zk`], the door of one edge lane, and [`Session`], the state of one connection. A ZooKeeper session outlives its
//! connections: it is stored in the realm, and each connection only attaches to it.
//!
//! - `wire` encodes frames. `handshake` and `locals` open sessions.
//! - `login`, `auth`, `sasl` and `jaas` authenticate clients. `refusals` writes the audit log.
//! - `precheck` keeps writes without permission out of the log.
//! - `sort` classifies requests, and `session` keeps them in order. `long` and `reconfig` handle those that take several steps.
//! - `watches` stores the watches, and `tables` handles the requests that add and remove them.
//! - `words` and `pages` serve the four-letter words and admin pages from `board`, `conn_stats` and `lists`.

pub mod auth;
mod board;
mod conn_stats;
mod handshake;
mod item;
mod jaas;
mod keeper;
pub mod lists;
mod locals;
mod login;
mod long;
pub mod pages;
mod passwords;
mod precheck;
mod reconfig;
mod refusals;
pub mod sasl;
mod scans;
mod server;
mod session;
mod sort;
mod tables;
mod timeouts;
mod watches;
pub mod wire;
mod words;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

pub use board::{Board, Lane, Mode};
pub use locals::Locals;
use quorate_base::planted::{self, Bug};
use quorate_base::ports::Listener;
use quorate_base::{ConnId, Identity, Index, Nanos, Origin};
use quorate_door::{
    Answer, Client, Crowd, Cx, Door, ListenerSpec, Numbered, Outcome, Revoked, Taken, Tls, Usage, Write,
};
use quorate_observe::Audit;
pub use quorate_realms::tree::acl::IDS_MAX;
use quorate_realms::tree::acl::{self, Scheme, perm};
use quorate_realms::tree::changes::{self, Change};
use quorate_realms::tree::ops::kind;
use quorate_realms::tree::{Settings, config, paths, read::event};
use quorate_state::RealmId;
use quorate_state::timers::ById;
pub use server::{Args, Server};
pub use session::Session;
use watches::{Kind, Watches};
pub use wire::{FRAME_LIMIT, FRAME_MAX};

/// The listeners of this door.
pub const PLAIN: Listener = Listener { door: Session::DOOR, nth: 0 };
pub const IN_TLS: Listener = Listener { door: Session::DOOR, nth: 1 };

impl Numbered for Session {
    const DOOR: u32 = 1;
}

/// The maximum number of watched paths of closed connections that one turn removes.
const LEAVING: usize = 500;

/// The door's configuration, shared by all lanes of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The minimum and maximum session timeout.
    pub timeout_ms: (i32, i32),
    /// The maximum size of a frame's body (`jute.maxbuffer`).
    pub frame_max: u32,
    /// The maximum number of connections from one address. 0 means no limit.
    pub per_address_max: u32,
    /// Four-letter words that are answered; the others are known but refused.
    pub words: Vec<String>,
    /// The superuser's digest id, as `user:hash`.
    pub super_digest: Option<String>,
    /// The JAAS file with the SASL users.
    pub users: Option<PathBuf>,
    /// The SASL user who is a superuser.
    pub sasl_super: Option<String>,
    /// Clients must authenticate with one of these schemes before they are served. If empty, authentication is optional.
    pub demanded: Vec<Scheme>,
    /// Clients may change the members.
    pub reconfig: bool,
    /// ClickHouse is told that this server has Keeper's operations.
    pub keeper: bool,
    pub locals: Locals,
    /// Shown by `conf`, in order.
    pub shown: Vec<(String, String)>,
    /// The client address that this node publishes in `/zookeeper/config`.
    pub announced: Option<String>,
    /// The realm settings that this node writes to the log at startup. The last write applies to all replicas.
    pub settings: Option<Settings>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            timeout_ms: (4_000, 40_000),
            frame_max: wire::FRAME_MAX,
            per_address_max: 60,
            words: vec!["srvr".into()],
            super_digest: None,
            users: None,
            sasl_super: None,
            demanded: Vec::new(),
            reconfig: false,
            keeper: true,
            locals: Locals::Off,
            shown: Vec::new(),
            announced: None,
            settings: None,
        }
    }
}

/// The state that the ZooKeeper sessions of one edge lane share.
pub struct Zk {
    origin: Origin,
    config: Arc<Config>,
    board: Arc<Board>,
    /// `None` if SASL is not configured.
    users: Option<Arc<sasl::Users>>,
    watches: Watches,
    /// Each session's current connection on this lane, and whether its password is derived from the secret.
    conns: ById<(ConnId, bool)>,
    passwords: passwords::Passwords,
    /// Each connection's session id, or 0 until its handshake is complete.
    spoken: BTreeMap<ConnId, u64>,
    /// When this lane found that the node has no leader.
    leaderless_since: Option<Nanos>,
    /// The highest zxid that this lane has seen applied.
    zxid: u64,
    /// The encoded event that is being delivered. `told` lists the connections that have not received it yet.
    event: Vec<u8>,
    told: Vec<ConnId>,
    telling: bool,
    /// Connections with pending long reads. These run one at a time, because a response can take megabytes.
    long: VecDeque<ConnId>,
    scans: scans::Scans,
    /// Connections that wait for `/zookeeper/config` to show a membership change, with their deadlines.
    changing: Vec<(ConnId, Nanos)>,
    /// Where an interrupted `on_changes` resumes. `above` means that only the watchers of that change's parent remain.
    at: usize,
    above: bool,
    /// `announce` has already run since the node started.
    announced: bool,
    /// When the door last received bytes.
    now: Nanos,
    audit: Audit,
    /// This lane has seen a denied write. The built-in read-only ACL can cause one, although `Tree::has_acls` is false.
    has_denied_write: bool,
}

impl Zk {
    /// `origin` identifies the lane, which the realm records as the owner of its sessions.
    pub fn new(origin: Origin, config: Arc<Config>, board: Arc<Board>) -> Zk {
        Zk {
            origin,
            config,
            board,
            users: None,
            watches: Watches::default(),
            conns: ById::default(),
            passwords: passwords::Passwords::default(),
            spoken: BTreeMap::new(),
            leaderless_since: None,
            zxid: 0,
            event: Vec::new(),
            told: Vec::new(),
            telling: false,
            long: VecDeque::new(),
            scans: scans::Scans::default(),
            changing: Vec::new(),
            at: 0,
            above: false,
            announced: false,
            now: Nanos(0),
            audit: Audit::default(),
            has_denied_write: false,
        }
    }

    /// Sets the users who may log in with SASL.
    pub fn admit(&mut self, users: Option<Arc<sasl::Users>>) {
        self.users = users;
    }

    /// Sets the random bytes that become the secret for session passwords, if the cluster has none yet.
    pub fn propose_secret(&mut self, random: [u8; 32]) {
        self.passwords.proposal = random;
    }

    /// The number of watches on this lane.
    pub fn watch_count(&self) -> usize {
        self.watches.len()
    }

    pub fn lane(&self) -> &Lane {
        self.board.lane(self.origin.lane())
    }

    /// The time on the stages' clock.
    fn now_ms(&self) -> u64 {
        self.now.0 / 1_000_000
    }

    fn session_of(&self, conn: ConnId) -> u64 {
        self.spoken.get(&conn).copied().unwrap_or(0)
    }

    /// Publishes the watch counts. Call this after the watch tables change.
    fn count_watches(&self) {
        let lane = self.lane();
        lane.watches.set(self.watches.len() as u64);
        let (count, connections, paths) = self.watches.breadth();
        lane.data_watches.set(count as u64);
        lane.watching.set(connections as u64);
        lane.watched_paths.set(paths as u64);
    }

    /// Records and returns the zxid at the start of a reply or change from the realm.
    fn saw(&mut self, reply: &[u8]) -> u64 {
        self.shows(reply.first_chunk::<8>().map_or(0, |head| u64::from_be_bytes(*head)))
    }

    fn shows(&mut self, zxid: u64) -> u64 {
        self.zxid = self.zxid.max(zxid);
        zxid
    }

    /// Sends an event to the watchers of the changed znode or, with `above`, of its parent, if they may read it. Returns false if
    /// the turn's budget ran out.
    fn tell(&mut self, crowd: &mut impl Crowd<Session>, zxid: u64, change: &Change<'_>, above: bool) -> bool {
        let (what, path, list) = match (*change, above) {
            (Change::Created { path, list, .. }, false) => (event::CREATED, path, list),
            (Change::Deleted { path, list, .. }, false) => (event::DELETED, path, list),
            (Change::Data { path, list }, false) => (event::DATA_CHANGED, path, list),
            (Change::Created { path, parent_list, .. } | Change::Deleted { path, parent_list, .. }, true) => {
                let parent = paths::split(path).0;
                (event::CHILDREN_CHANGED, if parent.is_empty() { b"/" } else { parent }, parent_list)
            }
            _ => return true,
        };
        if !std::mem::replace(&mut self.telling, true) {
            let kind = if above { Kind::Child } else { Kind::Data };
            self.watches.fire(kind, path, &mut self.told);
            if what == event::DELETED {
                // A deletion fires data and child watches, but each connection gets one event.
                self.watches.fire(Kind::Child, path, &mut self.told);
                self.told.sort_unstable();
                self.told.dedup();
            }
            if planted::is(Bug::ForgetOneWatch) && self.told.len() > 1 {
                self.told.pop();
            }
            if !self.told.is_empty() {
                self.lane().events.add(self.told.len() as u64);
                self.count_watches();
                self.event.clear();
                wire::write_event(&mut self.event, zxid as i64, what, path);
            }
        }
        // Checking an ACL costs more per byte than copying.
        let work = if list == acl::OPEN { 0 } else { 8 * list.len() };
        while let Some(&conn) = self.told.last() {
            if !crowd.has_time(work) {
                return false;
            }
            self.told.pop();
            crowd.visit(conn, |session, cx| {
                if planted::is(Bug::TellTheBarred) || acl::allows(list, perm::READ, session.ids()) {
                    session.out(cx).extend_from_slice(&self.event);
                }
            });
        }
        self.telling = false;
        true
    }

    fn hang_up_on(&mut self, id: u64, why: &'static str, crowd: &mut impl Crowd<Session>) {
        if let Some(&(conn, _)) = self.conns.get(&id) {
            crowd.visit(conn, |session, cx| session.lose(cx, why));
        }
    }
}

impl Door for Zk {
    type Session = Session;

    const LISTENERS: &'static [ListenerSpec] = &[
        ListenerSpec { name: "zk", tls: Tls::Off, http2: false, dev_port: Some(2181), datagrams: false },
        ListenerSpec { name: "zk-tls", tls: Tls::Secrecy, http2: false, dev_port: None, datagrams: false },
    ];

    /// The subject of a client certificate becomes an `x509` id without a login.
    fn open(&mut self, cx: &mut Cx<'_>, _: Listener, from: SocketAddr, by: Option<&Identity>) -> Session {
        let max = self.config.per_address_max;
        if self.board.addresses.come(from.ip()) > max && max > 0 {
            self.lane().rejected.add(1);
            cx.hang_up("too many connections from this address");
        }
        self.lane().connections.add(1);
        self.spoken.insert(cx.conn, 0);
        let mut session = Session::new(cx, from);
        session.reconfigures = self.config.reconfig;
        if let Some(by) = by {
            session.prove(by.subject.as_bytes());
        }
        self.lane().enter(cx.conn, session.stats().clone());
        session
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        self.now = cx.now;
        session.on_bytes(self, cx, bytes)
    }

    fn on_outcome(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        session.on_outcome(self, cx, token, outcome);
    }

    fn on_own_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        if token == scans::SCAN {
            self.end_scan(outcome, crowd);
        }
    }

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>) {
        session.on_answer(self, cx, token, answer);
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(self, cx);
    }

    fn on_serving(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.awaits_leader(self, cx);
    }

    fn usage(&self, session: &mut Session, conn: ConnId) -> Usage {
        Usage {
            requests: session.queue_bytes(),
            responses: session.long_bytes(),
            watches: self.watches.bytes_of(conn),
            parked: 0,
        }
    }

    fn holds(&self, session: &mut Session, pictures: &Revoked) -> bool {
        session.holds(pictures)
    }

    fn on_ended(&mut self, session: &mut Session, conn: ConnId) {
        session.leave_local(self);
        self.watches.forget(conn);
        self.changing.retain(|(waits, _)| *waits != conn);
        self.spoken.remove(&conn);
        self.passwords.waiting.remove(&conn);
        if self.conns.get(&session.id()).is_some_and(|(current, _)| *current == conn) {
            self.conns.remove(&session.id());
        }
        self.board.addresses.go(session.stats().from.ip());
        self.lane().leave(conn);
        self.lane().connections.sub(1);
        self.lane().outstanding.sub(session.unanswered());
        self.count_watches();
    }

    fn client(&self, session: &Session, conn: ConnId) -> Client {
        Client { watches: self.watches.paths_of(conn), session: session.id() }
    }

    /// Closes all connections, because their watches may have missed events. Clients receive those events when they reconnect and
    /// restore their watches.
    fn on_jump(&mut self, crowd: &mut impl Crowd<Session>) {
        for &conn in self.spoken.keys() {
            crowd.visit(conn, |_, cx| cx.hang_up("the state was replaced by a snapshot"));
        }
    }

    fn on_changes(&mut self, _: Index, _: RealmId, bytes: &[u8], crowd: &mut impl Crowd<Session>) -> bool {
        let zxid = self.saw(bytes);
        let (_, mut changes) = changes::all(bytes);
        changes.at = changes.at.max(self.at);
        loop {
            self.at = changes.at;
            let Some(change) = changes.next() else { break };
            if !self.telling && !crowd.has_time(0) {
                return false;
            }
            if matches!(change, Change::Data { path: config::PATH, .. }) {
                self.look_again(crowd, |_| true);
            }
            match change {
                Change::Ended { session } => self.hang_up_on(session, "the session has ended", crowd),
                Change::Moved { session, origin } if origin != self.origin.0 => {
                    self.hang_up_on(session, "the session has moved to another connection", crowd);
                }
                Change::Moved { .. } => {}
                _ if self.watches.is_empty() && !self.telling => {}
                _ => {
                    if !self.above && !self.tell(crowd, zxid, &change, false) {
                        return false;
                    }
                    self.above = true;
                    if !self.tell(crowd, zxid, &change, true) {
                        return false;
                    }
                    self.above = false;
                }
            }
        }
        self.at = 0;
        true
    }

    fn announce(&mut self, cx: &mut Cx<'_>) {
        if std::mem::replace(&mut self.announced, true) {
            return; // The pipeline retries accepted writes until they are applied.
        }
        let write =
            |kind| Write { realm: RealmId::Tree, kind, feature: 0, principal: 0, session: 0, request: 0 };
        if let Some(address) = &self.config.announced {
            cx.write(&write(kind::ANNOUNCE), 0, |out| out.extend_from_slice(address.as_bytes()));
        }
        if let Some(settings) = self.config.settings {
            cx.write(&write(kind::SETTINGS), 0, |out| out.push(settings.to_byte()));
        }
    }

    /// Logs the counts of repeated denials, and builds the list of watches if an admin page has requested it.
    fn on_turn(&mut self, now: Nanos) {
        self.audit.due(now);
        let lists = &self.board.lists;
        if let Some(slot) = lists.watches.get(usize::from(self.origin.lane())) {
            slot.fill(lists.asked(), || {
                let text = |path: &[u8]| String::from_utf8_lossy(path).into_owned();
                let by_seat = self.watches.by_seat();
                by_seat.map(|(conn, own)| (self.session_of(conn), own.map(text).collect())).collect()
            });
        }
    }

    fn deadline(&self) -> Nanos {
        match self.watches.has_left() || !self.long.is_empty() || self.scans.due().is_some() {
            true => Nanos(0),
            false => self.changing.iter().map(|(_, until)| *until).min().unwrap_or(Nanos::MAX),
        }
    }

    fn on_deadline(&mut self, now: Nanos, crowd: &mut impl Crowd<Session>) {
        for _ in 0..LEAVING {
            if !self.watches.has_left() || !crowd.has_time(0) {
                break;
            }
            self.watches.forget_on();
        }
        self.count_watches();
        self.look_again(crowd, |until| until <= now);
        self.begin_next_scan(crowd);
        if let Some(conn) = self.long.pop_front() {
            let mut again = false;
            crowd.visit(conn, |session, cx| again = session.go_on(self, cx));
            if again {
                self.long.push_front(conn);
            }
        }
    }

    fn on_gone(&mut self, _: RealmId, id: u64, crowd: &mut impl Crowd<Session>) {
        self.hang_up_on(id, "the session has expired", crowd);
    }

    fn serves(&self, realm: RealmId) -> bool {
        realm == RealmId::Tree
    }
}

/// How long a connection may be silent before it counts as dead: the session's timeout.
fn silence(timeout_ms: i32) -> Nanos {
    Nanos::from_millis(timeout_ms.max(1) as u64)
}
