//! The store of etcd's v2 API: directories and files. It has its own index and shares no data with
//! `kv`.
//!
//! | table | key | value |
//! |---|---|---|
//! | `NODES` | a path, with zeros for its slashes and one more at the end | `ops::Node` |
//! | `EXPIRIES` | a node's expiry (u64, big-endian), then its key in `NODES` | empty |
//! | `EVENTS` | an index (u64, big-endian) | `ops::Event` |
//! | `VALUES` | a node's key in `NODES` | its value, if that is large (from feature level 7) |

mod change;
mod nodes;
pub mod ops;
mod read;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::ops::Bound;
use std::sync::Arc;

use nodes::{Nodes, OpError};
use ops::{Action, Change, kind, reply_flag};
use quorate_api::{
    ApplyContext, Effects, Exhausted, InconsistentState, LeaderTasks, Meter, Progress, Query,
    QueryCursor, QueryStep, Realm, RealmSpec, View,
};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::access::{AlwaysOk, ReadError};
use quorate_tables::{Command, Paged, RealmId, Table};
pub use read::NodesView;

const NODES: usize = 0;
const EXPIRIES: usize = 1;
const EVENTS: usize = 2;
/// This realm evicts no table. The type only provides the methods for large values.
const VALUES: Paged = Paged::at(3);

/// The maximum number of events in the history, the same as in etcd. If this or `EVENT_BYTES_MAX`
/// is exceeded, the realm drops the oldest events, but it always keeps the newest event.
const EVENTS_MAX: u64 = 1000;
const EVENT_BYTES_MAX: u64 = 32 << 20;

/// The number of successful and of failed requests since this process started, indexed by `Action`.
pub type ActionCounts = [[u64; 2]; ops::ACTIONS.len()];

#[derive(Default)]
pub struct V2 {
    tables: [Table; 4],
    /// The index of the last change, which equals that of the newest event.
    index: u64,
    /// The key prefix of the directory that is being removed, which can take several turns. `None`
    /// if no removal is in progress.
    removal_prefix: Option<Vec<u8>>,
    /// The cluster time of the last command. It is not part of the replicated state, because that
    /// command may have changed nothing.
    latest_time: Nanos,
    /// A key of the `EXPIRIES` table. The leader has already proposed an `EXPIRE` command for each
    /// key below it.
    expiry_cursor: Vec<u8>,
    /// No key from `expiry_cursor` on is due before this time.
    next_expiry: Nanos,
    action_counts: Cell<ActionCounts>,
}

/// Appends an error reply.
fn write_error(out: &mut Vec<u8>, (code, cause): &OpError, index: u64) {
    write_error_parts(out, *code, &[cause.as_slice()], index);
}

/// Like `write_error`, for a cause that consists of several parts.
fn write_error_parts(out: &mut Vec<u8>, code: u16, cause: &[&[u8]], index: u64) {
    let start = reply::begin(out);
    out.extend_from_slice(&code.to_le_bytes());
    cause.iter().for_each(|part| out.extend_from_slice(part));
    reply::finish(out, start, Status::Ok, reply_flag::ERROR, index);
}

impl V2 {
    pub const ID: RealmId = RealmId(4);

    /// Describes the realm to the engine.
    pub fn spec() -> RealmSpec {
        RealmSpec {
            rejection_count: |command| {
                ops::adds_data(command.envelope.kind, command.payload).into()
            },
            can_expire: |kind| kind == kind::CHANGE,
            ..RealmSpec::new(V2::ID, "v2", V2::default)
        }
    }

    pub fn index(&self) -> u64 {
        self.index
    }

    fn nodes(&self) -> Nodes<'_> {
        Nodes { records: &self.tables[NODES], values: &self.tables[VALUES.position()] }
    }

    fn count_action(&self, action: Action, has_failed: bool) {
        let mut action_counts = self.action_counts.get();
        action_counts[action as usize][usize::from(has_failed)] += 1;
        self.action_counts.set(action_counts);
    }

    /// Removes the next nodes under `removal_prefix`, if a removal is in progress. Returns
    /// `Pending` if more may remain.
    fn continue_removal(&mut self, meter: &Meter) -> Progress {
        while let Some(prefix) = &self.removal_prefix {
            let first = self.tables[NODES].first_from(prefix, meter);
            let key = first.filter(|(key, _)| key.starts_with(prefix)).map(|(key, _)| key.to_vec());
            let Some(key) = key else { break };

            self.remove(&key, meter);
            if meter.should_yield() {
                return Progress::Pending;
            }
        }

        self.removal_prefix = None;
        Progress::Done
    }

    fn remove(&mut self, key: &[u8], meter: &Meter) {
        let stored = self.nodes().get(key, meter);
        let expires_at = stored.map_or(0, |stored| stored.node.expires_at);
        let large_value = stored.and_then(|stored| stored.value.large());

        self.tables[EXPIRIES].remove(&change::expiry_key(expires_at, key), meter);
        self.tables[VALUES].free_value(key, large_value, meter);
        self.tables[NODES].remove(key, meter);
    }

    /// Returns the first key of `EXPIRIES` whose expiry has not been proposed, and updates
    /// `next_expiry`.
    fn find_next_expiry(&mut self, meter: &Meter) -> Option<Vec<u8>> {
        let first = self.tables[EXPIRIES].first_from(&self.expiry_cursor, meter);
        let key = first.map(|(key, _)| key.to_vec());

        self.next_expiry = key.as_deref().map_or(Nanos::MAX, change::expiry_time);
        key
    }
}

