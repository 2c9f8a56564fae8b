//! The waiting v2 watches of one lane, by path.
//!
//! This module delivers no events. A woken watch queries the realm for its next event, and waits again if there is none. Replies
//! and changes arrive in apply order, so no event is lost in between.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included};

use quorate_base::ConnId;
use quorate_realms::v2::ops::{below, is_hidden};

/// A path, whether the watch is recursive, and the connection and stream that wait.
pub type Waiter = (Vec<u8>, bool, ConnId, u32);

#[derive(Default)]
pub struct Waits {
    all: BTreeSet<Waiter>,
    /// The ranges of waiters to wake. Each excludes its start and includes its end.
    woken: VecDeque<(Waiter, Waiter)>,
}

const FIRST: ConnId = ConnId { slot: 0, generation: 0 };
const LAST: ConnId = ConnId { slot: u32::MAX, generation: u32::MAX };

impl Waits {
    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn add(&mut self, waiter: Waiter) {
        self.all.insert(waiter);
    }

    pub fn remove(&mut self, waiter: &Waiter) {
        self.all.remove(waiter);
    }

    fn wake(&mut self, from: (Vec<u8>, bool), to: (Vec<u8>, bool)) {
        let (from, to) = ((from.0, from.1, FIRST, 0), (to.0, to.1, LAST, u32::MAX));
        if self.all.range((Excluded(&from), Included(&to))).next().is_some() {
            self.woken.push_back((from, to));
        }
    }

    /// Wakes the affected watches. `changes` holds one byte that is 1 if a directory was deleted, then the changed path.
    pub fn on_changes(&mut self, changes: &[u8]) {
        let Some((is_gone, path)) = changes.split_first() else { return };
        self.wake((path.to_vec(), false), (path.to_vec(), true));
        for slash in (0..path.len()).filter(|at| path[*at] == b'/') {
            let above = &path[..slash];
            if below(path, above).is_some_and(|rest| !is_hidden(rest)) {
                self.wake((above.to_vec(), true), (above.to_vec(), true));
            }
        }
        if *is_gone == 1 {
            self.wake(([path, b"/"].concat(), false), ([path, b"0"].concat(), false)); // "0" follows "/" in ASCII.
        }
    }

    /// Wakes all watches after the state was replaced by a snapshot.
    pub fn on_jump(&mut self) {
        self.wake((Vec::new(), false), (vec![u8::MAX], true));
    }

    pub fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Removes and returns the next woken watch.
    pub fn next(&mut self) -> Option<(ConnId, u32)> {
        loop {
            let (from, to) = self.woken.front_mut()?;
            let Some(found) = self.all.range((Excluded(&*from), Included(&*to))).next().cloned() else {
                self.woken.pop_front();
                continue;
            };
            self.all.remove(&found);
            let stream = (found.2, found.3);
            *from = found; // The same change must not wake a watch that registers again.
            return Some(stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The streams that a change wakes.
    fn woken(changes: &[u8]) -> Vec<u32> {
        let mut waits = Waits::default();
        let all = [
            ("", true),
            ("", false),
            ("/a", true),
            ("/a", false),
            ("/a/b", false),
            ("/a/b/c", true),
            ("/ab", true),
        ];
        for ((path, recursive), stream) in all.into_iter().zip(1..) {
            waits.add((path.into(), recursive, FIRST, stream));
        }
        waits.on_changes(changes);
        let mut found = Vec::new();
        while let Some((_, stream)) = waits.next() {
            found.push(stream);
            waits.add(("/a".into(), true, FIRST, stream)); // The watch registers again.
            assert!(found.len() < 20, "for ever");
        }
        assert!(!waits.has_woken());
        found.sort_unstable();
        found.dedup();
        found
    }

    #[test]
    fn a_change_wakes_only_matching_waiters() {
        assert_eq!(woken(b"\0/a/b"), [1, 3, 5]);
        assert_eq!(woken(b"\0/a"), [1, 3, 4]);
        assert_eq!(woken(b"\x01/a"), [1, 3, 4, 5, 6], "a directory goes with all that lies in it");
        assert_eq!(woken(b"\0/a/_b/c"), [0u32; 0]);
        assert_eq!(woken(b"\0/_x"), [0u32; 0]);
    }
}
