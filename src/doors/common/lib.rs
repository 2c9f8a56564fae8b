//! The interface between the edge stage and the doors. Each door implements one wire protocol.
//!
//! Start with [`Door`], which holds the state that one protocol's sessions share on one edge lane, such as watch tables. A
//! *session* here is the state of one connection. Doors and sessions have no access to sockets, threads, clocks or lanes: the
//! edge stage calls them, and they act through [`Cx`]. [`Server`] is the node-wide part of a door.
//!
//! - **Writes** go into the log. `Cx::write` appends an envelope and the door's payload directly to the buffer for the order
//!   stage. `on_outcome` later receives the result with a token that the door chose. Outcomes arrive in the order of the writes,
//!   each after `on_changes` has delivered the changes of that write and all earlier ones.
//! - **Reads** are queries in the realm's own encoding. A local read uses this node's current state, and a linearizable read
//!   first waits for a quorum check. Answers arrive in order within each level, but not across levels. A local read never shows a
//!   later write of its lane. It waits for an earlier write only if `Cx::read_after` names one, and is then answered between that
//!   write's outcome and the next. A session that must keep FIFO order, as in ZooKeeper, can therefore issue reads and writes as
//!   they arrive.
//! - **Permissions**: a door checks a write with a linearizable read before it logs it, unless the connection has shown that it may
//!   write. See `Cx::precheck`.
//! - **Responses** are bytes appended to `Cx::out`. They are sent together at the end of the turn.
//! - **Back-pressure**: if `Cx::admits` returns false, `on_bytes` leaves the frame unread and returns `Stop::Permits`. When
//!   permits are free again, the edge offers the waiting frames, oldest connection first. A request that a session has already
//!   admitted and queued needs no second check.
//! - **Memory**: the edge asks `Door::usage` what a session holds, and closes the largest connections when the node is short of
//!   memory. A door needs no limit of its own for that.

mod addresses;
mod budget;
pub mod exchange;
pub mod jwt;
mod link;
mod pending;
mod precheck;
pub mod probe;
mod revoked;
pub mod secret;
mod server;
mod standing;
mod usage;
pub mod watch;
mod window;

use std::net::SocketAddr;
use std::sync::Arc;

pub use addresses::Addresses;
pub use budget::{Budget, Charge};
pub use link::Link;
pub use pending::{Bounds, Cx, PendingRequests, ReadItem, Taken, Write};
pub use pending::{NOBODY, Queries, Who};
use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{ConnId, Identity, Index, Nanos, Verdict};
use quorate_realms::catalog;
use quorate_realms::kv::Picture;
use quorate_realms::tree;
use quorate_state::RealmId;
pub use revoked::{AnyPicture, Revoked};
pub use server::{Counted, Host, NodeKeys, Page, Places, Seen, Server, Totals, Traffic, Worker};
pub use standing::{Pulse, Standing};
pub use usage::Usage;
pub use window::ReadWindow;

/// The maximum number of pending list requests per connection. At this limit the door stops reading, because each list can cost a
/// millisecond and produce a large response that the client may not read.
pub const LISTS_MAX: usize = 4;

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// This node's applied state, which may lag.
    Local,
    /// Reflects every write acknowledged anywhere before the read was issued.
    Linearizable,
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The write was applied in batch `at`. `reply` is in the realm's encoding.
    Done { at: Index, reply: &'a [u8] },
    /// This node cannot determine whether the write was applied. Respond with the protocol's timeout or connection-loss error, or
    /// close the connection. Never report a definite failure.
    Unknown,
}

