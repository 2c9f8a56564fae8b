//! Accounting for all memory that a node holds on behalf of clients.
//!
//! Requests and replies that travel between the stages wait when their share of the memory limit is
//! used up. Waiting does not shrink the buffers of a connection, because only the client can
//! complete a request or read a response. When the connections exceed their share, the edges close
//! the largest connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam::utils::CachePadded;
use quorate_api::door::{Budget, RequestLimits, Usage};
use quorate_observe::Counter;

use crate::workers::Workers;

/// The limit on client memory, in bytes, in tests and simulations. It equals the limit of a server
/// with `--memory 256M`.
pub const DEFAULT_LIMIT: usize = 64 << 20;

/// The names of the memory categories: the fields of `Usage`, followed by the requests in flight to
/// the apply stage and the replies in flight from it.
const CATEGORIES: [&str; 6] =
    ["requests", "responses", "watches", "parked_queries", "submitted", "replies"];
/// The number of leading `CATEGORIES` that count memory held by connections.
const CONNECTION_CATEGORY_COUNT: usize = 4;

#[derive(Debug)]
pub struct MemoryAccount {
    limit: usize,
    /// The memory budget for requests that a live move relays, and for responses from other
    /// datacenters.
    pub forward_budget: Budget,
    /// Each edge's memory budget for TLS sessions that are still in the handshake, or that the edge
    /// has closed. The edges share no budget, because each can free memory only by closing its own
    /// sessions.
    pub handshake_budgets: Vec<Budget>,
    /// The jobs of all edges, and their results.
    pub workers: Arc<Workers>,
    /// The bytes per edge and category. Each edge publishes its values once per turn.
    edges: Vec<CachePadded<[Counter; CATEGORIES.len()]>>,
}

impl MemoryAccount {
    pub fn new(limit: usize, edge_count: usize) -> MemoryAccount {
        let edge_count = edge_count.max(1);
        let handshake_bytes = limit / 8 / edge_count;
        MemoryAccount {
            limit,
            forward_budget: Budget::new(limit / 4),
            handshake_budgets: (0..edge_count).map(|_| Budget::new(handshake_bytes)).collect(),
            workers: Arc::new(Workers::new(limit, edge_count)),
            edges: (0..edge_count).map(|_| CachePadded::default()).collect(),
        }
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    /// The bytes in each category, summed over all edges.
    pub fn usage_by_category(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let sum_category =
            |index: usize| self.edges.iter().map(|counters| counters[index].read()).sum();
        let categories = CATEGORIES
            .into_iter()
            .enumerate()
            .map(move |(index, name)| (name, sum_category(index)));

        let budgets = [
            ("forwarded", self.forward_budget.used()),
            ("handshakes", self.handshake_bytes()),
            ("jobs", self.workers.size_bytes()),
        ];
        categories.chain(budgets.map(|(name, bytes)| (name, bytes as u64)))
    }

    /// The bytes of all categories.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.usage_by_category().map(|(_, bytes)| bytes).sum()
    }

    fn handshake_bytes(&self) -> usize {
        self.handshake_budgets.iter().map(Budget::used).sum()
    }

    /// The bytes that one edge may use for each of four purposes: writes, reads, replies and spare
    /// buffers. Each purpose gets a sixteenth of `limit`, divided equally among the edges.
    pub(crate) fn queue_bytes(limit: usize, edge_count: usize) -> usize {
        limit / 16 / edge_count.max(1)
    }

    /// The limits on the requests that each edge may have in flight.
    pub fn edge_limits(&self) -> RequestLimits {
        let defaults = RequestLimits::default();
        let max_bytes = MemoryAccount::queue_bytes(self.limit, self.edges.len());
        RequestLimits {
            write_bytes: defaults.write_bytes.min(max_bytes),
            query_bytes: defaults.query_bytes.min(max_bytes),
            pool_bytes: defaults.pool_bytes.min(max_bytes),
            read_window: (max_bytes as u64 / 2).clamp(1 << 20, 8 << 20),
            ..defaults
        }
    }

