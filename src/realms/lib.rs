//! The replicated state machines. Each owns its tables; all are fed by one log and frozen at one index.

pub mod catalog;
pub mod core;
pub mod kv;
pub mod machine;
pub mod refuse;
pub mod register;
pub mod tree;
pub mod v2;

pub use machine::{Applied, Halt, Machine};
/// The cluster's members, for the realms that show them to clients.
pub use quorate_base::Seat as Member;
use quorate_base::{Index, Nanos};
pub use quorate_protocol::reply::{self, Status};
use quorate_state::{Command, Table, Trail};

/// When a command is applied, in the log's own terms.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stamp {
    /// The batch.
    pub index: Index,
    /// Its leader's wall clock: to be shown, never compared.
    pub wall_ms: u64,
    /// Cluster time: every deadline uses it.
    pub ticks: Nanos,
    /// The feature level in force: a command does what it did in the release that brought this level, or replicas of two
    /// releases would differ.
    pub level: u16,
}

/// What applying a command gives to the edges. Buffers are the caller's and keep their capacity.
#[derive(Debug, Default)]
pub struct Effects {
    /// The reply in the door's own wire form, appended. Nobody may want it: see `is_wanted`.
    pub reply: Vec<u8>,
    /// What watchers need to know, appended, in the realm's own encoding. Nothing where nobody watches.
    pub changes: Vec<u8>,
    wanted: bool,
}

impl Effects {
    /// For one command, however many turns it takes: nobody changes in between whether its reply is written, since a
    /// part of a reply may be replicated state.
    pub fn of(wanted: bool) -> Effects {
        Effects { wanted, ..Effects::default() }
    }

    /// The same, with the buffers of the command before.
    pub fn begin(&mut self, wanted: bool) {
        self.reply.clear();
        self.changes.clear();
        self.wanted = wanted;
    }

    /// False where nobody waits for the reply: it may be left out.
    pub fn is_wanted(&self) -> bool {
        self.wanted
    }
}

/// Whether a command is through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Flow {
    Done,
    /// It touches more records than one turn may. Call `apply` again with the same command and effects, in a
    /// later turn, before any other command. Readers meanwhile see the state before it.
    Again,
}

/// How much of a turn is left for queries, and how far one has come that takes several.
#[derive(Debug, Default)]
pub struct Mark {
    /// Records that may still be looked at. Whoever copies much has it count as more of them.
    pub visits: usize,
    /// Where the query goes on, in its realm's own terms; `None`: at its beginning.
    pub at: Option<Resume>,
}

/// Where a query goes on.
#[derive(Debug, Default)]
pub struct Resume {
    /// Where its answer begins.
    pub start: usize,
    /// The last key that was looked at.
    pub key: Vec<u8>,
    /// What was found so far, and bytes of it.
    pub count: u64,
    pub bytes: u64,
    /// Of a query that has parts, bytes of those that are answered.
    pub part: usize,
    /// Where the first part stands that was refused.
    pub refused: Option<usize>,
}

impl Mark {
    /// Counts records looked at and bytes copied.
    pub fn spend(&mut self, records: usize, bytes: usize) {
        self.visits = self.visits.saturating_sub(records + bytes / BYTES_PER_VISIT);
    }
}

/// Bytes that take as long to be copied as a record to be found.
pub const BYTES_PER_VISIT: usize = 2 << 10;

/// Tables that were loaded and do not make sense together.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the snapshot's {realm} state is not consistent: {what}; fetch another snapshot from a peer")]
pub struct Broken {
    pub realm: &'static str,
    pub what: String,
}

/// A state machine. Same commands in the same order: same tables, same digest, same replies, on every machine.
///
/// All that is replicated lies in its tables and its trail, so that freezing, loading and digests are the same code for all.
pub trait Realm {
    /// Whether this build can apply commands of this kind. One that it cannot halts the node.
    fn knows(&self, kind: u8) -> bool;

    /// Applies one command that is in the log for good. A payload that does not parse is a refusal in the
    /// reply: it must not panic, and must change nothing.
    fn apply(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow;

    /// Answers a command that the leader has put a stub in place of: see `refuse`. It changes no data.
    fn refuse(&mut self, _command: &Command<'_>, effects: &mut Effects) {
        reply::bare(&mut effects.reply, Status::DiskFull, 0);
    }

    /// Commands with these payloads, of one kind, will be applied next: brings what they touch closer. Changes nothing.
    fn foresee(&mut self, _kind: u8, _payloads: &[&[u8]]) {}

    /// The same of queries that will be answered next.
    fn foresee_reads(&mut self, _queries: &[&[u8]]) {}

    /// Answers a query from the state as it is, in the door's wire form, or a part of it: see `Flow::Again`. Nothing
    /// may be applied, and nobody may touch `out`, before it is through.
    fn read_on(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow;

    /// The same, however long it takes.
    fn read(&self, query: &[u8], out: &mut Vec<u8>) {
        let mut mark = Mark { visits: usize::MAX, at: None };
        while self.read_on(query, &mut mark, out) == Flow::Again {
            mark.visits = usize::MAX;
        }
    }

    /// A command is half carried out, and queries would see that.
    fn is_torn(&self) -> bool {
        false
    }

    /// All replicated state, always in the same order. Current only after `settle`.
    fn tables(&self) -> &[Table];

    fn tables_mut(&mut self) -> &mut [Table];

    /// What its records were before, where it keeps that.
    fn trail(&self) -> Option<&Trail> {
        None
    }

    fn trail_mut(&mut self) -> Option<&mut Trail> {
        None
    }

    /// Writes what `apply` keeps beside the tables for speed (counters) into them. Costs at most microseconds.
    fn settle(&mut self) {}

    /// The tables were replaced: derive from them all that is not in them.
    fn rebuild(&mut self) -> Result<(), Broken>;

    /// Leader only, soft: this session or lease was heard from. False: it is unknown or being expired.
    fn touch(&mut self, id: u64, now: Nanos) -> bool;

    /// Leader only: this node begins to lead; every timer starts in full.
    fn lead(&mut self, now: Nanos);

    /// Leader only: commands that are due (kind and payload), at most `limit` of them. Each is proposed once;
    /// a touch that comes later is too late.
    fn due(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>);

    /// The earliest time at which `due` may have something.
    fn next_due(&self) -> Nanos;
}
