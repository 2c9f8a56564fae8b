//! The replicated state machines, called realms. Each realm owns its tables. All realms apply
//! commands from one log and share the same snapshot.
//!
//! Start with the trait [`Realm`], and then [`Machine`], which holds all realms and routes commands
//! to them. [`register`] is the smallest example.

pub mod catalog;
pub mod core;
mod current_view;
pub mod kv;
mod level;
pub mod loss;
pub mod machine;
pub mod precheck;
pub mod register;
pub mod reject;
#[cfg(test)]
mod tests;
pub mod tree;
pub mod v2;
mod work_limits;

pub use current_view::CurrentView;
pub use machine::{ApplyResult, HaltError, Machine};
/// The cluster's members, for the realms that show them to clients.
pub use quorate_base::MemberInfo as Member;
use quorate_base::{Index, Nanos};
pub use quorate_frames::reply::{self, Status};
use quorate_tables::checkpoint::SummaryFn;
use quorate_tables::{Command, History, PrefetchSet, Table};
pub use work_limits::WorkLimits;

/// The log position and time at which a command is applied. Both are the same on all replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct ApplyContext {
    /// The index of the command's batch.
    pub index: Index,
    /// The leader's wall clock. Use it only for display, because it can jump.
    pub wall_ms: u64,
    /// The cluster time, which all deadlines use.
    pub ticks: Nanos,
    /// The cluster's current feature level. A command must behave as it did in the release that
    /// introduced this level, or replicas that run different releases would diverge.
    pub level: u16,
    pub limits: WorkLimits,
}

/// A command's output for the edges. The caller owns the buffers and reuses their capacity.
#[derive(Debug, Default)]
pub struct Effects {
    /// The realm appends the reply here, in the door's wire format. The reply is optional unless
    /// `needs_reply` is set.
    pub reply: Vec<u8>,
    /// The realm appends the changes for watchers here, in its own encoding. The changes are
    /// optional if there are no watchers.
    pub changes: Vec<u8>,
    /// The extra work that the command's last turn did, compared with a small command.
    /// `quorate_base::work` defines the unit.
    pub work: usize,
    needs_reply: bool,
}

impl Effects {
    /// Creates the effects of one command. `needs_reply` stays fixed even if the command takes
    /// several turns, because a reply may become replicated state.
    pub fn new(needs_reply: bool) -> Effects {
        Effects { needs_reply, ..Effects::default() }
    }

    /// Like `new`, but reuses the buffers of the previous command.
    pub fn reset(&mut self, needs_reply: bool) {
        self.reply.clear();
        self.changes.clear();
        self.work = 0;
        self.needs_reply = needs_reply;
    }

    /// Whether the realm must write the reply.
    pub fn needs_reply(&self) -> bool {
        self.needs_reply
    }
}

/// Whether a command or query has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Progress {
    Done,
    /// The command touches more records than one turn allows. Call `apply` again in a later turn,
    /// with the same command and effects, before any other command. Readers never see its partial
    /// result. An unfinished query continues likewise with `read_step`.
    Pending,
}

/// A turn's remaining budget for queries, and the progress of a query that takes several turns.
#[derive(Debug, Default)]
pub struct QueryBudget {
    /// The number of records that may still be visited. Copying `BYTES_PER_VISIT` bytes counts as
    /// one more visit.
    pub visits: usize,
    /// Where the query resumes, or `None` if it has not started.
    pub resume: Option<QueryCursor>,
}

/// The progress of an interrupted query. Each realm interprets the fields itself.
#[derive(Debug, Default)]
pub struct QueryCursor {
    /// The offset in the output buffer at which this query's response starts.
    pub response_offset: usize,
    /// The last key visited.
    pub key: Vec<u8>,
    /// The number of records found so far. `bytes` is their total size.
    pub count: u64,
    pub bytes: u64,
    /// For a query with several parts, the first unfinished part: its offset in the request, or the
    /// index of its key range.
    pub next_part: usize,
    /// The offset at which the result of the first unfinished part starts in the response.
    pub part_result_offset: usize,
    /// The offset in the request of the first part for which permission was denied.
    pub denied_part_offset: Option<usize>,
    /// For a part that scans its records several times: the number of finished scans.
    pub finished_scans: usize,
    /// The number of records that all parts have scanned. An expensive record counts as several.
    pub scanned_records: u64,
}

impl QueryBudget {
    /// Charges visited records and copied bytes to the budget.
    pub fn spend(&mut self, records: usize, bytes: usize) {
        self.visits = self.visits.saturating_sub(records + bytes / BYTES_PER_VISIT);
    }
}

