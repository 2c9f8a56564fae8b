//! The etcd door: gRPC over HTTP/2, on the same keys as the native door.
//!
//! | file | owns |
//! |---|---|
//! | `session` | one connection: its calls from their first byte to their last |
//! | `calls` | which calls there are, and what their headers say |
//! | `grpc` | messages' frames, codes, and the texts that clients compare |
//! | `ask` | what each call asks of the state |
//! | `long` | ranges that are too long for one answer |
//! | `maintain` | hashes and snapshots of all keys |
//! | `range`, `write`, `watch` | requests into the realm's operations, its replies into responses |
//! | `recipes` | locks and elections |
//! | `entries` | the keys that these create for their callers |
//! | `auth`, `passwords` | users, roles and tokens; and who hashes passwords |
//! | `jwt` | tokens that others can make and read |
//! | `changes` | members that join, leave or move |
//! | `renewals` | leases that are kept alive, gathered over all connections |
//! | `cluster` | who the members are, and where their clients go |
//! | `status` | status, alarms, allowance, downgrades |
//! | `web`, `schema` | HTTP on the same port: calls as JSON, the version |
//! | `plain` | its version 1.1, and WebSocket |
//! | `v2` | etcd's API of version 2 |
//! | `probes` | whether all is well |
//! | `metrics` | what is counted, under etcd's names |

mod ask;
mod auth;
pub mod calls;
mod changes;
mod cluster;
mod entries;
mod grpc;
mod jwt;
mod long;
mod maintain;
pub mod metrics;
mod parked;
mod passwords;
mod plain;
mod probes;
mod range;
mod recipes;
mod records;
mod renewals;
pub mod schema;
mod server;
mod session;
mod status;
mod v2;
mod watch;
mod web;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use auth::Tokens;
use entries::{ENTERED, Entry, Leftover};
pub use jwt::{Jwt, Options as TokenOptions};
use metrics::Counts;
use passwords::What;
pub use passwords::{Page, Passwords};
use quorate_base::planted::{self, Bug};
use quorate_base::ports::Listener;
use quorate_base::{ConnId, Epoch, Identity, Index, Nanos};
use quorate_door::watch::Watches;
use quorate_door::{Addresses, Answer, Client, Crowd, Cx, Door, ListenerSpec, Numbered, Outcome, Taken, Tls};
use quorate_realms::kv::ops::Allowance;
use quorate_state::RealmId;
pub use records::member_id;
use renewals::Renewals;
pub use server::{Args, History, Server};
pub use session::Session;
pub use write::command;

/// The listeners for client calls. The second one never uses TLS.
pub const CALLS: Listener = Listener { door: Session::DOOR, nth: 0 };
pub const CALLS_CLEAR: Listener = Listener { door: Session::DOOR, nth: 1 };
/// The listeners that serve only probes and metrics. The second one never uses TLS.
pub const PAGES: Listener = Listener { door: Session::DOOR, nth: 2 };
pub const PAGES_CLEAR: Listener = Listener { door: Session::DOOR, nth: 3 };

impl Numbered for Session {
    const DOOR: u32 = 2;
}

/// The feature level that this door needs. Below it, some members could not apply its commands.
pub const LEVEL: u16 = 2;

/// The etcd release that this door imitates.
pub const VERSION: &str = "3.7.3";

/// The cluster version as etcd reports it: [`VERSION`] with patch level 0.
fn minor() -> String {
    let (minor, _) = VERSION.rsplit_once('.').expect("a release has three numbers");
    format!("{minor}.0")
}

