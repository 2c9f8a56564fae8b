//! The catalog realm: Consul's nodes, services, checks, sessions and keys. [`Catalog`] applies
//! commands, and a [`Reader`] reads its [`State`].
//!
//! | module | purpose |
//! |---|---|
//! | `tables`, `records`, `fields` | the tables, their records and the encoding |
//! | `state`, `reader`, `writer` | the state, and its metered lookups and changes |
//! | `read_ops` | read-only operations |
//! | `check_texts` | long texts of checks |
//! | `topics` | change notifications for blocking queries |
//! | `crowded_nodes` | the indexes of services on nodes that have many |
//! | `ops` | commands, operations and replies |
//! | `execution` | executes a command over several turns |
//! | `keys`, `sessions`, `nodes`, `services`, `queries`, `events` | their operations |
//! | `keyspace` | the keys, for the commands on an archive |
//! | `limits` | the limits of a command |
//! | `paging` | evicted and lost keys |
//! | `key_ttl` | keys with a TTL |
//! | `lock_delays` | the delays of the locks of ended sessions |
//! | `restore`, `restored_size` | restores a Consul snapshot, and estimates its memory |
//! | `acl` | policies, roles and tokens |
//! | `rules`, `permissions` | ACL rules and permission checks |
//! | `heartbeats` | heartbeat timers of checks and servers |
//! | `owners` | assigns checks to servers |
//! | `dual_index` | a table indexed by key and by number |
//! | `errors` | error texts |
//!
//! Clients see the realm's index as `X-Consul-Index`. Each command that changes the state
//! increments the index.

pub mod acl;
mod check_texts;
mod crowded_nodes;
mod dual_index;
mod errors;
mod events;
mod execution;
pub mod fields;
mod heartbeats;
mod key_ttl;
mod keys;
mod keyspace;
mod limits;
mod lock_delays;
mod nodes;
pub mod ops;
pub mod owners;
mod paging;
pub mod permissions;
mod queries;
mod read_ops;
mod reader;
pub mod records;
pub mod restore;
mod restored_size;
pub mod rules;
mod services;
mod sessions;
mod state;
pub mod tables;
#[cfg(test)]
mod tests;
pub mod topics;
mod writer;

use std::cell::{Cell, RefCell};

use std::sync::Arc;

use acl::AclKind;
pub use errors::{ACL_NOT_FOUND, format_uuid};
use execution::{Execution, Executor, KeyExpiry};
pub use keyspace::CatalogKeyspace;
use quorate_api::loss::{KeyStyle, Loss, LostRange};
use quorate_api::{
    ApplyContext, Effects, InconsistentState, LeaderTasks, Paging, Progress, Query, QueryCursor,
    QueryStep, Realm, RealmSpec, View,
};
use quorate_base::Nanos;
use quorate_base::meter::Meter;
use quorate_frames::reply::{self, Status};
use quorate_tables::access::{AlwaysOk, Cursor, ReadError};
use quorate_tables::checkpoint::{NO_SUMMARY, SummaryFn};
use quorate_tables::{Command, PrefetchSet, RealmId, Table, Timers};
pub use read_ops::{check_read, execute_read};
pub use reader::Reader;
pub use restored_size::restored_bytes;

pub use state::State;
use tables::{KEYS, TableId, VALUES};
use writer::Writer;

/// The id of the check that reports whether a node's host is reachable.
pub const SERF_CHECK_ID: &str = "serfHealth";

/// The service under which the servers register.
pub const SERVER_SERVICE: &str = "consul";

/// The one-byte query for a view of the current state. `QUERY_AND_WATCH` also enables change
/// notifications from then on.
pub const QUERY_STATE: u8 = 1;
pub const QUERY_AND_WATCH: u8 = 2;

#[derive(Default)]
pub struct Catalog {
    state: State,
    timers: Timers,
    heartbeats: Timers,
    execution: Execution,
    key_expiry: KeyExpiry,
    /// Whether a reader on this node has subscribed to changes. The flag is never cleared.
    is_watched: Cell<bool>,
    /// The copy of the state that readers share until the next command.
    view: RefCell<Option<Arc<State>>>,
    /// A scratch buffer for encoding records.
    record_buf: Vec<u8>,
}

impl Catalog {
    pub const ID: RealmId = RealmId(3);

