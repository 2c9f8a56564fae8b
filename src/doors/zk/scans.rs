//! Writes that scan a subtree are short, but all later writes wait while they are applied. A lane therefore submits one at a time,
//! and its connections take turns.

use std::collections::BTreeSet;
use std::ops::Bound;

use quorate_base::ConnId;
use quorate_door::{Crowd, Outcome};

use super::{Session, Zk};

/// The token of such a write. Its outcome goes to the door, because the connection may close first.
pub const SCAN: u64 = 2;

#[derive(Default)]
pub struct Scans {
    /// The connection that has submitted the latest such write, and whether its outcome is pending.
    last: Option<ConnId>,
    is_pending: bool,
    waiting: BTreeSet<ConnId>,
}

impl Scans {
    /// The waiting connection that may submit its write now.
    pub fn due(&self) -> Option<ConnId> {
        let first = self.waiting.first().filter(|_| !self.is_pending)?;
        let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        Some(*self.waiting.range((after, Bound::Unbounded)).next().unwrap_or(first))
    }

    /// Returns false if the connection has to wait.
    pub fn try_begin(&mut self, conn: ConnId) -> bool {
        self.waiting.insert(conn);
        let may_begin = self.due() == Some(conn);
        if may_begin {
            self.waiting.remove(&conn);
            (self.last, self.is_pending) = (Some(conn), true);
        }
        may_begin
    }
}

impl Zk {
    pub(super) fn end_scan(&mut self, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        self.scans.is_pending = false;
        if let Some(conn) = self.scans.last {
            crowd.visit(conn, |session, cx| session.on_outcome(self, cx, 0, outcome));
        }
    }

    pub(super) fn begin_next_scan(&mut self, crowd: &mut impl Crowd<Session>) {
        if let Some(conn) = self.scans.due() {
            crowd.visit(conn, |session, cx| session.pump(self, cx));
            if !self.scans.is_pending {
                self.scans.waiting.remove(&conn); // It has closed.
            }
        }
    }
}
