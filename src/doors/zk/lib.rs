//! The ZooKeeper door: what unmodified ZooKeeper clients speak, over the tree realm.
//!
//! `wire` is the bytes, `handshake` how a connection gets its session, `locals` those that only this server knows, `login` whom
//! it speaks for (`auth`, and `sasl`, whose users stand in a `jaas` file), `session` its requests in their order by their
//! `sort`, `reconfig` those that change members, `watches` who is to be told of what, `tables` what requests do to them,
//! `words` the four-letter commands, `pages` the same for the admin door, `refusals` what the audit has of it, `board`,
//! `conn_stats` and `lists` what they show. A session of the protocol outlives connections: it lives in the realm, and a connection only speaks for it.

pub mod auth;
mod board;
mod conn_stats;
mod handshake;
mod jaas;
pub mod lists;
mod locals;
mod login;
mod long;
pub mod pages;
mod reconfig;
mod refusals;
pub mod sasl;
mod server;
mod session;
mod sort;
mod tables;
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
use quorate_door::{Answer, Client, Crowd, Cx, Door, ListenerSpec, Numbered, Outcome, Taken, Tls, Write};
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

/// Paths of the gone that one turn forgets.
const LEAVING: usize = 500;

/// What an operator may set; the same for all lanes of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// Bounds of what a client may ask for as its session's timeout.
    pub timeout_ms: (i32, i32),
    /// Bytes of a frame's body at most (`jute.maxbuffer`).
    pub frame_max: u32,
    /// Connections from one address; 0 for any number.
    pub per_address_max: u32,
    /// Four-letter words that are answered; the others are known but refused.
    pub words: Vec<String>,
    /// `user:hash` of who may do everything.
    pub super_digest: Option<String>,
    /// File of those who may log in by SASL.
    pub users: Option<PathBuf>,
    /// Who of them may do everything.
    pub sasl_super: Option<String>,
    /// Clients are served once they have shown an id of one of these; none: at once.
    pub demanded: Vec<Scheme>,
    /// Clients may change the members.
    pub reconfig: bool,
    pub locals: Locals,
    /// Shown by `conf`, in order.
    pub shown: Vec<(String, String)>,
    /// Where this node takes clients, if others of an ensemble are to tell theirs.
    pub announced: Option<String>,
    /// What the operator wants of the realm's settings; all replicas follow the last to say.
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
            locals: Locals::Off,
            shown: Vec::new(),
            announced: None,
            settings: None,
        }
    }
}

/// What the ZooKeeper sessions of one edge lane share.
pub struct Zk {
    origin: Origin,
    config: Arc<Config>,
    board: Arc<Board>,
    /// `None`: nobody logs in by SASL.
    users: Option<Arc<sasl::Users>>,
    watches: Watches,
    /// The connection that speaks for a session here.
    conns: ById<ConnId>,
    /// The session that each connection speaks for; 0 until it is open.
    spoken: BTreeMap<ConnId, u64>,
    /// The highest that this lane has seen applied.
    zxid: u64,
    /// The event under way, as all who are told receive it, and who is still to be told.
    event: Vec<u8>,
    told: Vec<ConnId>,
    telling: bool,
    /// Whose long reads are to be answered, one after the other: an answer may have megabytes.
    long: VecDeque<ConnId>,
    /// Who waits for `/zookeeper/config` to show a change of members, and until when.
    changing: Vec<(ConnId, Nanos)>,
    /// Of the changes under way: where the next one stands, and whether only its parent's watchers are left.
    at: usize,
    above: bool,
    /// This boot of the node has said what it has to say.
    announced: bool,
    /// When a session last asked anything of it.
    now: Nanos,
    audit: Audit,
}

