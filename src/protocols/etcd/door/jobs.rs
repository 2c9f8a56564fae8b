//! The job queue of a worker thread. One thread hashes passwords, which is slow by design, and
//! renders the metrics page. Another one scans the history, and may wait for the disk.
//!
//! Scheduling is round-robin across client addresses, and across the connections of one address.
//! The queue holds only weak references to jobs, so ending a call cancels its queued job.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, Weak};

use quorate_base::ConnId;
use quorate_kv::ReadView;
use quorate_observe::MetricsWriter;

use crate::door::metrics::Scrape;
use crate::door::state::history_scan::HistoryPass;

/// The call that waits for a job.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub edge_index: u8,
    pub conn: ConnId,
    pub stream: u32,
}

struct Task {
    caller: Caller,
    /// The number of jobs that the same connection had in the queue when this task was added. Tasks
    /// with a lower rank run first.
    rank: usize,
    job: Weak<Job>,
}

impl Task {
    fn is_live(&self) -> bool {
        self.job.strong_count() > 0
    }
}

#[derive(Default)]
struct TaskQueues {
    /// The queued tasks of each client address, sorted by rank.
    queues: BTreeMap<IpAddr, VecDeque<Task>>,
    /// The address whose task ran last. The next task comes from the following address.
    last_address: Option<IpAddr>,
}

impl TaskQueues {
    fn pop(&mut self) -> Option<(Caller, Arc<Job>)> {
        loop {
            let next_queues =
                self.queues.range((self.last_address.map_or(Unbounded, Excluded), Unbounded));
            let address = *next_queues.chain(&self.queues).next()?.0;
            let queue = self.queues.get_mut(&address)?;
            while let Some(task) = queue.pop_front() {
                if let Some(job) = task.job.upgrade() {
                    self.last_address = Some(address);
                    return Some((task.caller, job));
                }
            }
            self.queues.remove(&address);
        }
    }
}

pub enum Job {
    /// Hashes a new password.
    Hash { password: Vec<u8> },
    /// Verifies a password against a stored hash.
    Verify { password: Vec<u8>, hash: Vec<u8> },
    /// Renders the metrics page.
    RenderMetrics(Box<Scrape>),
    /// Runs one step of a hash or a snapshot.
    Scan(Arc<ReadView>, Mutex<HistoryPass>),
}

/// Writes the node-wide metrics, which a single edge cannot access.
pub type MetricsCallback = Box<dyn Fn(&mut MetricsWriter, &Scrape) + Send + Sync>;

/// A job's result: the new hash, the hash that the password matches, or the metrics page. It is
/// `None` if the job failed or the password was wrong.
pub type JobResult = Option<Vec<u8>>;

/// The queues between a node's edges and one worker thread.
pub struct JobQueue {
    /// The bcrypt cost. Each increment doubles the time that hashing a password takes.
    cost: u32,
    tasks: Mutex<TaskQueues>,
    task_ready: Condvar,
    /// The results of finished jobs, indexed by edge.
    completions: Vec<Completions>,
    write_metrics: OnceLock<MetricsCallback>,
}

#[derive(Default)]
struct Completions {
    results: Mutex<Vec<(Caller, JobResult)>>,
    has_results: AtomicBool,
}

/// The maximum number of queued jobs per client address and per connection. A call that would
/// exceed either limit is rejected.
const JOBS_PER_ADDRESS_MAX: usize = 1000;
const JOBS_PER_CONNECTION_MAX: usize = 64;

impl std::fmt::Debug for JobQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JobQueue")
    }
}

impl JobQueue {
    pub fn new(cost: u32, edge_count: usize) -> JobQueue {
        JobQueue {
            cost,
            tasks: Mutex::default(),
            task_ready: Condvar::new(),
            write_metrics: OnceLock::new(),
            completions: (0..edge_count.max(1)).map(|_| Completions::default()).collect(),
        }
    }

    /// Registers the callback that writes the node-wide metrics.
    pub fn set_metrics_callback(&self, write_metrics: MetricsCallback) {
        let _ = self.write_metrics.set(write_metrics);
    }

    /// Queues a job. Returns false if the client's address or connection already has the maximum
    /// number of queued jobs.
    pub fn submit(&self, address: IpAddr, caller: Caller, job: &Arc<Job>) -> bool {
        let mut tasks = self.tasks.lock().expect("the lock is not poisoned");
        let queue = tasks.queues.entry(address).or_default();
        queue.retain(Task::is_live);
        let is_same_conn = |task: &&Task| {
            (task.caller.edge_index, task.caller.conn) == (caller.edge_index, caller.conn)
        };
        let rank = queue.iter().filter(is_same_conn).count();
        if queue.len() >= JOBS_PER_ADDRESS_MAX || rank >= JOBS_PER_CONNECTION_MAX {
            return false;
        }
        let index = match **job {
            Job::RenderMetrics(_) if rank == 0 => 0, // Rendering is fast, so this job runs first.
            _ => queue.partition_point(|task| task.rank <= rank),
        };
        queue.insert(index, Task { caller, rank, job: Arc::downgrade(job) });
        self.task_ready.notify_one();
        true
    }

    /// Takes the results of an edge's finished jobs.
    pub fn take_results(&self, edge_index: u8) -> Vec<(Caller, JobResult)> {
        let completions = &self.completions[usize::from(edge_index)];
        // Clear the flag before taking the results. The worker sets it after each push, so no
        // result is missed.
        if !completions.has_results.swap(false, Ordering::Acquire) {
            return Vec::new();
        }
        std::mem::take(&mut *completions.results.lock().expect("the lock is not poisoned"))
    }

    /// Whether `run_next_job` would return without waiting.
    pub fn has_tasks(&self) -> bool {
        self.tasks.lock().is_ok_and(|tasks| tasks.queues.values().flatten().any(Task::is_live))
    }

    pub fn has_results(&self, edge_index: u8) -> bool {
        self.completions[usize::from(edge_index)].has_results.load(Ordering::Acquire)
    }

    /// Waits for a job and runs it on the calling thread. Returns the index of the edge to wake.
    pub fn run_next_job(&self) -> u8 {
        let mut tasks = self.tasks.lock().expect("the lock is not poisoned");
        let (caller, job) = loop {
            match tasks.pop() {
                Some(next) => break next,
                None => tasks = self.task_ready.wait(tasks).expect("the lock is not poisoned"),
            }
        };
        drop(tasks);

        let result = match &*job {
            Job::Hash { password } => {
                bcrypt::hash(password, self.cost).ok().map(String::into_bytes)
            }
            Job::Verify { password, hash } => {
                let hash_text = std::str::from_utf8(hash).unwrap_or_default();
                bcrypt::verify(password, hash_text).unwrap_or(false).then(|| hash.clone())
            }
            Job::Scan(view, pass) => {
                pass.lock().expect("the lock is not poisoned").step(view);
                None
            }
            Job::RenderMetrics(scrape) => {
                let mut writer = MetricsWriter::default();
                scrape.write(&mut writer);
                self.write_metrics
                    .get()
                    .into_iter()
                    .for_each(|write_metrics| write_metrics(&mut writer, scrape));
                Some(writer.finish().into_bytes())
            }
        };

        let completions = &self.completions[usize::from(caller.edge_index)];
        completions.results.lock().expect("the lock is not poisoned").push((caller, result));
        completions.has_results.store(true, Ordering::Release);
        caller.edge_index
    }
}
