//! Queues linearizable reads until the replica returns a read index for them. One read index
//! request covers all reads that are waiting when it is sent. Keep-alives and lease requests are
//! here too, because a read index also confirms that the current leader has received them.

use std::collections::{BTreeMap, VecDeque};

use quorate_api::Realms;
use quorate_base::{BootCount, Index, Nanos, NodeId};
use quorate_replica::{Msg, Replica};

use super::channels::Channels;
use super::lease_requests::{self, LeaseRequests};
use crate::message::{self, ApplyIn, EdgeOut, Reads};

/// The (realm, id) of sessions and leases to keep alive.
type KeepAlives = Vec<(u8, u64)>;

/// The requests of this node's edges that wait for a read index. Reads and lease requests draw
/// their ids from one sequence, so each confirmation belongs to exactly one of them.
#[derive(Debug)]
pub struct LinearizableReads {
    realms: Realms,
    queue: ReadIndexQueue,
    lease_requests: LeaseRequests,
    /// Reads fail after this long without a leader.
    timeout: Nanos,
}

impl LinearizableReads {
    pub fn new(realms: &Realms, boot: BootCount, timeout: Nanos) -> LinearizableReads {
        let queue = ReadIndexQueue::new(boot);
        LinearizableReads {
            realms: realms.clone(),
            queue,
            lease_requests: LeaseRequests::default(),
            timeout,
        }
    }

    /// Accepts the reads and the keep-alives of one turn.
    pub fn submit(
        &mut self,
        now: Nanos,
        reads: Vec<Reads>,
        keep_alives: KeepAlives,
        replica: &Replica,
        channels: &mut Channels,
    ) {
        if reads.is_empty() {
            send_keep_alives(now, keep_alives, replica, channels);
        } else {
            // The keep-alives are sent before each attempt to get a read index for these reads.
            self.queue.push(now, reads, keep_alives);
        }
    }

    /// Sends an edge's lease requests, each with its tag, to the leader.
    pub fn send_lease_requests(
        &mut self,
        now: Nanos,
        edge_id: u8,
        requests: Vec<(u64, Vec<u8>)>,
        replica: &mut Replica,
        channels: &mut Channels,
    ) {
        for (tag, request) in requests {
            let id = self.queue.ids.allocate();
            self.lease_requests.insert(now, id, edge_id, tag);
            lease_requests::send(now, id, request, replica, channels);
        }
    }

    /// Requests a read index for the queued reads, and fails the requests that have timed out.
    pub fn advance(&mut self, now: Nanos, replica: &mut Replica, channels: &mut Channels) {
        if replica.leader().is_none() {
            for reads in self.queue.take_expired(now, self.timeout) {
                let tags = reads.items.iter().map(|item| item.tag).collect();
                channels.send_to_edge(reads.edge_id, EdgeOut::ReadsFailed(tags));
            }
        } else if self.queue.has_unsent() {
            let (request_id, keep_alives) = self.queue.start_request();
            send_keep_alives(now, keep_alives, replica, channels);
            replica.read(now, request_id);
        }

        self.lease_requests.expire(now, channels);
    }

    /// A quorum has confirmed `index` as the read index of request `id`.
    pub fn on_confirmed(&mut self, id: u64, index: Index, channels: &mut Channels) {
        self.lease_requests.on_confirmed(id, channels);
        if let Some(reads) = self.queue.on_confirmed(id) {
            release_reads(&self.realms, index, reads, channels);
        }
    }

    pub fn on_failed(&mut self, id: u64) {
        self.queue.on_failed(id);
    }

    pub fn on_lease_reply(&mut self, id: u64, reply: Vec<u8>, work: u64, channels: &mut Channels) {
        self.lease_requests.on_reply(id, reply, work, channels);
    }

    /// Whether any reads need a read index request.
    pub fn has_unsent(&self) -> bool {
        self.queue.has_unsent()
    }

    /// When the oldest lease request times out.
    pub fn lease_deadline(&self) -> Nanos {
        self.lease_requests.deadline()
    }

    /// The source of ids, which forwarded membership changes use too.
    pub fn request_ids(&mut self) -> &mut RequestIds {
        &mut self.queue.ids
    }

    pub fn describe(&self) -> String {
        let in_flight = self.queue.requests_in_flight.len();
        let unsent = self.queue.unsent_groups.len();
        format!("{in_flight} read index requests, {unsent} reads without one")
    }
}

