//! The native door: the `kv` realm's own operations in length-prefixed frames.
//!
//! Start with [`Native`], the door of one edge lane, and [`Session`], the state of one connection. The door validates a write's
//! body once and uses it as the command's payload. A response is the realm's reply behind a frame header. The only commands that
//! a client can submit are `kv` writes and the opening and closing of its own session.

mod exactly_once;
mod precheck;
mod server;
mod session;
mod sessions;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use exactly_once::Opening;
use quorate_base::ports::Listener;
use quorate_base::{ConnId, Identity, Index, Nanos};
use quorate_door::watch::Watches;
use quorate_door::{
    Addresses, Answer, Client, Crowd, Cx, Door, ListenerSpec, Numbered, Outcome, Taken, Tls, Usage,
};
pub use quorate_protocol::wire;
use quorate_state::RealmId;
pub use server::{Args, Config, Server};
pub use session::Session;
use sessions::Sessions;
use wire::Say;

/// The one listener of this door.
pub const LISTENER: Listener = Listener { door: Session::DOOR, nth: 0 };

impl Numbered for Session {
    const DOOR: u32 = 0;
}

/// The time limit for a connection's `Hello` frame.
const HANDSHAKE: Nanos = Nanos(5_000_000_000);

/// The maximum number of watches and leases of closed connections that one turn removes.
const LEAVING: usize = 500;

/// The state that the native sessions of one edge lane share.
#[derive(Debug, Default)]
pub struct Native {
    addresses: Arc<Addresses>,
    per_address_max: u32,
    sessions: Arc<Sessions>,
    /// The maximum number of exactly-once sessions that one address may open at this node. 0 means no limit.
    sessions_max: u32,
    /// Sessions that are being opened, in the order of their commands.
    opening: VecDeque<Opening>,
    now: Nanos,
    watches: Watches,
    /// Which connections keep a lease alive.
    keepers: BTreeMap<(u64, ConnId), ()>,
    /// Entries of closed connections to remove from `keepers`. There may be thousands, so this happens gradually.
    left: Vec<(ConnId, Vec<u64>)>,
}

impl Native {
    /// All lanes of the node share `addresses`. `per_address_max` limits the connections per address, unless it is 0.
    pub fn new(addresses: Arc<Addresses>, per_address_max: u32) -> Native {
        Native { addresses, per_address_max, ..Native::default() }
    }

    /// Limits each address to `most` sessions, unless that is 0. All lanes of the node share `sessions`.
    pub fn limit_sessions(self, sessions: Arc<Sessions>, most: u32) -> Native {
        Native { sessions, sessions_max: most, ..self }
    }
}

impl Door for Native {
    type Session = Session;

    const LISTENERS: &'static [ListenerSpec] = &[ListenerSpec {
        name: "native",
        tls: Tls::Identity,
        http2: false,
        dev_port: Some(7411),
        datagrams: false,
    }];

    fn open(&mut self, cx: &mut Cx<'_>, _: Listener, from: SocketAddr, _: Option<&Identity>) -> Session {
        cx.alarm(cx.now.plus(HANDSHAKE));
        let count = self.addresses.come(from.ip());
        if self.per_address_max > 0 && count > self.per_address_max {
            session::turn_away(cx);
        }
        Session::new(from.ip())
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        session.on_bytes(self, cx, bytes)
    }

    fn on_outcome(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        session.on_outcome(cx, token, outcome);
    }

    fn on_turn(&mut self, now: Nanos) {
        self.now = now;
    }

    fn on_own_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        if token == exactly_once::OPENED {
            self.on_opened(outcome, crowd);
        }
    }

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>) {
        session.on_answer(self, cx, token, answer);
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(self, cx);
    }

    fn on_serving(&mut self, _session: &mut Session, _cx: &mut Cx<'_>) {} // No response depends on it.

    fn usage(&self, session: &mut Session, _conn: ConnId) -> Usage {
        // A lease is in the list of the session and in `keepers`.
        let leases = session.leases.len() * 3 * size_of::<(u64, ConnId)>();
        Usage { watches: session.watching.bytes() + leases, ..Usage::default() }
    }

    fn on_ended(&mut self, session: &mut Session, conn: ConnId) {
        self.addresses.go(session.from);
        self.watches.leave(&mut session.watching);
        self.sessions.leave(session.client, session.ttl, self.now);
        if !session.leases.is_empty() {
            self.left.push((conn, std::mem::take(&mut session.leases)));
        }
    }

    fn client(&self, session: &Session, _conn: ConnId) -> Client {
        Client { watches: session.watching.len(), ..Client::default() }
    }

    fn gauges(&self) -> (usize, usize) {
        (self.watches.len(), self.keepers.len())
    }

    fn deadline(&self) -> Nanos {
        if self.left.is_empty() && !self.watches.has_left() { Nanos::MAX } else { Nanos(0) }
    }

    fn on_deadline(&mut self, _now: Nanos, crowd: &mut impl Crowd<Session>) {
        for _ in 0..LEAVING {
            if !crowd.has_time(0) {
                return;
            }
            self.watches.forget_some();
            let Some((conn, leases)) = self.left.last_mut() else { continue };
            match leases.pop() {
                Some(lease) => drop(self.keepers.remove(&(lease, *conn))),
                None => drop(self.left.pop()),
            }
        }
    }

    fn on_changes(
        &mut self,
        _at: Index,
        _realm: RealmId,
        changes: &[u8],
        crowd: &mut impl Crowd<Session>,
    ) -> bool {
        self.watches.on_changes(changes, crowd)
    }

    fn on_jump(&mut self, crowd: &mut impl Crowd<Session>) {
        self.watches.on_jump(crowd);
    }

    fn on_gone(&mut self, realm: RealmId, id: u64, crowd: &mut impl Crowd<Session>) {
        if realm != RealmId::Kv {
            return; // A client learns of its session's end at its next write.
        }
        let all =
            (id, ConnId { slot: 0, generation: 0 })..=(id, ConnId { slot: u32::MAX, generation: u32::MAX });
        let keepers: Vec<(u64, ConnId)> = self.keepers.range(all).map(|(key, ())| *key).collect();
        for (lease, conn) in keepers {
            self.keepers.remove(&(lease, conn));
            crowd.visit(conn, |session, cx| {
                session.leases.retain(|kept| *kept != lease);
                wire::put_frame(cx.out(), Say::LeaseGone as u8, 0, &lease.to_le_bytes());
            });
        }
    }

    fn serves(&self, realm: RealmId) -> bool {
        matches!(realm, RealmId::Kv | RealmId::Core)
    }
}
