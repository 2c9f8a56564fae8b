//! Scans the ephemeral znodes to count them per session and to find lock queues. The scan runs on
//! request, one slice per turn.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use quorate_api::browse::{LockQueues, TopN};
use quorate_api::{Meter, Rate};

use crate::realm::{Tree, paths};

/// Searching a path for the keywords of locks, for each byte.
const SEARCH: Rate = Rate::units(16);
/// The maximum number of ephemeral znodes in a whole scan.
const ZNODES_MAX: usize = 200_000;

#[derive(Debug, Default)]
pub struct EphemeralScan {
    /// The sessions with the most ephemeral znodes.
    pub sessions: TopN<u64>,
    pub queues: LockQueues,
    /// The session and path of the last znode scanned. The next slice resumes after this znode.
    resume_after: (u64, Vec<u8>),
    /// The number of ephemeral znodes found so far for the session in `resume_after`.
    session_znode_count: u64,
    scanned_znode_count: usize,
}

#[derive(Debug, Default)]
pub struct EphemeralScanner {
    is_requested: AtomicBool,
    scan: Mutex<EphemeralScan>,
    result: Mutex<Option<Arc<EphemeralScan>>>,
}

impl EphemeralScanner {
    pub fn request(&self) {
        self.is_requested.store(true, Ordering::Release);
    }

    /// Scans the next slice if a scan was requested. Returns false while the scan is unfinished.
    pub fn poll(&self, tree: &Tree, meter: &Meter) -> bool {
        if !self.is_requested.load(Ordering::Acquire) {
            return true;
        }

        let mut scan = self.scan.lock().expect("the lock is not poisoned");
        if !scan.step(tree, meter) {
            return false;
        }
        *self.result.lock().expect("the lock is not poisoned") =
            Some(Arc::new(std::mem::take(&mut *scan)));
        self.is_requested.store(false, Ordering::Release);
        true
    }

    /// Takes the result of the last scan.
    pub fn take(&self) -> Option<Arc<EphemeralScan>> {
        self.result.lock().expect("the lock is not poisoned").take()
    }
}

impl EphemeralScan {
    /// Scans one slice. Returns true when the scan is finished.
    fn step(&mut self, tree: &Tree, meter: &Meter) -> bool {
        let (mut current_session, last_path) = std::mem::take(&mut self.resume_after);
        let remaining_count = ZNODES_MAX - self.scanned_znode_count;

        for (session, path) in
            tree.ephemerals_after(current_session, &last_path).take(remaining_count)
        {
            meter.charge(Rate::RECORD.cost(2) + SEARCH.cost(path.len()));
            if session != current_session {
                self.finish_session(current_session);
                current_session = session;
            }

            self.session_znode_count += 1;
            self.scanned_znode_count += 1;
            if let Some((lock_path, sequence)) = parse_lock_path(path) {
                self.queues.add_contender(lock_path, sequence, session);
            }

            if meter.should_yield() {
                self.resume_after = (session, path.to_vec());
                return false;
            }
        }

        self.finish_session(current_session);
        true
    }

    fn finish_session(&mut self, session: u64) {
        let count = std::mem::take(&mut self.session_znode_count);
        if count > 0 {
            self.sessions.insert(count, session);
        }
    }
}

/// If the path looks like part of a lock or election recipe, returns the lock's path and the
/// znode's sequence number. The path must contain a word such as `lock`, because other sequential
/// ephemeral znodes usually mark group members, not waiters.
pub fn parse_lock_path(path: &[u8]) -> Option<(&[u8], u64)> {
    const KEYWORDS: [&[u8]; 5] = [b"lock", b"latch", b"lease", b"elect", b"leader"];
    let (parent, name) = paths::split(path);
    let digits = name.last_chunk::<10>().filter(|digits| digits.iter().all(u8::is_ascii_digit))?;

    let lowercase_path = path.to_ascii_lowercase();
    let is_lock =
        KEYWORDS.iter().any(|word| lowercase_path.windows(word.len()).any(|part| part == *word));
    let sequence = std::str::from_utf8(digits).ok()?.parse().ok()?;
    is_lock.then_some((parent, sequence))
}
