//! The tree realm: znodes and sessions with ZooKeeper's semantics. Start with [`Tree`].
//!
//! The realm uses ZooKeeper's jute encoding directly. A command's payload is the connection's
//! authenticated ids followed by the client's unchanged request record. A reply is the part of the
//! response after the xid (`zxid i64, err i32, body`). `read::Query` encodes queries. The realm
//! does not store watches. It reports what changed (see `changes`), and the edges fire the watches.
//!
//! Every write takes one zxid, even if it fails. The exceptions are the commands that move a
//! session to another edge, announce a node's address, set the secret for session passwords, or
//! change the `Settings`.

pub mod acl;
mod apply;
pub mod changes;
pub mod config;
mod create;
mod current_nodes;
mod dump;
mod execution;
mod export;
mod failure;
pub mod import;
pub mod jute;
pub mod keeper;
mod keyspace;
mod loss;
#[cfg(any(test, feature = "testing"))]
pub mod model;
pub mod multi;
mod node;
pub mod ops;
pub mod paths;
mod permissions;
pub mod precheck;
mod prefetch;
mod quota;
pub mod read;
mod read_view;
pub mod servers;
pub mod session;
mod store;
#[cfg(test)]
mod tests;
mod work;

use std::ops::Bound;
use std::sync::Arc;

use current_nodes::CurrentNodes;
pub use keyspace::TreeKeyspace;
pub use node::{Node, NodeKind};
use ops::{code, kind};
use quorate_api::loss::{KeyStyle, Loss, LostRange, ReadError};
use quorate_api::{
    AddedData, ApplyContext, CurrentView, Effects, Exhausted, Gauges, InconsistentState,
    LeaderTasks, LongCommands, Member, Meter, NodeEvent, Paging, Progress, Query, QueryCursor,
    QueryStep, Rate, Realm, RealmSpec, View,
};
use quorate_base::Nanos;
use quorate_tables::access::Fallible;
use quorate_tables::checkpoint::{NO_SUMMARY, SummaryFn};
use quorate_tables::table::Builder;
use quorate_tables::{Command, PrefetchSet, RealmId, Table};
pub use read_view::{ReadProgress, ReadView};
use session::Sessions;
pub use store::PATH_MAX;
use store::{Slice, Store, table};

/// The key and the size of the record that holds the realm's counters.
const META_KEY: &[u8; 4] = b"tree";
const META_RECORD_BYTES: usize = 17;

/// The approximate number of ephemeral znodes that the proposed but unapplied session expiries may
/// delete in total. Deleting this many takes a few milliseconds. A limit twice as high delayed
/// other clients by 70 ms.
const EXPIRING_NODES_MAX: usize = 8192;

/// Settings that must be equal on all replicas, and are therefore set through the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Whether TTL znodes are allowed.
    pub ttl_nodes: bool,
    /// Whether the hard limits of quotas are enforced.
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

/// The error for ephemeral znodes that have outlived their session, which violates an invariant.
#[derive(Debug, thiserror::Error)]
#[error("session {session:x} is over and has {count} ephemerals")]
pub struct OrphanedEphemerals {
    session: u64,
    count: usize,
}

/// The usual interval between scans for expired container and TTL znodes.
pub const REAP_INTERVAL_DEFAULT: Nanos = Nanos(60_000_000_000);

/// The index of the gauge that is 1 if `Tree::has_acls` is true, and 0 otherwise.
pub(crate) const HAS_ACLS_GAUGE: usize = 0;

/// The index of the gauge that holds the number of sessions.
pub(crate) const SESSIONS_GAUGE: usize = 1;

/// The principal of a command that adds a session and may be rejected for lack of space. No other
/// command of this realm has a principal.
pub(crate) const REJECTABLE_SESSION: u32 = 1;

/// The kinds of commands that the server generates itself. All other kinds carry a client's
/// request.
const INTERNAL_KINDS: std::ops::RangeInclusive<u8> = kind::OPEN_SESSION..=kind::SECRET;

