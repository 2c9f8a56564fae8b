//! Whose ephemerals there are, and who stands in line by them. The state has them by session, so they are gone through a slice
//! a turn, when somebody asks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use quorate_realms::tree::{Tree, paths};

use super::top::Top;

/// Ephemerals of one turn, and of all turns for one question.
const SLICE: usize = 1_000;
const MOST: usize = 200_000;
/// Lines that are kept apart.
const LINES: usize = 10_000;

/// Those who want the same, by when they came. The first of them has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Line {
    pub people: u64,
    first: u64,
    pub holder: u64,
}

pub type Lines = BTreeMap<Vec<u8>, Line>;

/// `who` has come as number `came`.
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
    /// The session under way, its last path, and how many it has so far.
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

    /// The next slice, if somebody asks. False: it was not the last.
    pub fn see(&self, tree: &Tree) -> bool {
        if !self.is_wanted.load(Ordering::Acquire) {
            return true;
        }
        let mut going = self.going.lock().expect("nobody panics with it");
        if !going.go_on(tree) {
            return false;
        }
        *self.found.lock().expect("nobody panics with it") = Some(Arc::new(std::mem::take(&mut *going)));
        self.is_wanted.store(false, Ordering::Release);
        true
    }

    /// Given out once.
    pub fn take(&self) -> Option<Arc<Owned>> {
        self.found.lock().expect("nobody panics with it").take()
    }
}

impl Owned {
    /// True: that was all.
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

/// Of a node as the recipes for locks and elections make it: what it is about, and its number there. Other numbered
/// ephemerals are members of something, and wait for nobody.
pub fn place_in_line(path: &[u8]) -> Option<(&[u8], u64)> {
    const WORDS: [&[u8]; 5] = [b"lock", b"latch", b"lease", b"elect", b"leader"];
    let (above, name) = paths::split(path);
    let digits = name.last_chunk::<10>().filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    let says = path.to_ascii_lowercase();
    let is_line = WORDS.iter().any(|word| says.windows(word.len()).any(|part| part == *word));
    let came = std::str::from_utf8(digits).ok()?.parse().ok()?;
    is_line.then_some((above, came))
}
