//! The tree realm: znodes and sessions with ZooKeeper's semantics. Start with [`Tree`].
//!
//! The realm uses ZooKeeper's jute encoding directly. A command's payload is the connection's ids followed by the client's
//! unchanged record. A reply is the part of the response after the xid (`zxid i64, err i32, body`). `read::Query` encodes
//! queries. The realm does not store watches: it reports `changes`, and the edges fire the watches.
//!
//! Every write takes one zxid, even if it fails. Moving a session, announcing an address, and setting the secret or the
//! settings take none.

pub mod acl;
mod ahead;
mod apply;
pub mod changes;
pub mod config;
mod create;
mod export;
pub mod import;
pub mod jute;
pub mod keeper;
pub mod model;
pub mod multi;
mod node;
pub mod ops;
pub mod paths;
mod picture;
pub mod precheck;
mod quota;
pub mod read;
mod run;
pub mod servers;
pub mod session;
mod store;
#[cfg(test)]
mod tests;
mod work;

use std::ops::Bound;

pub use node::{Kind, Node};
use ops::kind;
pub use picture::Picture;
use quorate_base::Nanos;
use quorate_state::checkpoint::Note;
use quorate_state::{Command, Table, Wants};
use session::Sessions;
pub use store::PATH_MAX;
pub(crate) use store::table::NODES;
use store::{Store, table};

use crate::{Broken, Effects, Flow, Mark, Member, Realm, Stamp};

/// The feature level that adds `sasl` entries in ACLs and the upgrade of local sessions.
pub const LEVEL: u16 = 2;

/// The size of the record that holds the realm's counters.
const META: usize = 17;

/// The maximum number of ephemeral znodes that pending session expiries may delete, which takes a few milliseconds. Ten thousand
/// sessions with ten znodes each need a dozen such rounds. Twice this value delayed other clients by 70 ms.
const ENDING_NODES: usize = 8192;

/// Settings that must be equal on all replicas, and are therefore set through the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// TTL nodes are allowed.
    pub ttl_nodes: bool,
    /// Hard limits of quotas are enforced.
    pub enforce_quota: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { ttl_nodes: true, enforce_quota: false }
    }
}

impl Settings {
    pub fn to_byte(self) -> u8 {
        u8::from(self.ttl_nodes) | u8::from(self.enforce_quota) << 1
    }

    pub fn from_byte(byte: u8) -> Settings {
        Settings { ttl_nodes: byte & 1 != 0, enforce_quota: byte & 2 != 0 }
    }
}

/// The maximum number of container and TTL znodes that one turn scans.
const REAPS: usize = 500;

/// The kinds of commands that the server generates.
const OWN_KINDS: std::ops::RangeInclusive<u8> = kind::OPEN_SESSION..=kind::SECRET;

pub struct Tree {
    store: Store,
    sessions: Sessions,
    settings: Settings,
    /// The zxid of the last command.
    zxid: u64,
    leading: bool,
    /// Leader only: the number of session expiries that are proposed but not applied.
    ending: usize,
    /// The cluster's members. The leader publishes them in `/zookeeper/config`.
    members: Vec<Member>,
    /// `/zookeeper/config` may be outdated, so the leader must check it.
    config_stale: bool,
    /// Leader only: when the next scan of container and TTL znodes starts.
    reap_at: Nanos,
    /// The interval of that scan. Not replicated.
    pub reap_every: Nanos,
    scratch: apply::Scratch,
    /// The current command, if it takes more than one turn.
    run: Option<run::Run>,
    /// The deferred work of the command that is starting. `start` moves it into the `Run`.
    task: run::Task,
    /// Leader only: the path after which the scan of container and TTL znodes resumes.
    reaped: Vec<u8>,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree::new()
    }
}

impl Tree {
    /// The tree of a new cluster.
    pub fn new() -> Tree {
        let mut tree = Tree::of(Store::founded(), 0);
        tree.settle();
        tree
    }

