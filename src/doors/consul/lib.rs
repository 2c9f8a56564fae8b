//! The Consul door: HTTP/1.1 as Consul's clients speak it, on the catalog.
//!
//! | file | owns |
//! |---|---|
//! | `routes` | which requests there are: a line for each |
//! | `session` | one connection: its requests from their first byte to their last |
//! | `request`, `reply` | a request as the routes see it, and what they answer |
//! | `lists`, `long` | answers of any length, written in turns |
//! | `waits` | blocking queries |
//! | `ops` | what a request does to the catalog, and what is said when it is done |
//! | `renewals` | sessions that say they live, gathered over all connections |
//! | `rights` | who asks, and what that entitles them to |
//! | `acl`, `tokens` | policies, roles and tokens |
//! | `policies`, `identities` | what their texts say, and what follows from who somebody is |
//! | `secrets` | what nobody can guess |
//! | `refreshes` | checks that say so, and were too late |
//! | `probes` | what this server does by itself: it says that it lives, and looks after checks |
//! | `definitions` | how a check comes to its status |
//! | `host` | whose agent a server is |
//! | `kv`, `sessions`, `txn`, `catalog`, `health`, `agent`, `status` | the requests of that name |
//! | `queries`, `query_rights`, `query_templates` | prepared queries |
//! | `coordinates`, `events`, `operator` | the requests of that name |
//! | `archive` | snapshots in Consul's format |
//! | `absent` | what is not here, and what is said of it |
//! | `dns` | the same catalog for whoever asks by name |
//! | `rows` | which rows a `filter` leaves |
//! | `server` | its keys in the configuration, and what all lanes share |
//! | `shapes` | which fields the clients' objects have |
//! | `records`, `json` | the catalog's records as those objects, as Go writes them |

mod absent;
mod acl;
mod agent;
pub mod archive;
mod catalog;
mod coordinates;
mod definitions;
pub mod dns;
mod events;
mod health;
mod host;
mod identities;
mod json;
mod kv;
mod lists;
mod long;
mod operator;
mod ops;
mod policies;
mod probes;
mod queries;
mod query_rights;
mod query_templates;
mod records;
mod refreshes;
mod renewals;
mod reply;
mod request;
pub mod rights;
pub mod routes;
mod rows;
pub mod secrets;
mod server;
mod session;
mod sessions;
mod shapes;
mod status;
mod tokens;
mod txn;
mod waits;

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

pub use host::usual_name;
use long::Long;
use probes::Keeper;
use probes::inbox::Inbox;
use quorate_base::ports::Listener;
use quorate_base::{ConnId, Identity, Index, Nanos, Rng};
use quorate_door::probe::{Net, Probe};
use quorate_door::{
    Addresses, Answer, Client, Counted, Crowd, Cx, Door, Level, ListenerSpec, Numbered, Outcome, Standing,
    Taken, Tls, Write,
};
use quorate_realms::catalog::ops::{GIVEN_UP, STAGE};
use quorate_realms::catalog::restore::put_stage;
use quorate_realms::catalog::rights::{By, Rights};
use quorate_realms::catalog::{self as realm, State, WATCHED};
use quorate_state::RealmId;
use quorate_wire::gzip::Press;
pub use realm::LEVEL;
use reply::{Moment, Refused, Stopped};
use request::Asked;
pub use server::{Args, Server};
pub use session::Session;

/// The Consul release that this door imitates.
pub const VERSION: &str = "1.14.11";

pub const LISTENER: Listener = Listener { door: Session::DOOR, nth: 0 };
pub const IN_TLS: Listener = Listener { door: Session::DOOR, nth: 1 };

impl Numbered for Session {
    const DOOR: u32 = 3;
}

/// There is one.
const DATACENTER: &str = "dc1";

/// Tokens that identify the outcomes of the door's own writes.
const RENEWALS: u64 = 1;
const REGISTRATION: u64 = 2;
const REFRESH: u64 = 3;
const PROBED: u64 = 4;
const FAREWELL: u64 = 6;
/// The token of the `Keeper`'s reads.
const KEEPER: u64 = 5;

