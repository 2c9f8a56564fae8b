//! The task queue of the password thread. Hashing is slow by design, so it must not run on an edge lane. The same thread renders
//! the metrics page.
//!
//! Client addresses take turns, and so do the connections of one address. A call owns its job, so the job ends with the call.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, Weak};

use quorate_base::ConnId;
use quorate_observe::Text;

use crate::metrics::Scrape;

/// The call that waits for a job.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub lane: u8,
    pub conn: ConnId,
    pub stream: u32,
}

struct Task {
    caller: Caller,
    /// The number of jobs that the connection already had in the queue.
    rank: usize,
    job: Weak<Job>,
}

impl Task {
    fn is_wanted(&self) -> bool {
        self.job.strong_count() > 0
    }
}

#[derive(Default)]
struct Tasks {
    /// Each queue is sorted by rank.
    queues: BTreeMap<IpAddr, VecDeque<Task>>,
    served: Option<IpAddr>,
}

impl Tasks {
    fn pop(&mut self) -> Option<(Caller, Arc<Job>)> {
        loop {
            let later = self.queues.range((self.served.map_or(Unbounded, Excluded), Unbounded));
            let address = *later.chain(&self.queues).next()?.0;
            let queue = self.queues.get_mut(&address)?;
            while let Some(task) = queue.pop_front() {
                if let Some(job) = task.job.upgrade() {
                    self.served = Some(address);
                    return Some((task.caller, job));
                }
            }
            self.queues.remove(&address);
        }
    }
}

#[derive(Debug)]
pub enum Job {
    /// Hashes a new password.
    Hash { password: Vec<u8> },
    /// Verifies a password against a stored hash.
    Check { password: Vec<u8>, hash: Vec<u8> },
    /// Renders the metrics page.
    Page(Box<Scrape>),
}

/// Writes the node-wide metrics, to which a single lane has no access.
pub type Page = Box<dyn Fn(&mut Text, &Scrape) + Send + Sync>;

/// A job's result: the new hash, the verified hash or the page. `None` if the job failed or the password was wrong.
pub type Hash = Option<Vec<u8>>;

/// The queues between a node's lanes and its password thread.
pub struct Passwords {
    /// The bcrypt cost. Each increment doubles the time of a hash.
    cost: u32,
    tasks: Mutex<Tasks>,
    wake: Condvar,
    lanes: Vec<Done>,
    page: OnceLock<Page>,
}

#[derive(Default)]
struct Done {
    all: Mutex<Vec<(Caller, Hash)>>,
    any: AtomicBool,
}

/// The most queued jobs of one address, and of one connection. Further logins are rejected.
const PER_ADDRESS: usize = 1000;
const PER_CONNECTION: usize = 64;

impl Passwords {
    pub fn new(cost: u32, lanes: usize) -> Passwords {
        Passwords {
            cost,
            tasks: Mutex::default(),
            wake: Condvar::new(),
            page: OnceLock::new(),
            lanes: (0..lanes.max(1)).map(|_| Done::default()).collect(),
        }
    }

    /// Registers the writer of the node-wide metrics.
    pub fn show(&self, page: Page) {
        let _ = self.page.set(page);
    }

    /// Queues a job. Returns false if the client has used up its share of the queue.
    pub fn submit(&self, from: IpAddr, caller: Caller, job: &Arc<Job>) -> bool {
        let mut tasks = self.tasks.lock().expect("the lock is not poisoned");
        let queue = tasks.queues.entry(from).or_default();
        queue.retain(Task::is_wanted);
        let is_own = |task: &&Task| (task.caller.lane, task.caller.conn) == (caller.lane, caller.conn);
        let rank = queue.iter().filter(is_own).count();
        if queue.len() >= PER_ADDRESS || rank >= PER_CONNECTION {
            return false;
        }
        let at = match **job {
            Job::Page(_) if rank == 0 => 0, // Fast, so it goes first.
            _ => queue.partition_point(|task| task.rank <= rank),
        };
        queue.insert(at, Task { caller, rank, job: Arc::downgrade(job) });
        self.wake.notify_one();
        true
    }

    /// Takes the finished jobs of a lane.
    pub fn take(&self, lane: u8) -> Vec<(Caller, Hash)> {
        let done = &self.lanes[usize::from(lane)];
        if !done.any.swap(false, Ordering::Acquire) {
            return Vec::new();
        }
        std::mem::take(&mut *done.all.lock().expect("the lock is not poisoned"))
    }

    /// Whether `work` would return without waiting.
    pub fn has_tasks(&self) -> bool {
        self.tasks.lock().is_ok_and(|tasks| tasks.queues.values().flatten().any(Task::is_wanted))
    }

    pub fn has_done(&self, lane: u8) -> bool {
        self.lanes[usize::from(lane)].any.load(Ordering::Acquire)
    }

    /// Waits for a job and runs it on the calling thread. Returns the lane to wake.
    pub fn work(&self) -> u8 {
        let mut tasks = self.tasks.lock().expect("the lock is not poisoned");
        let (caller, job) = loop {
            match tasks.pop() {
                Some(next) => break next,
                None => tasks = self.wake.wait(tasks).expect("the lock is not poisoned"),
            }
        };
        drop(tasks);
        let hash = match &*job {
            Job::Hash { password } => bcrypt::hash(password, self.cost).ok().map(String::into_bytes),
            Job::Check { password, hash } => {
                let text = std::str::from_utf8(hash).unwrap_or_default();
                bcrypt::verify(password, text).unwrap_or(false).then(|| hash.clone())
            }
            Job::Page(scrape) => {
                let mut text = Text::default();
                scrape.write(&mut text);
                self.page.get().into_iter().for_each(|page| page(&mut text, scrape));
                Some(text.finish().into_bytes())
            }
        };
        let done = &self.lanes[usize::from(caller.lane)];
        done.all.lock().expect("the lock is not poisoned").push((caller, hash));
        done.any.store(true, Ordering::Release);
        caller.lane
    }
}
