//! Counts unsent output and incomplete requests over all connections of a lane, and finds the connections with most of it.

use std::collections::BTreeSet;

use quorate_base::ConnId;

/// How many connections are checked to find one that does not read.
const CANDIDATES: usize = 256;

/// Knows the largest connections to within a factor of two, so that most sends only change one number.
#[derive(Debug)]
pub(super) struct Unsent {
    total: usize,
    /// If all connections together have too much, one of them has more than this.
    share: usize,
    /// Connections with more than `share`, with the binary logarithm of how many times as much they have.
    heavy: BTreeSet<(u32, ConnId)>,
}

impl Unsent {
    /// `most` bytes are allowed for `connections` connections together.
    pub fn new(most: usize, connections: usize) -> Unsent {
        Unsent { total: 0, share: (most / connections.max(1)).max(1), heavy: BTreeSet::new() }
    }

    pub fn total(&self) -> usize {
        self.total
    }

    pub fn change(&mut self, conn: ConnId, before: usize, now: usize) {
        self.total = self.total + now - before;
        let weight = |bytes: usize| (bytes / self.share).checked_ilog2();
        let (before, now) = (weight(before), weight(now));
        if before != now {
            before.map(|weight| self.heavy.remove(&(weight, conn)));
            now.map(|weight| self.heavy.insert((weight, conn)));
        }
    }

    /// The largest connections, in descending order; not all of them.
    pub fn largest(&self) -> impl Iterator<Item = ConnId> {
        self.heavy.iter().rev().take(CANDIDATES).map(|(_, conn)| *conn)
    }
}