/// The result of a read.
#[derive(Clone, Copy)]
pub enum Answer<'a> {
    Found(&'a [u8]),
    /// A picture of all keys, which the door can read over several turns. See `ops::PICTURE`.
    Picture(&'a Arc<Picture>),
    /// A picture of the tree and the query, which takes more than one turn. The door runs the query itself.
    Tree(&'a Arc<tree::Picture>, &'a [u8]),
    /// A picture of the catalog. The catalog realm answers every query this way.
    Catalog(&'a Arc<catalog::State>),
    /// The result of a membership change.
    Changed(Verdict),
    /// No quorum confirmed this linearizable read in time. It is safe to retry.
    Unconfirmed,
}

/// Why `on_bytes` stopped consuming input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The next frame is incomplete. It needs at least this many bytes in total, which must be more than are available.
    /// `on_bytes` is not called again until they have arrived.
    Frame(usize),
    /// A complete frame is waiting, but `Cx::admits` returned false.
    Permits,
    /// The session cannot accept a request now, for example because its handshake is pending or its window is full. The edge
    /// offers the input again after the session's next outcome, answer or `Crowd::visit`.
    Session,
}

/// A connection's number of watches and its protocol-level session id, which is 0 if it has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Client {
    pub watches: usize,
    pub session: u64,
}

