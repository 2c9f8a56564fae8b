//! The trait that each replicated state machine implements.

pub mod command;
pub mod current_view;
pub mod gauges;
pub mod leader;
pub mod paging;
pub mod query;

use std::any::Any;

use command::{ApplyContext, Effects, Progress};
use current_view::CurrentView;
use gauges::Gauges;
use leader::LeaderTasks;
use paging::Paging;
use query::{Query, QueryCursor, QueryStep};
use quorate_base::MemberInfo;
use quorate_base::meter::{Exhausted, Meter};
use quorate_tables::access::ReadError;
use quorate_tables::{Command, History, Table};

use crate::core::{RequestState, reply};
use crate::reject;

/// A deterministic state machine. The same commands in the same order give the same tables, digest
/// and replies on every node.
///
/// A realm keeps all replicated state in its tables and its history, so all realms share the code
/// for checkpoints and digests. All methods run on the thread of the apply stage, and must return
/// quickly. Longer work takes several turns.
///
/// # Memory
///
/// The engine bounds the memory that a command's writes to evictable tables take, even if the
/// command never yields. For the rest, a realm must keep these rules:
///
/// - A loop that reads an evictable table or the history without writing to that table, or that
///   appends to the history, yields when its meter says so.
/// - The other tables and the derived indexes stay in memory. A command adds to them only in
///   proportion to its own size, or within a replicated limit.
/// - A command keeps no copies of an unbounded number of records. It rolls back with `Table::view`.
/// - A reply has a bounded size. So do the changes, unless the realm has `discard_changes`.
///
/// # Optional parts
///
/// A realm needs only the first five methods. It opts into more of the engine with [`LeaderTasks`],
/// [`Paging`] and [`CurrentView`].
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait Realm: Any + Send {
    /// Whether this build can apply commands of this kind. An unknown kind halts the node. The
    /// answer must not depend on the state.
    fn supports(&self, kind: u8) -> bool;

    /// Applies one committed command. A malformed payload must produce an error reply, without a
    /// panic or a change of state.
    ///
    /// `meter` is the same in all turns of the command. It says when to yield, but only a `Phase`
    /// may decide the outcome. The engine charges the payload, the reply and the changes.
    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress;

    /// Checks the user's permission, and executes a query. Appends the reply to `out`, in the
    /// door's wire format. A query that yields sets `resume`, and finds it again in its next turn.
    ///
    /// Pass the errors of reads on. The engine discards the partial reply, and then repeats the
    /// query after a repair, or calls `Paging::write_loss_error` or `hand_over`.
    fn query(
        &self,
        query: &Query<'_>,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError>;

    /// The tables that hold the replicated state, always in the same order. They are up to date
    /// only after `flush`.
    fn tables(&self) -> &[Table];

    fn tables_mut(&mut self) -> &mut [Table];

    /// Whether this table was added after the realm's first release. While such a table is empty,
    /// digests and snapshots omit it. Checkpoints omit it until its first use. The realm must leave
    /// it empty below the feature level that adds it, because older releases do not know it.
    fn is_optional_table(&self, table: usize) -> bool {
        false
    }

    // State beside the tables.

    /// The previous versions of records, if the realm keeps them. Only one realm of a machine may
    /// have a history.
    fn history(&self) -> Option<&History> {
        None
    }

    fn history_mut(&mut self) -> Option<&mut History> {
        None
    }

    /// The memory of the derived indexes, if they can take more than a few dozen bytes for each
    /// record that stays in memory. Commands report its changes with `Meter::count_unevictable`.
    fn derived_bytes(&self) -> u64 {
        0
    }

    /// Copies state that `apply` caches in memory, such as counters, into the tables. Must take
    /// only microseconds.
    fn flush(&mut self, meter: &Meter) {}

    /// Rebuilds all derived state after the tables have been replaced.
    fn rebuild(&mut self, meter: &Meter) -> Result<(), InconsistentState> {
        Ok(())
    }

    /// Raises each counter from which clients get revisions or ids by `distance`, and forgets the
    /// history before it. A restore calls this method, because clients may have seen later values.
    /// Each founding member does so on its own, so the result must be deterministic.
    fn bump_revisions(&mut self, distance: u64, meter: &Meter) {}

    // Commands that are not executed.

    /// Writes the error reply for a command that was replaced with a rejection (see the module
    /// `reject`). Changes no data. The default is a reply in the format of the core realm.
    fn reject(&mut self, command: &Command<'_>, effects: &mut Effects, meter: &Meter) {
        reply::write_status(&mut effects.reply, reject::status(command));
    }

    /// Answers `Cx::precheck`: tells the door whether a command may be logged. `request` is what
    /// the command's exactly-once session knows about it. The exactly-once realm also checks the
    /// commands that open and close its sessions. If `meter` runs out, the door gets
    /// `ReadResult::Exhausted`.
    fn precheck(
        &self,
        command: &Command<'_>,
        request: RequestState<'_>,
        meter: &Meter,
        out: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        Ok(())
    }

    // Queries that are too expensive for the apply stage.

    /// Called with a new meter when a query has exhausted its turn, or has yielded for as long as
    /// the turn limit. Checks the user's permission, and returns `QueryStep::View`. The door then
    /// runs the query from its start, in a `Job`. A refusal is a reply with `QueryStep::Done`.
    ///
    /// If this fails, a query that yields continues up to the request limit. For any other query,
    /// the door gets `ReadResult::Exhausted`.
    fn hand_over(&self, query: &Query<'_>, out: &mut Vec<u8>) -> Result<QueryStep, ReadError> {
        Err(Exhausted::Turn.into())
    }

    // Commands that take several turns.

    /// Whether the unfinished command has changed the state in a way that queries would see. They
    /// then wait for its end.
    fn is_partially_applied(&self) -> bool {
        false
    }

    /// Returns the realm itself if some of its commands block queries for many turns. The result
    /// must always be the same.
    fn long_commands(&self) -> Option<&dyn LongCommands> {
        None
    }

    /// Called between two turns of a command whose `Effects::changes` no longer fit into memory.
    /// The realm shortens them as far as it can, and returns true. When the command ends, the doors
    /// get `Door::on_snapshot_restored` instead of its changes. A realm that bounds its changes
    /// itself does not need this method.
    fn discard_changes(&mut self, changes: &mut Vec<u8>) -> bool {
        false
    }

    // The CPU cache.

    /// Warms the CPU cache with the records that the next commands will touch. All of them have the
    /// given kind. Changes no state.
    fn prefetch(&mut self, kind: u8, payloads: &[&[u8]]) {}

    /// Warms the CPU cache with the records that the next queries will read.
    fn prefetch_reads(&mut self, queries: &[&[u8]]) {}

    // This node.

    /// Handles an event of this node. Events are not replicated, so they must not change the tables
    /// or the result of any command.
    fn on_event(&mut self, event: NodeEvent<'_>) {}

    /// Updates the values that doors read without a query. The engine calls this method before the
    /// doors learn of a command's outcome. If `is_recovered` is false, the node has just started,
    /// and its state may be older than the one that its clients have seen.
    fn publish(&self, gauges: &Gauges, is_recovered: bool) {}

    // Optional parts.

    /// Takes a view from which an edge serves short reads. The engine calls this method between two
    /// commands. See also `RealmSpec::is_short_query`.
    fn current_view(&self) -> Option<Box<dyn CurrentView>> {
        None
    }

    fn leader_tasks(&mut self) -> Option<&mut dyn LeaderTasks> {
        None
    }

    fn paging(&self) -> Option<&dyn Paging> {
        None
    }

    fn paging_mut(&mut self) -> Option<&mut dyn Paging> {
        None
    }
}

/// A realm whose commands can block queries for many turns.
pub trait LongCommands {
    /// Whether this command is about to do so. The edges then get current views first, so that they
    /// can serve reads meanwhile.
    fn may_take_long(&self, command: &Command<'_>, meter: &Meter) -> bool;
}

/// Something that has happened on this node, outside the log.
#[derive(Clone, Copy, Debug)]
pub enum NodeEvent<'a> {
    /// The cluster has these members.
    Members(&'a [MemberInfo]),
    /// A checkpoint of all realms would take about `state_bytes`. On the leader, `limit_bytes` is
    /// the size for which a majority of the nodes has disk space.
    Size { state_bytes: u64, limit_bytes: u64 },
    /// The node has applied all batches that it knows to be committed. The event recurs in each
    /// turn while that is so.
    Idle,
    /// Memory is short. The realm must clear its caches.
    ShedCaches,
    /// The realm has been loaded from a checkpoint, and replaces this instance of its own type.
    Replaces(&'a dyn Any),
}

/// The error for a snapshot whose tables are inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the snapshot's {realm} state is not consistent: {reason}; fetch another snapshot from a peer"
)]
pub struct InconsistentState {
    pub realm: &'static str,
    pub reason: String,
}
