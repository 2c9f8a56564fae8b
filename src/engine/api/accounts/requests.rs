//! The requests in progress that have a label, and whose work is being summed.

use std::num::NonZeroU32;

use super::label::{Label, StoredLabel};
use super::table::AccountId;

/// Further requests are charged to their clients, but have no label.
const REQUESTS_MAX: usize = 4096;
/// Labels are drawn at random. Without these slots, an edge would still allocate long after it has
/// started.
const INITIAL_SLOTS: usize = 32;

/// A position in `LabelledRequests`, plus one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId(NonZeroU32);

impl RequestId {
    fn index(self) -> usize {
        self.0.get() as usize - 1
    }
}

#[derive(Debug)]
pub struct LabelledRequest {
    pub account: AccountId,
    pub label: StoredLabel,
    pub work: u64,
    /// The number of requests that this one stands for.
    pub weight: u32,
    /// The number of tickets that refer to this request.
    ticket_count: u32,
}

/// A request stays here while a ticket refers to it. The slot that was freed last is reused first,
/// because it is still in the processor's cache.
#[derive(Debug)]
pub struct LabelledRequests {
    slots: Vec<LabelledRequest>,
    free_ids: Vec<RequestId>,
}

impl Default for LabelledRequests {
    fn default() -> LabelledRequests {
        LabelledRequests {
            slots: Vec::with_capacity(INITIAL_SLOTS),
            free_ids: Vec::with_capacity(INITIAL_SLOTS),
        }
    }
}

impl LabelledRequests {
    /// Adds a request with one ticket. Returns `None` if the table is full.
    pub fn open(&mut self, account: AccountId, label: Label<'_>, weight: u32) -> Option<RequestId> {
        let label = StoredLabel::new(label);
        let request = LabelledRequest { account, label, work: 0, weight, ticket_count: 1 };
        if let Some(id) = self.free_ids.pop() {
            self.slots[id.index()] = request;
            return Some(id);
        }

        if self.slots.len() == REQUESTS_MAX {
            return None;
        }
        self.slots.push(request);
        NonZeroU32::new(self.slots.len() as u32).map(RequestId)
    }

    #[inline]
    pub fn get_mut(&mut self, id: RequestId) -> &mut LabelledRequest {
        &mut self.slots[id.index()]
    }

    #[inline]
    pub fn add_ticket(&mut self, id: RequestId) {
        self.get_mut(id).ticket_count += 1;
    }

    /// Returns the request if this was its last ticket.
    pub fn remove_ticket(&mut self, id: RequestId) -> Option<&LabelledRequest> {
        let request = &mut self.slots[id.index()];
        request.ticket_count -= 1;
        if request.ticket_count > 0 {
            return None;
        }

        self.free_ids.push(id);
        Some(request)
    }

    #[cfg(test)]
    pub fn open_count(&self) -> usize {
        self.slots.len() - self.free_ids.len()
    }
}
