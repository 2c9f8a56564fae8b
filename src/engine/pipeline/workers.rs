//! The queues between a node's edges and its worker threads.
//!
//! Each [`Lane`] serves the client addresses in turn, and the connections of one address in turn.
//! Every submitted job yields exactly one completion, even if it is refused or cancelled.
//!
//! This module starts no thread. The runtime calls [`Workers::attach`], and its threads then call
//! [`Workers::wait_and_run`]. Until then, as in the simulator, each edge runs one job per turn.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};

use quorate_api::door::{Job, JobOutput, Lane};
use quorate_base::ConnId;
use quorate_base::meter::{Cost, Meter, TURN_MEMORY};
use quorate_observe::source_prefix;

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
    /// Indexed by lane.
    job_ready: [Condvar; Lane::ALL.len()],
    /// A copy of `State::size_bytes`, which the edges read without the lock.
    size_bytes: AtomicUsize,
    /// For each edge, whether `State::completions` has entries for it.
    has_completions: Vec<AtomicBool>,
    is_attached: AtomicBool,
    total_work: AtomicUsize,
    /// The bytes that the jobs in one lane may own.
    queue_limit: usize,
    /// The bytes that one job may reserve. No job begins while the undelivered results are larger.
    job_limit: usize,
}

struct State {
    lanes: [Queue; Lane::ALL.len()],
    /// Indexed by edge.
    completions: Vec<VecDeque<Completion>>,
    result_bytes: usize,
}

impl State {
    fn size_bytes(&self) -> usize {
        self.result_bytes + self.lanes.iter().map(|queue| queue.size_bytes).sum::<usize>()
    }
}

impl Workers {
    /// Derives the limits from `client_bytes`, the node's memory for clients.
    pub fn new(client_bytes: usize, edge_count: usize) -> Workers {
        let completions = (0..edge_count).map(|_| VecDeque::new()).collect();
        Workers {
            state: Mutex::new(State { lanes: Default::default(), completions, result_bytes: 0 }),
            job_ready: Default::default(),
            size_bytes: AtomicUsize::new(0),
            has_completions: (0..edge_count).map(|_| AtomicBool::new(false)).collect(),
            is_attached: AtomicBool::new(false),
            total_work: AtomicUsize::new(0),
            queue_limit: client_bytes / 8,
            job_limit: (client_bytes / 4).max(TURN_MEMORY),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(NOT_POISONED)
    }

    fn publish_size(&self, state: &State) {
        self.size_bytes.store(state.size_bytes(), Ordering::Relaxed);
    }

    /// Declares that the caller runs the jobs, so that the edges do not.
    pub fn attach(&self) {
        self.is_attached.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.is_attached.load(Ordering::Relaxed)
    }

    /// The memory of the queued jobs and of the undelivered results.
    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// The work of all jobs that have run. The totals of the stages do not include it.
    pub fn total_work(&self) -> usize {
        self.total_work.load(Ordering::Relaxed)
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
            state = self.job_ready[lane as usize].wait(state).expect(NOT_POISONED);
        }
    }

    fn run(&self, Task { caller, job }: Task) -> usize {
        let cancel = job.cancel_flag().clone();
        let meter = Meter::for_job(self.job_limit, cancel.clone());
        let output = (!cancel.is_cancelled()).then(|| job.run(&meter));
        self.total_work.fetch_add(meter.work(), Ordering::Relaxed);

        let result_bytes = meter.reserved_bytes();
        self.complete(Completion { caller, output, cost: meter.cost(), result_bytes });
        caller.edge_index
    }

    fn complete(&self, completion: Completion) {
        let edge_index = completion.caller.edge_index;
        let mut state = self.lock();
        state.result_bytes += completion.result_bytes;
        state.completions[edge_index].push_back(completion);
        self.publish_size(&state);
        self.has_completions[edge_index].store(true, Ordering::Release);
    }

    fn refuse(&self, caller: Caller) {
        self.complete(Completion { caller, output: None, cost: Cost::default(), result_bytes: 0 });
    }

