//! The state of one call.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_base::{MemberChange, Nanos};

use crate::codec::calls::Method;
use crate::codec::range::RangeOptions;
use crate::passwords::Job;
use crate::state::history_scan::HistoryScan;
use crate::state::range_scan::RangeScan;
use crate::state::recipe::{Leftover, Recipe};

/// The state of one call.
pub(crate) struct Call {
    pub method: Method,
    pub since: Nanos,
    pub until: Nanos,
    /// Whether the client chose the deadline `until`.
    pub has_client_deadline: bool,
    pub has_leader: bool,
    /// Whether the response headers have been sent.
    pub begun: bool,
    /// Whether the client may compress messages with gzip.
    pub is_packed: bool,
    /// The authenticated user, or 0. While `token` awaits its lookup, all input of the call is buffered.
    pub user: u32,
    pub token: Option<Vec<u8>>,
    /// Whether the client has half-closed the stream.
    pub ended: bool,
    /// The number of pending renewals.
    pub renewing: u32,
    /// The leases of those that wait for a precheck. That of the first is pending.
    pub unchecked: VecDeque<u64>,
    /// The next watch id to assign on a watch stream.
    pub next_id: i64,
    /// An incomplete message. Later holds the request, if building the response needs it.
    pub message: Vec<u8>,
    pub phase: Phase,
    /// The job that the call has queued for the password thread.
    pub job: Option<Arc<Job>>,
}

/// The progress of a call.
pub(crate) enum Phase {
    /// The call awaits more input.
    Receiving,
    /// The request is complete and waits for a permit, or for the client to read.
    Parked,
    /// Like `Parked`, for a request that is not decompressed yet.
    Compressed,
    /// The request is complete and waits for the check of its permission.
    Checking {
        is_compressed: bool,
    },
    /// The call awaits one reply from the realm.
    Pending,
    /// The call awaits the read of a single key.
    Get(RangeOptions),
    /// The call awaits a transaction that puts a key if it is unchanged, and reads it otherwise.
    Guarded,
    /// The call awaits the first part of a range.
    Range(RangeOptions),
    Long(Box<RangeScan>),
    Work(Box<HistoryScan>),
    Recipe(Box<Recipe>),
    /// The caller has passed the permission check. The call awaits the members' announcements.
    Permitted,
    /// The call awaits the leader's verdict on a membership change.
    Changing(Box<PendingChange>),
}

/// The key to delete if this call ends without success.
pub fn left_behind(call: &Call) -> Option<Leftover> {
    match &call.phase {
        Phase::Recipe(recipe)
            if recipe.is_creator || planted::is(Bug::CleanUpAsServer) && !recipe.key.is_empty() =>
        {
            Some(Leftover { key: recipe.key.clone(), created: recipe.created, user: call.user })
        }
        _ => None,
    }
}

/// A membership change that was sent to the leader, and the members' announcements for the response.
pub struct PendingChange {
    pub change: MemberChange,
    pub announced: Vec<u8>,
}
