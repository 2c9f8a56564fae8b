//! The queues between a node's edges and its worker threads.
//!
//! Each [`Lane`] serves the client addresses in turn, and the connections of one address in turn.
//! Every submitted job yields exactly one completion, even if it is refused or cancelled.
//!
//! This module starts no thread. The runtime calls [`Workers::attach`], and its threads then call
//! [`Workers::wait_and_run`]. Until then, as in the simulator, each edge runs one job per turn.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};

use quorate_api::door::{Job, JobOutput, Lane};
use quorate_base::ConnId;
use quorate_base::meter::{Cost, Meter, TURN_MEMORY};

/// A job counts as at least this many bytes, so the limit on bytes also bounds the number of jobs.
const JOB_BYTES_MIN: usize = 1 << 10;

const NOT_POISONED: &str = "no holder of this lock can panic";

/// The request that waits for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Caller {
    pub edge_index: usize,
    pub conn: ConnId,
    pub tag: u64,
}

pub(crate) struct Completion {
    pub caller: Caller,
    /// `None` if the job was refused, or was cancelled before it began.
    pub output: Option<JobOutput>,
    pub cost: Cost,
    result_bytes: usize,
}

pub struct Workers {
    state: Mutex<State>,
    job_ready: Condvar,
    /// For each edge, whether `State::completions` has entries for it.
    has_completions: Vec<AtomicBool>,
    is_attached: AtomicBool,
    /// The bytes that the jobs in one lane may own.
    queue_limit: usize,
    /// The bytes that one job may reserve. No job begins while undelivered results exceed them.
    job_limit: usize,
}

struct State {
    lanes: [Queue; Lane::ALL.len()],
    /// Indexed by edge.
    completions: Vec<VecDeque<Completion>>,
    result_bytes: usize,
}

impl Workers {
    /// Derives the limits from `client_bytes`, the node's memory for clients.
    pub fn new(client_bytes: usize, edge_count: usize) -> Workers {
        let completions = (0..edge_count).map(|_| VecDeque::new()).collect();
        Workers {
            state: Mutex::new(State { lanes: Default::default(), completions, result_bytes: 0 }),
            job_ready: Condvar::new(),
            has_completions: (0..edge_count).map(|_| AtomicBool::new(false)).collect(),
            is_attached: AtomicBool::new(false),
            queue_limit: client_bytes / 8,
            job_limit: (client_bytes / 4).max(TURN_MEMORY),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(NOT_POISONED)
    }

    /// Declares that the caller runs the jobs, so that the edges do not.
    pub fn attach(&self) {
        self.is_attached.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.is_attached.load(Ordering::Relaxed)
    }

    /// The memory of the queued jobs and of the undelivered results.
    pub fn size_bytes(&self) -> usize {
        let state = self.lock();
        state.result_bytes + state.lanes.iter().map(|queue| queue.size_bytes).sum::<usize>()
    }

    pub fn has_jobs(&self) -> bool {
        self.lock().lanes.iter().any(|queue| queue.size_bytes > 0)
    }

    /// Runs the next job of the first lane that has one. Returns the index of the edge to wake.
    pub fn run_next(&self) -> Option<usize> {
        let task = self.lock().lanes.iter_mut().find_map(Queue::pop)?;
        Some(self.run(task))
    }

    /// Waits for a job of this lane, and runs it. Returns the index of the edge to wake.
    pub fn wait_and_run(&self, lane: Lane) -> usize {
        let mut state = self.lock();
        loop {
            if state.result_bytes <= self.job_limit
                && let Some(task) = state.lanes[lane as usize].pop()
            {
                drop(state);
                return self.run(task);
            }
            state = self.job_ready.wait(state).expect(NOT_POISONED);
        }
    }

    fn run(&self, Task { caller, job }: Task) -> usize {
        let cancel = job.cancel_flag().clone();
        let meter = Meter::for_job(self.job_limit, cancel.clone());
        let output = (!cancel.is_cancelled()).then(|| job.run(&meter));

        let result_bytes = meter.reserved_bytes();
        self.complete(Completion { caller, output, cost: meter.cost(), result_bytes });
        caller.edge_index
    }

    fn complete(&self, completion: Completion) {
        let edge_index = completion.caller.edge_index;
        let mut state = self.lock();
        state.result_bytes += completion.result_bytes;
        state.completions[edge_index].push_back(completion);
        self.has_completions[edge_index].store(true, Ordering::Release);
    }

    fn refuse(&self, caller: Caller) {
        self.complete(Completion { caller, output: None, cost: Cost::default(), result_bytes: 0 });
    }

    /// Queues a job, or completes it at once if its client has used up its share of the queue.
    pub(crate) fn submit(&self, address: IpAddr, caller: Caller, job: Job) {
        let lane = job.lane() as usize;
        let task = Task { caller, job };
        let refused = self.lock().lanes[lane].push(client_of(address), task, self.queue_limit);

        match refused {
            Some(task) => self.refuse(task.caller),
            None => self.job_ready.notify_all(),
        }
    }

    /// Completes the cancelled jobs of one edge that are still queued, which frees their views.
    pub(crate) fn remove_cancelled(&self, edge_index: usize) {
        let mut removed = Vec::new();
        for queue in &mut self.lock().lanes {
            queue.remove_cancelled(edge_index, &mut removed);
        }
        removed.into_iter().for_each(|task| self.refuse(task.caller));
    }

    #[inline]
    pub(crate) fn has_completions(&self, edge_index: usize) -> bool {
        self.has_completions[edge_index].load(Ordering::Acquire)
    }

    /// Takes an edge's oldest completion.
    pub(crate) fn take_completion(&self, edge_index: usize) -> Option<Completion> {
        let mut state = self.lock();
        let completions = &mut state.completions[edge_index];
        let completion = completions.pop_front()?;
        self.has_completions[edge_index].store(!completions.is_empty(), Ordering::Release);

        if state.result_bytes > self.job_limit {
            self.job_ready.notify_all();
        }
        state.result_bytes -= completion.result_bytes;
        Some(completion)
    }
}

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workers").finish_non_exhaustive()
    }
}

