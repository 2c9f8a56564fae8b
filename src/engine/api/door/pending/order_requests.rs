//! The requests for the order stage that are neither commands nor queries.

use std::mem::take;

use quorate_base::MemberChange;
use quorate_tables::RealmId;

/// The requests that the edge has not sent yet. The number of keep-alives is bounded. A request
/// with a tag holds a slot of the pending reads, under which its result is returned.
#[derive(Debug, Default)]
pub struct OrderRequests {
    /// Each keep-alive is a realm and the id of a session or lease.
    keep_alives: Vec<(u8, u64)>,
    keep_alives_max: usize,
    keep_alives_dropped: u64,
    member_changes: Vec<(u64, MemberChange)>,
    lease_requests: Vec<(u64, Vec<u8>)>,
    wants_defragment: bool,
}

impl OrderRequests {
    pub(super) fn new(keep_alives_max: usize) -> OrderRequests {
        OrderRequests { keep_alives_max, ..OrderRequests::default() }
    }

    pub(crate) fn push_keep_alive(&mut self, realm: RealmId, id: u64) {
        if self.keep_alives.len() < self.keep_alives_max {
            self.keep_alives.push((realm.0, id));
        } else {
            self.keep_alives_dropped += 1;
        }
    }

    pub fn has_keep_alives(&self) -> bool {
        !self.keep_alives.is_empty()
    }

    pub fn take_keep_alives(&mut self) -> Vec<(u8, u64)> {
        take(&mut self.keep_alives)
    }

    pub fn keep_alives_dropped(&self) -> u64 {
        self.keep_alives_dropped
    }

    pub(crate) fn push_member_change(&mut self, tag: u64, change: MemberChange) {
        self.member_changes.push((tag, change));
    }

    pub fn has_member_changes(&self) -> bool {
        !self.member_changes.is_empty()
    }

    /// Removes the newest membership change, and returns it with its tag.
    pub fn pop_member_change(&mut self) -> Option<(u64, MemberChange)> {
        self.member_changes.pop()
    }

    pub(crate) fn push_lease_request(&mut self, tag: u64, request: Vec<u8>) {
        self.lease_requests.push((tag, request));
    }

    pub fn has_lease_requests(&self) -> bool {
        !self.lease_requests.is_empty()
    }

    /// Takes the requests for the leader's lease timers, each with its tag.
    pub fn take_lease_requests(&mut self) -> Vec<(u64, Vec<u8>)> {
        take(&mut self.lease_requests)
    }

    pub(crate) fn request_defragment(&mut self) {
        self.wants_defragment = true;
    }

    /// Whether a client has asked for a defragmentation since the last call.
    pub fn take_defragment(&mut self) -> bool {
        take(&mut self.wants_defragment)
    }
}