#[derive(Clone, Debug, Default)]
pub struct Config {
    /// This node's name in the catalog. The default is `node-ID`.
    pub name: Option<String>,
    /// Seeds the generator of ids. Each process has a different seed.
    pub seed: u64,
    pub guard: rights::Guard,
    /// The reset index that permits another ACL bootstrap, or 0.
    pub reset: u64,
    /// The file with the secret of the initial management token.
    pub management: Option<PathBuf>,
    pub secrets: secrets::Secrets,
    /// The address that the door listens on, unless it is a wildcard.
    pub address: Option<IpAddr>,
    /// All hosts other than the servers share one catalog node.
    pub hosts_are_one: bool,
    /// Checks may run programs.
    pub scripts: bool,
    /// The networks that remotely registered checks may probe. Empty adds no restriction.
    pub nets: Arc<[Net]>,
    /// Probe results that the `Keeper` has not processed yet.
    pub found: Arc<Inbox>,
    /// Set when a client requests that this server leave.
    pub leaves: Arc<AtomicBool>,
    pub house: Arc<House>,
    /// The maximum number of connections from one address. 0 means unlimited.
    pub per_address_max: u32,
    pub addresses: Arc<Addresses>,
    /// Access to the process. Without it, no probes run and the server cannot leave.
    pub world: Option<World>,
}

/// The functions through which the door reaches the process, since it does no I/O itself.
#[derive(Clone, Copy, Debug)]
pub struct World {
    pub stop: fn(),
    pub probe: fn(Probe),
    pub wall_ms: fn() -> u64,
    pub read: fn(&Path) -> Result<Vec<u8>, String>,
}

/// The node's metrics, set once the pipeline has started.
#[derive(Default)]
pub struct House(OnceLock<Arc<Counted>>);

impl std::fmt::Debug for House {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("House")
    }
}

/// A handler's view of the node and of the caller's permissions.
pub struct Scene<'a> {
    pub config: &'a Config,
    pub standing: &'a Standing,
    /// The caller's token. `None` if ACLs are off or the node itself is acting.
    by: Option<By>,
    rights: Rights<'a>,
}

/// The envelope for a catalog command of this kind.
fn write(kind: u8) -> Write {
    Write { realm: RealmId::Catalog, kind, feature: LEVEL, principal: 0, session: 0, request: 0 }
}

/// The Consul door on one edge lane. It drives the lane's connections and their blocking queries.
pub struct Consul {
    config: Arc<Config>,
    ids: Rng,
    waits: waits::Waits,
    renewals: renewals::Renewals,
    refreshes: refreshes::Refreshes,
    /// A read of the state is in flight for woken blocking queries.
    asks: bool,
    /// The result of that read, kept until all woken groups have been evaluated.
    news: Option<Arc<State>>,
    /// The group whose shared response is being written.
    writing: Option<(u32, Long)>,
    /// A shared response that is being delivered.
    telling: Option<Telling>,
    /// Connections with long responses, served round-robin.
    long: VecDeque<ConnId>,
    press: Press,
    /// The ids of aborted snapshot uploads, whose staged records the catalog must discard.
    broken_off: Vec<u64>,
    /// Only lane 0 has one, because its work is done once for the whole node.
    keeper: Option<Keeper>,
}

struct Telling {
    group: u32,
    told: Told,
    to: Vec<ConnId>,
}

enum Told {
    Response(Arc<Vec<u8>>),
    /// The response is too large to buffer. Each connection writes its own from this state.
    State(Box<Asked>, Arc<State>),
}

const CROWDED: &str = "Your IP is issuing too many concurrent connections, please rate limit your calls\n";

/// The largest response that is written once and shared by a group.
const SHARED_MAX: usize = 4 << 20;

impl Consul {
    pub fn new(lane: u8, config: Arc<Config>) -> Consul {
        Consul {
            ids: Rng::new(config.seed ^ u64::from(lane) << 56),
            config,
            waits: Default::default(),
            renewals: Default::default(),
            refreshes: Default::default(),
            asks: false,
            news: None,
            writing: None,
            telling: None,
            long: VecDeque::new(),
            press: Press::default(),
            broken_off: Vec::new(),
            keeper: (lane == 0).then(Keeper::default),
        }
    }

    fn fresh_id(&mut self) -> [u8; 16] {
        let words = [self.ids.next_u64(), self.ids.next_u64()].map(u64::to_be_bytes);
        let mut id = [0; 16];
        id.copy_from_slice(words.as_flattened());
        id
    }