/// One host can use all addresses of an IPv6 /64, so they count as one client.
fn client_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

struct Task {
    caller: Caller,
    job: Job,
}

impl Task {
    fn size_bytes(&self) -> usize {
        self.job.size_bytes().max(JOB_BYTES_MIN)
    }
}

/// The queued jobs of one lane.
#[derive(Default)]
struct Queue {
    clients: RoundRobin<IpAddr, ClientQueue>,
    size_bytes: usize,
}

#[derive(Default)]
struct ClientQueue {
    connections: RoundRobin<(usize, ConnId), VecDeque<Task>>,
    size_bytes: usize,
}

impl Queue {
    /// Returns the task if it is refused. A client may add jobs only while it owns less than what
    /// is free, so no client can fill the queue. An empty queue takes a job of any size.
    fn push(&mut self, client: IpAddr, task: Task, limit_bytes: usize) -> Option<Task> {
        let task_bytes = task.size_bytes();
        let own_bytes = self.clients.entries.get(&client).map_or(0, |queue| queue.size_bytes);
        if self.size_bytes > 0 && self.size_bytes + own_bytes + task_bytes > limit_bytes {
            return Some(task);
        }

        let queue = self.clients.entries.entry(client).or_default();
        let connection = (task.caller.edge_index, task.caller.conn);
        queue.connections.entries.entry(connection).or_default().push_back(task);
        queue.size_bytes += task_bytes;
        self.size_bytes += task_bytes;
        None
    }

    fn pop(&mut self) -> Option<Task> {
        let (client, queue) = self.clients.advance()?;
        let (connection, tasks) = queue.connections.advance()?;
        let task = tasks.pop_front()?;
        if tasks.is_empty() {
            queue.connections.entries.remove(&connection);
        }

        queue.size_bytes -= task.size_bytes();
        self.size_bytes -= task.size_bytes();
        if queue.size_bytes == 0 {
            self.clients.entries.remove(&client);
        }
        Some(task)
    }

    fn remove_cancelled(&mut self, edge_index: usize, removed: &mut Vec<Task>) {
        let is_cancelled = |task: &Task| {
            task.caller.edge_index == edge_index && task.job.cancel_flag().is_cancelled()
        };

        for queue in self.clients.entries.values_mut() {
            let start = removed.len();
            queue.connections.entries.retain(|_, tasks| {
                for task in std::mem::take(tasks) {
                    if is_cancelled(&task) { removed.push(task) } else { tasks.push_back(task) }
                }
                !tasks.is_empty()
            });

            let freed_bytes: usize = removed[start..].iter().map(Task::size_bytes).sum();
            queue.size_bytes -= freed_bytes;
            self.size_bytes -= freed_bytes;
        }
        self.clients.entries.retain(|_, queue| queue.size_bytes > 0);
    }
}

/// A map whose entries take turns.
struct RoundRobin<K, V> {
    entries: BTreeMap<K, V>,
    last_key: Option<K>,
}

impl<K, V> Default for RoundRobin<K, V> {
    fn default() -> RoundRobin<K, V> {
        RoundRobin { entries: BTreeMap::new(), last_key: None }
    }
}

impl<K: Ord + Copy, V> RoundRobin<K, V> {
    /// Returns the entry after the one that it returned last.
    fn advance(&mut self) -> Option<(K, &mut V)> {
        let later = self.entries.range((self.last_key.map_or(Unbounded, Excluded), Unbounded));
        let (&key, _) = later.chain(&self.entries).next()?;
        self.last_key = Some(key);
        Some((key, self.entries.get_mut(&key)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(workers: &Workers, host: u8, tag: u64, job: Job) {
        let conn = ConnId { slot: host.into(), generation: 1 };
        workers.submit([10, 0, 0, host].into(), Caller { edge_index: 0, conn, tag }, job);
    }

    fn job() -> Job {
        Job::new(Lane::Read, 0, |meter| meter.charge(7))
    }

    /// Returns the tag of each completion, and whether its job has run.
    fn completions(workers: &Workers) -> Vec<(u64, bool)> {
        let completions = std::iter::from_fn(|| workers.take_completion(0));
        completions.map(|done| (done.caller.tag, done.output.is_some())).collect()
    }

    #[test]
    fn clients_take_turns() {
        let workers = Workers::new(1 << 20, 1);
        (0..3).for_each(|tag| submit(&workers, 1, tag, job()));
        submit(&workers, 2, 9, job());

        while workers.run_next().is_some() {}
        assert_eq!(completions(&workers), [(0, true), (9, true), (1, true), (2, true)]);
        assert_eq!(workers.size_bytes(), 0);
    }

    #[test]
    fn one_client_cannot_fill_the_queue() {
        let workers = Workers::new(1 << 20, 1);
        (0..1000).for_each(|tag| submit(&workers, 1, tag, job()));
        assert!(completions(&workers).len() > 900);

        submit(&workers, 2, 9, job());
        assert!(completions(&workers).is_empty());
    }

    #[test]
    fn a_cancelled_job_completes_without_running() {
        let workers = Workers::new(1 << 20, 1);
        let job = job();
        let guard = job.guard();
        submit(&workers, 1, 5, job);

        drop(guard);
        workers.remove_cancelled(0);
        assert_eq!(completions(&workers), [(5, false)]);
        assert!(!workers.has_jobs());
    }
}
