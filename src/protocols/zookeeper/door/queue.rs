//! The entries of a connection's queue of requests.

use std::collections::VecDeque;

use quorate_base::Nanos;

use super::classify::{RequestClass, class_of};
use super::reconfig::Reconfig;
use crate::realm::ops::op;

/// A request whose response has not been sent yet.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub xid: i32,
    pub opcode: i32,
    pub received_at: Nanos,
    /// An upper bound on the memory that `state` uses.
    pub memory_bytes: usize,
    pub state: RequestState,
    /// Whether the request must wait for its turn; see `scans`.
    pub is_scan: bool,
}

impl QueuedRequest {
    pub fn is_deferred_read_scan(&self) -> bool {
        self.opcode == op::GET_EPHEMERALS && matches!(self.state, RequestState::Deferred(_))
    }
}

#[derive(Debug)]
pub(super) enum RequestState {
    /// The request's record, held until earlier requests have completed.
    Deferred(Box<[u8]>),
    /// The request has been issued as a write or read. If a read sets a watch, the field holds its
    /// path, or the whole record of a `multiRead`.
    Issued(Option<Box<[u8]>>),
    /// A `setWatches` request, split into pieces that are issued as separate reads.
    SetWatches(VecDeque<Vec<u8>>),
    /// A membership change, which takes several steps.
    Reconfig(Box<Reconfig>),
    /// A finished response, which is sent when this entry reaches the front of the queue. If
    /// `close_after` is true, the connection is then closed.
    Ready { err: i32, body: Vec<u8>, close_after: bool },
    /// Closes the connection without a response when this entry reaches the front of the queue.
    Disconnect,
}

impl RequestState {
    pub fn is_issued(&self) -> bool {
        matches!(
            self,
            RequestState::Issued(_) | RequestState::SetWatches(_) | RequestState::Reconfig(_)
        )
    }
}

/// Whether the client has asked to close its session, and no read before that request is
/// unanswered.
///
/// The end of a session arrives before the outcomes of the writes in its batch. Those outcomes are
/// true however the session has ended. A read must not get a response, because it may have missed
/// the session's ephemeral znodes after an expiry.
pub(super) fn awaits_only_writes_and_close(queue: &VecDeque<QueuedRequest>) -> bool {
    let Some(close_index) = queue.iter().position(|request| request.opcode == op::CLOSE_SESSION)
    else {
        return false;
    };

    queue.range(..close_index).all(|request| match request.state {
        RequestState::Issued(_) => class_of(request.opcode) == RequestClass::Write,
        RequestState::Ready { .. } => true,
        _ => false,
    })
}
