//! The replicated state machines, called realms. Each owns its tables. All apply commands from the same log and are saved in the
//! same snapshot.
//!
//! Start with the trait [`Realm`], and then [`Machine`], which holds all realms and routes commands to them. [`register`] is the
//! smallest example.

pub mod catalog;
pub mod core;
#[cfg(test)]
mod disk_tests;
pub mod kv;
pub mod machine;
pub mod precheck;
pub mod refuse;
pub mod register;
pub mod tree;
pub mod v2;

pub use machine::{Applied, Halt, Machine};
/// The cluster's members, for the realms that show them to clients.
pub use quorate_base::Seat as Member;
use quorate_base::{Index, Nanos};
pub use quorate_protocol::reply::{self, Status};
use quorate_state::checkpoint::Note;
use quorate_state::{Command, Table, Trail, Wants};

/// The log position and time at which a command is applied. It is the same on all replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stamp {
    /// The index of the command's batch.
    pub index: Index,
    /// The leader's wall clock. Use it only for display, because it can jump.
    pub wall_ms: u64,
    /// Cluster time: every deadline uses it.
    pub ticks: Nanos,
    /// The feature level in force. A command must behave as it did in the release that introduced this level, or replicas that
    /// run different releases would diverge.
    pub level: u16,
}

/// A command's output for the edges. The caller owns the buffers and reuses their capacity.
#[derive(Debug, Default)]
pub struct Effects {
    /// The realm appends the reply here, in the door's wire format. It may omit the reply unless `is_wanted`.
    pub reply: Vec<u8>,
    /// The realm appends the changes for watchers here, in its own encoding. It may omit them if there are no watchers.
    pub changes: Vec<u8>,
    /// The work of the command's last turn beyond that of a small command, in the unit of `quorate_base::work`.
    pub work: usize,
    wanted: bool,
}

impl Effects {
    /// Creates the effects of one command. `wanted` stays fixed even if the command takes several turns, because a reply may
    /// become replicated state.
    pub fn of(wanted: bool) -> Effects {
        Effects { wanted, ..Effects::default() }
    }

    /// Like `of`, but reuses the buffers of the previous command.
    pub fn begin(&mut self, wanted: bool) {
        self.reply.clear();
        self.changes.clear();
        self.work = 0;
        self.wanted = wanted;
    }

    /// Whether the realm must write the reply.
    pub fn is_wanted(&self) -> bool {
        self.wanted
    }
}

/// Whether a command or query has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Flow {
    Done,
    /// The command touches more records than one turn allows. Call `apply` again in a later turn, with the same command and
    /// effects, before any other command. Readers never see its partial result.
    Again,
}

/// A turn's remaining budget for queries, and the progress of a query that takes several turns.
#[derive(Debug, Default)]
pub struct Mark {
    /// The number of records that may still be visited. Copying `BYTES_PER_VISIT` bytes counts as one more visit.
    pub visits: usize,
    /// Where the query resumes, or `None` if it has not started.
    pub at: Option<Resume>,
}

/// The progress of an interrupted query. Each realm interprets the fields itself.
#[derive(Debug, Default)]
pub struct Resume {
    /// The offset at which the answer starts in the output.
    pub start: usize,
    /// The last key visited.
    pub key: Vec<u8>,
    /// The number and size of the records found so far.
    pub count: u64,
    pub bytes: u64,
    /// For a query with several parts: the offset of the first unanswered part.
    pub part: usize,
    /// The offset of that part's result in the answer.
    pub part_start: usize,
    /// The offset of the first part that was denied.
    pub refused: Option<usize>,
    /// For a part that scans its records several times: the number of finished scans.
    pub pass: usize,
    /// The number of records that all parts have scanned. An expensive record counts as several.
    pub scanned: u64,
}

impl Mark {
    /// Charges visited records and copied bytes to the budget.
    pub fn spend(&mut self, records: usize, bytes: usize) {
        self.visits = self.visits.saturating_sub(records + bytes / BYTES_PER_VISIT);
    }
}