pub struct Tree {
    store: Store,
    sessions: Sessions,
    settings: Settings,
    /// The most recently assigned zxid.
    zxid: u64,
    is_leader: bool,
    /// Leader only: the number of session expiries that are proposed but not applied.
    pending_expiries: usize,
    /// The cluster's members. The leader publishes them in `/zookeeper/config`.
    members: Vec<Member>,
    /// Whether `/zookeeper/config` may be outdated, so that the leader must check it.
    is_config_stale: bool,
    /// Leader only: when the next scan of container and TTL znodes starts.
    next_reap_at: Nanos,
    /// The interval between scans for expired container and TTL znodes. Not replicated.
    reap_interval: Nanos,
    scratch: apply::Scratch,
    /// The current command, if it takes more than one turn.
    execution: Option<execution::Execution>,
    /// The work that the current command leaves for later steps. `Tree::start` moves it into the
    /// command's `Execution`.
    task: execution::Task,
    /// Leader only: the last path that the scan for expired container and TTL znodes has visited.
    /// The scan resumes after it.
    reap_cursor: Vec<u8>,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree::new()
    }
}

impl Tree {
    pub const ID: RealmId = RealmId(2);

    /// Describes the realm to the engine. As the leader, this node scans for expired container and
    /// TTL znodes once per `reap_interval`.
    pub fn spec(reap_interval: Nanos) -> RealmSpec {
        RealmSpec {
            rejection_count: |command| {
                let is_rejectable = command.envelope.principal == REJECTABLE_SESSION;
                (is_rejectable || ops::adds_data(command.envelope.kind, command.payload)).into()
            },
            added_data: |command| {
                let Command { envelope, payload } = command;
                AddedData::evictable_if(ops::adds_only_evictable(envelope.kind, payload))
            },
            // The writes of a session must take effect without gaps, and the tree itself rejects
            // them once the session has moved.
            can_expire: |_| false,
            is_short_query: Some(CurrentNodes::supports),
            is_blocked_by: loss::is_blocked_by,
            // A znode's key has a zero byte in place of the last slash.
            key_style: KeyStyle { noun: "znodes", zero_byte: b'/' },
            ..RealmSpec::new(Tree::ID, "tree", move || Tree { reap_interval, ..Tree::new() })
        }
    }

    /// Creates the tree of a new cluster, which holds only the built-in znodes.
    pub fn new() -> Tree {
        let mut tree = Tree::from_store(Store::with_builtin_nodes(), 0);
        let mut meta = Builder::new();
        meta.push(META_KEY, &tree.meta_record()).expect("one key is in order");
        tree.store.tables[table::META] = meta.finish();
        tree
    }

    fn meta_record(&self) -> [u8; META_RECORD_BYTES] {
        let mut record = [0; META_RECORD_BYTES];
        record[..8].copy_from_slice(&self.zxid.to_le_bytes());
        record[8..16].copy_from_slice(&self.sessions.last_id.to_le_bytes());
        record[16] = self.settings.to_byte();
        record
    }

    fn from_store(store: Store, zxid: u64) -> Tree {
        Tree {
            store,
            sessions: Sessions::default(),
            settings: Settings::default(),
            zxid,
            is_leader: false,
            pending_expiries: 0,
            members: Vec::new(),
            is_config_stale: false,
            next_reap_at: Nanos::MAX,
            reap_interval: REAP_INTERVAL_DEFAULT,
            scratch: apply::Scratch::default(),
            execution: None,
            task: execution::Task::default(),
            reap_cursor: Vec::new(),
        }
    }

    pub fn zxid(&self) -> u64 {
        self.zxid
    }

    /// The number of further session expiries that may be proposed now. The number is limited
    /// because client commands queue behind expiries.
    fn expiry_budget(&self) -> usize {
        let mean_ephemerals = self.store.ephemeral_count as usize / self.sessions.len().max(1);
        (EXPIRING_NODES_MAX / (mean_ephemerals + 1)).max(1).saturating_sub(self.pending_expiries)
    }