    /// Describes the realm to the engine.
    pub fn spec() -> RealmSpec {
        RealmSpec {
            rejection_count: |command| {
                ops::no_space_reply_count(command.envelope.kind, command.payload)
            },
            added_data: paging::added_data,
            can_expire: |kind| kind == ops::WRITE,
            is_blocked_by: paging::is_blocked_by,
            key_style: KeyStyle { noun: "Consul keys", ..KeyStyle::default() },
            ..RealmSpec::new(Catalog::ID, "catalog", Catalog::default)
        }
    }

    /// Returns a view of the state for a reader. `query` is `QUERY_STATE` or `QUERY_AND_WATCH`. The
    /// changes of an unfinished command are never visible in the view.
    pub fn view(&self, query: &[u8]) -> Arc<State> {
        if query == [QUERY_AND_WATCH] {
            self.is_watched.set(true);
        }
        if let Some(saved_state) = &self.execution.saved_state {
            return saved_state.clone();
        }
        self.view.borrow_mut().get_or_insert_with(|| Arc::new(self.state.view())).clone()
    }

    /// Borrows the catalog for one turn of a command.
    #[inline]
    fn executor<'a>(&'a mut self, meter: &'a Meter) -> Executor<'a> {
        let level = self.execution.level;
        Executor {
            state: Writer::new(&mut self.state, &mut self.record_buf, level, meter),
            execution: &mut self.execution,
            timers: &mut self.timers,
            heartbeats: &mut self.heartbeats,
            key_expiry: &mut self.key_expiry,
            is_watched: self.is_watched.get(),
            meter,
            has_progressed: false,
        }
    }
}

/// Runs a part of a restore, which is an operator's task and counts towards no memory quota.
fn without_quota<T>(meter: &Meter, work: impl FnOnce() -> T) -> T {
    let bytes_before = meter.cost().unevictable_bytes;
    let result = work();

    meter.count_unevictable(bytes_before - meter.cost().unevictable_bytes);
    result
}

impl Realm for Catalog {
    fn supports(&self, kind: u8) -> bool {
        matches!(kind, ops::WRITE..=ops::EXPIRE | ops::HEARTBEAT_MISSED)
            || matches!(kind, ops::STAGE_RESTORE..=ops::EXPIRE_KEYS)
    }

    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let is_resumed = self.execution.is_running;
        self.view.take();
        self.state.tables[KEYS].trim_read_cache();
        self.state.tables[VALUES].trim_read_cache();
        if !is_resumed {
            self.execution.begin(ctx, &self.state);
        }

        let payload = command.payload;
        let mut executor = self.executor(meter);
        match command.envelope.kind {
            ops::WRITE => return executor.write(payload, effects),
            ops::EXPIRE | ops::EXPIRE_KEYS | ops::HEARTBEAT_MISSED if is_resumed => {
                return executor.finish(effects);
            }
            ops::EXPIRE_KEYS => {
                executor.save_state();
                executor.execution.push_step(execution::Step::ExpireKeys);
                return executor.finish(effects);
            }
            ops::STAGE_RESTORE => without_quota(meter, || executor.stage_restore(payload, effects)),
            ops::RESTORE => {
                return without_quota(meter, || executor.restore_all(payload, is_resumed, effects));
            }
            ops::EXPIRE => return executor.expire(payload, effects),
            ops::HEARTBEAT_MISSED => return executor.on_heartbeat_missed(payload, effects),
            ops::RENEW => return executor.renew(payload, effects),
            _ => reply::write_status(&mut effects.reply, Status::Malformed, executor.state.index),
        }

