//! The catalog realm: Consul's nodes, services, checks, sessions and keys. [`Catalog`] applies
//! commands and [`State`] serves reads.
//!
//! | module | purpose |
//! |---|---|
//! | `tables`, `records`, `fields` | the tables, their records and the encoding |
//! | `state`, `read_ops` | lookups and read-only operations |
//! | `topics` | change notifications for blocking queries |
//! | `ops` | commands, operations and replies |
//! | `execution` | executes a command over several turns |
//! | `keys`, `sessions`, `nodes`, `services`, `queries`, `events` | their operations |
//! | `limits` | the limits of a transaction that writes |
//! | `paging` | evicted and lost keys |
//! | `key_ttl` | keys with a TTL |
//! | `restore` | restores a Consul snapshot |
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
mod dual_index;
mod errors;
mod events;
mod execution;
pub mod fields;
mod heartbeats;
mod key_ttl;
mod keys;
mod limits;
mod nodes;
pub mod ops;
pub mod owners;
mod paging;
pub mod permissions;
mod queries;
mod read_ops;
pub mod records;
pub mod restore;
pub mod rules;
mod services;
mod sessions;
mod state;
pub mod tables;
#[cfg(test)]
mod tests;
pub mod topics;

use std::cell::{Cell, RefCell};
use std::ops::Bound;
use std::sync::Arc;