    /// Requests the current state if a change has woken blocking queries.
    fn ask(&mut self, crowd: &mut impl Crowd<Session>) {
        if !self.asks && self.waits.has_woken() {
            self.asks = true;
            crowd.speak(|cx| cx.read(RealmId::Catalog, Level::Local, 0, |out| out.push(WATCHED)));
        }
    }

    /// Answers as many woken blocking queries as the turn has time for.
    fn tell(&mut self, crowd: &mut impl Crowd<Session>) {
        loop {
            while let Some(Telling { group, told, mut to }) = self.telling.take() {
                let Some(conn) = to.pop() else { break };
                crowd.visit(conn, |session, cx| session.on_news(self, cx, group, &told));
                let bytes = if let Told::Response(response) = &told { response.len() } else { 0 };
                self.telling = Some(Telling { group, told, to });
                if !crowd.has_time(bytes) {
                    return;
                }
            }
            if let Some((group, long)) = self.writing.take() {
                self.write_for(group, long, crowd);
                if !crowd.has_time(0) {
                    return;
                }
                continue;
            }
            let Some(state) = self.news.clone() else { return };
            let Some((group, mut asked)) = self.waits.next() else { break };
            asked.is_due = self.waits.is_other;
            self.writing = Some((group, Long::new(asked.into(), state, Nanos(0))));
        }
        (self.news, self.waits.is_other) = (None, false);
    }

    /// Runs a group's handler for one step. Once the response is ready, starts delivering it.
    fn write_for(&mut self, group: u32, mut long: Long, crowd: &mut impl Crowd<Session>) {
        crowd.speak(|cx| {
            // This checks permissions again: they may have been revoked during the wait.
            let said = long.step(&self.config, cx.standing());
            match &said {
                Err(Stopped::Waits(_)) => return,
                Err(Stopped::Again) if long.reply.body.len() < SHARED_MAX => {
                    self.writing = Some((group, long));
                    return;
                }
                _ => {}
            }
            let to = self.waits.release(group, long.reply.index().filter(|_| !self.waits.is_other));
            let told = match said {
                Err(Stopped::Again) => Told::State(long.asked, long.state),
                said => {
                    if let Err(Stopped::Refused(refused)) = said {
                        long.reply.refuse(refused);
                    }
                    let (mut response, at) = (
                        Vec::new(),
                        Moment { standing: cx.standing(), now: cx.now, guard: self.config.guard },
                    );
                    long.reply.write(&long.asked, at, &mut self.press, &mut response);
                    Told::Response(response.into())
                }
            };
            cx.spend(long.reply.body.len());
            self.telling = Some(Telling { group, told, to });
        });
    }

    /// Continues as many long responses as the turn has time for.
    fn go_on(&mut self, crowd: &mut impl Crowd<Session>) {
        for _ in 0..self.long.len() {
            let Some(conn) = self.long.pop_front() else { return };
            crowd.visit(conn, |session, cx| session.go_on(self, cx));
            if !crowd.has_time(0) {
                return;
            }
        }
    }
}

impl Door for Consul {
    type Session = Session;