/// Gives a door access to its sessions while it handles an event that belongs to no single connection.
pub trait Crowd<S> {
    /// Calls `f` with the session of `conn`. Returns false if the connection is closed or belongs to another door.
    fn visit(&mut self, conn: ConnId, f: impl FnOnce(&mut S, &mut Cx<'_>)) -> bool;

    /// Calls `f` with a context for the door's own requests. Its output is discarded. Results arrive through
    /// `Door::on_own_outcome` and `Door::on_own_answer`.
    fn speak(&mut self, f: impl FnOnce(&mut Cx<'_>));

    /// Charges one step to the turn's budget, plus the cost of writing `bytes` bytes. Returns false if the step must wait for the
    /// next turn.
    fn has_time(&mut self, bytes: usize) -> bool;
}

/// How a listener uses TLS on a node that has certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tls {
    /// The listener never uses TLS.
    Off,
    /// TLS provides encryption. Clients can authenticate within the protocol.
    Secrecy,
    /// TLS also authenticates clients. The listener may be reachable from other hosts only if client certificates are required.
    Identity,
}

/// A listener, as its door describes it.
#[derive(Debug)]
pub struct ListenerSpec {
    /// The name of the flag that sets the address. Also used in messages and, with `_` for `-`, in `cluster.json`.
    pub name: &'static str,
    pub tls: Tls,
    /// The TLS handshake offers HTTP/2.
    pub http2: bool,
    /// The port on the first node of `quorate dev`, or `None` if the listener is off there.
    pub dev_port: Option<u16>,
    /// The listener also receives datagrams on the same port.
    pub datagrams: bool,
}

/// One protocol on one edge lane.
pub trait Door {
    /// One connection's state. Keep it small, because a node may have 50,000 idle connections.
    type Session;

    /// The door's listeners, indexed by `ports::Listener::nth`.
    const LISTENERS: &'static [ListenerSpec];

    /// Creates the session for an accepted connection. `by` is the identity in the client's certificate, if it sent one.
    fn open(
        &mut self,
        cx: &mut Cx<'_>,
        at: Listener,
        from: SocketAddr,
        by: Option<&Identity>,
    ) -> Self::Session;

    /// Consumes complete frames from `bytes`, which always starts at a frame boundary. The edge keeps the rest and offers it
    /// again with later input. For malformed input, respond with the protocol's error if the end of the frame is known, and call
    /// `Cx::hang_up` otherwise.
    fn on_bytes(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken;

    /// Handles datagrams received on a listener, including responses to those sent through `Listener::to_ask`. Respond with
    /// `Cx::send_datagram`.
    fn on_datagrams(&mut self, at: Listener, all: &Datagrams, crowd: &mut impl Crowd<Self::Session>) {
        let _ = (at, all, crowd);
    }

    /// Handles the outcome of the write that carried `token`. Not called for closed connections.
    fn on_outcome(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>);

    /// Handles the answer to the read that carried `token`. Not called for closed connections.
    fn on_answer(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>);

    /// Called at the time set by `Cx::alarm`.
    fn on_alarm(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>);

    /// Called when this node gains or loses contact with a leader that has a quorum. The calls for all sessions are spread over
    /// several turns, but `Cx::serving` changes at once. A session must therefore check `Cx::serving` before it answers a
    /// heartbeat.
    fn on_serving(&mut self, session: &mut Self::Session, cx: &mut Cx<'_>);

    /// Called when either side has closed the connection. Release its state, and defer lengthy cleanup to `on_deadline`.
    fn on_ended(&mut self, session: &mut Self::Session, conn: ConnId);

    /// Notifies watchers of the changes that one command of batch `at` made, given in the realm's encoding. Called for each realm
    /// that this door `serves`, in log order, before the command's outcome. Returns false if the turn's budget ran out. The edge
    /// then calls again with the same changes before it delivers anything else.
    fn on_changes(
        &mut self,
        at: Index,
        realm: RealmId,
        changes: &[u8],
        crowd: &mut impl Crowd<Self::Session>,
    ) -> bool;

    /// Called when the leader reports that a session or lease named in a `Cx::touch` has ended or is expiring. The call may
    /// follow the answer to a linearizable read that was issued after the touch.
    fn on_gone(&mut self, realm: RealmId, id: u64, crowd: &mut impl Crowd<Self::Session>);

    /// Called when a snapshot has replaced the state, before any answer or change from the new state. The skipped changes are
    /// never delivered.
    fn on_jump(&mut self, crowd: &mut impl Crowd<Self::Session>) {
        let _ = crowd;
    }

    /// Whether this door needs `on_changes` and `on_gone` for this realm.
    fn serves(&self, realm: RealmId) -> bool;

    /// Lets the door write this node's settings to the log. Called on one lane once the node is serving, and again whenever the
    /// standing changes. The outcomes are discarded.
    fn announce(&mut self, cx: &mut Cx<'_>) {
        let _ = cx;
    }

    /// Called at the start of each turn of the lane.
    fn on_turn(&mut self, now: Nanos) {
        let _ = now;
    }

    /// Handles the outcome of a write that the door issued through `Crowd::speak`.
    fn on_own_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Self::Session>) {
        let _ = (token, outcome, crowd);
    }

    /// Handles the answer to a read that the door issued through `Crowd::speak`.
    fn on_own_answer(&mut self, token: u64, answer: Answer<'_>, crowd: &mut impl Crowd<Self::Session>) {
        let _ = (token, answer, crowd);
    }

    /// The memory that the session and the door's tables hold for this connection. The edge adds its own buffers. It asks in each
    /// turn in which it has called the session, so this must not visit all requests or watches.
    fn usage(&self, session: &mut Self::Session, conn: ConnId) -> Usage;

    /// Whether the session holds one of these pictures. A door whose sessions keep pictures must implement this.
    fn holds(&self, session: &mut Self::Session, pictures: &Revoked) -> bool {
        let _ = (session, pictures);
        false
    }

    /// Describes a connection for the admin pages.
    fn client(&self, session: &Self::Session, conn: ConnId) -> Client {
        let _ = (session, conn);
        Client::default()
    }

    /// The numbers of `kv` watches and of leases kept alive.
    fn gauges(&self) -> (usize, usize) {
        (0, 0)
    }

    /// When `on_deadline` is due, or `Nanos::MAX` for never.
    fn deadline(&self) -> Nanos {
        Nanos::MAX
    }

    /// Does a bounded amount of the door's own work. If work remains, `deadline` must stay in the past.
    fn on_deadline(&mut self, now: Nanos, crowd: &mut impl Crowd<Self::Session>) {
        let _ = (now, crowd);
    }
}

/// Implemented by the session type of each door.
pub trait Numbered {
    /// The number of the door. No other door may have it.
    const DOOR: u32;
}