    /// Queues a job, or completes it at once if its client has used up its share of the queue.
    pub(crate) fn submit(&self, address: IpAddr, caller: Caller, job: Job) {
        let lane = job.lane() as usize;
        let task = Task { caller, job };

        let mut state = self.lock();
        let refused = state.lanes[lane].push(source_prefix(address), task, self.queue_limit);
        self.publish_size(&state);
        drop(state);

        match refused {
            Some(task) => self.refuse(task.caller),
            None => self.job_ready[lane].notify_one(),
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
            self.job_ready.iter().for_each(Condvar::notify_all);
        }
        state.result_bytes -= completion.result_bytes;
        self.publish_size(&state);
        Some(completion)
    }
}

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workers").finish_non_exhaustive()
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

        let queue = self.clients.get_or_insert(client);
        let connection = (task.caller.edge_index, task.caller.conn);
        queue.connections.get_or_insert(connection).push_back(task);
        queue.size_bytes += task_bytes;
        self.size_bytes += task_bytes;
        None
    }

    fn pop(&mut self) -> Option<Task> {
        let queue = self.clients.advance()?;
        let tasks = queue.connections.advance()?;
        let task = tasks.pop_front()?;
        if tasks.is_empty() {
            queue.connections.remove_last();
        }

        queue.size_bytes -= task.size_bytes();
        self.size_bytes -= task.size_bytes();
        if queue.size_bytes == 0 {
            self.clients.remove_last();
        }
        Some(task)
    }

    fn remove_cancelled(&mut self, edge_index: usize, removed: &mut Vec<Task>) {
        let is_cancelled = |task: &Task| {
            task.caller.edge_index == edge_index && task.job.cancel_flag().is_cancelled()
        };

        self.clients.retain(|queue| {
            let start = removed.len();
            queue.connections.retain(|tasks| {
                for task in std::mem::take(tasks) {
                    if is_cancelled(&task) { removed.push(task) } else { tasks.push_back(task) }
                }
                !tasks.is_empty()
            });

            let freed_bytes: usize = removed[start..].iter().map(Task::size_bytes).sum();
            queue.size_bytes -= freed_bytes;
            self.size_bytes -= freed_bytes;
            queue.size_bytes > 0
        });
    }
}

/// A map that serves its entries in round-robin order. A new entry goes to the end.
struct RoundRobin<K, V> {
    entries: BTreeMap<K, V>,
    /// The keys of `entries`, in the order of their next turns.
    order: VecDeque<K>,
}

impl<K, V> Default for RoundRobin<K, V> {
    fn default() -> RoundRobin<K, V> {
        RoundRobin { entries: BTreeMap::new(), order: VecDeque::new() }
    }
}

impl<K: Ord + Copy, V: Default> RoundRobin<K, V> {
    fn get_or_insert(&mut self, key: K) -> &mut V {
        self.entries.entry(key).or_insert_with(|| {
            self.order.push_back(key);
            V::default()
        })
    }

    /// Makes the first entry the last one, and returns it.
    fn advance(&mut self) -> Option<&mut V> {
        let key = self.order.pop_front()?;
        self.order.push_back(key);
        self.entries.get_mut(&key)
    }

    fn remove_last(&mut self) {
        if let Some(key) = self.order.pop_back() {
            self.entries.remove(&key);
        }
    }

    fn retain(&mut self, mut is_kept: impl FnMut(&mut V) -> bool) {
        self.entries.retain(|_, value| is_kept(value));
        self.order.retain(|key| self.entries.contains_key(key));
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
        assert_eq!(workers.total_work(), 4 * 7);
    }

    #[test]
    fn new_clients_do_not_starve_a_waiting_one() {
        let workers = Workers::new(1 << 20, 1);
        submit(&workers, 1, 0, job());
        submit(&workers, 1, 1, job());

        for host in 2..5 {
            submit(&workers, host, host.into(), job());
            workers.run_next();
        }
        assert_eq!(completions(&workers), [(0, true), (2, true), (1, true)]);
    }

    #[test]
    fn a_thread_resumes_once_the_results_are_delivered() {
        let workers = Workers::new(1 << 20, 1);
        for tag in 0..3 {
            submit(&workers, 1, tag, Job::new(Lane::Read, 0, |meter| meter.reserve(TURN_MEMORY)));
        }
        workers.wait_and_run(Lane::Read);
        workers.wait_and_run(Lane::Read);

        std::thread::scope(|scope| {
            scope.spawn(|| workers.wait_and_run(Lane::Read));
            assert!(workers.has_jobs() && workers.size_bytes() > 2 * TURN_MEMORY);
            workers.take_completion(0);
        });
        assert_eq!(completions(&workers), [(1, true), (2, true)]);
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