    /// For monitoring: the number of znodes, the number of ephemeral znodes, the size of all znodes
    /// in bytes, and the number of sessions.
    pub fn stats(&self) -> [u64; 4] {
        let nodes = &self.store.tables[table::NODES];
        let size_bytes = nodes.size_bytes() + self.store.tables[table::VALUES].size_bytes();
        [nodes.len(), self.store.ephemeral_count, size_bytes, self.sessions.len() as u64]
    }

    /// For monitoring: each session's expiry time, in milliseconds of cluster time. Valid only on
    /// the leader.
    pub fn session_deadlines(&self) -> impl Iterator<Item = (u64, u64)> {
        let ids = self.sessions.starting_at(0).map(|(id, _)| id);
        ids.filter_map(|id| Some((id, self.sessions.timers.remaining(id, Nanos(0))?.as_millis())))
    }

    /// For monitoring: the ephemeral paths of each session.
    pub fn ephemerals(&self) -> impl Iterator<Item = (u64, impl Iterator<Item = &[u8]>)> {
        self.store
            .ephemeral_owners()
            .map(|(session, paths)| (session, paths.iter().map(Vec::as_slice)))
    }

    /// For monitoring: the ephemeral znodes after the given session and path, as (session, path).
    pub fn ephemerals_after(
        &self,
        session: u64,
        path: &[u8],
    ) -> impl Iterator<Item = (u64, &[u8])> {
        self.store.ephemerals_after(session, path)
    }

    /// For the simulator's oracles: whether a session exists.
    pub fn has_session(&self, id: u64) -> bool {
        self.sessions.get(id).is_some()
    }

    /// For the simulator's oracles: the cluster time of a session's last handshake.
    pub fn last_handshake(&self, id: u64) -> Option<Nanos> {
        self.sessions.get(id).map(|session| session.handshake_at)
    }

    /// For the simulator's oracles: the zxid of the last write to a znode's data.
    pub fn mzxid(&self, path: &[u8], meter: &Meter) -> Option<i64> {
        let node = self.store.node(path, Fallible::wait(meter)).expect("the znode is readable");
        node.map(|node| node.meta().mzxid as i64)
    }

    /// For the simulator's oracles: checks that every ephemeral znode has a live session.
    pub fn check_invariants(&self) -> Result<(), OrphanedEphemerals> {
        match self
            .store
            .ephemeral_owners()
            .find(|(session, _)| self.sessions.get(*session).is_none())
        {
            None => Ok(()),
            Some((session, paths)) => Err(OrphanedEphemerals { session, count: paths.len() }),
        }
    }

    pub fn settings(&self) -> Settings {
        self.settings
    }

    /// Leader only: continues the scan for container and TTL znodes that are due for removal.
    fn poll_reapable(
        &mut self,
        now: Nanos,
        limit: usize,
        out: &mut Vec<(u8, Vec<u8>)>,
        meter: &Meter,
    ) {
        self.store.trim_read_cache();
        let last_path = std::mem::take(&mut self.reap_cursor);
        let range = (Bound::Excluded(&last_path[..]), Bound::Unbounded);

        for path in self.store.reapable_paths.range::<[u8], _>(range) {
            meter.charge(apply::STEP.cost(1) + Rate::STORE.cost(path.len()));
            // An unreadable znode waits for the next scan.
            if self.is_reapable(path, now, Fallible::retry(meter)) == Ok(true) {
                out.push((kind::REAP, path.clone()));
            }

            if out.len() >= limit || self.store.should_yield(Slice::of(meter)) {
                self.reap_cursor = path.clone();
                return;
            }
        }
        self.next_reap_at = now.plus(self.reap_interval);
    }
}

impl Realm for Tree {
    fn supports(&self, kind: u8) -> bool {
        use ops::op::*;
        const CLIENT_OPS: [i32; 10] = [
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
        INTERNAL_KINDS.contains(&kind)
            || CLIENT_OPS.contains(&kind.into())
            || keeper::is_op(ops::opcode_of(kind))
    }

    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        self.execute(ctx, command, effects, meter)
    }

