//! Tracks the requests that this edge has forwarded to the mover while the source etcd cluster is
//! the primary.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_api::door::{Budget, Charge, Cx, WriteHeader};
use quorate_base::ConnId;
use quorate_kv::move_state::ForwardedRequest;

use crate::exchange::{MoverChannels, ToEdge, ToMover};

/// The maximum number and total size of the forwarded requests that await a result. Further
/// requests fail without being executed.
const PENDING_MAX: usize = 16 << 10;
const PENDING_BYTES_MAX: usize = 64 << 20;
/// The number of copies of a forwarded request that count towards its memory: one on the edge and
/// four in the mover.
const REQUEST_COPIES: usize = 5;
/// The estimated memory of the mover's task for one forwarded request.
const TASK_BYTES: usize = 2 << 10;

/// The receiver of a request's result.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The caller's connection, or `None` for the door's own writes.
    pub conn: Option<ConnId>,
    pub token: u64,
}

#[derive(Default)]
pub struct Relays {
    /// The channels to the mover, or `None` if this node is not configured for a move.
    pub mover: Option<Arc<MoverChannels>>,
    edge_index: u8,
    /// The caller, the encoded `ForwardedRequest` and the reserved memory of each pending request,
    /// by request id.
    pending_requests: BTreeMap<u64, (Caller, Vec<u8>, Charge)>,
    budget: Budget,
    pending_bytes: usize,
    last_request_id: u64,
    /// Messages from the mover that have not been processed yet.
    inbox: VecDeque<ToEdge>,
    read_count: u32,
}

impl Relays {
    pub fn new(edge_index: u8, mover: Option<Arc<MoverChannels>>, budget: Budget) -> Relays {
        Relays { edge_index, mover, budget, ..Relays::default() }
    }

    pub fn send(&self, message: ToMover) {
        if let Some(mover) = &self.mover {
            mover.send_to_mover(message);
        }
    }

    fn has_capacity(&self) -> bool {
        self.pending_requests.len() < PENDING_MAX && self.pending_bytes < PENDING_BYTES_MAX
    }

    /// Forwards a request to the mover. Returns false if there is no mover, too many requests are
    /// pending, or the request is malformed.
    pub fn forward(&mut self, caller: Caller, request: &[u8]) -> bool {
        if self.mover.is_none()
            || !self.has_capacity()
            || ForwardedRequest::parse(request).is_none()
        {
            return false;
        }
        let mut charge = self.budget.charge();
        if !charge.grow_to(TASK_BYTES + REQUEST_COPIES * request.len()) {
            return false;
        }
        self.last_request_id += 1;
        self.pending_bytes += request.len();
        self.pending_requests.insert(self.last_request_id, (caller, request.to_vec(), charge));
        self.send(ToMover::Relay {
            edge_index: self.edge_index,
            request_id: self.last_request_id,
            request: request.to_vec(),
        });
        true
    }

    /// Proposes a write. If the realm is known to reply that the write must go to the source
    /// cluster, skips the log and forwards the write to the mover at once.
    #[inline]
    pub fn write(
        &mut self,
        cx: &mut Cx<'_>,
        header: &WriteHeader,
        token: u64,
        payload: impl FnOnce(&mut Vec<u8>),
    ) {
        if self.mover.as_ref().is_some_and(|mover| mover.is_direct()) && self.has_capacity() {
            let mut request = Vec::new();
            ForwardedRequest {
                kind: header.kind,
                is_auth_enabled: false,
                user: header.principal,
                payload: &[],
            }
            .write(&mut request);
            let start = request.len();
            payload(&mut request);
            if !self.forward(Caller { conn: Some(cx.conn), token }, &request) {
                cx.write(header, token, |out| out.extend_from_slice(&request[start..]));
            }
        } else {
            cx.write(header, token, payload);
        }
    }

    pub fn take(&mut self, request_id: u64) -> Option<(Caller, Vec<u8>)> {
        let (caller, request, _) = self.pending_requests.remove(&request_id)?;
        self.pending_bytes -= request.len();
        Some((caller, request))
    }

    pub fn has_messages(&self) -> bool {
        !self.inbox.is_empty()
            || self.mover.as_ref().is_some_and(|mover| mover.has_messages(self.edge_index))
    }

    pub fn next_message(&mut self) -> Option<ToEdge> {
        if self.inbox.is_empty() {
            self.inbox = self.mover.as_ref()?.take_for_edge(self.edge_index).into();
        }
        self.inbox.pop_front()
    }

    /// Counts a read. Returns true if the read's response should be verified against the source
    /// cluster.
    #[inline]
    pub fn should_sample(&mut self) -> bool {
        let sample_interval = self.mover.as_ref().map_or(0, |mover| mover.sample_interval());
        self.read_count = self.read_count.wrapping_add(1);
        sample_interval > 0 && self.read_count.is_multiple_of(sample_interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_edges_share_the_relay_budget() {
        let mover = Arc::new(MoverChannels::new(2, || ()));
        let budget = Budget::new(1 << 20);
        let [mut first_relays, mut second_relays] =
            [0, 1].map(|edge_index| Relays::new(edge_index, Some(mover.clone()), budget.clone()));
        let caller = Caller { conn: None, token: 0 };
        let mut request = Vec::new();
        ForwardedRequest { kind: 1, is_auth_enabled: false, user: 0, payload: &[0; 100_000] }
            .write(&mut request);
        assert!(first_relays.forward(caller, &request) && !second_relays.forward(caller, &request));
        first_relays.take(1);
        assert!(second_relays.forward(caller, &request));
    }
}
