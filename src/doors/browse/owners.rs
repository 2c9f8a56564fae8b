//! Scans the ephemeral znodes to count them per session and to find lock queues. The scan runs on request, one slice per turn.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use quorate_realms::tree::{Tree, paths};

use super::top::Top;

/// The maximum number of ephemeral znodes scanned in one turn. `MOST` limits the whole scan.
const SLICE: usize = 1_000;
const MOST: usize = 200_000;
/// The maximum number of lock queues that a scan records.
const LINES: usize = 10_000;

/// The queue of one lock: the number of contenders, the lowest sequence number, and its owner, who holds the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Line {
    pub people: u64,
    first: u64,
    pub holder: u64,
}

pub type Lines = BTreeMap<Vec<u8>, Line>;

/// Adds the session or lease `who`, with sequence number `came`, to the queue of lock `name`.
pub fn stand(lines: &mut Lines, name: &[u8], came: u64, who: u64) {
    if let Some(line) = lines.get_mut(name) {
        line.people += 1;
        if came < line.first {
            (line.first, line.holder) = (came, who);
        }
    } else if lines.len() < LINES {
        lines.insert(name.to_vec(), Line { people: 1, first: came, holder: who });
    }
}

#[derive(Debug, Default)]
pub struct Owned {
    /// Sessions by how many ephemerals they have.
    pub sessions: Top<u64>,
    pub lines: Lines,
    /// The scan's position, as session and path. `count` is that session's number of znodes so far.
    at: (u64, Vec<u8>),
    count: u64,
    seen: usize,
}

#[derive(Debug, Default)]
pub struct Owners {
    is_wanted: AtomicBool,
    going: Mutex<Owned>,
    found: Mutex<Option<Arc<Owned>>>,
}

impl Owners {
    pub fn ask(&self) {
        self.is_wanted.store(true, Ordering::Release);
    }

    /// Scans the next slice if a scan was requested. Returns false while the scan is unfinished.
    pub fn see(&self, tree: &Tree) -> bool {
        if !self.is_wanted.load(Ordering::Acquire) {
            return true;
        }
        let mut going = self.going.lock().expect("the lock is not poisoned");
        if !going.go_on(tree) {
            return false;
        }
        *self.found.lock().expect("the lock is not poisoned") = Some(Arc::new(std::mem::take(&mut *going)));
        self.is_wanted.store(false, Ordering::Release);
        true
    }

    /// Takes the result of the last scan.
    pub fn take(&self) -> Option<Arc<Owned>> {
        self.found.lock().expect("the lock is not poisoned").take()
    }
}

impl Owned {
    /// Scans one slice. Returns true when the scan is finished.
    fn go_on(&mut self, tree: &Tree) -> bool {
        let mut last = None;
        let mut left = SLICE;
        let (session, after) = std::mem::take(&mut self.at);
        let mut now = session;
        for (session, path) in tree.ephemerals_after(session, &after).take(SLICE) {
            if session != now {
                self.count_in(now);
                now = session;
            }
            self.count += 1;
            if let Some((line, came)) = place_in_line(path) {
                stand(&mut self.lines, line, came, session);
            }
            last = Some(path);
            left -= 1;
        }
        self.seen += SLICE - left;
        if left > 0 || self.seen >= MOST {
            self.count_in(now);
            return true;
        }
        self.at = (now, last.unwrap_or_default().to_vec());
        false
    }

    fn count_in(&mut self, session: u64) {
        let count = std::mem::take(&mut self.count);
        if count > 0 {
            self.sessions.offer(count, session);
        }
    }
}

/// If the path looks like part of a lock or election recipe, returns the lock's path and the znode's sequence number. Other
/// sequential ephemeral znodes usually mark group members, which are not waiters.
pub fn place_in_line(path: &[u8]) -> Option<(&[u8], u64)> {
    const WORDS: [&[u8]; 5] = [b"lock", b"latch", b"lease", b"elect", b"leader"];
    let (above, name) = paths::split(path);
    let digits = name.last_chunk::<10>().filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    let says = path.to_ascii_lowercase();
    let is_line = WORDS.iter().any(|word| says.windows(word.len()).any(|part| part == *word));
    let came = std::str::from_utf8(digits).ok()?.parse().ok()?;
    is_line.then_some((above, came))
}