    /// The bytes for the connections and TLS handshakes of all edges.
    ///
    /// Jobs displace at most a quarter of the limit. Otherwise the jobs of a few clients could make
    /// the edges close all connections.
    fn connection_bytes(&self) -> usize {
        let job_bytes = self.workers.size_bytes().min(self.limit / 4);
        self.limit / 4 * 3 - self.forward_budget.used() - job_bytes
    }

    /// The bytes that an edge's connections may always hold: an equal share, minus the edge's TLS
    /// handshakes.
    pub(crate) fn guaranteed_bytes(&self, edge_index: usize) -> usize {
        let share_bytes = self.connection_bytes() / self.edges.len();
        share_bytes.saturating_sub(self.handshake_budgets[edge_index].used())
    }

    /// The bytes that one edge's connections may use now, which is their guaranteed share plus the
    /// bytes that other edges leave unused.
    pub(crate) fn allowed_bytes(&self, edge_index: usize) -> usize {
        let other_edges = self.edges.iter().enumerate().filter(|(other, _)| *other != edge_index);
        let used_bytes: u64 = other_edges
            .flat_map(|(_, bytes)| &bytes[..CONNECTION_CATEGORY_COUNT])
            .map(Counter::read)
            .sum();

        let free_bytes =
            self.connection_bytes().saturating_sub(used_bytes as usize + self.handshake_bytes());
        free_bytes.max(self.guaranteed_bytes(edge_index))
    }

    /// Publishes the memory of an edge's connections within a turn, so that other edges do not
    /// claim the same free bytes.
    pub(crate) fn publish_connections(&self, edge_index: usize, usage: Usage) {
        let category_bytes =
            [usage.requests, usage.responses, usage.watches, usage.blocking_queries];
        for (counter, bytes) in self.edges[edge_index].iter().zip(category_bytes) {
            counter.set(bytes as u64);
        }
    }

    pub fn publish(
        &self,
        edge_index: usize,
        usage: Usage,
        submitted_bytes: usize,
        reply_bytes: usize,
    ) {
        self.publish_connections(edge_index, usage);
        let [.., submitted, replies] = &*self.edges[edge_index];
        submitted.set(submitted_bytes as u64);
        replies.set(reply_bytes as u64);
    }
}

/// Flags an edge's pending reads whose connections have closed, so that the apply stage builds no
/// reply for them. The low 32 bits of a read's tag are the index of its flag.
#[derive(Debug)]
pub struct AbandonedReads(Box<[AtomicBool]>);

impl AbandonedReads {
    pub(crate) fn new(capacity: usize) -> AbandonedReads {
        AbandonedReads((0..capacity).map(|_| AtomicBool::new(false)).collect())
    }

    pub fn contains(&self, tag: u32) -> bool {
        self.0.get(tag as usize).is_some_and(|flag| flag.load(Ordering::Relaxed))
    }

    /// Sets or clears the flag of a read. Relaxed ordering is enough: the edge clears a flag before
    /// it reuses the tag, and the channel that carries the new read makes that store visible to the
    /// apply stage.
    pub(crate) fn set(&self, tag: u32, is_abandoned: bool) {
        if let Some(flag) = self.0.get(tag as usize)
            && flag.load(Ordering::Relaxed) != is_abandoned
        {
            flag.store(is_abandoned, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::door::{Job, Lane};
    use quorate_base::ConnId;

    use super::*;
    use crate::workers::Caller;

    #[test]
    fn jobs_reduce_the_share_of_connections_by_at_most_a_quarter() {
        let account = MemoryAccount::new(64 << 20, 1);
        let submit = |lane, bytes| {
            let caller = Caller { edge_index: 0, conn: ConnId { slot: 0, generation: 1 }, tag: 0 };
            account.workers.submit([10, 0, 0, 1].into(), caller, Job::new(lane, bytes, |_| ()));
        };

        submit(Lane::Read, 1 << 20);
        assert!((46 << 20..47 << 20).contains(&account.allowed_bytes(0)));
        submit(Lane::Short, 60 << 20);
        assert_eq!(account.allowed_bytes(0), 32 << 20);

        while account.workers.run_next().is_some() {}
        assert_eq!(account.allowed_bytes(0), 48 << 20);
    }
}
