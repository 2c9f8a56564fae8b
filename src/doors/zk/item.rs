//! The entries of a connection's queue of requests.

use std::collections::VecDeque;

use quorate_base::Nanos;

use super::reconfig::Reconfig;

/// A request without a reply.
#[derive(Debug)]
pub(super) struct Item {
    pub xid: i32,
    pub code: i32,
    pub since: Nanos,
    /// The most memory that `step` takes.
    pub bytes: usize,
    pub step: Step,
    /// The request is a write that scans a subtree.
    pub is_scan: bool,
}

#[derive(Debug)]
pub(super) enum Step {
    /// The request's record, held until earlier requests are answered.
    Held(Box<[u8]>),
    /// Issued as a write or read. A read that sets a watch keeps its path here, and a `multiRead` its record.
    Asked(Option<Box<[u8]>>),
    /// A `setWatches` request, split into pieces that are issued as separate reads.
    Watches(VecDeque<Vec<u8>>),
    /// A change of members, which takes several answers.
    Reconfig(Box<Reconfig>),
    /// A finished response that waits to reach the front. `last` closes the connection after it.
    Ready { err: i32, body: Vec<u8>, last: bool },
    /// Closes the connection without a response when it reaches the front.
    Hang,
}

impl Step {
    pub fn is_asked(&self) -> bool {
        matches!(self, Step::Asked(_) | Step::Watches(_) | Step::Reconfig(_))
    }
}
