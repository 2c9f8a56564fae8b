//! Sends requests about leases to the leader, which answers them from its timers (see
//! `kv::lease_requests`).
//!
//! A read index request travels beside each of them. It proves that no other leader had been
//! elected when the request began. A later leader restarts all timers, so it cannot end a renewed
//! lease early.

use std::collections::BTreeMap;

use quorate_base::{Epoch, Nanos, NodeId};
use quorate_replica::{Msg, Replica};

use super::channels::Channels;
use crate::message::{ApplyIn, EdgeOut, LeaseRequest};

/// After this time, the edge gets an empty reply. That is the only way in which a request fails.
const TIMEOUT: Nanos = Nanos(250_000_000);

#[derive(Debug)]
struct Pending {
    edge_id: u8,
    tag: u64,
    deadline: Nanos,
    is_confirmed: bool,
    /// The leader's reply, and the work that it has cost.
    reply: Option<(Vec<u8>, u64)>,
}

/// The requests of this node's edges, by id. The ids rise with time.
#[derive(Debug, Default)]
pub struct LeaseRequests(BTreeMap<u64, Pending>);

impl LeaseRequests {
    pub fn insert(&mut self, now: Nanos, id: u64, edge_id: u8, tag: u64) {
        let deadline = now.plus(TIMEOUT);
        self.0.insert(id, Pending { edge_id, tag, deadline, is_confirmed: false, reply: None });
    }

    pub fn on_reply(&mut self, id: u64, reply: Vec<u8>, work: u64, channels: &mut Channels) {
        self.update(id, channels, |request| request.reply = Some((reply, work)));
    }

    pub fn on_confirmed(&mut self, id: u64, channels: &mut Channels) {
        self.update(id, channels, |request| request.is_confirmed = true);
    }

    /// Changes a pending request. The edge gets the leader's reply once both the reply and the
    /// confirmation have arrived.
    fn update(&mut self, id: u64, channels: &mut Channels, change: impl FnOnce(&mut Pending)) {
        let Some(request) = self.0.get_mut(&id) else { return };
        change(request);

        if let Some((reply, work)) = request.reply.take_if(|_| request.is_confirmed) {
            let tag = request.tag;
            channels.send_to_edge(request.edge_id, EdgeOut::LeaseReply { tag, reply, work });
            self.0.remove(&id);
        }
    }

    pub fn expire(&mut self, now: Nanos, channels: &mut Channels) {
        while self.deadline() <= now
            && let Some((_, Pending { edge_id, tag, .. })) = self.0.pop_first()
        {
            channels.send_to_edge(edge_id, EdgeOut::LeaseReply { tag, reply: Vec::new(), work: 0 });
        }
    }

    pub fn deadline(&self) -> Nanos {
        self.0.first_key_value().map_or(Nanos::MAX, |(_, request)| request.deadline)
    }
}

/// Sends a request to the leader, if there is one, together with a read index request.
pub fn send(now: Nanos, id: u64, request: Vec<u8>, replica: &mut Replica, channels: &mut Channels) {
    let Some(leader) = replica.leader() else { return };
    let epoch = replica.promised();

    if leader == replica.node_id() {
        accept(now, leader, epoch, id, request, replica, channels);
    } else {
        channels.send_to_node(leader, Msg::LeaseRequest { epoch, id, request });
    }
    replica.read(now, id);
}

/// Passes a request to the apply stage, which has the timers, if this node leads in `epoch`.
pub fn accept(
    now: Nanos,
    from: NodeId,
    epoch: Epoch,
    id: u64,
    bytes: Vec<u8>,
    replica: &Replica,
    channels: &mut Channels,
) {
    if replica.leader_epoch() != Some(epoch) {
        return;
    }

    let time = replica.cluster_time(now);
    let request = LeaseRequest { from, id, time, commit_index: replica.commit(), bytes };
    channels.send_to_apply(ApplyIn::LeaseRequest(request));
}
