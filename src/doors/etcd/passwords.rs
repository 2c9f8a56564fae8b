//! Passwords are hashed slowly on purpose, so somebody else does it: a thread that takes what the doors put here. It writes
//! the page of metrics, too.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, OnceLock};

use quorate_observe::Text;

use super::metrics::Moment;

/// What is to be done, for whom: a lane and its number for it.
#[derive(Debug)]
pub struct Task {
    lane: u8,
    number: u64,
    what: What,
}

#[derive(Debug)]
pub enum What {
    /// To keep.
    Hash { password: Vec<u8> },
    /// Whether this password has that hash.
    Check { password: Vec<u8>, hash: Vec<u8> },
    /// The page of metrics.
    Page(Box<Moment>),
}

/// Writes what the door does not know of its node.
pub type Page = Box<dyn Fn(&mut Text) + Send + Sync>;

/// A hash, or a page; for a check the hash that was right, and nothing if none was.
pub type Hash = Option<Vec<u8>>;

/// Shared by all lanes of a node and the thread.
pub struct Passwords {
    /// Of bcrypt: each one more takes twice as long.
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

/// More wait for nobody: whoever tries passwords by the thousand is refused.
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

    /// From now on this stands in the page of metrics.
    pub fn show(&self, page: Page) {
        let _ = self.page.set(page);
    }

    /// False: there is too much to do already.
    pub fn ask(&self, lane: u8, number: u64, what: What) -> bool {
        let mut tasks = self.tasks.lock().expect("nobody panics with it");
        if tasks.len() >= TASKS_MAX {
            return false;
        }
        match what {
            What::Page(_) => tasks.push_front(Task { lane, number, what }), // It takes no time.
            _ => tasks.push_back(Task { lane, number, what }),
        }
        self.wake.notify_one();
        true
    }

    /// What is done for this lane.
    pub fn take(&self, lane: u8) -> Vec<(u64, Hash)> {
        let done = &self.lanes[usize::from(lane)];
        if !done.any.swap(false, Ordering::Acquire) {
            return Vec::new();
        }
        std::mem::take(&mut *done.all.lock().expect("nobody panics with it"))
    }

    pub fn has_done(&self, lane: u8) -> bool {
        self.lanes[usize::from(lane)].any.load(Ordering::Acquire)
    }

    /// The thread's: waits for a task and does it. Returns the lane that is to be woken.
    pub fn work(&self) -> u8 {
        let mut tasks = self.tasks.lock().expect("nobody panics with it");
        while tasks.is_empty() {
            tasks = self.wake.wait(tasks).expect("nobody panics with it");
        }
        let Task { lane, number, what } = tasks.pop_front().expect("just seen");
        drop(tasks);
        let hash = match what {
            What::Hash { password } => bcrypt::hash(password, self.cost).ok().map(String::into_bytes),
            What::Check { password, hash } => {
                let text = std::str::from_utf8(&hash).unwrap_or_default();
                bcrypt::verify(password, text).unwrap_or(false).then_some(hash)
            }
            What::Page(moment) => {
                let mut text = Text::default();
                moment.write(&mut text);
                self.page.get().into_iter().for_each(|page| page(&mut text));
                Some(text.finish().into_bytes())
            }
        };
        let done = &self.lanes[usize::from(lane)];
        done.all.lock().expect("nobody panics with it").push((number, hash));
        done.any.store(true, Ordering::Release);
        lane
    }
}
