//! Local sessions exist on one server only. They are not written to the log unless they create an ephemeral znode.
//!
//! The client of a local session can reconnect to the same server, but not to another one.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_base::{Nanos, NodeId};
use quorate_door::{Cx, Level, Write};
use quorate_realms::tree::LEVEL;
use quorate_realms::tree::jute::Reader;
use quorate_realms::tree::ops::{Change, Part, Parts, kind, op};
use quorate_realms::tree::read::{Query, own};
use quorate_state::RealmId;

use super::Zk;
use super::session::Session;

/// Where a session is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The session is in the replicated state.
    Global,
    /// The session's upgrade from local to global is pending.
    Rising,
    Local,
}

/// Which sessions are local.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Locals {
    /// All sessions are replicated.
    #[default]
    Off,
    /// All sessions are local and cannot create ephemeral znodes.
    On,
    /// Sessions are local until they create an ephemeral znode.
    Upgrade,
}

/// The token of the write that upgrades a session. Its outcome is not sent to the client.
pub const RISEN: u64 = 1;

/// The bits of a session id below the byte that holds the node id.
const LOW: u64 = (1 << 56) - 1;

/// All local sessions of a node.
#[derive(Debug, Default)]
pub struct Register {
    next: AtomicU64,
    live: Mutex<Live>,
}

#[derive(Debug, Default)]
struct Live {
    sessions: BTreeMap<u64, Local>,
    /// Expired sessions are removed when the table reaches this size.
    sweep_at: usize,
}

#[derive(Debug)]
struct Local {
    /// The number of attached connections. It is 2 if the client reconnects before the server notices the disconnect.
    connections: u32,
    /// When the session expires if it has no connection.
    until: Nanos,
    has_secret: bool,
}

impl Register {
    /// Sets the first id, which should differ in each boot.
    pub fn begin_at(&self, random: u64) {
        self.next.store(random, Ordering::Relaxed);
    }

    pub fn len(&self) -> usize {
        self.live().sessions.len()
    }

    fn live(&self) -> std::sync::MutexGuard<'_, Live> {
        self.live.lock().expect("the lock is not poisoned")
    }

    pub fn open(&self, node: NodeId, now: Nanos, has_secret: bool) -> u64 {
        let id = u64::from(node.0) << 56 | self.next.fetch_add(1, Ordering::Relaxed) & LOW;
        let mut live = self.live();
        if live.sessions.len() >= live.sweep_at {
            live.sessions.retain(|_, local| local.connections > 0 || now < local.until);
            live.sweep_at = 2 * live.sessions.len() + 64;
        }
        live.sessions.insert(id, Local { connections: 1, until: Nanos(0), has_secret });
        id
    }

    /// Attaches a new connection. Returns false if the session is unknown or expired, or has the other kind of password.
    pub fn attach(&self, id: u64, now: Nanos, has_secret: bool) -> bool {
        let mut live = self.live();
        let local = live.sessions.get_mut(&id).filter(|local| local.connections > 0 || now < local.until);
        local.filter(|local| local.has_secret == has_secret).map(|local| local.connections += 1).is_some()
    }

    /// Detaches a closed connection.
    pub fn leave(&self, id: u64, until: Nanos) {
        if let Some(local) = self.live().sessions.get_mut(&id) {
            (local.connections, local.until) = (local.connections.saturating_sub(1), until);
        }
    }

    pub fn close(&self, id: u64) {
        self.live().sessions.remove(&id);
    }
}

/// Whether a request creates an ephemeral znode.
fn makes_ephemeral(code: i32, record: &[u8]) -> bool {
    let is_one = |change: &Change<'_>| {
        let plain = |op| matches!(op, op::CREATE | op::CREATE2 | op::CREATE_IF_NOT_EXISTS);
        matches!(change, Change::Create(create) if plain(create.op) && matches!(create.flags, 1 | 3))
    };
    match code {
        op::CREATE | op::CREATE2 | op::CREATE_IF_NOT_EXISTS => {
            matches!(Change::read(code, &mut Reader::new(record)), Ok(Some(change)) if is_one(&change))
        }
        op::MULTI => {
            Parts::new(record).any(|part| matches!(part, Ok(Part::Change(change)) if is_one(&change)))
        }
        _ => false,
    }
}

impl Session {
    /// Opens or resumes a local session, and reads this node's zxid to complete the handshake. Returns false if `asked` is not a
    /// local session of this node.
    pub(super) fn begin_local(&mut self, door: &mut Zk, cx: &mut Cx<'_>, asked: u64) -> bool {
        let locals = &door.board.locals;
        self.id = match asked {
            0 => locals.open(door.origin.node(), cx.now, self.has_secret),
            id if locals.attach(id, cx.now, self.has_secret) => id,
            _ => return false,
        };
        self.scope = Scope::Local;
        let query = Query { session: 0, ids: self.ids.bytes(), code: own::FACTS, record: &[] };
        cx.read(RealmId::Tree, Level::Local, 0, |out| query.write(out));
        true
    }

    /// Upgrades a local session before a request that creates an ephemeral znode.
    pub(super) fn rise_for(&mut self, door: &Zk, cx: &mut Cx<'_>, code: i32, record: &[u8]) {
        if door.config.locals != Locals::Upgrade || !makes_ephemeral(code, record) {
            return;
        }
        let write = Write {
            realm: RealmId::Tree,
            kind: kind::RAISE_SESSION,
            feature: LEVEL,
            principal: 0,
            session: self.id,
            request: 0,
        };
        self.scope = Scope::Rising;
        door.board.locals.close(self.id);
        cx.write(&write, RISEN, |out| self.write_terms(out));
    }

    /// The session id for command envelopes. It is 0 for a local session, which the realm does not know.
    pub(super) fn in_log(&self) -> u64 {
        if self.scope == Scope::Local { 0 } else { self.id }
    }

    /// Starts the timeout of a local session whose connection has closed.
    pub(super) fn leave_local(&self, door: &Zk) {
        if self.scope == Scope::Local {
            door.board.locals.leave(self.id, self.heard.plus(super::silence(self.timeout_ms)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnected_session_lasts_until_its_timeout() {
        let register = Register::default();
        register.begin_at(u64::MAX);
        let [one, two] = [(); 2].map(|()| register.open(NodeId(3), Nanos(0), true));
        assert!(one != two && one >> 56 == 3 && two >> 56 == 3);
        assert!(register.attach(one, Nanos(5), true), "the server has not noticed the disconnect");
        register.leave(one, Nanos(10));
        register.leave(one, Nanos(20));
        assert!(register.attach(one, Nanos(19), true));
        register.leave(one, Nanos(30));
        assert!(!register.attach(one, Nanos(30), true) && !register.attach(77, Nanos(0), true));
        register.close(two);
        (0..64).for_each(|_| _ = register.open(NodeId(3), Nanos(99), true));
        assert_eq!(register.len(), 64, "expired sessions are removed");
    }
}