impl Zk {
    /// `origin` is the lane's: sessions are owned by it.
    pub fn new(origin: Origin, config: Arc<Config>, board: Arc<Board>) -> Zk {
        Zk {
            origin,
            config,
            board,
            users: None,
            watches: Watches::default(),
            conns: ById::default(),
            spoken: BTreeMap::new(),
            zxid: 0,
            event: Vec::new(),
            told: Vec::new(),
            telling: false,
            long: VecDeque::new(),
            changing: Vec::new(),
            at: 0,
            above: false,
            announced: false,
            now: Nanos(0),
            audit: Audit::default(),
        }
    }

    /// From now on these may log in by SASL.
    pub fn admit(&mut self, users: Option<Arc<sasl::Users>>) {
        self.users = users;
    }

    /// The number of watches on this lane.
    pub fn watch_count(&self) -> usize {
        self.watches.len()
    }

    pub fn lane(&self) -> &Lane {
        self.board.lane(self.origin.lane())
    }

    /// By the stages' clock.
    fn now_ms(&self) -> u64 {
        self.now.0 / 1_000_000
    }

    fn session_of(&self, conn: ConnId) -> u64 {
        self.spoken.get(&conn).copied().unwrap_or(0)
    }

    /// The tables of watches have changed.
    fn count_watches(&self) {
        let lane = self.lane();
        lane.watches.set(self.watches.len() as u64);
        let (count, connections, paths) = self.watches.breadth();
        lane.data_watches.set(count as u64);
        lane.watching.set(connections as u64);
        lane.watched_paths.set(paths as u64);
    }

    /// A reply or change of the realm shows how far it is.
    fn saw(&mut self, reply: &[u8]) -> u64 {
        self.shows(reply.first_chunk::<8>().map_or(0, |head| u64::from_be_bytes(*head)))
    }

    fn shows(&mut self, zxid: u64) -> u64 {
        self.zxid = self.zxid.max(zxid);
        zxid
    }

    /// Tells those who may read it and watch a change, or (`above`) its parent. False: the crowd has no time left.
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
                // Told in both tables, but once to each connection.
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
        // To look through a list takes longer than to copy it.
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
        if let Some(&conn) = self.conns.get(&id) {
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

    /// The subject of a certificate is an id from the start.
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

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>) {
        session.on_answer(self, cx, token, answer);
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(cx);
    }

    fn on_serving(&mut self, _: &mut Session, cx: &mut Cx<'_>) {
        // As the reference does: clients look for a server that hears a leader, and keep their sessions.
        if !cx.serving {
            cx.hang_up("no leader that a quorum follows");
        }
    }

    fn on_ended(&mut self, session: &mut Session, conn: ConnId) {
        session.leave_local(self);
        self.watches.forget(conn);
        self.changing.retain(|(waits, _)| *waits != conn);
        self.spoken.remove(&conn);
        if self.conns.get(&session.id()) == Some(&conn) {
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

    /// Nobody can tell which events the watches of these connections have missed: their clients come back, and
    /// learn it by setting them anew.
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
                Change::Ended { session } => self.hang_up_on(session, "its session has ended", crowd),
                Change::Moved { session, origin } if origin != self.origin.0 => {
                    self.hang_up_on(session, "its session is served elsewhere", crowd);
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
            return; // What was taken is sent again until it is applied.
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

    /// Makes the list of watches if somebody asks for it, and counts refusals up for the log.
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
        match self.watches.has_left() || !self.long.is_empty() {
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
        if let Some(conn) = self.long.pop_front() {
            let mut again = false;
            crowd.visit(conn, |session, cx| again = session.go_on(self, cx));
            if again {
                self.long.push_front(conn);
            }
        }
    }

    fn on_gone(&mut self, _: RealmId, id: u64, crowd: &mut impl Crowd<Session>) {
        self.hang_up_on(id, "its session has expired", crowd);
    }

    fn serves(&self, realm: RealmId) -> bool {
        realm == RealmId::Tree
    }
}

/// Nobody hears of a session for longer than its timeout: its connection is dead, whatever the network says.
fn silence(timeout_ms: i32) -> Nanos {
    Nanos::from_millis(timeout_ms.max(1) as u64)
}
