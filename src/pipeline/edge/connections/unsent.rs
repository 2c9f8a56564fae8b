//! Counts unsent output and incomplete requests over all connections of a lane, and finds the connections with most of it.

use std::collections::BTreeSet;

use quorate_base::ConnId;

/// How many connections are checked to find one that does not read.
const CANDIDATES: usize = 256;

/// Tracks the largest buffers to within a factor of two, so that most sends change only one number.
#[derive(Debug)]
pub(super) struct Unsent {
    total: usize,
    /// The limit divided by the number of connections. If the total exceeds the limit, some connection exceeds this share.
    share: usize,
    /// Connections above `share`, each with `log2(bytes / share)`.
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
