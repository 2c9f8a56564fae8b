//! The waiting v2 watches of one edge, by path.
//!
//! This module delivers no events. A woken watch queries the realm for its next event, and waits
//! again if there is none. Query replies and changes arrive in the order in which the apply stage
//! produced them, so a watch misses no event while it is not waiting.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included};

use quorate_api::{Meter, Rate};
use quorate_base::ConnId;

use crate::v2::ops::{is_hidden, strip_ancestor};

/// A waiting watch: its path, whether it is recursive, and its connection and stream.
pub type Waiter = (Vec<u8>, bool, ConnId, u32);

#[derive(Default)]
pub struct V2Waiters {
    waiters: BTreeSet<Waiter>,
    /// The ranges of waiters to wake. Each range excludes its start and includes its end.
    wake_ranges: VecDeque<(Waiter, Waiter)>,
}

const CONN_MIN: ConnId = ConnId { slot: 0, generation: 0 };
const CONN_MAX: ConnId = ConnId { slot: u32::MAX, generation: u32::MAX };

impl V2Waiters {
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    pub fn add(&mut self, waiter: Waiter) {
        self.waiters.insert(waiter);
    }

    pub fn remove(&mut self, waiter: &Waiter) {
        self.waiters.remove(waiter);
    }

    fn wake(&mut self, from: (Vec<u8>, bool), to: (Vec<u8>, bool)) {
        let from = (from.0, from.1, CONN_MIN, 0);
        let to = (to.0, to.1, CONN_MAX, u32::MAX);
        if self.waiters.range((Excluded(&from), Included(&to))).next().is_some() {
            self.wake_ranges.push_back((from, to));
        }
    }

    /// Wakes the watches that a change affects. The first byte of `changes` is 1 if a directory was
    /// deleted, and the rest is the changed path.
    pub fn on_changes(&mut self, changes: &[u8], meter: &Meter) {
        let Some((is_dir_deleted, path)) = changes.split_first() else { return };
        if self.waiters.is_empty() {
            return;
        }

        self.wake((path.to_vec(), false), (path.to_vec(), true));
        for slash in (0..path.len()).filter(|index| path[*index] == b'/') {
            meter.charge(Rate::RECORD.cost(2) + Rate::TRANSFER.cost(path.len()));
            let ancestor = &path[..slash];
            if strip_ancestor(path, ancestor).is_some_and(|rest| !is_hidden(rest)) {
                self.wake((ancestor.to_vec(), true), (ancestor.to_vec(), true));
            }
        }
        if *is_dir_deleted == 1 {
            // "0" follows "/" in ASCII.
            self.wake(([path, b"/"].concat(), false), ([path, b"0"].concat(), false));
        }
    }

    /// Wakes all watches after the state was replaced by a snapshot.
    pub fn wake_all(&mut self) {
        self.wake((Vec::new(), false), (vec![u8::MAX], true));
    }

    pub fn has_woken(&self) -> bool {
        !self.wake_ranges.is_empty()
    }

    /// Removes and returns the next woken watch.
    pub fn pop_woken(&mut self) -> Option<(ConnId, u32)> {
        loop {
            let (from, to) = self.wake_ranges.front_mut()?;
            let Some(waiter) =
                self.waiters.range((Excluded(&*from), Included(&*to))).next().cloned()
            else {
                self.wake_ranges.pop_front();
                continue;
            };
            self.waiters.remove(&waiter);
            let conn_and_stream = (waiter.2, waiter.3);
            *from = waiter; // Move past this waiter, so that the same change cannot wake it twice.
            return Some(conn_and_stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The streams that a change wakes.
    fn woken_streams(changes: &[u8]) -> Vec<u32> {
        let mut waiters = V2Waiters::default();
        let watches = [
            ("", true),
            ("", false),
            ("/a", true),
            ("/a", false),
            ("/a/b", false),
            ("/a/b/c", true),
            ("/ab", true),
        ];
        for ((path, is_recursive), stream) in watches.into_iter().zip(1..) {
            waiters.add((path.into(), is_recursive, CONN_MIN, stream));
        }
        waiters.on_changes(changes, &Meter::unlimited());
        let mut streams = Vec::new();
        while let Some((_, stream)) = waiters.pop_woken() {
            streams.push(stream);
            waiters.add(("/a".into(), true, CONN_MIN, stream)); // The watch registers again.
            assert!(streams.len() < 20, "a change wakes the same watch again");
        }
        assert!(!waiters.has_woken());
        streams.sort_unstable();
        streams.dedup();
        streams
    }

    #[test]
    fn a_change_wakes_only_matching_waiters() {
        assert_eq!(woken_streams(b"\0/a/b"), [1, 3, 5]);
        assert_eq!(woken_streams(b"\0/a"), [1, 3, 4]);
        assert_eq!(
            woken_streams(b"\x01/a"),
            [1, 3, 4, 5, 6],
            "deleting a directory wakes the watches below it"
        );
        assert_eq!(woken_streams(b"\0/a/_b/c"), [0u32; 0]);
        assert_eq!(woken_streams(b"\0/_x"), [0u32; 0]);
    }
}
