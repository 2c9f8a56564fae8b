//! Sends requests about leases to the leader, which answers them from its timers (see
//! `kv::lease_requests`).
//!
//! A read index request travels beside each of them. It proves that no other leader had been
//! elected when the request began. A later leader restarts all timers, so it cannot end a renewed
//! lease early.

use std::collections::BTreeMap;

use quorate_base::{Epoch, Nanos, NodeId};
use quorate_replica::Msg;

use super::Order;
use crate::message::{ApplyIn, EdgeOut, LeaseRequest};

/// After this time, the edge gets an empty reply. That is the only way in which a request fails.
const TIMEOUT: Nanos = Nanos(250_000_000);

#[derive(Debug)]
struct Pending {
    edge_id: usize,
    tag: u64,
    deadline: Nanos,
    is_confirmed: bool,
    reply: Option<Vec<u8>>,
}

/// The requests of this node's edges, by id. The ids rise with time.
#[derive(Debug, Default)]
pub struct LeaseRequests(BTreeMap<u64, Pending>);

impl LeaseRequests {
    pub fn deadline(&self) -> Nanos {
        self.0.first_key_value().map_or(Nanos::MAX, |(_, request)| request.deadline)
    }
}

impl Order {
    pub(super) fn send_lease_request(
        &mut self,
        now: Nanos,
        edge_id: usize,
        tag: u64,
        request: Vec<u8>,
    ) {
        let id = self.reads.allocate_id();
        let epoch = self.replica.promised();
        self.lease_requests.0.insert(
            id,
            Pending { edge_id, tag, deadline: now.plus(TIMEOUT), is_confirmed: false, reply: None },
        );
        match self.replica.leader() {
            Some(leader) if leader == self.replica.node_id() => {
                self.on_lease_request(now, leader, epoch, id, request)
            }
            Some(leader) => self.outbox.push((leader, Msg::LeaseRequest { epoch, id, request })),
            None => return,
        }
        self.replica.read(now, id);
    }

    pub(super) fn on_lease_request(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        id: u64,
        bytes: Vec<u8>,
    ) {
        if self.replica.leader_epoch() == Some(epoch) {
            let time = self.replica.cluster_time(now);
            let commit_index = self.replica.commit();
            self.send_to_apply(ApplyIn::LeaseRequest(LeaseRequest {
                from,
                id,
                time,
                commit_index,
                bytes,
            }));
        }
    }

    /// Records the leader's reply, or else the confirmation. The edge gets the reply once both have
    /// arrived.
    pub(super) fn advance_lease_request(&mut self, id: u64, reply: Option<Vec<u8>>) {
        let Some(request) = self.lease_requests.0.get_mut(&id) else { return };
        match reply {
            Some(reply) => request.reply = Some(reply),
            None => request.is_confirmed = true,
        }
        if let Some(reply) = request.reply.take_if(|_| request.is_confirmed) {
            self.channels.edges[request.edge_id]
                .tx
                .send_or_queue(EdgeOut::LeaseReply { tag: request.tag, reply });
            self.lease_requests.0.remove(&id);
        }
    }

    pub(super) fn expire_lease_requests(&mut self, now: Nanos) {
        while self.lease_requests.deadline() <= now
            && let Some((_, Pending { edge_id, tag, .. })) = self.lease_requests.0.pop_first()
        {
            self.channels.edges[edge_id]
                .tx
                .send_or_queue(EdgeOut::LeaseReply { tag, reply: Vec::new() });
        }
    }
}
