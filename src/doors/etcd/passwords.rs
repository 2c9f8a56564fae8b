//! The task queue of the password thread. Hashing is slow by design, so it must not run on an edge lane. The same thread renders
//! the metrics page.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, OnceLock};

use quorate_observe::Text;

use crate::metrics::Scrape;

/// A queued job, with the lane that submitted it and that lane's number for it.
#[derive(Debug)]
pub struct Task {
    lane: u8,
    number: u64,
    job: Job,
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
    tasks: Mutex<VecDeque<Task>>,
    wake: Condvar,
    lanes: Vec<Done>,
    page: OnceLock<Page>,
}

#[derive(Default)]
struct Done {
    all: Mutex<Vec<(u64, Hash)>>,
    any: AtomicBool,
}

/// The maximum length of the queue. Further logins are refused.
const TASKS_MAX: usize = 1000;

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

    /// Queues a job. Returns false if the queue is full.
    pub fn submit(&self, lane: u8, number: u64, job: Job) -> bool {
        let mut tasks = self.tasks.lock().expect("the lock is not poisoned");
        if tasks.len() >= TASKS_MAX {
            return false;
        }
        match job {
            Job::Page(_) => tasks.push_front(Task { lane, number, job }), // Fast, so it goes first.
            _ => tasks.push_back(Task { lane, number, job }),
        }
        self.wake.notify_one();
        true
    }

    /// Takes the finished jobs of a lane.
    pub fn take(&self, lane: u8) -> Vec<(u64, Hash)> {
        let done = &self.lanes[usize::from(lane)];
        if !done.any.swap(false, Ordering::Acquire) {
            return Vec::new();
        }
        std::mem::take(&mut *done.all.lock().expect("the lock is not poisoned"))
    }

    /// Whether `work` would return without waiting.
    pub fn has_tasks(&self) -> bool {
        self.tasks.lock().is_ok_and(|tasks| !tasks.is_empty())
    }

    pub fn has_done(&self, lane: u8) -> bool {
        self.lanes[usize::from(lane)].any.load(Ordering::Acquire)
    }

    /// Waits for a job and runs it on the calling thread. Returns the lane to wake.
    pub fn work(&self) -> u8 {
        let mut tasks = self.tasks.lock().expect("the lock is not poisoned");
        while tasks.is_empty() {
            tasks = self.wake.wait(tasks).expect("the lock is not poisoned");
        }
        let Task { lane, number, job } = tasks.pop_front().expect("the queue is not empty");
        drop(tasks);
        let hash = match job {
            Job::Hash { password } => bcrypt::hash(password, self.cost).ok().map(String::into_bytes),
            Job::Check { password, hash } => {
                let text = std::str::from_utf8(&hash).unwrap_or_default();
                bcrypt::verify(password, text).unwrap_or(false).then_some(hash)
            }
            Job::Page(scrape) => {
                let mut text = Text::default();
                scrape.write(&mut text);
                self.page.get().into_iter().for_each(|page| page(&mut text, &scrape));
                Some(text.finish().into_bytes())
            }
        };
        let done = &self.lanes[usize::from(lane)];
        done.all.lock().expect("the lock is not poisoned").push((number, hash));
        done.any.store(true, Ordering::Release);
        lane
    }
}
