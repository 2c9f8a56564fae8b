//! What a realm receives with a query, and what it returns.

use std::any::Any;
use std::sync::{Arc, Weak};

use quorate_tables::access::{Fallible, ReadError};

use super::command::Progress;

/// A request to read a realm.
#[derive(Clone, Copy, Debug)]
pub struct Query<'a> {
    /// The query, in the realm's own encoding.
    pub bytes: &'a [u8],
    /// The user whose permissions apply, or 0 for an anonymous client.
    pub user: u32,
    /// Whether the state includes every write that was acknowledged before the query was issued.
    pub is_linearizable: bool,
    /// If set, the realm may hand a long query over to its door, together with a view. One turn of
    /// the door may then visit this many records.
    pub door_visits_per_turn: Option<usize>,
}

impl<'a> Query<'a> {
    /// A local query of an anonymous client.
    pub fn new(bytes: &'a [u8]) -> Query<'a> {
        Query { bytes, user: 0, is_linearizable: false, door_visits_per_turn: None }
    }

    /// The access with which this query reads paged tables and the history.
    #[inline]
    pub fn access(&self) -> Fallible {
        Fallible::RETRY
    }
}

/// The result of `Realm::query`.
#[derive(Debug)]
#[must_use]
pub enum QueryStep {
    /// The reply is complete.
    Done,
    /// The budget has run out, and `QueryBudget::resume` is set. The engine repeats the call in a
    /// later turn, with the same output buffer, before it applies any command.
    Pending,
    /// The door receives this view with the reply, and reads it at its own pace.
    View(View),
}

impl From<Progress> for QueryStep {
    #[inline]
    fn from(progress: Progress) -> QueryStep {
        match progress {
            Progress::Done => QueryStep::Done,
            Progress::Pending => QueryStep::Pending,
        }
    }
}

/// An immutable copy of a realm's state, which any thread can read while writes continue. Only the
/// realm and its doors know its type.
///
/// A view keeps old pages alive. The engine therefore tracks all views, and revokes the old ones
/// when it needs their space; see `Door::holds_revoked_view`.
#[derive(Clone, Debug)]
pub struct View(Arc<dyn Any + Send + Sync>);

/// A weak reference to a view. Views are compared by their address, and this reference keeps a new
/// view from being allocated at the same address.
pub type WeakView = Weak<dyn Any + Send + Sync>;

impl View {
    pub fn new<T: Any + Send + Sync>(state: Arc<T>) -> View {
        View(state)
    }

    /// Returns `None` if the view has another type.
    pub fn downcast<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        self.0.clone().downcast().ok()
    }

    pub fn downgrade(&self) -> WeakView {
        Arc::downgrade(&self.0)
    }

    /// Whether `other` refers to this view.
    pub fn is(&self, other: &WeakView) -> bool {
        std::ptr::addr_eq(Arc::as_ptr(&self.0), other.as_ptr())
    }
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
    pub fn new(visits: usize) -> QueryBudget {
        QueryBudget { visits, resume: None }
    }

    /// Runs one turn of a query. After an error, discards the reply and the progress of all its
    /// turns.
    #[inline]
    pub fn run_turn<T>(
        &mut self,
        out: &mut Vec<u8>,
        turn: impl FnOnce(&mut QueryBudget, &mut Vec<u8>) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let start = self.resume.as_ref().map_or(out.len(), |cursor| cursor.response_offset);
        turn(self, out).inspect_err(|_| {
            out.truncate(start);
            self.resume = None;
        })
    }

    /// Charges visited records and copied bytes to the budget.
    pub fn spend(&mut self, records: usize, bytes: usize) {
        self.visits = self.visits.saturating_sub(records + bytes / BYTES_PER_VISIT);
    }
}

/// Copying this many bytes takes about as long as finding one record.
pub const BYTES_PER_VISIT: usize = 2 << 10;