use acl::AclKind;
pub use errors::{ACL_NOT_FOUND, format_uuid};
use execution::Execution;
use quorate_api::loss::{KeyStyle, Loss, LostRange};
use quorate_api::{
    ApplyContext, Effects, InconsistentState, LeaderTasks, Paging, Progress, Query, QueryBudget,
    QueryStep, Realm, RealmSpec, View,
};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::access::ReadError;
use quorate_tables::checkpoint::SummaryFn;
use quorate_tables::{Command, PrefetchSet, RealmId, Table, Timers};
pub use read_ops::execute_read;
use records::Session;
pub use state::State;
use tables::{KEYS, TableId};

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
    /// Whether this leader has proposed an `EXPIRE_KEYS` command that has not been applied yet.
    is_key_expiry_pending: bool,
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

    /// Runs the command's queued steps for one turn. Once the queue is empty, ends the command and
    /// writes an `Ok` reply without a body.
    fn finish(&mut self, effects: &mut Effects) -> Progress {
        let mut remaining_steps = execution::STEPS_PER_TURN;
        if !self.run_steps(&mut remaining_steps) {
            return Progress::Pending;
        }
        effects.work = execution::steps_to_work(execution::STEPS_PER_TURN - remaining_steps);
        self.end_command(effects);
        reply::write_status(&mut effects.reply, Status::Ok, self.state.index);
        Progress::Done
    }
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
    ) -> Progress {
        let is_resumed = self.execution.is_running;
        self.state.keys_mut().trim_read_cache();
        if !is_resumed {
            self.view.take();
            self.begin_command(ctx);
        }
        match command.envelope.kind {
            ops::WRITE => return self.write(command.payload, effects),
            ops::EXPIRE | ops::EXPIRE_KEYS | ops::HEARTBEAT_MISSED if is_resumed => {
                return self.finish(effects);
            }
            ops::EXPIRE_KEYS => {
                self.save_state();
                self.execution.push_step(execution::Step::ExpireKeys);
                return self.finish(effects);
            }
            ops::STAGE_RESTORE => self.stage_restore(command.payload, effects),
            ops::RESTORE => return self.restore_all(command.payload, is_resumed, effects),
            ops::EXPIRE => return self.expire(command.payload, effects),
            ops::HEARTBEAT_MISSED => return self.on_heartbeat_missed(command.payload, effects),
            ops::RENEW => self.renew(command.payload, ctx.ticks, effects),
            _ => reply::write_status(&mut effects.reply, Status::Malformed, self.state.index),
        }
        self.end_command(effects);
        Progress::Done
    }

    /// Answers every query with a view, because the doors read the state directly.
    fn query(
        &self,
        query: &Query<'_>,
        budget: &mut QueryBudget,
        _out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        budget.spend(1, 0);
        Ok(QueryStep::View(View::new(self.view(query.bytes))))
    }

    fn tables(&self) -> &[Table] {
        &self.state.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        self.view.take(); // It would keep evicted leaves and an old checkpoint alive.
        &mut self.state.tables
    }

    fn flush(&mut self) {
        self.state.write_counters();
    }

    fn rebuild(&mut self) -> Result<(), InconsistentState> {
        let state = std::mem::take(&mut self.state);
        *self = Catalog { state, is_watched: self.is_watched.clone(), ..Catalog::default() };
        let inconsistency_error =
            |reason: &str| InconsistentState { realm: "catalog", reason: reason.into() };
        self.state.read_counters().ok_or_else(|| inconsistency_error("its counters"))?;
        for (id, token) in self.state.grants(AclKind::Token).filter(|(_, token)| token.ttl > 0) {
            self.timers.set(
                execution::session_timer_id(&id),
                Nanos(token.ttl),
                Nanos(token.issued_at),
            );
        }
        for (id, record) in self.state.tables[TableId::Sessions as usize].ascend(Bound::Unbounded) {
            let id = id.to_vec().try_into().map_err(|_| inconsistency_error("a session's id"))?;
            let session =
                Session::open(record).ok_or_else(|| inconsistency_error("a session's record"))?;
            if session.ttl > 0 {
                self.timers.set(
                    execution::session_timer_id(&id),
                    Nanos(session.ttl),
                    Nanos(session.renewed_at),
                );
            }
        }
        self.rebuild_heartbeats();
        Ok(())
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

    fn on_become_leader(&mut self, now: Nanos) {
        self.timers.restart_all(now);
        self.is_key_expiry_pending = false;
        self.heartbeats.restart_all(now);
    }

    fn poll_due_commands(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>) {
        let mut expired_timers = Vec::new();
        let remaining_limit = limit.saturating_sub(out.len());
        self.timers.expire_due(now, remaining_limit, |timer| expired_timers.push(timer));
        out.extend(
            expired_timers
                .drain(..)
                .filter_map(|timer| Some((ops::EXPIRE, self.expire_payload(timer)?))),
        );
        self.heartbeats
            .expire_due(now, limit.saturating_sub(out.len()), |timer| expired_timers.push(timer));
        out.extend(
            expired_timers
                .into_iter()
                .map(|timer| (ops::HEARTBEAT_MISSED, timer.to_le_bytes().to_vec())),
        );
        if out.len() < limit && self.next_key_expiry() <= now {
            self.is_key_expiry_pending = true;
            out.push((ops::EXPIRE_KEYS, Vec::new()));
        }
    }

    fn next_deadline(&self) -> Nanos {
        self.timers.next_deadline().min(self.heartbeats.next_deadline()).min(self.next_key_expiry())
    }
}

impl Paging for Catalog {
    fn summary_fn(&self, table: usize) -> Option<SummaryFn> {
        (table == KEYS.position()).then_some(|_, _| None)
    }

    fn request_leaves(&self, command: &Command<'_>, prefetch: &mut PrefetchSet) -> bool {
        let mut prefetcher = self.state.keys().prefetcher(prefetch);
        paging::named_keys(command)
            .filter(|_| !self.execution.is_running)
            .for_each(|key| prefetcher.add_key(key));
        false
    }

    fn may_roll_back(&self) -> bool {
        self.execution.is_running
    }

    fn describe_loss(&self, loss: &mut Loss, is_new: bool) {
        if is_new {
            loss.owners = self.sessions_in(&loss.range.keys);
            loss.blocks_cleanup = self.has_ttl_in(&loss.range.keys);
        }
    }

    fn on_dropped(&mut self, ranges: &[LostRange]) {
        self.remove_locks(ranges);
    }

    fn end_drop(&mut self) {
        self.raise_key_indexes();
    }
}