#[derive(Clone, Debug)]
pub struct Config {
    /// The client URLs of this node, separated by commas.
    pub url: Option<String>,
    /// The member name of this node. `None` stands for `node-ID`.
    pub name: Option<String>,
    /// Whether members' URLs begin with `https`.
    pub peers_in_tls: bool,
    /// The key that signs tokens if this node enables authentication. Each process draws a new one.
    pub secret: [u8; 32],
    /// The JWT settings. With `None`, the cluster issues simple tokens.
    pub tokens: Option<TokenOptions>,
    /// The signer and verifier built from `tokens`.
    pub jwt: Option<Arc<Jwt>>,
    /// The bcrypt cost. Each increment doubles the time of a hash.
    pub password_cost: u32,
    /// The maximum number of connections from one address, or 0 for no limit.
    pub per_address_max: u32,
    /// Whether to serve the v2 API, which has no authentication.
    pub has_v2: bool,
    /// The interval between progress notifications of an idle watch.
    pub progress: Nanos,
    /// The quota and history retention that this node proposes at startup. The latest proposal holds for the whole cluster.
    pub allowance: Option<Allowance>,
    /// The origins allowed by CORS. An empty list allows all.
    pub origins: Vec<String>,
    /// The `Host` names accepted over HTTP without TLS, as a defence against DNS rebinding (CVE-2018-5702). An empty list accepts
    /// all.
    pub hosts: Vec<String>,
}

impl Config {
    fn peer_scheme(&self) -> &'static str {
        if self.peers_in_tls { "https" } else { "http" }
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            url: None,
            name: None,
            peers_in_tls: false,
            secret: [7; 32],
            tokens: None,
            jwt: None,
            password_cost: 10, // etcd's default: about 50 ms for a hash.
            per_address_max: 0,
            has_v2: false,
            progress: Nanos::from_millis(600_000),
            allowance: None,
            origins: Vec::new(),
            hosts: Vec::new(),
        }
    }
}

/// The etcd door on one edge lane: the state that its sessions share.
pub struct Etcd {
    config: Arc<Config>,
    addresses: Arc<Addresses>,
    watches: Watches,
    waits: v2::Waits,
    renewals: Renewals,
    tokens: Tokens,
    passwords: Arc<Passwords>,
    /// Calls that wait for the password thread, by task number.
    hashing: BTreeMap<u64, (ConnId, u32)>,
    hashed: u64,
    /// Pending writes of lock and election keys, oldest first.
    entries: VecDeque<Entry>,
    /// Lock and election keys to delete because their connections have closed.
    leftovers: Vec<Leftover>,
    lane: u8,
    announced: bool,
    counts: Arc<Counts>,
    /// The epoch of the last leader change recorded in `counts`.
    epoch: Epoch,
}

/// The maximum number of steps that one turn spends on removing the watches of closed connections.
const LEAVING: usize = 500;

impl Etcd {
    pub fn new(lane: u8, config: Arc<Config>, addresses: Arc<Addresses>, passwords: Arc<Passwords>) -> Etcd {
        Etcd {
            lane,
            passwords,
            tokens: Tokens::default(),
            hashing: BTreeMap::new(),
            hashed: 0,
            entries: VecDeque::new(),
            leftovers: Vec::new(),
            config,
            addresses,
            watches: Watches::default(),
            waits: v2::Waits::default(),
            renewals: Renewals::default(),
            announced: false,
            counts: Arc::default(),
            epoch: Epoch(0),
        }
    }

    /// The counters for the metrics page. Any thread may read them.
    pub fn counts(&self) -> Arc<Counts> {
        self.counts.clone()
    }

    /// Queues a task for the password thread. Returns false if the queue is full.
    fn hash(&mut self, conn: ConnId, stream: u32, what: What) -> bool {
        self.hashed += 1;
        self.hashing.insert(self.hashed, (conn, stream));
        let taken = self.passwords.ask(self.lane, self.hashed, what);
        if !taken {
            self.hashing.remove(&self.hashed);
        }
        taken
    }
}

impl Door for Etcd {
    type Session = Session;

