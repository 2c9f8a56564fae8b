//! Queues linearizable reads until the replica returns a read index for them. One read index
//! request covers all reads that are waiting when it is sent.

use std::collections::{BTreeMap, VecDeque};

use quorate_base::{BootCount, Nanos};

use crate::message::Reads;

/// The (realm, id) of sessions and leases to keep alive.
type KeepAlives = Vec<(u8, u64)>;

#[derive(Debug)]
struct ReadGroup {
    reads: Vec<Reads>,
    /// The keep-alives that arrived with these reads. See `ReadIndexQueue::start_request`.
    keep_alives: KeepAlives,
    queued_at: Nanos,
}

#[derive(Debug)]
pub struct ReadIndexQueue {
    /// Reads without a request in flight, because there is no leader or their request failed.
    /// Oldest first.
    unsent_groups: VecDeque<ReadGroup>,
    requests_in_flight: BTreeMap<u64, ReadGroup>,
    next_id: u64,
}

impl ReadIndexQueue {
    /// Creates an empty queue. The request ids are derived from `boot`, so that a late response to
    /// an earlier boot's request cannot confirm newer reads.
    pub fn new(boot: BootCount) -> ReadIndexQueue {
        let next_id = (boot.0 >> 8) << 40; // Each boot gets its own range of ids.
        ReadIndexQueue {
            unsent_groups: VecDeque::new(),
            requests_in_flight: BTreeMap::new(),
            next_id,
        }
    }

    /// Returns a fresh id for a forwarded membership change or lease request.
    pub fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    /// Queues the reads and the keep-alives of one turn as a group.
    pub fn push(&mut self, now: Nanos, reads: Vec<Reads>, keep_alives: KeepAlives) {
        self.unsent_groups.push_back(ReadGroup { reads, keep_alives, queued_at: now });
    }

    /// Whether any reads need a read index request.
    pub fn has_unsent(&self) -> bool {
        !self.unsent_groups.is_empty()
    }

    /// Removes and returns the unsent reads that have waited longer than `timeout`.
    pub fn take_expired(&mut self, now: Nanos, timeout: Nanos) -> Vec<Reads> {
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
    pub fn start_request(&mut self) -> (u64, KeepAlives) {
        let queued_at = self.unsent_groups.front().map_or(Nanos(0), |group| group.queued_at);
        let mut reads = Vec::new();
        let mut keep_alives = KeepAlives::new();
        for group in self.unsent_groups.drain(..) {
            reads.extend(group.reads);
            keep_alives.extend(group.keep_alives);
        }
        let request_id = self.next_id;
        self.next_id += 1;
        self.requests_in_flight
            .insert(request_id, ReadGroup { reads, keep_alives: keep_alives.clone(), queued_at });
        (request_id, keep_alives)
    }

    /// Returns the reads of a confirmed request and of all earlier requests. A later read index is
    /// valid for earlier reads too, and this keeps the reads in arrival order.
    pub fn on_confirmed(&mut self, request_id: u64) -> Option<Vec<Reads>> {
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
    pub fn on_failed(&mut self, request_id: u64) {
        if self.requests_in_flight.contains_key(&request_id) {
            let failed_requests = self.requests_in_flight.split_off(&request_id);
            failed_requests
                .into_values()
                .rev()
                .for_each(|group| self.unsent_groups.push_front(group));
        }
    }

    /// Returns (requests in flight, unsent read groups).
    pub fn counts(&self) -> (usize, usize) {
        (self.requests_in_flight.len(), self.unsent_groups.len())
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
        assert_eq!(queue.counts(), (0, 1));
    }
}
