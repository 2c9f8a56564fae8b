//! On the leader, answers the requests of `order::lease_requests`.

use std::collections::VecDeque;

use quorate_base::{Nanos, work};

use super::Apply;
use crate::message::{ApplyOut, LeaseRequest};

/// Requests beyond this size are dropped, as if the network had lost them.
const QUEUE_BYTES_MAX: usize = 1 << 20;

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
}

impl Apply {
    pub(super) fn serve_lease_requests(&mut self) {
        let mut visits = work::RECORDS_PER_TURN;
        while self.is_leader
            && visits > 0
            && self
                .lease_requests
                .requests
                .front()
                .is_some_and(|request| request.commit_index <= self.applied)
            && let Some(request) = self.lease_requests.requests.pop_front()
        {
            self.lease_requests.bytes -= size_bytes(&request);
            let reply = self.machine.unshared_mut().kv_mut().serve_lease_request(
                &request.bytes,
                request.time,
                &mut visits,
            );
            self.notify_order(ApplyOut::LeaseReply { to: request.from, id: request.id, reply });
        }
        self.work += (work::RECORDS_PER_TURN - visits) * work::RECORD_COST;
    }
}