impl Realm for V2 {
    fn supports(&self, kind: u8) -> bool {
        matches!(kind, kind::CHANGE | kind::EXPIRE | kind::CLOCK)
    }

    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        if self.removal_prefix.is_some() {
            return self.continue_removal(meter);
        }
        self.latest_time = ctx.ticks;
        match command.envelope.kind {
            kind::CHANGE => match Change::decode(command.payload).filter(change::has_valid_path) {
                None => reply::write_status(&mut effects.reply, Status::Malformed, self.index),
                Some(change) => {
                    let has_succeeded = self.apply_change(ctx, &change, effects, meter);
                    self.count_action(change.action, !has_succeeded);
                }
            },
            kind::EXPIRE => self.expire(ctx, command.payload, effects, meter),
            _ => reply::write_status(&mut effects.reply, Status::Ok, self.index),
        }
        self.continue_removal(meter)
    }

    fn query(
        &self,
        query: &Query<'_>,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        Ok(self.execute_query(query.bytes, resume, out, query.meter)?.into())
    }

    /// Hands over a listing. The v2 API has no permissions to check.
    fn hand_over(&self, query: &Query<'_>, _: &mut Vec<u8>) -> Result<QueryStep, ReadError> {
        match ops::Query::decode(query.bytes) {
            Some(ops::Query { kind: ops::QueryKind::Node, .. }) => {
                Ok(QueryStep::View(View::new(Arc::new(NodesView::new(self)))))
            }
            _ => Err(Exhausted::Turn.into()),
        }
    }

    fn is_optional_table(&self, table: usize) -> bool {
        table == VALUES.position()
    }

    fn is_partially_applied(&self) -> bool {
        self.removal_prefix.is_some()
    }

    fn tables(&self) -> &[Table] {
        &self.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.tables
    }

    fn rebuild(&mut self, meter: &Meter) -> Result<(), InconsistentState> {
        self.find_next_expiry(meter);

        let access = self.tables[EVENTS].required(meter);
        let newest_event = self.tables[EVENTS].descend(Bound::Unbounded, access).always_ok().next();
        let newest_key = newest_event.map(|(key, _)| key.to_vec());
        let index =
            newest_key.map_or(Some(0), |key| Some(u64::from_be_bytes(key.try_into().ok()?)));
        let inconsistency_error =
            || InconsistentState { realm: "v2", reason: "an event has no index".into() };
        self.index = index.ok_or_else(inconsistency_error)?;
        Ok(())
    }

    /// The index is that of the newest event, so one empty event replaces the history.
    fn bump_revisions(&mut self, distance: u64, meter: &Meter) {
        self.index += distance;
        self.tables[EVENTS] = Table::new();
        self.tables[EVENTS].put(&self.index.to_be_bytes(), &[], meter);
    }

    fn leader_tasks(&mut self) -> Option<&mut dyn LeaderTasks> {
        Some(self)
    }
}

impl LeaderTasks for V2 {
    fn on_become_leader(&mut self, _now: Nanos, meter: &Meter) {
        self.expiry_cursor.clear();
        self.find_next_expiry(meter);
    }

    fn poll_due_commands(
        &mut self,
        now: Nanos,
        limit: usize,
        out: &mut Vec<(u8, Vec<u8>)>,
        meter: &Meter,
    ) {
        let len_max = out.len().saturating_add(limit);
        while self.next_expiry <= now
            && let Some(expiry_key) = self.find_next_expiry(meter)
            && self.next_expiry <= now
            && out.len() < len_max
        {
            self.expiry_cursor = [&expiry_key[..], &[0]].concat();
            out.push((kind::EXPIRE, expiry_key));
            if meter.should_yield() {
                break;
            }
        }
    }

    fn next_deadline(&self) -> Nanos {
        self.next_expiry
    }
}
