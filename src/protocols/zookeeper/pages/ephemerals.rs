//! Scans the ephemeral znodes to count them per session and to find lock queues. The scan runs on
//! request, one slice per turn.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use quorate_api::browse::{LockQueues, TopN};

use crate::realm::{Tree, paths};

/// The maximum number of ephemeral znodes scanned in one turn.
const ZNODES_PER_TURN: usize = 1_000;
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
    pub fn poll(&self, tree: &Tree) -> bool {
        if !self.is_requested.load(Ordering::Acquire) {
            return true;
        }
        let mut scan = self.scan.lock().expect("the lock is not poisoned");
        if !scan.step(tree) {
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
    fn step(&mut self, tree: &Tree) -> bool {
        let mut last_path = None;
        let mut remaining_visits = ZNODES_PER_TURN;
        let (session, after) = std::mem::take(&mut self.resume_after);
        let mut current_session = session;
        for (session, path) in tree.ephemerals_after(session, &after).take(ZNODES_PER_TURN) {
            if session != current_session {
                self.finish_session(current_session);
                current_session = session;
            }
            self.session_znode_count += 1;
            if let Some((lock_path, sequence)) = parse_lock_path(path) {
                self.queues.add_contender(lock_path, sequence, session);
            }
            last_path = Some(path);
            remaining_visits -= 1;
        }
        self.scanned_znode_count += ZNODES_PER_TURN - remaining_visits;
        if remaining_visits > 0 || self.scanned_znode_count >= ZNODES_MAX {
            self.finish_session(current_session);
            return true;
        }
        self.resume_after = (current_session, last_path.unwrap_or_default().to_vec());
        false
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