        executor.end_command(effects);
        Progress::Done
    }

    /// Answers every query with a view, because the doors read the state directly.
    fn query(
        &self,
        query: &Query<'_>,
        _resume: &mut Option<QueryCursor>,
        _out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        Ok(QueryStep::View(View::new(self.view(query.bytes))))
    }

    fn tables(&self) -> &[Table] {
        &self.state.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        self.view.take(); // It would keep evicted leaves and an old checkpoint alive.
        &mut self.state.tables
    }

    fn derived_bytes(&self) -> u64 {
        self.state.derived_bytes()
    }

    fn is_optional_table(&self, table: usize) -> bool {
        table >= TableId::CheckTexts as usize
    }

    fn flush(&mut self, meter: &Meter) {
        self.state.write_counters(meter);
    }

    fn rebuild(&mut self, meter: &Meter) -> Result<(), InconsistentState> {
        let state = std::mem::take(&mut self.state);
        *self = Catalog { state, is_watched: self.is_watched.clone(), ..Catalog::default() };
        let inconsistency_error =
            |reason: &str| InconsistentState { realm: "catalog", reason: reason.into() };
        self.state.read_counters(meter).ok_or_else(|| inconsistency_error("its counters"))?;
        let state = self.state.read_fully(meter);
        let tokens = state.grants(AclKind::Token).always_ok().into_items();
        for (id, token) in tokens.filter(|(_, token)| token.ttl > 0) {
            self.timers.set(
                execution::session_timer_id(&id),
                Nanos(token.ttl),
                Nanos(token.issued_at),
            );
        }
        let mut session_count = 0;
        for (id, session) in state.sessions().always_ok().into_items() {
            session_count += 1;
            if session.ttl > 0 {
                self.timers.set(
                    execution::session_timer_id(&id),
                    Nanos(session.ttl),
                    Nanos(session.renewed_at),
                );
            }
        }
        if session_count != state.table(TableId::Sessions).len() {
            return Err(inconsistency_error("a session's record"));
        }

        let mut executor = self.executor(meter);
        executor.rebuild_heartbeats();
        executor.update_key_expiry();
        Ok(())
    }

    fn bump_revisions(&mut self, distance: u64, meter: &Meter) {
        self.view.take();
        self.state.bump_indexes(distance, meter);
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

impl LeaderTasks for Catalog {
    /// Restarts the heartbeat timer `id` of a TTL check or a server. Sessions are renewed by
    /// commands instead.
    fn keep_alive(&mut self, id: u64, now: Nanos) -> bool {
        self.heartbeats.renew(id, now)
    }

    fn on_become_leader(&mut self, now: Nanos, _: &Meter) {
        self.timers.restart_all(now);
        self.key_expiry.is_proposed = false;
        self.heartbeats.restart_all(now);
    }

    fn poll_due_commands(
        &mut self,
        now: Nanos,
        limit: usize,
        out: &mut Vec<(u8, Vec<u8>)>,
        meter: &Meter,
    ) {
        let mut expired_timers = Vec::new();
        let remaining_limit = limit.saturating_sub(out.len());
        self.timers.expire_due(now, remaining_limit, |timer| expired_timers.push(timer));
        out.extend(expired_timers.drain(..).filter_map(|timer| {
            Some((ops::EXPIRE, self.state.read(meter).expire_payload(timer)?))
        }));
        self.heartbeats
            .expire_due(now, limit.saturating_sub(out.len()), |timer| expired_timers.push(timer));
        out.extend(
            expired_timers
                .into_iter()
                .map(|timer| (ops::HEARTBEAT_MISSED, timer.to_le_bytes().to_vec())),
        );
        if out.len() < limit && self.key_expiry.deadline() <= now {
            self.key_expiry.is_proposed = true;
            out.push((ops::EXPIRE_KEYS, Vec::new()));
        }
    }

    fn next_deadline(&self) -> Nanos {
        self.timers
            .next_deadline()
            .min(self.heartbeats.next_deadline())
            .min(self.key_expiry.deadline())
    }
}

impl Paging for Catalog {
    fn summary_fn(&self, table: usize) -> Option<SummaryFn> {
        [KEYS, VALUES].iter().any(|paged| paged.position() == table).then_some(NO_SUMMARY)
    }

    fn value_table(&self, table: usize) -> Option<usize> {
        (table == KEYS.position()).then_some(VALUES.position())
    }

    fn request_leaves(
        &self,
        command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) -> bool {
        if !self.execution.is_running {
            self.state.request_leaves(command, prefetch, meter);
        }
        false
    }

    fn may_roll_back(&self) -> bool {
        self.execution.is_running
    }

    fn describe_loss(&self, loss: &mut Loss, is_new: bool, meter: &Meter) {
        if is_new {
            loss.owners = self.state.sessions_in(&loss.range.keys, meter);
            loss.blocks_cleanup = self.state.has_ttl_in(&loss.range.keys, meter);
        }
    }

    fn on_dropped(&mut self, ranges: &[LostRange], meter: &Meter) {
        self.state.remove_locks(ranges, meter);
    }

    fn end_drop(&mut self, _: &Meter) {
        self.view.take();
        self.state.raise_key_indexes();
    }
}