    fn of(store: Store, zxid: u64) -> Tree {
        Tree {
            store,
            sessions: Sessions::default(),
            settings: Settings::default(),
            zxid,
            leading: false,
            ending: 0,
            members: Vec::new(),
            config_stale: false,
            reap_at: Nanos::MAX,
            reap_every: Nanos::from_millis(60_000),
            scratch: apply::Scratch::default(),
            run: None,
            task: run::Task::default(),
            reaped: Vec::new(),
        }
    }

    pub fn zxid(&self) -> u64 {
        self.zxid
    }

    /// How many more session expiries may be proposed now. They are limited because client commands queue behind them.
    fn may_end(&self) -> usize {
        let mean = self.store.ephemeral_count() as usize / self.sessions.len().max(1);
        (ENDING_NODES / (mean + 1)).max(1).saturating_sub(self.ending)
    }

    /// For monitoring: znodes, ephemerals, bytes, sessions.
    pub fn facts(&self) -> [u64; 4] {
        let nodes = &self.store.tables[table::NODES];
        [nodes.len(), self.store.ephemeral_count(), nodes.bytes(), self.sessions.len() as u64]
    }

    /// For monitoring: each session's expiry time, in milliseconds of cluster time. Valid only on the leader.
    pub fn session_ends(&self) -> impl Iterator<Item = (u64, u64)> {
        let ids = session::ids(&self.store.tables[table::SESSIONS]);
        ids.filter_map(|id| Some((id, self.sessions.end_of(id)?.as_millis())))
    }

    /// For monitoring: the ephemeral paths of each session.
    pub fn ephemerals(&self) -> impl Iterator<Item = (u64, impl Iterator<Item = &[u8]>)> {
        self.store.ephemeral_owners().map(|(session, own)| (session, own.iter().map(Vec::as_slice)))
    }

    /// For monitoring: the ephemeral znodes after the given session and path, as (session, path).
    pub fn ephemerals_after(&self, session: u64, path: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
        self.store.ephemerals_after(session, path)
    }

    /// For the simulator's oracles: whether a session exists.
    pub fn has_session(&self, id: u64) -> bool {
        self.sessions.find(id).is_some()
    }

    /// For the simulator's oracles: cluster time of a session's last handshake.
    pub fn handshake_of(&self, id: u64) -> Option<Nanos> {
        self.sessions.find(id).map(|session| session.since)
    }

    /// For the simulator's oracles: the zxid of the last write to a znode's data.
    pub fn mzxid(&self, path: &[u8]) -> Option<i64> {
        self.store.node(path).map(|node| node.head().mzxid as i64)
    }

    /// For the simulator's oracles: checks that every ephemeral znode has a live session.
    pub fn audit(&self) -> Result<(), String> {
        match self.store.ephemeral_owners().find(|(session, _)| self.sessions.find(*session).is_none()) {
            None => Ok(()),
            Some((session, paths)) => {
                Err(format!("session {session:x} is over and has {} ephemerals", paths.len()))
            }
        }
    }

    pub fn settings(&self) -> Settings {
        self.settings
    }
}

impl Realm for Tree {
    fn knows(&self, kind: u8) -> bool {
        use ops::op::*;
        const CLIENT: [i32; 10] = [
            CREATE,
            DELETE,
            SET_DATA,
            SET_ACL,
            CHECK,
            MULTI,
            CREATE2,
            CREATE_CONTAINER,
            CREATE_TTL,
            RECONFIG,
        ];
        OWN_KINDS.contains(&kind) || CLIENT.contains(&kind.into()) || keeper::is_op(ops::op_of(kind))
    }

