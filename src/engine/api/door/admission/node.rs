//! The state that the edges of a node share: the limits on pending work, and the fair order.

use std::sync::{Mutex, MutexGuard};

use quorate_base::{ConnId, Nanos};

use super::first_writes::FirstWrites;
use super::order::{FairOrder, VirtualTime};
use super::weights::{TooManyWeights, Weight, Weights};
use super::window::{LIMIT_MIN, Latencies, Window};
use super::{Class, LARGE_WORK, Resource, TURN, WriteCost};
use crate::accounts::{Account, ClientId};

/// A request may go ahead of another queue's first one if it ends at most this much later in
/// virtual time. A strict order would make the edges wait for each other after each grant.
const ORDER_TOLERANCE: f64 = 2.0 * TURN as f64;

/// The pending work for each `Resource` while a client is alone. It stands for 64 and 8 ms.
const LONE_LIMITS: [u64; 2] = [128 * TURN, 16 * TURN];

/// The work of the pending scans while the cluster is contended.
const SCAN_LIMIT: u64 = 2 * TURN;

/// A node that has completed no write for this long is stalled rather than busy.
const STALL_TIME: Nanos = Nanos(1_000_000_000);

/// The pause after a large write is this multiple of its excess latency.
const PAUSE_FACTOR: u64 = 4;

/// The longest pause after a large write, and after each turn of its work. A write that took longer
/// has met a stall or a slow disk.
const PAUSE_MAX: Nanos = Nanos(400_000_000);
const PAUSE_PER_TURN_MAX: Nanos = Nanos(16_000_000);

/// Two clients count as concurrent if their requests are at most this far apart.
const CONCURRENCY_TIME: Nanos = Nanos(500_000_000);

/// The estimated work of pending requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    small_work: u64,
    large_work: u64,
    pub scan_work: u64,
}

impl Load {
    #[inline]
    fn write_work(&mut self, work: u64) -> &mut u64 {
        if work < LARGE_WORK { &mut self.small_work } else { &mut self.large_work }
    }

    #[inline]
    pub fn add_write(&mut self, work: u64) {
        *self.write_work(work) += work;
    }

    #[inline]
    pub fn remove_write(&mut self, work: u64) {
        *self.write_work(work) -= work;
    }

    fn plus(self, other: Load) -> Load {
        Load {
            small_work: self.small_work + other.small_work,
            large_work: self.large_work + other.large_work,
            scan_work: self.scan_work + other.scan_work,
        }
    }
}

/// The requests that have completed on an edge between two of its reports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Completions {
    latencies: Latencies,
    /// The longest latency and the most work of a large write.
    large_latency: Nanos,
    large_work: u64,
    pub has_large_scan: bool,
}

impl Completions {
    pub fn has_write(&self) -> bool {
        !self.latencies.is_empty()
    }

