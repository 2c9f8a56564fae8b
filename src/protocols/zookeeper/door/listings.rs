//! The lists of sessions, ephemeral znodes and watches that the admin pages show. Keeping them up
//! to date would cost too much, so the thread that owns the data builds them on request.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_api::door::{Budget, Charge};

/// Each session's id with a list of znode paths.
pub type SessionPaths = Vec<(u64, Vec<String>)>;

/// Lists the sessions of each path.
pub fn sessions_by_path(watches: SessionPaths) -> BTreeMap<String, Vec<i64>> {
    let mut sessions = BTreeMap::<String, Vec<i64>>::new();
    for (session, paths) in watches {
        paths.into_iter().for_each(|path| sessions.entry(path).or_default().push(session as i64));
    }
    sessions
}

/// A copy of the data watches. Child watches are omitted, as in ZooKeeper.
#[derive(Debug, Default)]
pub struct WatchCopy {
    pub sessions: SessionPaths,
    /// The memory of `sessions` in `Listings::watch_budget`.
    pub charges: Vec<Charge>,
    /// Whether watches are missing because they did not fit into that budget.
    pub is_incomplete: bool,
}

/// The data of the `dump` page: the sessions' expiry times and ephemeral znodes.
#[derive(Debug, Default)]
pub struct Dump {
    /// The id of each session, and its expiry time in milliseconds of cluster time.
    pub expiries: Vec<(u64, u64)>,
    pub ephemerals: SessionPaths,
}

/// Passes one list from the thread that builds it to the admin page, and records which request the
/// list answers.
#[derive(Debug, Default)]
pub struct Slot<T> {
    completed_request_id: AtomicU64,
    list: Mutex<Option<T>>,
}

impl<T> Slot<T> {
    /// Builds and stores the list, unless this slot has already served `request_id`. The check is
    /// cheap enough to run in every turn.
    pub fn fill(&self, request_id: u64, build: impl FnOnce() -> T) {
        if self.completed_request_id.load(Ordering::Relaxed) != request_id {
            *self.list.lock().expect("the lock is not poisoned") = Some(build());
            self.completed_request_id.store(request_id, Ordering::Release);
        }
    }

    fn is_ready(&self, request_id: u64) -> bool {
        self.completed_request_id.load(Ordering::Acquire) >= request_id
    }

    /// Takes the list. Each list can be taken only once.
    pub fn take(&self) -> Option<T> {
        self.list.lock().expect("the lock is not poisoned").take()
    }
}

/// The lists that a node builds on request for its admin pages.
#[derive(Debug, Default)]
pub struct Listings {
    last_request: AtomicU64,
    last_dump_request: AtomicU64,
    pub dump: Slot<Dump>,
    /// Each edge's watches.
    pub watches: Vec<Slot<WatchCopy>>,
    /// Limits all copies of watches together, including unfinished ones and those in jobs.
    pub watch_budget: Budget,
}

impl Listings {
    pub fn new(edge_count: usize) -> Listings {
        Listings {
            watches: (0..edge_count).map(|_| Slot::default()).collect(),
            ..Listings::default()
        }
    }

    /// Requests all lists and returns the request id.
    pub fn request(&self) -> u64 {
        let request_id = self.request_watches();
        self.last_dump_request.fetch_max(request_id, Ordering::Relaxed);
        request_id
    }

    /// Requests only the lists of watches, and returns the request id.
    pub fn request_watches(&self) -> u64 {
        self.last_request.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn last_dump_request(&self) -> u64 {
        self.last_dump_request.load(Ordering::Relaxed)
    }

    pub fn last_request(&self) -> u64 {
        self.last_request.load(Ordering::Relaxed)
    }

    /// Whether all lists for this request are ready.
    pub fn are_ready(&self, request_id: u64) -> bool {
        self.dump.is_ready(request_id) && self.are_watches_ready(request_id)
    }

    /// Whether an edge has yet to list its watches for the last request.
    pub fn awaits_watches(&self, edge_id: u8) -> bool {
        let slot = self.watches.get(usize::from(edge_id));
        slot.is_some_and(|slot| !slot.is_ready(self.last_request()))
    }

    pub fn are_watches_ready(&self, request_id: u64) -> bool {
        self.watches.iter().all(|slot| slot.is_ready(request_id))
    }

    pub fn take_watches(&self) -> Option<WatchCopy> {
        let copies: Vec<Option<WatchCopy>> = self.watches.iter().map(Slot::take).collect();
        let mut watches = WatchCopy::default();
        for copy in copies {
            let copy = copy?;
            watches.sessions.extend(copy.sessions);
            watches.charges.extend(copy.charges);
            watches.is_incomplete |= copy.is_incomplete;
        }

        watches.sessions.sort_unstable();
        Some(watches)
    }
}
