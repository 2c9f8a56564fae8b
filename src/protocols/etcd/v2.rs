//! The store of etcd's v2 API: directories and files. It has its own index and shares no data with
//! `kv`.
//!
//! | table | key | value |
//! |---|---|---|
//! | `NODES` | a path, with zeros for its slashes and one more at the end | `ops::Node` |
//! | `EXPIRIES` | a node's expiry (u64, big-endian), then its key in `NODES` | empty |
//! | `EVENTS` | an index (u64, big-endian) | `ops::Event` |

mod change;
pub mod ops;
mod read;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::ops::Bound;

use ops::{Action, Change, Node, kind, reply_flag};
use quorate_api::{
    ApplyContext, Effects, InconsistentState, LeaderTasks, Progress, Query, QueryBudget, QueryStep,
    Realm, RealmSpec,
};
use quorate_base::{Nanos, work};
use quorate_frames::reply::{self, Status};
use quorate_tables::access::ReadError;
use quorate_tables::{Command, RealmId, Table};

const NODES: usize = 0;
const EXPIRIES: usize = 1;
const EVENTS: usize = 2;

/// The maximum number of events in the history, the same as in etcd. If this or `EVENT_BYTES_MAX`
/// is exceeded, the realm drops the oldest events, but it always keeps the newest event.
const EVENTS_MAX: u64 = 1000;
const EVENT_BYTES_MAX: u64 = 32 << 20;
/// The maximum number of nodes removed in one turn.
const REMOVALS_PER_TURN: usize = 400;

/// The number of successful and of failed requests since this process started, indexed by `Action`.
pub type ActionCounts = [[u64; 2]; ops::ACTIONS.len()];

#[derive(Default)]
pub struct V2 {
    tables: [Table; 3],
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
    action_counts: Cell<ActionCounts>,
}

/// An etcd error code and its cause: a path or a failed comparison.
type OpError = (u16, Vec<u8>);

/// Converts a path to its key in the `NODES` table.
fn path_to_key(path: &[u8]) -> Vec<u8> {
    path.iter().map(|byte| if *byte == b'/' { 0 } else { *byte }).chain([0]).collect()
}

/// The inverse of `path_to_key`.
fn key_to_path(key: &[u8]) -> Vec<u8> {
    let path = key.strip_suffix(&[0]).unwrap_or(key);
    path.iter().map(|byte| if *byte == 0 { b'/' } else { *byte }).collect()
}

/// The ancestors of a path from the top down, and then the path itself.
fn path_prefixes(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let slashes = (1..path.len()).filter(|index| path[*index] == b'/');
    slashes.chain([path.len()]).map(|end| &path[..end])
}

