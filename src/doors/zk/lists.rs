//! Lists for the admin pages that are too long to keep up to date. The thread that owns the data builds them on request.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Paths by session.
pub type Paths = Vec<(u64, Vec<String>)>;

/// The sessions with their expiry times, in milliseconds of cluster time, and their ephemeral znodes.
#[derive(Debug, Default)]
pub struct Dump {
    pub ends: Vec<(u64, u64)>,
    pub ephemerals: Paths,
}

/// Holds one list and the number of the request that it answers.
#[derive(Debug, Default)]
pub struct Slot<T> {
    answers: AtomicU64,
    list: Mutex<Option<T>>,
}

impl<T> Slot<T> {
    /// Builds the list if there is a new request. Otherwise the check costs two atomic loads.
    pub fn fill(&self, asked: u64, make: impl FnOnce() -> T) {
        if self.answers.load(Ordering::Relaxed) != asked {
            *self.list.lock().expect("the lock is not poisoned") = Some(make());
            self.answers.store(asked, Ordering::Release);
        }
    }

    fn answers(&self, asked: u64) -> bool {
        self.answers.load(Ordering::Acquire) >= asked
    }

    fn take(&self) -> Option<T> {
        self.list.lock().expect("the lock is not poisoned").take()
    }
}

/// The lists of a node.
#[derive(Debug, Default)]
pub struct Lists {
    asked: AtomicU64,
    pub dump: Slot<Dump>,
    /// Each lane's data watches. ZooKeeper lists no child watches either.
    pub watches: Vec<Slot<Paths>>,
}

impl Lists {
    pub fn new(lanes: usize) -> Lists {
        Lists { watches: (0..lanes).map(|_| Slot::default()).collect(), ..Lists::default() }
    }

    /// Requests all lists and returns the request's number.
    pub fn ask(&self) -> u64 {
        self.asked.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn asked(&self) -> u64 {
        self.asked.load(Ordering::Relaxed)
    }

    /// Whether all lists for this request are ready.
    pub fn are_there(&self, asked: u64) -> bool {
        self.dump.answers(asked) && self.watches.iter().all(|slot| slot.answers(asked))
    }

    /// Takes the dump. Each list can be taken only once.
    pub fn take_dump(&self) -> Option<Dump> {
        self.dump.take()
    }

    pub fn take_watches(&self) -> Option<Paths> {
        let lists: Vec<Option<Paths>> = self.watches.iter().map(Slot::take).collect();
        let mut all: Paths = lists.into_iter().collect::<Option<Vec<_>>>()?.concat();
        all.sort_unstable();
        Some(all)
    }
}
