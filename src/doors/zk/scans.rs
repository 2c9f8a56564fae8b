//! Schedules scans, which are writes that visit a whole subtree. Such a write is small, but blocks all later writes while it is
//! applied. An edge therefore submits only one scan at a time, round-robin across its connections.

use std::collections::BTreeSet;
use std::ops::Bound;

use quorate_base::ConnId;
use quorate_door::{Outcome, SessionAccess};

use super::{Session, Zk};

/// The token of a write that scans a subtree. The outcome of such a write goes to the door instead of the session, because the
/// connection may close before it arrives.
pub const SCAN_TOKEN: u64 = 2;

#[derive(Default)]
pub struct ScanScheduler {
    /// The connection that submitted the latest scan.
    last_conn: Option<ConnId>,
    /// Whether the latest scan still awaits its outcome.
    is_pending: bool,
    waiting_conns: BTreeSet<ConnId>,
}

impl ScanScheduler {
    /// The waiting connection that may submit its write now.
    pub fn next_ready(&self) -> Option<ConnId> {
        let first_conn = self.waiting_conns.first().filter(|_| !self.is_pending)?;
        let lower_bound = self.last_conn.map_or(Bound::Unbounded, Bound::Excluded);
        Some(*self.waiting_conns.range((lower_bound, Bound::Unbounded)).next().unwrap_or(first_conn))
    }

    /// Returns true if the connection may submit its scan now. Otherwise queues the connection.
    pub fn try_begin(&mut self, conn: ConnId) -> bool {
        self.waiting_conns.insert(conn);
        let can_begin = self.next_ready() == Some(conn);
        if can_begin {
            self.waiting_conns.remove(&conn);
            self.last_conn = Some(conn);
            self.is_pending = true;
        }
        can_begin
    }
}

impl Zk {
    pub(super) fn end_scan(&mut self, outcome: Outcome<'_>, sessions: &mut impl SessionAccess<Session>) {
        self.scans.is_pending = false;
        if let Some(conn) = self.scans.last_conn {
            sessions.with_session(conn, |session, cx| session.on_outcome(self, cx, 0, outcome));
        }
    }

    pub(super) fn begin_next_scan(&mut self, sessions: &mut impl SessionAccess<Session>) {
        if let Some(conn) = self.scans.next_ready() {
            sessions.with_session(conn, |session, cx| session.process_queue(self, cx));
            if !self.scans.is_pending {
                self.scans.waiting_conns.remove(&conn); // The connection has closed.
            }
        }
    }
}
