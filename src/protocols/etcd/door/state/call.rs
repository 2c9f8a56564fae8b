//! The state of one call.

use std::collections::VecDeque;

use quorate_api::door::JobGuard;
use quorate_base::{MemberChange, Nanos};

use crate::door::codec::methods::Method;
use crate::door::codec::range::RangeOptions;
use crate::door::state::history_scan::HistoryScan;
use crate::door::state::range_scan::RangeScan;
use crate::door::state::recipe::{Contender, Observer, OrphanedKey};

/// A complete request message of a call.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub stream: u32,
    pub method: Method,
    pub message: &'a [u8],
}

/// A gRPC call, or a plain HTTP request, from its headers to the end of its response.
pub(crate) struct Call {
    pub method: Method,
    pub started_at: Nanos,
    pub deadline: Nanos,
    /// Whether `deadline` comes from the client's timeout rather than the server's.
    pub has_client_deadline: bool,
    pub requires_leader: bool,
    /// Whether the response headers have been sent.
    pub headers_sent: bool,
    /// Whether the client may compress messages with gzip.
    pub accepts_gzip: bool,
    /// The id of the authenticated user, or 0 for an anonymous caller.
    pub user: u32,
    /// The auth token, held only while its user is being looked up. During that time the call
    /// buffers all its input.
    pub token: Option<Vec<u8>>,
    /// Whether the client has half-closed the stream.
    pub is_half_closed: bool,
    /// The number of lease renewals on a keep-alive stream that await a response.
    pub pending_renewals: u32,
    /// The lease ids of the renewals that wait for a permission check. Only the first renewal's
    /// check is in progress.
    pub unchecked_renewals: VecDeque<u64>,
    /// How often a hash has started again because its read view was revoked.
    pub hash_restarts: u8,
    /// The next watch id to assign on a watch stream.
    pub next_watch_id: i64,
    /// The number of the stream's watches that the server has cancelled. It wraps around.
    pub ended_watch_count: u32,
    /// The part of a request message that has arrived so far. While the call runs, this field holds
    /// the complete request if it is needed for the response.
    pub message: Vec<u8>,
    pub phase: Phase,
    /// The job for which the call waits.
    pub job: Option<JobGuard>,
}

/// The progress of a call.
pub(crate) enum Phase {
    /// The call awaits more input.
    Receiving,
    /// The request is complete. It waits until the edge admits more requests, or until the client
    /// has read its pending output. A list also waits while the connection has many range scans.
    Parked {
        is_list: bool,
    },
    /// The request waits like a `Parked` one, and has not been decompressed yet.
    Compressed,
    /// The request is complete and waits for a permission check.
    Authorizing {
        is_compressed: bool,
    },
    /// The call awaits one reply from the realm.
    Pending,
    /// The call awaits the reply to a transaction that puts a key only if the key has a given mod
    /// revision.
    GuardedPut,
    /// The call awaits the reply to a range query, which holds either the whole result or its first
    /// part.
    Range(RangeOptions),
    RangeScan(Box<RangeScan>),
    HistoryScan(Box<HistoryScan>),
    /// The call waits, without a read view, until no other hash is running.
    QueuedHash {
        not_before: Nanos,
    },
    /// A `LeaseTimeToLive` call awaits the lease, or the next page of its keys.
    Lease(Box<LeaseListing>),
    Contending(Box<Contender>),
    Observing(Box<Observer>),
    /// An `Unlock` awaits the current revision, or the reply to its conditional deletion.
    Unlocking,
    /// The caller has passed the permission check. The call awaits the members' names and client
    /// URLs.
    Authorized,
    /// The call awaits the leader's response to a membership change.
    MemberChange(Box<PendingChange>),
}

/// Returns the lock or election key that must be deleted if the call fails or is cancelled.
pub fn orphaned_key(call: &Call) -> Option<OrphanedKey> {
    match &call.phase {
        Phase::Contending(contender) => contender.orphaned_key(call.user),
        _ => None,
    }
}

/// A membership change that was sent to the leader. `announcements` holds the members' names and
/// client URLs for the response.
pub struct PendingChange {
    pub change: MemberChange,
    pub announcements: Vec<u8>,
}

/// What a `LeaseTimeToLive` call has learned so far.
#[derive(Default)]
pub struct LeaseListing {
    pub lease: u64,
    pub with_keys: bool,
    /// The time that remains on the leader's timer, if the leader has reported it.
    pub remaining_ms: Option<u64>,
    /// The encoded `keys` fields of the response.
    pub keys: Vec<u8>,
}
