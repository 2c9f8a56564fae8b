//! What a realm receives with a query, and what it returns.

use std::any::Any;
use std::sync::{Arc, Weak};

use quorate_base::meter::Meter;
use quorate_tables::access::Fallible;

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
    /// If set, the realm may hand a long query over to its door, together with a view. The value is
    /// the slice of this turn, which tests make small.
    pub door_slice: Option<usize>,
    /// The meter of this query. It is the same in all its turns.
    pub meter: &'a Meter,
}

impl<'a> Query<'a> {
    /// A local query of an anonymous client.
    pub fn new(bytes: &'a [u8], meter: &'a Meter) -> Query<'a> {
        Query { bytes, user: 0, is_linearizable: false, door_slice: None, meter }
    }

    /// The access with which this query reads tables and the history.
    #[inline]
    pub fn access(&self) -> Fallible<'a> {
        Fallible::retry(self.meter)
    }
}

/// The result of `Realm::query`.
#[derive(Debug)]
#[must_use]
pub enum QueryStep {
    /// The reply is complete.
    Done,
    /// The slice is used up, and the query's cursor is set. The engine repeats the call in a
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
