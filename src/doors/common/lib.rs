//! The doors: one wire protocol each over one realm, and what they share with the stage that carries them.
//!
//! A `Door` is what all sessions of one protocol on one edge lane have in common (watch tables, session maps); a
//! session is one connection's state. Neither sees a socket, a thread, a clock or a lane. The edge stage calls
//! them; they answer through `Cx`.
//!
//! - **Writes** go into the log: `Cx::write` appends the envelope and lets the door append the payload behind
//!   it, in the memory that travels to the order stage. The outcome comes back through `on_outcome` with the
//!   token that the door chose, in the order of writing, and after every change that the write caused or that
//!   came before it was announced through `on_changes`.
//! - **Reads** are queries in the realm's own form. Local ones are answered from this node's state as it is then,
//!   linearizable ones after a quorum check. Answers of one level come in order; between levels nothing is
//!   promised. A local read shows no write that its lane issued later, but does not wait for those before it, unless
//!   it names one (`Cx::read_after`): then its answer comes behind that write's outcome and in front of the next.
//!   So a session that owes its client FIFO (zk) issues reads and writes as they come.
//! - **Replies** are bytes appended to `Cx::out`; they go out in one send at the end of the turn.
//! - **Back-pressure**: `Cx::admits` says whether another request may enter. If not, `on_bytes` leaves the frame
//!   and says `Stop::Permits`; it is offered again, oldest connection first, when permits come back. A request
//!   that a session had admitted earlier and queued itself needs no second asking.

mod addresses;
mod link;
mod pending;
pub mod probe;
mod server;
mod standing;
pub mod watch;

use std::net::SocketAddr;
use std::sync::Arc;

pub use addresses::Addresses;
pub use link::Link;
pub use pending::{Bounds, Cx, PendingRequests, ReadItem, Taken, Write};
pub use pending::{NOBODY, Queries, Who};
use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{ConnId, Identity, Index, Nanos, Verdict};
use quorate_realms::catalog;
use quorate_realms::kv::Picture;
use quorate_realms::tree;
use quorate_state::RealmId;
pub use server::{Counted, Host, NodeKeys, Page, Places, Seen, Server, Totals, Worker};
pub use standing::{Pulse, Standing};

/// Lists that are made for one connection at a time, beyond which it is not read: each may be a millisecond's work, and all that
/// its client leaves unread.
pub const LISTS_MAX: usize = 4;

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// This node's applied state, which may lag.
    Local,
    /// Reflects every write acknowledged anywhere before the read was issued.
    Linearizable,
}

/// What became of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// Applied in the batch `at`; the reply is the realm's, in the form that this door's realm writes.
    Done { at: Index, reply: &'a [u8] },
    /// It may or may not have been applied: this node cannot know. Answer with the protocol's time-out or
    /// connection loss, or hang up; never with an error that says "not done".
    Unknown,
}

/// What became of a read.
#[derive(Clone, Copy)]
pub enum Answer<'a> {
    Found(&'a [u8]),
    /// All keys as they are now, to be read at leisure: see `ops::PICTURE`.
    Picture(&'a Arc<Picture>),
    /// The tree as it is now, to answer this query from: it is more than a turn's work.
    Tree(&'a Arc<tree::Picture>, &'a [u8]),
    /// The catalog as it is now, to be read at leisure: the answer to every query of its realm.
    Catalog(&'a Arc<catalog::State>),
    /// What has become of a change of members.
    Changed(Verdict),
    /// A linearizable read that no quorum confirmed in time. It may be asked again.
    Unconfirmed,
}

/// Why `on_bytes` took no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// All whole frames are taken. The one that begins at the first byte left needs this many bytes in all as
    /// far as is known (at least one more than are there); `on_bytes` is not called before they have come.
    Frame(usize),
    /// `Cx::admits` was false in front of a whole frame.
    Permits,
    /// The session wants nothing more now: its handshake is in the log, or its own window is full. Offered again
    /// after the next outcome, answer or `on_visit` of this session.
    Session,
}

/// What a connection costs its node besides its requests, and which session of its protocol it speaks for; 0: none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Client {
    pub watches: usize,
    pub session: u64,
}

