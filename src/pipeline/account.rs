//! The account of all memory that clients make a node hold.
//!
//! Requests and replies that travel between the stages wait when their part of the account is full. Connections cannot wait,
//! because only their clients can complete a request or read a response. When their part is full, the edges close the largest.

use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam::utils::CachePadded;
use quorate_doors::{Bounds, Budget, Usage};
use quorate_observe::Counter;

/// The limit in tests and simulations. A server with `--memory 256M` has the same.
pub const DEFAULT_LIMIT: usize = 64 << 20;

/// The fields of `Usage`, then the requests on their way to apply, and the replies on their way back.
const HOLDERS: [&str; 6] = ["requests", "responses", "watches", "parked_queries", "submitted", "replies"];
const OF_CONNECTIONS: usize = 4;

#[derive(Debug)]
pub struct Account {
    limit: usize,
    /// Requests that a move relays, and responses from other datacenters.
    pub forwarded: Budget,
    /// The TLS sessions of clients that no edge knows: during the handshake, and after the edge has closed them.
    pub handshakes: Budget,
    /// Each edge lane publishes its bytes once per turn.
    lanes: Vec<CachePadded<[Counter; HOLDERS.len()]>>,
}

impl Account {
    pub fn new(limit: usize, lanes: usize) -> Account {
        Account {
            limit,
            forwarded: Budget::new(limit / 4),
            handshakes: Budget::new(limit / 8),
            lanes: (0..lanes.max(1)).map(|_| CachePadded::default()).collect(),
        }
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    /// The bytes of each holder.
    pub fn holders(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let sum = |at: usize| self.lanes.iter().map(|lane| lane[at].read()).sum();
        let budgets = [("forwarded", &self.forwarded), ("handshakes", &self.handshakes)];
        HOLDERS
            .into_iter()
            .enumerate()
            .map(move |(at, name)| (name, sum(at)))
            .chain(budgets.map(|(name, budget)| (name, budget.used() as u64)))
    }

    /// Writes, reads, replies and spare buffers each have a sixteenth of the limit. This is one lane's part of it.
    pub(crate) fn queue_bytes(limit: usize, lanes: usize) -> usize {
        limit / 16 / lanes.max(1)
    }

    /// The admission limits of each lane.
    pub fn bounds(&self) -> Bounds {
        let (usual, most) = (Bounds::default(), Account::queue_bytes(self.limit, self.lanes.len()));
        Bounds {
            write_bytes: usual.write_bytes.min(most),
            query_bytes: usual.query_bytes.min(most),
            pool_bytes: usual.pool_bytes.min(most),
            read_window: (most as u64 / 2).clamp(1 << 20, 8 << 20),
            ..usual
        }
    }

    /// What the connections of a lane may always hold. All lanes and the two budgets share three quarters of the limit.
    pub(crate) fn share(&self) -> usize {
        (self.limit / 4 * 3 - self.forwarded.used() - self.handshakes.used()) / self.lanes.len()
    }

    /// What the connections of a lane may hold now: their share, and all that the other lanes do not use.
    pub(crate) fn allowance(&self, lane: usize) -> usize {
        let others = self.lanes.iter().enumerate().filter(|(other, _)| *other != lane);
        let used: u64 = others.flat_map(|(_, bytes)| &bytes[..OF_CONNECTIONS]).map(Counter::read).sum();
        (self.share() * self.lanes.len()).saturating_sub(used as usize).max(self.share())
    }

    pub(crate) fn publish(&self, lane: usize, usage: Usage, submitted: usize, replies: usize) {
        let all = [usage.requests, usage.responses, usage.watches, usage.parked, submitted, replies];
        self.lanes[lane].iter().zip(all).for_each(|(counter, bytes)| counter.set(bytes as u64));
    }
}

/// Marks the pending reads of one lane whose connections have closed, by the low half of their tags. Apply builds no reply for them.
#[derive(Debug)]
pub struct Abandoned(Box<[AtomicBool]>);

impl Abandoned {
    pub(crate) fn new(reads: usize) -> Abandoned {
        Abandoned((0..reads).map(|_| AtomicBool::new(false)).collect())
    }

    pub(crate) fn has(&self, read: u32) -> bool {
        self.0.get(read as usize).is_some_and(|mark| mark.load(Ordering::Relaxed))
    }

    /// The edge clears a mark before it uses the tag again, and the lane that carries the new read orders the two.
    pub(crate) fn set(&self, read: u32, is_abandoned: bool) {
        if let Some(mark) = self.0.get(read as usize).filter(|_| self.has(read) != is_abandoned) {
            mark.store(is_abandoned, Ordering::Relaxed);
        }
    }
}