    #[inline]
    pub fn add_write(&mut self, WriteCost { latency, work }: WriteCost) {
        self.latencies.add(Latencies::of(latency));
        if work as u64 >= LARGE_WORK {
            self.large_latency = self.large_latency.max(latency);
            self.large_work = self.large_work.max(work as u64);
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FirstWaiter {
    pub conn: ConnId,
    pub finish_time: VirtualTime,
    pub work: u64,
    pub is_backlogged: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EdgeReport {
    pub load: Load,
    /// The first waiter of each `Class`.
    pub first_waiters: [Option<FirstWaiter>; 4],
}

/// An edge takes the lock once in a turn in which its writes or scans have changed, and a few times
/// for each grant.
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

    #[must_use]
    pub fn with_weights(self, weights: Weights) -> NodeAdmission {
        self.lock().weights = weights;
        self
    }

    pub fn weights(&self) -> Weights {
        self.lock().weights.clone()
    }

    /// The new weight applies from the client's next wait on.
    pub fn set_weight(&self, client_name: &str, weight: Weight) -> Result<(), TooManyWeights> {
        self.lock().weights.set(client_name, weight)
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
    edges: Vec<EdgeReport>,
    /// The order for each `Resource`.
    orders: [FairOrder; 2],
    weights: Weights,
    pub first_writes: FirstWrites,

    is_contended: bool,
    window: Window,
    large_writes_resume_at: Nanos,
    /// The sum of the virtual times by which the large writes have been postponed.
    large_write_postponement: f64,
    last_write_at: Nanos,

    /// When the node last had enough work to delay others.
    busy_at: Nanos,
    /// The client of a recent request, and when an edge has reported it.
    last_client: Option<(ClientId, Nanos)>,
}

/// The order.
impl State {
    pub fn virtual_time(&self, resource: Resource) -> VirtualTime {
        self.orders[resource as usize].virtual_time()
    }

    pub fn start_time(&self, resource: Resource, client: &ClientId) -> VirtualTime {
        self.orders[resource as usize].start_time(client)
    }

    pub fn add_debt(&mut self, resource: Resource, account: &Account, work: u64) {
        let weight = self.weight(account);
        self.orders[resource as usize].add_debt(*account.client(), weight, work);
    }

    /// Charges the work of a new connection to its client too. Call this before `on_grant`.
    pub fn on_new_connection_grant(&mut self, resource: Resource, client: ClientId, work: u64) {
        let order = &mut self.orders[resource as usize];
        order.add_debt(client, order.weight_of_waiter(&client), work);
    }

    fn weight(&self, account: &Account) -> Weight {
        self.weights.get(account.name())
    }

    /// Returns the waiter's factor.
    pub fn add_waiter(&mut self, resource: Resource, account: &Account) -> f32 {
        let weight = self.weight(account);
        self.orders[resource as usize].add(*account.client(), weight)
    }

    pub fn remove_waiter(&mut self, resource: Resource, client: ClientId) {
        self.orders[resource as usize].remove(client);
    }

    /// Removes a waiter whose request begins at `start_time`.
    pub fn on_grant(
        &mut self,
        resource: Resource,
        client: ClientId,
        start_time: VirtualTime,
        work: u64,
    ) {
        let limit = self.earliest_finish_time(resource);
        self.orders[resource as usize].advance(start_time, work, limit);
        self.remove_waiter(resource, client);
    }

    /// Lets the first small write go while the first large write must wait anyway. It adds the same
    /// amount to the virtual times of all waiting large writes, so they keep their order. The node's
    /// virtual time can then follow the small writes. Otherwise a new client would begin far behind
    /// them in virtual time, and starve them.
    pub fn postpone_large_writes(&mut self, now: Nanos) {
        let Some(large) = self.first_waiter(Class::LargeWrite) else { return };
        let Some(small) = self.first_waiter(Class::SmallWrite) else { return };
        let postponement = small.finish_time.since(large.finish_time);
        let must_wait = large.work >= self.limit(Resource::Writes) && !self.is_ready_for_large(now);
        if postponement <= 0.0 || !must_wait {
            return;
        }

        self.large_write_postponement += postponement;
        for edge in &mut self.edges {
            if let Some(waiter) = &mut edge.first_waiters[Class::LargeWrite as usize] {
                waiter.finish_time = waiter.finish_time.plus(postponement);
            }
        }
    }

    pub fn large_write_postponement(&self) -> f64 {
        self.large_write_postponement
    }

    fn first_waiter(&self, class: Class) -> Option<FirstWaiter> {
        let waiters = self.edges.iter().filter_map(|edge| edge.first_waiters[class as usize]);
        waiters.min_by_key(|waiter| waiter.finish_time)
    }

    fn earliest_finish_time(&self, resource: Resource) -> VirtualTime {
        let classes = Class::ALL.into_iter().filter(|class| class.resource() == resource);
        let times = classes.filter_map(|class| Some(self.first_waiter(class)?.finish_time));
        times.min().unwrap_or(VirtualTime::MAX)
    }
}

/// The limits.
impl State {
    pub fn set_contended(&mut self, is_contended: bool) {
        if is_contended && !self.is_contended {
            self.window.restart();
        }
        self.is_contended = is_contended;
    }

    pub fn set_report(&mut self, edge_index: usize, report: EdgeReport) {
        self.edges[edge_index] = report;
    }

    pub fn on_completions(&mut self, now: Nanos, log_time: Nanos, completions: Completions) {
        let Completions { latencies, large_latency, large_work, has_large_scan } = completions;
        let load = self.load();
        if has_large_scan || load.small_work + load.large_work > LIMIT_MIN / 2 {
            self.busy_at = now;
        }

        if latencies.is_empty() {
            return;
        }
        self.last_write_at = now;
        if !self.is_contended {
            return self.window.on_lone_latencies(latencies);
        }
        self.window.on_latencies(now, log_time, latencies);

        // Each member may have a write pending that exceeds its window. The pause keeps these
        // writes from forming a queue.
        let excess = large_latency.since(self.window.target_latency());
        let pause_max =
            Nanos(large_work.saturating_mul(PAUSE_PER_TURN_MAX.0) / TURN).min(PAUSE_MAX);
        let pause = Nanos(PAUSE_FACTOR * excess.0).min(pause_max);
        self.large_writes_resume_at = self.large_writes_resume_at.max(now.plus(pause));
    }

    pub fn large_writes_resume_at(&self) -> Nanos {
        self.large_writes_resume_at
    }

    /// For each `Resource`, the work that an edge may admit without grants.
    pub fn free_work(&self) -> [u64; 2] {
        let Load { small_work, large_work, scan_work } = self.load();
        let free_work = |resource: Resource, work| match self.orders[resource as usize].is_empty() {
            true => self.limit(resource).saturating_sub(work),
            false => 0,
        };
        [
            free_work(Resource::Writes, small_work + large_work),
            free_work(Resource::Scans, scan_work),
        ]
    }

    /// Whether the first waiter of an edge's queue may get a grant now.
    pub fn may_go(&mut self, now: Nanos, class: Class, waiter: FirstWaiter) -> bool {
        let Load { small_work, large_work, scan_work } = self.load();
        let resource = class.resource();
        let limit = self.limit(resource);

        // Large writes take no room from small ones. Pipelines leave room for single writes.
        let fits = match class {
            Class::SmallWrite if waiter.is_backlogged => small_work < limit,
            Class::SmallWrite => small_work < limit + limit / 2,
            Class::LargeWrite => small_work + large_work + waiter.work <= limit,
            Class::Scan | Class::ExclusiveScan => scan_work < limit,
        };
        if !fits && resource == Resource::Writes {
            self.window.on_full();
        }

        let is_only_large_write = class == Class::LargeWrite && self.is_ready_for_large(now);

        // A connection may lag far behind the node, if its estimate was too high. It must not hold
        // up the requests that are within their shares while it catches up.
        let due_time = self.earliest_finish_time(resource).max(self.virtual_time(resource));
        (fits || is_only_large_write) && waiter.finish_time <= due_time.plus(ORDER_TOLERANCE)
    }

    /// Whether a write that does not fit into the window may go.
    fn is_ready_for_large(&self, now: Nanos) -> bool {
        self.load().large_work == 0 && now >= self.large_writes_resume_at
    }

    fn limit(&self, resource: Resource) -> u64 {
        match resource {
            _ if !self.is_contended => LONE_LIMITS[resource as usize],
            Resource::Writes => self.window.limit(),
            Resource::Scans => SCAN_LIMIT,
        }
    }

    fn load(&self) -> Load {
        self.edges.iter().map(|edge| edge.load).fold(Load::default(), Load::plus)
    }

    pub fn is_stalled(&self, now: Nanos) -> bool {
        now.since(self.last_write_at) >= STALL_TIME
    }
}

/// What the `ContentionDetector` needs to know about the whole node.
impl State {
    pub fn was_busy_since(&self, time: Nanos) -> bool {
        self.busy_at > time
    }

    /// Records a client that has sent a request. Returns whether another one has just done so.
    pub fn is_second_client(&mut self, now: Nanos, client: &ClientId) -> bool {
        let last_client = self.last_client.replace((*client, now));
        last_client
            .is_some_and(|(last, time)| last != *client && now.since(time) < CONCURRENCY_TIME)
    }
}
