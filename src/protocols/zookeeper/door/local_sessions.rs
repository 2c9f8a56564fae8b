//! Local sessions, which exist on one server only. Such a session is not written to the log, unless
//! it is upgraded to a replicated session in order to create an ephemeral znode.
//!
//! The client of a local session can reconnect to the same server, but not to another server.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use quorate_api::door::{Consistency, Cx};
use quorate_base::{Nanos, NodeId};

use super::Zk;
use super::handshake::new_session_header;
use super::session::{Phase, Session};
use crate::realm::jute::Reader;
use crate::realm::ops::{Change, MultiOp, MultiOps, kind, op};
use crate::realm::read::internal_op;

/// Where a session is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The session is in the replicated state.
    Global,
    /// The session's upgrade from local to global is pending.
    Upgrading,
    Local,
}

/// Which sessions are local.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LocalSessionMode {
    /// All sessions are replicated.
    #[default]
    Off,
    /// All sessions are local and cannot create ephemeral znodes.
    On,
    /// Sessions are local until they create an ephemeral znode.
    Upgrade,
}

/// The token of the write that upgrades a session. Its outcome is not sent to the client.
pub const UPGRADE_TOKEN: u64 = 1;

/// The bits of a session id below the byte that holds the node id.
const COUNTER_MASK: u64 = (1 << 56) - 1;

/// The memory for sessions without a connection. No client's account includes them, and anybody can
/// leave thousands of them in a second. Beyond this size, they expire early.
const DETACHED_BYTES_MAX: usize = 4 << 20;

/// An estimate of the memory for one session, with its share of the table.
const SESSION_BYTES: usize = 128;

/// All local sessions of a node.
#[derive(Debug, Default)]
pub struct LocalSessions {
    next_id: AtomicU64,
    table: Mutex<SessionTable>,
}

#[derive(Debug, Default)]
struct SessionTable {
    sessions: BTreeMap<u64, LocalSession>,
    /// Expired sessions are removed when the table reaches this size.
    sweep_threshold: usize,
}

#[derive(Debug)]
struct LocalSession {
    /// The number of attached connections. It exceeds 1 if the client reconnects before the server
    /// notices the disconnect.
    connection_count: u32,
    /// The time at which the session expires if it has no connection.
    expires_at: Nanos,
    has_secret: bool,
    /// The id of the newest connection's edge. That connection has a weak reference to this value,
    /// and also a strong one while it has a write in flight. See `LocalSessions::take_over`.
    owner_token: Arc<u8>,
    /// Whether a connection was closed or replaced with a write in flight. The session must then
    /// stay on its edge.
    is_pinned: bool,
}

impl SessionTable {
    fn sweep(&mut self, now: Nanos) {
        let is_attached = |session: &LocalSession| session.connection_count > 0;
        self.sessions.retain(|_, session| is_attached(session) || now < session.expires_at);

        let detached_count = self.sessions.values().filter(|session| !is_attached(session)).count();
        if detached_count * SESSION_BYTES > DETACHED_BYTES_MAX {
            self.sessions.retain(|_, session| is_attached(session));
        }
        self.sweep_threshold = 2 * self.sessions.len() + 64;
    }
}

impl LocalSessions {
    /// Sets the start of the counter from which session ids are taken. It should differ in each
    /// boot.
    pub fn seed_ids(&self, random: u64) {
        self.next_id.store(random, Ordering::Relaxed);
    }

    pub fn len(&self) -> usize {
        self.table().sessions.len()
    }

    fn table(&self) -> std::sync::MutexGuard<'_, SessionTable> {
        self.table.lock().expect("the lock is not poisoned")
    }

    pub fn open(&self, node: NodeId, now: Nanos, has_secret: bool) -> u64 {
        let id =
            u64::from(node.0) << 56 | self.next_id.fetch_add(1, Ordering::Relaxed) & COUNTER_MASK;
        let mut table = self.table();
        if table.sessions.len() >= table.sweep_threshold {
            table.sweep(now);
        }
        table.sessions.insert(
            id,
            LocalSession {
                connection_count: 1,
                expires_at: Nanos(0),
                has_secret,
                owner_token: Arc::default(),
                is_pinned: false,
            },
        );
        id
    }

    /// Attaches a new connection to a session. `has_secret` tells whether the client's password is
    /// derived from the cluster's secret. Returns false if the session is unknown or has expired,
    /// or was opened with the other kind of password.
    pub fn attach(&self, id: u64, now: Nanos, has_secret: bool) -> bool {
        let mut table = self.table();
        let session = table
            .sessions
            .get_mut(&id)
            .filter(|session| session.connection_count > 0 || now < session.expires_at);
        session
            .filter(|session| session.has_secret == has_secret)
            .map(|session| session.connection_count += 1)
            .is_some()
    }

    /// Makes a connection the session's owner. The returned token dies when a connection on any
    /// edge takes the session over.
    ///
    /// Only the writes of one edge keep their order. If another edge may have a write of the
    /// session in flight, this therefore ends the session and returns `None`.
    fn take_over(&self, id: u64, edge_id: u8) -> Option<Weak<u8>> {
        let mut table = self.table();
        let session = table.sessions.get_mut(&id)?;
        let old_token = std::mem::replace(&mut session.owner_token, Arc::new(edge_id));
        let is_same_edge = *old_token == edge_id;
        session.is_pinned |= Arc::try_unwrap(old_token).is_err();
        if session.is_pinned && !is_same_edge {
            table.sessions.remove(&id);
            return None;
        }
        Some(Arc::downgrade(&session.owner_token))
    }

    /// Detaches a closed connection.
    pub fn detach(&self, id: u64, expires_at: Nanos, has_pending_write: bool) {
        if let Some(session) = self.table().sessions.get_mut(&id) {
            session.connection_count = session.connection_count.saturating_sub(1);
            session.expires_at = expires_at;
            session.is_pinned |= has_pending_write;
        }
    }

    pub fn close(&self, id: u64) {
        self.table().sessions.remove(&id);
    }
}