/// Copying this many bytes takes about as long as finding one record.
pub const BYTES_PER_VISIT: usize = 2 << 10;

/// The tables loaded from a snapshot are inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the snapshot's {realm} state is not consistent: {what}; fetch another snapshot from a peer")]
pub struct Broken {
    pub realm: &'static str,
    pub what: String,
}

/// A deterministic state machine. The same commands in the same order give the same tables, digest and replies on every node.
///
/// A realm keeps all replicated state in its tables and its trail, so all realms share the code for snapshots and digests.
pub trait Realm {
    /// Whether this build can apply commands of this kind. An unknown kind halts the node.
    fn knows(&self, kind: u8) -> bool;

    /// Applies one committed command. A malformed payload must produce an error reply, without a panic or a change of state.
    fn apply(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow;

    /// Writes the error reply for a command that a stub has replaced (see the module `refuse`). Changes no data.
    fn refuse(&mut self, command: &Command<'_>, effects: &mut Effects) {
        reply::bare(&mut effects.reply, refuse::status(command), 0);
    }

    /// Prefetches the records that the next commands, all of this kind, will touch. Changes no state.
    fn foresee(&mut self, _kind: u8, _payloads: &[&[u8]]) {}

    /// Prefetches the records for the next queries.
    fn foresee_reads(&mut self, _queries: &[&[u8]]) {}

    /// After a start, some leaves may still be on disk. Names those that the next turn of this command needs. Returns false if it
    /// may need others, too. Those are then read with blocking calls, which is slow but changes no result.
    fn wants(&self, _command: &Command<'_>, _wants: &mut Wants) -> bool {
        true
    }

    /// Like `wants`, for a query. Returns true if the answer depends on one leaf only, so that later requests may overtake it.
    fn query_wants(&self, _query: &[u8], _wants: &mut Wants) -> bool {
        false
    }

    /// For a table whose leaves may stay on disk after a start: selects the records that `rebuild` needs.
    fn note(&self, _table: usize) -> Option<Note> {
        None
    }

    /// Answers a query from the current state, in the door's wire format. Returns `Flow::Again` if the budget in `mark` runs out.
    /// The caller must not apply commands or modify `out` until the query has finished.
    fn read_on(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow;

    /// Like `read_on`, without a budget.
    fn read(&self, query: &[u8], out: &mut Vec<u8>) {
        let mut mark = Mark { visits: usize::MAX, at: None };
        while self.read_on(query, &mut mark, out) == Flow::Again {
            mark.visits = usize::MAX;
        }
    }

    /// Whether a command is partly applied in a way that queries would see.
    fn is_torn(&self) -> bool {
        false
    }

    /// All replicated state, always in the same order. Current only after `settle`.
    fn tables(&self) -> &[Table];

    fn tables_mut(&mut self) -> &mut [Table];

    /// The previous versions of records, if the realm keeps them.
    fn trail(&self) -> Option<&Trail> {
        None
    }

    fn trail_mut(&mut self) -> Option<&mut Trail> {
        None
    }

    /// Copies state that `apply` caches in memory, such as counters, into the tables. Must take only microseconds.
    fn settle(&mut self) {}

    /// Rebuilds all derived state after the tables have been replaced.
    fn rebuild(&mut self) -> Result<(), Broken>;

    /// Leader only: restarts the timer of a session or lease, without a log entry. Returns false if it is unknown or expiring.
    fn touch(&mut self, id: u64, now: Nanos) -> bool;

    /// Called when this node becomes the leader. Restarts every timer with its full duration.
    fn lead(&mut self, now: Nanos);

    /// Leader only: appends up to `limit` due commands, such as expiries, as (kind, payload). Each is returned once, and a later
    /// touch does not cancel it.
    fn due(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>);

    /// The earliest time at which `due` may return a command.
    fn next_due(&self) -> Nanos;
}
