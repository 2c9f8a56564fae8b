//! The state that the edges of a node share: the window, and the order among their queues.

use std::collections::BTreeMap;

use std::sync::{Mutex, MutexGuard};

use quorate_base::Nanos;

use super::window::Window;
use super::{Size, TURN};
use crate::accounts::ClientId;

/// A write may go ahead of another queue's first write if it finishes at most this much later in
/// virtual time. A strict order would make the edges wait for each other after each grant.
const ORDER_TOLERANCE: u64 = 2 * TURN;

/// This many large writes may be pending even if they exceed the window. One is replicated while
/// the other is applied.
const LARGE_WRITES_MIN: u32 = 2;

/// A node that has completed no write for this long is stalled rather than busy.
const STALL_TIME: Nanos = Nanos(1_000_000_000);

/// The estimated work of pending writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    small_work: u64,
    large_work: u64,
    large_count: u32,
}

impl Load {
    #[inline]
    pub fn add(&mut self, work: u64) {
        match Size::of(work) {
            Size::Small => self.small_work += work,
            Size::Large => {
                self.large_work += work;
                self.large_count += 1;
            }
        }
    }

    #[inline]
    pub fn remove(&mut self, work: u64) {
        match Size::of(work) {
            Size::Small => self.small_work -= work,
            Size::Large => {
                self.large_work -= work;
                self.large_count -= 1;
            }
        }
    }

    fn plus(self, other: Load) -> Load {
        Load {
            small_work: self.small_work + other.small_work,
            large_work: self.large_work + other.large_work,
            large_count: self.large_count + other.large_count,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EdgeReport {
    pub load: Load,
    /// For each `Size`, the finish time and the work of the first waiting write.
    pub first_waiters: [Option<(u64, u64)>; 2],
}

/// An edge takes the lock once in a turn in which its writes have changed, and a few times for each
/// grant.
#[derive(Debug)]
pub struct NodeAdmission {
    edge_count: usize,
    state: Mutex<State>,
}

impl NodeAdmission {
    pub fn new(edge_count: usize) -> NodeAdmission {
        let state = State { edges: vec![EdgeReport::default(); edge_count], ..State::default() };
        NodeAdmission { edge_count, state: Mutex::new(state) }
    }

    pub(super) fn edge_count(&self) -> usize {
        self.edge_count
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock can panic")
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    window: Window,
    edges: Vec<EdgeReport>,
    /// The number of waiting connections of each client that has any.
    waiter_counts: BTreeMap<ClientId, u64>,
    /// The work that a client has got which has been waiting all along.
    virtual_time: u64,
    last_completion_at: Nanos,
}

impl State {
    pub fn virtual_time(&self) -> u64 {
        self.virtual_time
    }

    /// Returns the number of the client's waiting connections, including the new one.
    pub fn add_waiter(&mut self, client: ClientId) -> u64 {
        let count = self.waiter_counts.entry(client).or_default();
        *count += 1;
        *count
    }

    /// Returns the number of the client's waiting connections, including the removed one.
    pub fn remove_waiter(&mut self, client: ClientId) -> u64 {
        let count = self.waiter_counts.remove(&client).expect("the client has a waiter");
        if count > 1 {
            self.waiter_counts.insert(client, count - 1);
        }
        count
    }

    /// Removes a waiter whose write begins at `start_time`, and advances the virtual time. Returns
    /// the result of `remove_waiter`.
    pub fn on_grant(&mut self, client: ClientId, start_time: u64, work: u64) -> u64 {
        let client_count = self.waiter_counts.len() as u64;
        let advanced_time = self.virtual_time + work / client_count;

        // The estimate must not overtake the writes that wait, or new writes would wait behind all
        // of them.
        let earliest_finish_time = self.earliest_finish_time().unwrap_or(u64::MAX);
        let time = advanced_time.max(start_time).min(earliest_finish_time);
        self.virtual_time = self.virtual_time.max(time);

        self.remove_waiter(client)
    }

    pub fn update(
        &mut self,
        now: Nanos,
        log_time: Nanos,
        edge_index: usize,
        report: EdgeReport,
        shortest_latency: Option<Nanos>,
    ) {
        self.edges[edge_index] = report;
        if let Some(latency) = shortest_latency {
            self.last_completion_at = now;
            self.window.on_latency(now, log_time, latency);
        }
    }

    /// The work of the small writes that an edge may admit without grants.
    pub fn free_work(&self) -> u64 {
        match self.waiter_counts.is_empty() {
            true => self.window.limit().saturating_sub(self.load().small_work),
            false => 0,
        }
    }

    /// Whether the first waiting write of this size on this edge may be issued now.
    pub fn may_write(&mut self, edge_index: usize, size: Size) -> bool {
        let Some((finish_time, work)) = self.edges[edge_index].first_waiters[size as usize] else {
            return false;
        };

        let Load { small_work, large_work, large_count } = self.load();
        let limit = self.window.limit();
        let fits = match size {
            Size::Small => small_work < limit,
            Size::Large => {
                large_count < LARGE_WRITES_MIN || small_work + large_work + work <= limit
            }
        };
        if !fits {
            self.window.on_full();
        }

        fits && self
            .earliest_finish_time()
            .is_some_and(|time| finish_time <= time + ORDER_TOLERANCE)
    }

    pub fn is_making_progress(&self, now: Nanos) -> bool {
        now.since(self.last_completion_at) < STALL_TIME
    }

    fn load(&self) -> Load {
        self.edges.iter().map(|edge| edge.load).fold(Load::default(), Load::plus)
    }

    fn earliest_finish_time(&self) -> Option<u64> {
        let waiters = self.edges.iter().flat_map(|edge| edge.first_waiters).flatten();
        waiters.map(|(finish_time, _)| finish_time).min()
    }
}