    fn apply(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow {
        self.execute(at, command, effects)
    }

    fn refuse(&mut self, command: &Command<'_>, effects: &mut Effects) {
        self.refuse_client(&command.envelope, effects);
    }

    fn foresee(&mut self, kind: u8, payloads: &[&[u8]]) {
        if !OWN_KINDS.contains(&kind) {
            self.look_ahead(payloads, Tree::record_of);
        }
    }

    fn foresee_reads(&mut self, queries: &[&[u8]]) {
        self.look_ahead(queries, Tree::record_of_query);
    }

    fn wants(&self, command: &Command<'_>, wants: &mut Wants) -> bool {
        self.want_command(command, wants);
        false // Quotas and sequential names lead to other znodes.
    }

    fn query_wants(&self, query: &[u8], wants: &mut Wants) -> bool {
        self.want_query(query, wants);
        false // A session sees its answers and its events in the order of their zxids.
    }

    fn note(&self, at: usize) -> Option<Note> {
        (at == table::NODES).then_some(store::note_indexed)
    }

    fn read_on(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        self.answer(query, mark, out)
    }

    fn is_torn(&self) -> bool {
        self.run.is_some()
    }

    fn tables(&self) -> &[Table] {
        &self.store.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.store.tables
    }

    fn settle(&mut self) {
        let mut record = [0; META];
        record[..8].copy_from_slice(&self.zxid.to_le_bytes());
        record[8..16].copy_from_slice(&self.sessions.last_id.to_le_bytes());
        record[16] = self.settings.to_byte();
        self.store.tables[table::META].put(b"tree", &record);
    }

    fn rebuild(&mut self) -> Result<(), Broken> {
        let broken = |what: &str| Broken { realm: "tree", what: what.into() };
        let tables = &mut self.store.tables;
        let Some(record) = tables[table::META].get(b"tree").and_then(|r| <[u8; META]>::try_from(r).ok())
        else {
            if tables.iter().all(Table::is_empty) {
                *self = Tree::new();
                return Ok(());
            }
            return Err(broken("its counters are missing"));
        };
        let u64_at = |at: usize| u64::from_le_bytes(record[at..at + 8].try_into().unwrap());
        self.sessions =
            Sessions::of(&tables[table::SESSIONS]).ok_or_else(|| broken("a session's record is short"))?;
        self.sessions.last_id = u64_at(8);
        self.zxid = u64_at(0);
        self.settings = Settings::from_byte(record[16]);
        self.store.rebuild().map_err(broken)
    }

    fn touch(&mut self, id: u64, now: Nanos) -> bool {
        self.sessions.touch(id, now)
    }

    fn lead(&mut self, now: Nanos) {
        self.sessions.lead(now);
        self.leading = true;
        self.ending = 0;
        self.config_stale = true;
        self.reap_at = now.plus(self.reap_every);
    }

    fn due(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>) {
        if std::mem::take(&mut self.config_stale) {
            out.extend(self.config_due().map(|text| (kind::CONFIG, text)));
        }
        let limit = limit.saturating_sub(out.len());
        let before = out.len();
        self.sessions.due(now, limit.min(self.may_end()), |id| {
            out.push((kind::EXPIRE_SESSION, id.to_be_bytes().to_vec()));
        });
        self.ending += out.len() - before;
        if now < self.reap_at || out.len() >= limit {
            return;
        }
        let from = (Bound::Excluded(&self.reaped[..]), Bound::Unbounded);
        let mut rest = self.store.mortals().range::<[u8], _>(from).peekable();
        let mut last = None;
        for _ in 0..REAPS {
            let Some(path) = rest.next_if(|_| out.len() < limit) else { break };
            if self.is_due(path, now) {
                out.push((kind::REAP, path.clone()));
            }
            last = Some(path);
        }
        match last.filter(|_| rest.peek().is_some()).cloned() {
            Some(last) => self.reaped = last,
            None => {
                self.reaped.clear();
                self.reap_at = now.plus(self.reap_every);
            }
        }
    }

    fn next_due(&self) -> Nanos {
        let reap = if self.leading && !self.store.mortals().is_empty() { self.reap_at } else { Nanos::MAX };
        if self.config_stale && self.leading { Nanos(0) } else { self.sessions.next_due().min(reap) }
    }
}