/// Passes confirmed reads on. All reads of one realm take the same path, so they keep their order.
fn release_reads(realms: &Realms, index: Index, mut reads: Vec<Reads>, channels: &mut Channels) {
    for edge_reads in reads.iter_mut().filter(|reads| reads.wants_views) {
        if let Some(reads) = edge_reads.extract(|item| realms.has_current_view(item.realm)) {
            channels.send_to_edge(reads.edge_id, EdgeOut::ReadAt { index, reads });
        }
    }

    reads.retain(|reads| !reads.items.is_empty());
    if !reads.is_empty() {
        channels.send_to_apply(ApplyIn::ReadAt { index, reads });
    }
}

/// Forwards keep-alives for these sessions and leases to the leader.
fn send_keep_alives(now: Nanos, ids: KeepAlives, replica: &Replica, channels: &mut Channels) {
    if ids.is_empty() {
        return;
    }

    match replica.leader() {
        Some(leader) if leader == replica.node_id() => {
            accept_keep_alives(now, leader, ids, replica, channels);
        }
        Some(leader) => channels.send_to_node(leader, Msg::KeepAlives { ids }),
        None => {} // Drop the keep-alives: nothing expires while there is no leader.
    }
}

/// Leader only: passes a node's keep-alives to the apply stage, which has the timers.
pub fn accept_keep_alives(
    now: Nanos,
    from: NodeId,
    ids: KeepAlives,
    replica: &Replica,
    channels: &mut Channels,
) {
    let time = replica.cluster_time(now);
    let last_index = replica.last_index();
    channels.send_to_apply(ApplyIn::KeepAlives(message::KeepAlives {
        from,
        time,
        last_index,
        ids,
    }));
}

/// Numbers this node's requests to the leader. Each boot has its own range of ids, so that a late
/// response to an earlier boot's request cannot confirm newer reads.
#[derive(Debug)]
pub struct RequestIds {
    next_id: u64,
}

impl RequestIds {
    fn new(boot: BootCount) -> RequestIds {
        RequestIds { next_id: (boot.0 >> 8) << 40 }
    }

    pub fn allocate(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }
}

#[derive(Debug)]
struct ReadGroup {
    reads: Vec<Reads>,
    /// The keep-alives that arrived with these reads. See `ReadIndexQueue::start_request`.
    keep_alives: KeepAlives,
    queued_at: Nanos,
}

/// Returns reads in the order of their arrival, although read index requests may fail.
#[derive(Debug)]
struct ReadIndexQueue {
    /// Reads without a request in flight, because there is no leader or their request failed.
    /// Oldest first.
    unsent_groups: VecDeque<ReadGroup>,
    requests_in_flight: BTreeMap<u64, ReadGroup>,
    ids: RequestIds,
}

impl ReadIndexQueue {
    fn new(boot: BootCount) -> ReadIndexQueue {
        ReadIndexQueue {
            unsent_groups: VecDeque::new(),
            requests_in_flight: BTreeMap::new(),
            ids: RequestIds::new(boot),
        }
    }

    /// Queues the reads and the keep-alives of one turn as a group.
    fn push(&mut self, now: Nanos, reads: Vec<Reads>, keep_alives: KeepAlives) {
        self.unsent_groups.push_back(ReadGroup { reads, keep_alives, queued_at: now });
    }

    /// Whether any reads need a read index request.
    fn has_unsent(&self) -> bool {
        !self.unsent_groups.is_empty()
    }

    /// Removes and returns the unsent reads that have waited longer than `timeout`.
    fn take_expired(&mut self, now: Nanos, timeout: Nanos) -> Vec<Reads> {
        let expired_count = self
            .unsent_groups
            .iter()
            .take_while(|group| now.since(group.queued_at) > timeout)
            .count();
        self.unsent_groups.drain(..expired_count).flat_map(|group| group.reads).collect()
    }

    /// Starts one read index request for all unsent reads. The caller must send the returned
    /// keep-alives to the leader first, on every attempt. A client that sends a keep-alive and then
    /// reads treats the response as proof that the leader received the keep-alive.
    fn start_request(&mut self) -> (u64, KeepAlives) {
        let queued_at = self.unsent_groups.front().map_or(Nanos(0), |group| group.queued_at);
        let mut reads = Vec::new();
        let mut keep_alives = KeepAlives::new();
        for group in self.unsent_groups.drain(..) {
            reads.extend(group.reads);
            keep_alives.extend(group.keep_alives);
        }

        let request_id = self.ids.allocate();
        let group = ReadGroup { reads, keep_alives: keep_alives.clone(), queued_at };
        self.requests_in_flight.insert(request_id, group);
        (request_id, keep_alives)
    }