    const LISTENERS: &'static [ListenerSpec] = &[
        ListenerSpec {
            name: "etcd",
            tls: Tls::Identity,
            http2: true,
            dev_port: Some(2379),
            datagrams: false,
        },
        ListenerSpec { name: "etcd", tls: Tls::Off, http2: true, dev_port: None, datagrams: false },
        ListenerSpec { name: "metrics", tls: Tls::Identity, http2: true, dev_port: None, datagrams: false },
        ListenerSpec { name: "metrics", tls: Tls::Off, http2: true, dev_port: None, datagrams: false },
    ];

    fn open(&mut self, cx: &mut Cx<'_>, at: Listener, from: SocketAddr, by: Option<&Identity>) -> Session {
        let (count, most) = (self.addresses.come(from.ip()), self.config.per_address_max);
        if most > 0 && count > most {
            self.counts.limits.connections_refused.add(1);
            cx.hang_up("too many connections from this address");
        }
        Session::new(from.ip(), cx.now, by, at)
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        session.on_bytes(self, cx, bytes)
    }

    fn on_outcome(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        session.on_outcome(self, cx, token, outcome);
    }

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>) {
        session.on_answer(self, cx, token, answer);
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(self, cx);
    }

    fn on_serving(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_serving(cx);
    }

    fn on_ended(&mut self, session: &mut Session, conn: ConnId) {
        self.addresses.go(session.from);
        self.watches.leave(&mut session.watching);
        self.leftovers.append(&mut session.leave(&mut self.waits, conn));
    }

    fn announce(&mut self, cx: &mut Cx<'_>) {
        if cx.standing().leader.is_some() && self.epoch != cx.standing().epoch {
            self.epoch = cx.standing().epoch;
            self.counts.leaders.add(1);
        }
        if cx.standing().level >= LEVEL && !std::mem::replace(&mut self.announced, true) {
            cluster::announce(cx, &self.config);
            self.config.allowance.into_iter().for_each(|allowance| status::allow(cx, allowance));
        }
    }

    fn client(&self, session: &Session, _conn: ConnId) -> Client {
        Client { watches: session.watching.len(), ..Client::default() }
    }

    fn gauges(&self) -> (usize, usize) {
        self.counts.limits.watches.set(self.watches.len() as u64);
        (self.watches.len(), 0)
    }

    fn deadline(&self) -> Nanos {
        let has_work = self.watches.has_left()
            || self.waits.has_woken()
            || !self.leftovers.is_empty()
            || self.passwords.has_done(self.lane);
        if has_work { Nanos(0) } else { self.renewals.due() }
    }

    fn on_deadline(&mut self, now: Nanos, crowd: &mut impl Crowd<Session>) {
        if self.renewals.due() <= now {
            crowd.speak(|cx| self.renewals.write(cx));
        }
        while !self.leftovers.is_empty() && crowd.has_time(0) {
            let Some(leftover) = self.leftovers.pop() else { break };
            crowd.speak(|cx| match planted::is(Bug::CleanUpAsServer) {
                true => leftover.remove_as_server(cx),
                false => leftover.remove(cx),
            });
        }
        let signs = self.config.jwt.is_some();
        for (number, hash) in self.passwords.take(self.lane) {
            if let Some((conn, stream)) = self.hashing.remove(&number) {
                crowd.visit(conn, |session, cx| session.on_hash(cx, stream, hash, signs));
            }
        }
        while self.waits.has_woken() && crowd.has_time(0) {
            let Some((conn, stream)) = self.waits.next() else { break };
            crowd.visit(conn, |session, cx| session.look_again(cx, stream));
        }
        for _ in 0..LEAVING {
            if !self.watches.has_left() || !crowd.has_time(0) {
                break;
            }
            self.watches.forget_some();
        }
    }

    fn on_own_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        match token {
            ENTERED => self.on_entered(outcome, crowd),
            ask::UNHEARD => {}
            _ => self.renewals.on_outcome(outcome, crowd),
        }
    }

    fn on_changes(
        &mut self,
        _at: Index,
        realm: RealmId,
        changes: &[u8],
        crowd: &mut impl Crowd<Session>,
    ) -> bool {
        if realm == RealmId::V2 {
            self.waits.on_changes(changes);
            return true;
        }
        self.watches.on_changes(changes, crowd)
    }

    fn on_jump(&mut self, crowd: &mut impl Crowd<Session>) {
        self.waits.on_jump();
        self.watches.on_jump(crowd);
    }

    fn on_gone(&mut self, _realm: RealmId, _id: u64, _crowd: &mut impl Crowd<Session>) {} // Renewal replies report expired leases.

    fn serves(&self, realm: RealmId) -> bool {
        matches!(realm, RealmId::Kv | RealmId::V2)
    }
}