    fn reject(&mut self, command: &Command<'_>, effects: &mut Effects, _: &Meter) {
        self.reject_client_command(&command.envelope, effects);
    }

    fn prefetch(&mut self, kind: u8, payloads: &[&[u8]]) {
        if !INTERNAL_KINDS.contains(&kind) {
            self.prefetch_keys(payloads, Tree::command_record);
        }
    }

    fn prefetch_reads(&mut self, queries: &[&[u8]]) {
        self.prefetch_keys(queries, Tree::query_record);
    }

    /// Hands a query over to the door if it has not ended in its second turn.
    fn query(
        &self,
        query: &Query<'_>,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        let response_offset = resume.as_ref().map(|cursor| cursor.response_offset);
        let slice = Slice::of(query.meter);
        if self.execute_query(query.bytes, resume, slice, query.access(), out)? == Progress::Done {
            return Ok(QueryStep::Done);
        }

        let Some(response_offset) = response_offset else { return Ok(QueryStep::Pending) };
        let mut reply = Vec::new();
        let Ok(view) = self.hand_over(query, &mut reply) else { return Ok(QueryStep::Pending) };

        *resume = None;
        out.truncate(response_offset);
        out.append(&mut reply);
        Ok(view)
    }

    /// The door gets the query back, together with a view. It runs the query in slices, from its
    /// permission check on.
    fn hand_over(&self, query: &Query<'_>, out: &mut Vec<u8>) -> Result<QueryStep, ReadError> {
        let view = query.door_slice.and_then(|slice| self.view_for_query(query.bytes, slice));
        let view = view.ok_or(Exhausted::Turn)?;
        out.extend_from_slice(query.bytes);
        Ok(QueryStep::View(View::new(Arc::new(view))))
    }

    fn long_commands(&self) -> Option<&dyn LongCommands> {
        Some(self)
    }

    fn is_partially_applied(&self) -> bool {
        self.execution.is_some()
    }

    fn discard_changes(&mut self, changes: &mut Vec<u8>) -> bool {
        changes.truncate(size_of::<u64>()); // The command's zxid goes there when it ends.
        self.scratch.changes.begin(0);
        true
    }

    fn tables(&self) -> &[Table] {
        &self.store.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.store.tables
    }

    fn is_optional_table(&self, table_index: usize) -> bool {
        table_index == table::VALUES.position()
    }

    fn derived_bytes(&self) -> u64 {
        self.store.derived_bytes() + self.sessions.derived_bytes()
    }

    fn flush(&mut self, meter: &Meter) {
        let record = self.meta_record();
        self.store.tables[table::META].put(META_KEY, &record, meter);
    }

    fn rebuild(&mut self, meter: &Meter) -> Result<(), InconsistentState> {
        let inconsistency_error =
            |reason: &str| InconsistentState { realm: "tree", reason: reason.into() };
        let tables = &mut self.store.tables;
        let Some(record) = tables[table::META]
            .get(META_KEY, meter)
            .and_then(|r| <[u8; META_RECORD_BYTES]>::try_from(r).ok())
        else {
            if tables.iter().all(Table::is_empty) {
                *self = Tree { reap_interval: self.reap_interval, ..Tree::new() };
                return Ok(());
            }
            return Err(inconsistency_error("its counters are missing"));
        };
        let u64_at =
            |offset: usize| u64::from_le_bytes(record[offset..offset + 8].try_into().unwrap());
        self.sessions = Sessions::from_table(&mut tables[table::SESSIONS], meter)
            .ok_or_else(|| inconsistency_error("a session's record is short"))?;
        self.sessions.last_id = u64_at(8);
        self.zxid = u64_at(0);
        self.settings = Settings::from_byte(record[16]);
        self.store.rebuild(meter).map_err(inconsistency_error)
    }

    /// Session ids must not repeat either, because a session's password follows from its id.
    fn bump_revisions(&mut self, distance: u64, _: &Meter) {
        self.zxid += distance;
        self.sessions.skip_ids(distance);
    }