/// Appends an error reply.
fn write_error(out: &mut Vec<u8>, (code, cause): &OpError, index: u64) {
    let start = reply::begin(out);
    out.extend_from_slice(&code.to_le_bytes());
    out.extend_from_slice(cause);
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

    fn node(&self, key: &[u8]) -> Option<Node<'_>> {
        Node::decode(self.tables[NODES].get(key)?)
    }

    /// Finds the node at a path. The error reports the first path prefix that is missing or is not
    /// a directory.
    fn find(&self, path: &[u8]) -> Result<Node<'_>, OpError> {
        if path.is_empty() {
            return Ok(Node::ROOT);
        }
        if let Some(node) = self.node(&path_to_key(path)) {
            return Ok(node);
        }
        for prefix in path_prefixes(path) {
            match self.node(&path_to_key(prefix)) {
                None => return Err((ops::code::NOT_FOUND, prefix.to_vec())),
                Some(node) if !node.is_dir() => {
                    return Err((ops::code::NOT_A_DIRECTORY, prefix.to_vec()));
                }
                Some(_) => {}
            }
        }
        Err((ops::code::NOT_FOUND, path.to_vec()))
    }

    fn count_action(&self, action: Action, has_failed: bool) {
        let mut action_counts = self.action_counts.get();
        action_counts[action as usize][usize::from(has_failed)] += 1;
        self.action_counts.set(action_counts);
    }

    /// Removes the next nodes under `removal_prefix`, if a removal is in progress. Returns
    /// `Pending` if more may remain.
    fn continue_removal(&mut self, effects: &mut Effects) -> Progress {
        let Some(prefix) = &self.removal_prefix else { return Progress::Done };
        let keys = self.tables[NODES]
            .scan_prefix(prefix)
            .take(REMOVALS_PER_TURN)
            .map(|(key, _)| key.to_vec());
        let keys: Vec<_> = keys.collect();
        keys.iter().for_each(|key| self.remove(key));
        if keys.len() == REMOVALS_PER_TURN {
            return Progress::Pending;
        }
        // The first node is not counted as work, because it is part of the fixed cost of every
        // command.
        effects.work = keys.len().saturating_sub(1) * (work::TURN_BUDGET / REMOVALS_PER_TURN);
        self.removal_prefix = None;
        Progress::Done
    }

    fn remove(&mut self, key: &[u8]) {
        let expires_at = self.node(key).map_or(0, |node| node.expires_at);
        self.tables[EXPIRIES].remove(&change::expiry_key(expires_at, key));
        self.tables[NODES].remove(key);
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
    ) -> Progress {
        if self.removal_prefix.is_some() {
            return self.continue_removal(effects);
        }
        self.latest_time = ctx.ticks;
        match command.envelope.kind {
            kind::CHANGE => match Change::decode(command.payload).filter(change::has_valid_path) {
                None => reply::write_status(&mut effects.reply, Status::Malformed, self.index),
                Some(change) => {
                    let result = self.apply_change(ctx, &change, effects);
                    self.count_action(change.action, result.is_err());
                    if let Err(error) = result {
                        write_error(&mut effects.reply, &error, self.index);
                    }
                }
            },
            kind::EXPIRE => self.expire(ctx, command.payload, effects),
            _ => reply::write_status(&mut effects.reply, Status::Ok, self.index),
        }
        self.continue_removal(effects)
    }

    fn query(
        &self,
        query: &Query<'_>,
        budget: &mut QueryBudget,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        Ok(self.execute_query(query.bytes, budget, out).into())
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

    fn rebuild(&mut self) -> Result<(), InconsistentState> {
        let newest_key =
            self.tables[EVENTS].descend(Bound::Unbounded).next().map(|(key, _)| key.to_vec());
        let index =
            newest_key.map_or(Some(0), |key| Some(u64::from_be_bytes(key.try_into().ok()?)));
        let inconsistency_error =
            || InconsistentState { realm: "v2", reason: "an event has no index".into() };
        self.index = index.ok_or_else(inconsistency_error)?;
        Ok(())
    }

    fn leader_tasks(&mut self) -> Option<&mut dyn LeaderTasks> {
        Some(self)
    }
}

impl LeaderTasks for V2 {
    fn on_become_leader(&mut self, _now: Nanos) {
        self.expiry_cursor.clear();
    }

    fn poll_due_commands(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>) {
        let expiries = self.tables[EXPIRIES]
            .ascend(Bound::Included(&self.expiry_cursor))
            .map(|(key, _)| key.to_vec());
        for expiry_key in
            expiries.take_while(|expiry_key| change::expiry_time(expiry_key) <= now).take(limit)
        {
            self.expiry_cursor = [&expiry_key[..], &[0]].concat();
            out.push((kind::EXPIRE, expiry_key));
        }
    }

    fn next_deadline(&self) -> Nanos {
        let next_expiry = self.tables[EXPIRIES].first_from(&self.expiry_cursor);
        next_expiry.map_or(Nanos::MAX, |(expiry_key, _)| change::expiry_time(&expiry_key.to_vec()))
    }
}