    const LISTENERS: &'static [ListenerSpec] = &[
        ListenerSpec { name: "consul", tls: Tls::Off, http2: false, dev_port: Some(8500), datagrams: false },
        ListenerSpec {
            name: "consul-tls",
            tls: Tls::Secrecy,
            http2: false,
            dev_port: None,
            datagrams: false,
        },
    ];

    fn open(&mut self, cx: &mut Cx<'_>, _: Listener, from: SocketAddr, _: Option<&Identity>) -> Session {
        let (count, most) = (self.config.addresses.come(from.ip()), self.config.per_address_max);
        let mut session = Session::new(from.ip(), self.config.guard);
        if most > 0 && count > most {
            session.refuse_all(cx, &Refused::early(429, CROWDED));
        }
        session
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        session.on_bytes(self, cx, bytes)
    }

    fn on_outcome(&mut self, session: &mut Session, cx: &mut Cx<'_>, _token: u64, outcome: Outcome<'_>) {
        session.on_outcome(self, cx, outcome);
    }

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, _token: u64, answer: Answer<'_>) {
        session.on_answer(self, cx, answer);
    }

    fn client(&self, session: &Session, _conn: ConnId) -> Client {
        Client { watches: usize::from(session.awaits_news()), ..Client::default() }
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(self, cx);
    }

    fn on_serving(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_serving(self, cx);
    }

    fn on_ended(&mut self, session: &mut Session, conn: ConnId) {
        self.config.addresses.go(session.from);
        self.broken_off.extend(session.staged());
        session.group().into_iter().for_each(|group| drop(self.waits.leave(group, conn)));
    }

    fn on_changes(&mut self, _: Index, _: RealmId, changes: &[u8], crowd: &mut impl Crowd<Session>) -> bool {
        let had_jumped = self.waits.has_jumped;
        if self.waits.hear(changes) {
            if self.waits.has_jumped && !had_jumped {
                (self.news, self.writing) = (None, None);
            }
            self.ask(crowd);
        }
        true
    }

    fn on_own_answer(&mut self, token: u64, answer: Answer<'_>, crowd: &mut impl Crowd<Session>) {
        let fresh = self.fresh_id();
        if let Some(keeper) = self.keeper.as_mut().filter(|_| token == KEEPER) {
            let state = if let Answer::Catalog(state) = answer { Some(state) } else { None };
            return keeper.on_state(state, fresh, &self.config, crowd);
        }
        self.asks = false;
        match answer {
            Answer::Catalog(state) => {
                self.news = Some(state.clone());
                self.waits.on_state();
            }
            _ => self.ask(crowd),
        }
    }

    fn on_own_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        match (token, &mut self.keeper) {
            (RENEWALS, _) => self.renewals.on_outcome(outcome, crowd),
            (REGISTRATION, Some(keeper)) => keeper.on_registered(),
            (FAREWELL, Some(keeper)) => keeper.stop(&self.config),
            (PROBED, Some(keeper)) => {
                let is_there = |reply| ops::Written::open(reply).is_ok();
                keeper.on_told(matches!(outcome, Outcome::Done { reply, .. } if is_there(reply)));
            }
            _ => {}
        }
    }

    fn on_jump(&mut self, crowd: &mut impl Crowd<Session>) {
        (self.waits.has_jumped, self.news, self.writing) = (true, None, None);
        self.waits.wake_all();
        self.ask(crowd);
    }

    fn on_gone(&mut self, realm: RealmId, timer: u64, crowd: &mut impl Crowd<Session>) {
        if realm == RealmId::Catalog
            && let Some(payload) = self.refreshes.take(timer)
        {
            crowd.speak(|cx| {
                cx.write(&write(realm::ops::WRITE), REFRESH, |out| out.extend_from_slice(&payload));
            });
        }
    }

    fn serves(&self, realm: RealmId) -> bool {
        realm == RealmId::Catalog
    }

    fn announce(&mut self, _: &mut Cx<'_>) {
        self.keeper.iter_mut().for_each(Keeper::wake);
    }

    fn deadline(&self) -> Nanos {
        if self.news.is_some()
            || self.telling.is_some()
            || !self.long.is_empty()
            || !self.broken_off.is_empty()
        {
            return Nanos(0);
        }
        let keeper = self.keeper.as_ref().map_or(Nanos::MAX, |keeper| keeper.due(&self.config));
        self.renewals.due().min(self.refreshes.due()).min(keeper)
    }

    fn on_deadline(&mut self, now: Nanos, crowd: &mut impl Crowd<Session>) {
        if self.renewals.due() <= now {
            crowd.speak(|cx| self.renewals.write(cx));
        }
        if self.refreshes.due() <= now {
            let round = self.refreshes.round(now);
            crowd.speak(|cx| round.iter().for_each(|(_, timer)| cx.touch(RealmId::Catalog, *timer)));
            for (conn, _) in round {
                crowd.visit(conn, |session, cx| session.on_refresh(cx));
            }
        }
        for who in self.broken_off.drain(..) {
            crowd.speak(|cx| {
                cx.write(&write(STAGE), 0, |out| put_stage(out, who, GIVEN_UP, &[]));
            });
        }
        self.go_on(crowd);
        if let Some(keeper) = self.keeper.as_mut().filter(|keeper| keeper.due(&self.config) <= now) {
            keeper.on_deadline(now, &self.config, crowd);
        }
        self.tell(crowd);
        if self.news.is_none() {
            self.ask(crowd);
        }
    }
}
