//! Passes a report from an edge to the admin thread, which has requested it.

use std::mem::take;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

const NOT_POISONED: &str = "the lock is not poisoned";

/// The edge polls for a new request in each turn, without a lock. Only one request may be
/// outstanding.
#[derive(Debug, Default)]
pub struct Exchange<T> {
    last_request_id: AtomicU64,
    /// The latest report, and the id of the request that it satisfies.
    result: Mutex<(u64, T)>,
}

impl<T: Default> Exchange<T> {
    /// Requests a report, and returns the id to pass to `take`. The edge builds the report over its
    /// next turns. The caller must wake the edge's event loop.
    pub fn request(&self) -> u64 {
        self.last_request_id.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Takes the report that `request` has asked for. Returns `None` if it is not ready yet.
    pub fn take(&self, request_id: u64) -> Option<T> {
        let (completed_id, report) = &mut *self.result.lock().expect(NOT_POISONED);
        (*completed_id >= request_id).then(|| take(report))
    }

    pub(super) fn last_request_id(&self) -> u64 {
        self.last_request_id.load(Ordering::Acquire)
    }

    pub(super) fn publish(&self, request_id: u64, report: T) {
        *self.result.lock().expect(NOT_POISONED) = (request_id, report);
    }
}