/// The sessions of one door, for what comes from outside any one connection.
pub trait Crowd<S> {
    /// Calls `f` for the session in `conn`; `false` if it is gone or another door's.
    fn visit(&mut self, conn: ConnId, f: impl FnOnce(&mut S, &mut Cx<'_>)) -> bool;

    /// Calls `f` with what a session has, but for the door itself: nothing that it appends goes anywhere. Outcomes come
    /// through `Door::on_own_outcome`, answers through `Door::on_own_answer`.
    fn speak(&mut self, f: impl FnOnce(&mut Cx<'_>));

    /// Counts one more step of the work that a turn may do, as long as writing so many bytes. False: it is for the next one.
    fn has_time(&mut self, bytes: usize) -> bool;
}

/// What a listener wants of TLS, on a node that has certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tls {
    /// Nothing: it is in the clear on every node.
    Off,
    /// That nobody listens in. Who its clients are, they can prove in the protocol.
    Secrecy,
    /// Who its clients are. Other hosts may reach it only if each client must show a certificate.
    Identity,
}

/// A listener, as its door describes it.
#[derive(Debug)]
pub struct ListenerSpec {
    /// Of the flag that says where it listens, in messages and, with `_` for `-`, in `cluster.json`.
    pub name: &'static str,
    pub tls: Tls,
    /// In TLS clients are told that they may speak HTTP/2.
    pub http2: bool,
    /// Its port at the first node of `quorate dev`; `None`: it is off there.
    pub dev_port: Option<u16>,
    /// Datagrams are taken at the same port.
    pub datagrams: bool,
}

/// One protocol on one edge lane.
pub trait Door {
    /// One connection's state. It should be small: there are 50,000 idle ones.
    type Session;

    /// `ports::Listener::nth` counts them.
    const LISTENERS: &'static [ListenerSpec];

    /// A connection was taken at one of the door's listeners. `by`: whom its certificate names, if it has shown one.
    fn open(
        &mut self,
        cx: &mut Cx<'_>,
        at: Listener,
        from: SocketAddr,
        by: Option<&Identity>,
    ) -> Self::Session;

    /// Takes whole frames off the front of `bytes`, which always begins at a frame's first byte. What is not
    /// taken is kept and offered again, with what has come since. Malformed input: reply with the protocol's
    /// error where the frame's end is known, else `Cx::hang_up`.
    fn on_bytes(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken;

    /// Datagrams have come to a listener that takes them, or answers to what was sent by `Listener::to_ask`. Whatever is sent
    /// in return goes by `Cx::send_datagram`.
    fn on_datagrams(&mut self, at: Listener, all: &Datagrams, crowd: &mut impl Crowd<Self::Session>) {
        let _ = (at, all, crowd);
    }

    /// The outcome of the write that carried `token`. Not called for connections that are gone.
    fn on_outcome(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>);

    /// The answer to the read that carried `token`. Not called for connections that are gone.
    fn on_answer(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>);

    /// The time set by `Cx::alarm` has come.
    fn on_alarm(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>);

    /// This node has begun, or ceased, to hear from a leader that a quorum follows. Every session is told, in
    /// slices over several turns; `Cx::serving` has the new value at once. A session that has not been told yet
    /// must not answer heartbeats as alive: it looks at `Cx::serving`.
    fn on_serving(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>);

    /// The connection is gone, whoever ended it: forget what the door keeps about it, and leave what takes long to
    /// `on_deadline`.
    fn on_ended(&mut self, session: &mut Self::Session, conn: ConnId);

    /// One command of batch `at` changed the realm: tell whoever watches. The bytes are the realm's `changes`.
    /// Called for each realm that this door `serves`, in log order, before the command's own outcome. False: the crowd has
    /// no time left, and this is to be called again with the same changes, before anything else is passed on.
    fn on_changes(
        &mut self,
        at: Index,
        realm: RealmId,
        changes: &[u8],
        crowd: &mut impl Crowd<Self::Session>,
    ) -> bool;

    /// The leader says that this session or lease, which some node's `Cx::touch` named, is gone or being
    /// expired. May come after the answer of a linearizable read that was issued after the touch.
    fn on_gone(&mut self, realm: RealmId, id: u64, crowd: &mut impl Crowd<Self::Session>);

    /// The state was replaced by a snapshot: there will be no changes for what lies between. Called before any
    /// answer or change of the new state.
    fn on_jump(&mut self, crowd: &mut impl Crowd<Self::Session>) {
        let _ = crowd;
    }

    /// Whether changes (and gone ids) of this realm are of interest here.
    fn serves(&self, realm: RealmId) -> bool;

    /// What this node has to say to the cluster, once it serves, through one of its lanes. Called again whenever the
    /// standing changes. Nobody waits for the outcomes.
    fn announce(&mut self, cx: &mut Cx<'_>) {
        let _ = cx;
    }

    /// A turn of the lane begins.
    fn on_turn(&mut self, now: Nanos) {
        let _ = now;
    }

    /// The outcome of a write that the door has made through `Crowd::speak`.
    fn on_own_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Self::Session>) {
        let _ = (token, outcome, crowd);
    }

    /// The answer to a read that the door has made so.
    fn on_own_answer(&mut self, token: u64, answer: Answer<'_>, crowd: &mut impl Crowd<Self::Session>) {
        let _ = (token, answer, crowd);
    }

    /// What operators are told of one of its clients.
    fn client(&self, session: &Self::Session, conn: ConnId) -> Client {
        let _ = (session, conn);
        Client::default()
    }

    /// (Watches, leases kept alive) of the `kv` realm.
    fn gauges(&self) -> (usize, usize) {
        (0, 0)
    }

    /// When the door itself, not a session, has something to do. `Nanos::MAX`: nothing.
    fn deadline(&self) -> Nanos {
        Nanos::MAX
    }

    /// That time has come. Bounded work; what is left keeps `deadline` in the past.
    fn on_deadline(&mut self, now: Nanos, crowd: &mut impl Crowd<Self::Session>) {
        let _ = (now, crowd);
    }
}

/// Implemented by the session type of each door.
pub trait Numbered {
    /// The number of the door. No other door may have it.
    const DOOR: u32;
}
