//! Holds the requests of `order::lease_requests` until the leader can answer them.

use std::collections::VecDeque;

use quorate_base::{Index, Nanos};

use crate::message::LeaseRequest;

/// Requests beyond this size are dropped, as if the network had lost them.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// Requests in the order of their arrival, and their total size.
#[derive(Default)]
pub struct LeaseQueue {
    requests: VecDeque<LeaseRequest>,
    bytes: usize,
}

fn size_bytes(request: &LeaseRequest) -> usize {
    size_of_val(request) + request.bytes.len()
}

impl LeaseQueue {
    /// The cluster time at which the first waiting request arrived. A timer that is due later must
    /// not overtake it.
    pub fn oldest_time(&self) -> Nanos {
        self.requests.front().map_or(Nanos::MAX, |request| request.time)
    }

    pub fn push(&mut self, request: LeaseRequest) {
        if self.bytes + size_bytes(&request) <= QUEUE_BYTES_MAX {
            self.bytes += size_bytes(&request);
            self.requests.push_back(request);
        }
    }

    /// Removes the first request, if all batches that were committed at its arrival are applied.
    pub fn pop_ready(&mut self, applied: Index) -> Option<LeaseRequest> {
        if self.requests.front()?.commit_index > applied {
            return None;
        }

        let request = self.requests.pop_front()?;
        self.bytes -= size_bytes(&request);
        Some(request)
    }
}
