//! What the engine needs from a realm whose tables may be larger than the memory.

use quorate_base::Nanos;
use quorate_base::meter::Meter;
use quorate_tables::checkpoint::SummaryFn;
use quorate_tables::loss::{LostRange, ReadError};
use quorate_tables::{Command, PrefetchSet};

use super::query::Query;
use crate::loss::Loss;

/// Lets the engine evict the leaves of some tables, and load them again before they are needed.
///
/// The realm must name each such table by a `quorate_tables::Paged` position. Its reads then need
/// an access and return a `Result`; see `quorate_tables::access`.
///
/// An evicted leaf may turn out to be damaged. The engine then repairs it from a peer. If no member
/// has an intact copy, the leaf is *lost*, and an operator may drop its records; see the module
/// `loss`.
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait Paging {
    /// If the table's leaves may stay on disk, returns a function that picks the data that
    /// `Realm::rebuild` needs from its records. Checkpoints store that data separately, so it is
    /// available without reading the leaves.
    fn summary_fn(&self, table: usize) -> Option<SummaryFn>;

    /// The table that holds the large values of this table's records, if there is one. See
    /// `quorate_tables::large_values`.
    fn value_table(&self, table: usize) -> Option<usize> {
        None
    }

    // Loading leaves.

    /// Adds the evicted leaves that this command's next turn needs to the prefetch set. Returns
    /// false if the set may be incomplete. Missing leaves are then read with blocking calls, which
    /// is slow but gives the same result.
    fn request_leaves(
        &self,
        command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) -> bool {
        false
    }

    /// Like `request_leaves`, but for a query. Returns true if the query's result depends on only
    /// one leaf. Later requests may then overtake the query.
    fn request_query_leaves(&self, query: &Query<'_>, prefetch: &mut PrefetchSet) -> bool {
        false
    }

    /// Calls `Table::trim_read_cache` for the tables that queries read. Returns true if a cache was
    /// full.
    fn trim_read_cache(&mut self) -> bool {
        false
    }

    // Old versions of leaves.

    /// Whether the unfinished command may return to an earlier version of the tables. Checkpoints
    /// then wait for its end, and eviction skips the leaves of that version.
    fn may_roll_back(&self) -> bool {
        false
    }

    /// Whether the realm itself holds views of earlier states. If so, the engine calls
    /// `release_views` from time to time.
    fn holds_views(&self) -> bool {
        false
    }

    /// Releases the views that are no longer needed at the local time `now`, or all of them if the
    /// node needs their space.
    fn release_views(&mut self, now: Nanos, is_space_needed: bool) {}

    // Lost leaves.

    /// Writes the reply to a query that needs lost records.
    fn write_loss_error(&self, error: ReadError, out: &mut Vec<u8>) {}

    /// Fills in `Loss::owners` and `Loss::blocks_cleanup`. If `is_new` is false, they already have
    /// the values from the last call, so a slow search need not be repeated.
    fn describe_loss(&self, loss: &mut Loss, is_new: bool, meter: &Meter) {}

    /// Makes the realm consistent again after these ranges were removed from one of its tables,
    /// and from its value table. `LostRange::table` names either of the two.
    fn on_dropped(&mut self, ranges: &[LostRange], meter: &Meter) {}

    /// Discards the history, of which a block is lost.
    fn drop_history(&mut self, meter: &Meter) {}

    /// Makes sure that no client can resume a watch from before a drop.
    fn end_drop(&mut self, meter: &Meter) {}
}