/// Whether a request creates an ephemeral znode.
fn creates_ephemeral(opcode: i32, record: &[u8]) -> bool {
    let is_plain_create = |op| matches!(op, op::CREATE | op::CREATE2 | op::CREATE_IF_NOT_EXISTS);
    let is_ephemeral = |change: &Change<'_>| match change {
        Change::Create(create) => is_plain_create(create.op) && matches!(create.flags, 1 | 3),
        _ => false,
    };
    match opcode {
        op::MULTI => MultiOps::new(record)
            .any(|part| matches!(part, Ok(MultiOp::Change(change)) if is_ephemeral(&change))),
        _ if is_plain_create(opcode) => {
            let change = Change::read(opcode, &mut Reader::new(record));
            matches!(change, Ok(Some(change)) if is_ephemeral(&change))
        }
        _ => false,
    }
}

impl Session {
    /// Opens a local session if `requested_id` is 0, and resumes that session otherwise. The
    /// handshake is completed after a read of this node's zxid. Returns false if there is no such
    /// local session on this node.
    pub(super) fn open_local(&mut self, door: &mut Zk, cx: &mut Cx<'_>, requested_id: u64) -> bool {
        let registry = &door.stats.local_sessions;
        self.id = match requested_id {
            0 => registry.open(door.origin.node(), cx.now, self.has_secret),
            id if registry.attach(id, cx.now, self.has_secret) => id,
            _ => return false,
        };
        let Some(owner_token) = registry.take_over(self.id, door.origin.edge_id()) else {
            return false;
        };
        self.scope = Scope::Local;
        self.owner_token = owner_token;
        self.read_internal(cx, Consistency::Local, internal_op::STATS);
        true
    }

    /// Closes the connection, and returns true, if its local session has moved to another
    /// connection. The realm cannot reject the late requests of such a connection, because it does
    /// not know the session.
    pub(super) fn close_if_replaced(&self, cx: &mut Cx<'_>) -> bool {
        let is_replaced = self.scope == Scope::Local
            && self.phase == Phase::Open
            && self.owner_token.strong_count() == 0;
        if is_replaced {
            cx.close("the session has a new connection");
        }
        is_replaced
    }

    /// Upgrades a local session before a request that creates an ephemeral znode.
    pub(super) fn upgrade_if_needed(
        &mut self,
        door: &Zk,
        cx: &mut Cx<'_>,
        opcode: i32,
        record: &[u8],
    ) {
        if door.config.local_sessions != LocalSessionMode::Upgrade
            || !creates_ephemeral(opcode, record)
        {
            return;
        }
        self.scope = Scope::Upgrading;
        door.stats.local_sessions.close(self.id);

        let header = new_session_header(cx, kind::UPGRADE_SESSION, self.id);
        cx.write(&header, UPGRADE_TOKEN, |out| self.write_session_params(out));
    }

    /// The session id for command envelopes. It is 0 for a local session, which the realm does not
    /// know.
    pub(super) fn replicated_id(&self) -> u64 {
        if self.scope == Scope::Local { 0 } else { self.id }
    }

    /// Starts the timeout of a local session whose connection has closed.
    pub(super) fn detach_local(&self, door: &Zk) {
        if self.scope == Scope::Local {
            let expires_at = self.last_received_at.plus(super::idle_timeout(self.timeout_ms));
            door.stats.local_sessions.detach(self.id, expires_at, self.write_guard.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnected_session_lasts_until_its_timeout() {
        let registry = LocalSessions::default();
        registry.seed_ids(u64::MAX);
        let [first, second] = [(); 2].map(|()| registry.open(NodeId(3), Nanos(0), true));
        assert!(first != second && first >> 56 == 3 && second >> 56 == 3);
        assert!(
            registry.attach(first, Nanos(5), true),
            "the server has not noticed the disconnect"
        );
        registry.detach(first, Nanos(10), false);
        registry.detach(first, Nanos(20), false);
        assert!(registry.attach(first, Nanos(19), true));
        registry.detach(first, Nanos(30), false);
        assert!(!registry.attach(first, Nanos(30), true) && !registry.attach(77, Nanos(0), true));
        registry.close(second);
        (0..64).for_each(|_| _ = registry.open(NodeId(3), Nanos(99), true));
        assert_eq!(registry.len(), 64, "expired sessions are removed");
    }

    #[test]
    fn disconnected_sessions_take_bounded_memory() {
        let registry = LocalSessions::default();
        let attached = registry.open(NodeId(3), Nanos(0), true);
        let count_max = DETACHED_BYTES_MAX / SESSION_BYTES;
        for _ in 0..3 * count_max {
            registry.detach(registry.open(NodeId(3), Nanos(0), true), Nanos::MAX, false);
        }

        assert!(registry.len() < 2 * count_max + 100);
        assert!(registry.attach(attached, Nanos(0), true));
    }
}