    /// Returns the reads of a confirmed request and of all earlier requests. A later read index is
    /// valid for earlier reads too, and this keeps the reads in arrival order.
    fn on_confirmed(&mut self, request_id: u64) -> Option<Vec<Reads>> {
        if !self.requests_in_flight.contains_key(&request_id) {
            return None;
        }

        let later_requests = self.requests_in_flight.split_off(&(request_id + 1));
        let confirmed_requests = std::mem::replace(&mut self.requests_in_flight, later_requests);
        Some(confirmed_requests.into_values().flat_map(|group| group.reads).collect())
    }

    /// Requeues the reads of a failed request and of all later requests, to preserve their order.
    /// Otherwise a later request could be confirmed first after a link breaks, and a session would
    /// match a response to the wrong read.
    fn on_failed(&mut self, request_id: u64) {
        if self.requests_in_flight.contains_key(&request_id) {
            let failed_requests = self.requests_in_flight.split_off(&request_id);
            for group in failed_requests.into_values().rev() {
                self.unsent_groups.push_front(group);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::ReadItem;

    /// Checks that the first request ids of two consecutive boots are too far apart for one boot to
    /// use up the difference.
    #[test]
    fn request_ids_of_two_boots_do_not_overlap() {
        let boot = BootCount(1_780_000_000_000); // The initial boot count is a timestamp.
        let [first_boot_id, second_boot_id] =
            [boot, boot.next(0)].map(|boot| ReadIndexQueue::new(boot).start_request().0);
        assert!(second_boot_id.wrapping_sub(first_boot_id) > 1 << 40);
    }

    fn submit_read(queue: &mut ReadIndexQueue, tag: u64) -> u64 {
        let items = vec![ReadItem { tag, ..ReadItem::default() }];
        queue.push(Nanos(tag), vec![Reads { items, ..Reads::default() }], Vec::new());
        queue.start_request().0
    }

    fn tags(reads: &[Reads]) -> Vec<u64> {
        reads.iter().flat_map(|reads| reads.items.iter().map(|item| item.tag)).collect()
    }

    /// A broken link may lose one read index request but not later ones. Checks that reads still
    /// complete in order, because doors match responses to requests by their order.
    #[test]
    fn reads_complete_in_request_order() {
        let mut queue = ReadIndexQueue::new(BootCount(1));
        let request_ids = [1, 2, 3].map(|tag| submit_read(&mut queue, tag));
        let confirmed = queue.on_confirmed(request_ids[1]).unwrap();
        assert_eq!(tags(&confirmed), [1, 2], "a read index confirms earlier reads, too");
        assert!(queue.on_confirmed(request_ids[0]).is_none(), "its reads have already completed");

        let later_requests = [4, 5].map(|tag| submit_read(&mut queue, tag));
        queue.on_failed(later_requests[0]);
        assert!(queue.on_confirmed(later_requests[1]).is_none(), "it waits for the failed request");
        assert!(queue.has_unsent());
        queue.on_failed(request_ids[2]);
        let (retry_id, _) = queue.start_request();
        assert_eq!(
            tags(&queue.on_confirmed(retry_id).unwrap()),
            [3, 4, 5],
            "all are retried in order"
        );
    }

    /// Checks that the retry of a failed read index request also resends the keep-alives that were
    /// queued with its reads.
    #[test]
    fn keep_alives_are_resent_with_the_reads_behind_them() {
        let mut queue = ReadIndexQueue::new(BootCount(1));
        queue.push(Nanos(2), vec![Reads::default()], vec![(5, 2)]);
        let (request_id, keep_alives) = queue.start_request();
        assert_eq!(keep_alives, [(5, 2)]);
        queue.on_failed(request_id);
        assert_eq!(queue.start_request().1, [(5, 2)]);
    }

    #[test]
    fn reads_time_out_without_a_leader() {
        let mut queue = ReadIndexQueue::new(BootCount(1));
        let request_ids = [10, 20].map(|tag| submit_read(&mut queue, tag));
        queue.on_failed(request_ids[0]);
        assert_eq!(tags(&queue.take_expired(Nanos(25), Nanos(10))), [10]);
        assert_eq!((queue.requests_in_flight.len(), queue.unsent_groups.len()), (0, 1));
    }
}