    fn on_event(&mut self, event: NodeEvent<'_>) {
        if let NodeEvent::Members(members) = event {
            self.set_members(members.to_vec());
        }
    }

    fn publish(&self, gauges: &Gauges, is_recovered: bool) {
        if is_recovered {
            gauges.set(HAS_ACLS_GAUGE, self.has_acls().into());
            gauges.set(SESSIONS_GAUGE, self.sessions.len() as u64);
        }
    }

    fn current_view(&self) -> Option<Box<dyn CurrentView>> {
        Some(Box::new(CurrentNodes::new(self)))
    }

    fn leader_tasks(&mut self) -> Option<&mut dyn LeaderTasks> {
        Some(self)
    }

    fn paging(&self) -> Option<&dyn Paging> {
        Some(self)
    }

    fn paging_mut(&mut self) -> Option<&mut dyn Paging> {
        Some(self)
    }
}

impl LeaderTasks for Tree {
    fn keep_alive(&mut self, id: u64, now: Nanos) -> bool {
        self.sessions.timers.renew(id, now)
    }

    fn on_become_leader(&mut self, now: Nanos, _: &Meter) {
        self.sessions.timers.restart_all(now);
        self.is_leader = true;
        self.pending_expiries = 0;
        self.is_config_stale = true;
        self.next_reap_at = now.plus(self.reap_interval);
    }

    fn poll_due_commands(
        &mut self,
        now: Nanos,
        limit: usize,
        out: &mut Vec<(u8, Vec<u8>)>,
        meter: &Meter,
    ) {
        if std::mem::take(&mut self.is_config_stale) {
            out.extend(self.pending_config(meter).map(|text| (kind::CONFIG, text)));
        }
        let limit = limit.saturating_sub(out.len());
        let start_len = out.len();
        self.sessions.timers.expire_due(now, limit.min(self.expiry_budget()), |id| {
            out.push((kind::EXPIRE_SESSION, id.to_be_bytes().to_vec()));
        });
        self.pending_expiries += out.len() - start_len;

        if now >= self.next_reap_at && out.len() < limit {
            self.poll_reapable(now, limit, out, meter);
        }
    }

    fn next_deadline(&self) -> Nanos {
        let reap_deadline = if self.is_leader && !self.store.reapable_paths.is_empty() {
            self.next_reap_at
        } else {
            Nanos::MAX
        };
        if self.is_config_stale && self.is_leader {
            Nanos(0)
        } else {
            self.sessions.timers.next_deadline().min(reap_deadline)
        }
    }
}

impl Paging for Tree {
    fn summary_fn(&self, table_index: usize) -> Option<SummaryFn> {
        match table_index {
            _ if table_index == table::NODES.position() => Some(store::summary_len),
            _ if table_index == table::VALUES.position() => Some(NO_SUMMARY),
            _ => None,
        }
    }

    fn value_table(&self, table_index: usize) -> Option<usize> {
        (table_index == table::NODES.position()).then_some(table::VALUES.position())
    }

    fn request_leaves(
        &self,
        command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) -> bool {
        self.prefetch_command(command, prefetch, meter);
        false // The set may be incomplete: quotas and sequential names may need further znodes.
    }

    fn request_query_leaves(&self, query: &Query<'_>, prefetch: &mut PrefetchSet) -> bool {
        self.prefetch_query(query.bytes, prefetch, query.meter);
        false // No overtaking: a session must receive responses and events in zxid order.
    }

    fn trim_read_cache(&mut self) -> bool {
        self.store.trim_read_cache()
    }

    fn write_loss_error(&self, _error: ReadError, out: &mut Vec<u8>) {
        self.write_response_header(code::DATA_INCONSISTENCY, out);
    }

    fn describe_loss(&self, loss: &mut Loss, is_new: bool, _: &Meter) {
        if is_new {
            loss.owners = self.sessions_in(&loss.range.keys);
        }
    }

    fn on_dropped(&mut self, _: &[LostRange], meter: &Meter) {
        self.restore_invariants(meter);
    }
}