/// Copying this many bytes takes about as long as finding one record.
pub const BYTES_PER_VISIT: usize = 2 << 10;

/// The error for a snapshot whose tables are inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the snapshot's {realm} state is not consistent: {reason}; fetch another snapshot from a peer"
)]
pub struct InconsistentState {
    pub realm: &'static str,
    pub reason: String,
}

/// A deterministic state machine. The same commands in the same order give the same tables, digest
/// and replies on every node.
///
/// A realm keeps all replicated state in its tables and its history, so all realms share the code
/// for snapshots and digests.
pub trait Realm {
    /// Whether this build can apply commands of this kind. An unknown kind halts the node.
    fn supports(&self, kind: u8) -> bool;

    /// Applies one committed command. A malformed payload must produce an error reply, without a
    /// panic or a change of state.
    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
    ) -> Progress;

    /// Writes the error reply for a command that the leader replaced with a rejection (see the
    /// module `reject`). Changes no data.
    fn reject(&mut self, command: &Command<'_>, effects: &mut Effects) {
        reply::write_status(&mut effects.reply, reject::status(command), 0);
    }

    /// Warms the CPU cache with the records that the next commands will touch. All of them have the
    /// given kind. Changes no state.
    fn prefetch(&mut self, _kind: u8, _payloads: &[&[u8]]) {}

    /// Warms the CPU cache with the records that the next queries will read.
    fn prefetch_reads(&mut self, _queries: &[&[u8]]) {}

    /// Adds the evicted leaves that this command's next turn needs to the prefetch set. Returns
    /// false if the set may be incomplete. Missing leaves are then read with blocking calls, which
    /// is slow but gives the same result.
    fn request_leaves(&self, _command: &Command<'_>, _prefetch: &mut PrefetchSet) -> bool {
        true
    }

    /// Like `request_leaves`, but for a query. Returns true if the query's result depends on only
    /// one leaf. Later requests may then overtake the query.
    fn request_query_leaves(&self, _query: &[u8], _prefetch: &mut PrefetchSet) -> bool {
        false
    }

    /// If the table's leaves may stay on disk after startup, returns a function that picks the data
    /// that `rebuild` needs from its records. Checkpoints store that data separately, so it is
    /// available without reading the leaves.
    fn summary_fn(&self, _table: usize) -> Option<SummaryFn> {
        None
    }

    /// Executes a query on the current state, and writes the response in the door's wire format.
    /// Returns `Progress::Pending` if `budget` runs out. The caller must not apply commands or
    /// modify `out` until the query has finished.
    fn read_step(&self, query: &[u8], budget: &mut QueryBudget, out: &mut Vec<u8>) -> Progress;

    /// Like `read_step`, without a budget.
    fn read(&self, query: &[u8], out: &mut Vec<u8>) {
        let mut budget = QueryBudget { visits: usize::MAX, resume: None };
        while self.read_step(query, &mut budget, out) == Progress::Pending {
            budget.visits = usize::MAX;
        }
    }

    /// Whether a command is partly applied in a way that queries would see.
    fn is_partially_applied(&self) -> bool {
        false
    }

    /// The tables that hold the replicated state, always in the same order. They are up to date
    /// only after `flush`.
    fn tables(&self) -> &[Table];

    fn tables_mut(&mut self) -> &mut [Table];

    /// The previous versions of records, if the realm keeps them.
    fn history(&self) -> Option<&History> {
        None
    }

    fn history_mut(&mut self) -> Option<&mut History> {
        None
    }

    /// Copies state that `apply` caches in memory, such as counters, into the tables. Must take
    /// only microseconds.
    fn flush(&mut self) {}

    /// Rebuilds all derived state after the tables have been replaced.
    fn rebuild(&mut self) -> Result<(), InconsistentState>;

    /// Makes the realm consistent again after these ranges were removed from its evictable table.
    fn on_dropped(&mut self, _ranges: &[loss::LostRange]) {}

    /// Leader only: restarts the timer of a session or lease, without a log entry. Returns false if
    /// the session or lease is unknown or expiring.
    fn keep_alive(&mut self, _id: u64, _now: Nanos) -> bool {
        false
    }

    /// Called when this node becomes the leader. Restarts every timer with its full duration.
    fn on_become_leader(&mut self, now: Nanos);

    /// Leader only: appends up to `limit` due commands, such as expiries, as (kind, payload). Each
    /// command is returned once. A later keep-alive does not cancel it.
    fn poll_due_commands(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>);

    /// The earliest time at which `poll_due_commands` may return a command.
    fn next_deadline(&self) -> Nanos;
}
