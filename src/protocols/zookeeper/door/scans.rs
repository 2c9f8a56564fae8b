//! Schedules scans. These are writes that visit a whole subtree, and reads of the index of
//! ephemeral znodes, which no view contains. Such a request is small, but blocks all later writes
//! while it runs. A node therefore submits only one scan at a time, round-robin across its edges
//! and each edge's connections.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use quorate_api::door::{Consistency, Cx, Outcome, SessionAccess};
use quorate_base::ConnId;

use super::session::Phase;
use super::words::Word;
use super::{Session, Zk};
use crate::realm::Tree;
use crate::realm::acl::AuthIdSet;
use crate::realm::read::{Query, internal_op};

/// The token of a write that scans a subtree. The outcome of such a write goes to the door instead
/// of the session, because the connection may close before it arrives.
pub const SCAN_TOKEN: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanKind {
    Write,
    /// The connection may close before the result arrives. So the door queues a read of its own
    /// behind this one, and the result of that *marker* ends the scan.
    Read,
}

/// A ticket lock that all edges of a node share. An edge holds it from the submission of a scan
/// until its outcome.
#[derive(Debug, Default)]
pub struct ScanLock {
    next_ticket: AtomicU64,
    current_ticket: AtomicU64,
}

#[derive(Default)]
pub struct ScanScheduler {
    /// The connection that submitted the latest scan.
    last_conn: Option<ConnId>,
    /// Whether the latest scan still awaits its outcome.
    is_pending: bool,
    /// Whether the latest scan is a read whose marker has not been issued yet.
    needs_marker: bool,
    waiting_conns: BTreeSet<ConnId>,
    /// This edge's ticket for the `ScanLock`. The edge has one while a scan is pending or a
    /// connection waits.
    ticket: Option<u64>,
}

impl ScanScheduler {
    pub fn has_work(&self, lock: &ScanLock) -> bool {
        self.needs_marker || self.next_ready(lock).is_some()
    }

    /// The waiting connection that may submit its scan now.
    fn next_ready(&self, lock: &ScanLock) -> Option<ConnId> {
        if self.is_pending || self.ticket? != lock.current_ticket.load(SeqCst) {
            return None;
        }
        let lower_bound = self.last_conn.map_or(Bound::Unbounded, Bound::Excluded);
        self.waiting_conns
            .range((lower_bound, Bound::Unbounded))
            .next()
            .or(self.waiting_conns.first())
            .copied()
    }

    /// Returns true if the connection may submit its scan now. Otherwise queues the connection.
    pub fn try_begin(&mut self, conn: ConnId, kind: ScanKind, lock: &ScanLock) -> bool {
        self.waiting_conns.insert(conn);
        self.ticket.get_or_insert_with(|| lock.next_ticket.fetch_add(1, SeqCst));
        let can_begin = self.next_ready(lock) == Some(conn);
        if can_begin {
            self.waiting_conns.remove(&conn);
            self.last_conn = Some(conn);
            self.is_pending = true;
            self.needs_marker = kind == ScanKind::Read;
        }
        can_begin
    }
}

impl Session {
    /// Issues the read for the four-letter word `dump`, or waits for its turn.
    pub(super) fn try_dump(&self, door: &mut Zk, cx: &mut Cx<'_>) {
        if door.scans.try_begin(cx.conn, ScanKind::Read, &door.stats.scan_lock) {
            self.read_internal(cx, Consistency::Local, internal_op::DUMP);
        }
    }

    fn on_scan_turn(&mut self, door: &mut Zk, cx: &mut Cx<'_>) {
        match self.phase {
            Phase::FourLetterWord(Word::Dump) => self.try_dump(door, cx),
            _ => self.process_queue(door, cx),
        }
    }
}

impl Zk {
    pub(super) fn end_scan(&mut self) {
        self.scans.is_pending = false;
        self.release_scan_lock();
    }

    pub(super) fn on_scan_outcome(
        &mut self,
        outcome: Outcome<'_>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        self.end_scan();
        if let Some(conn) = self.scans.last_conn {
            sessions.with_session(conn, |session, cx| session.on_outcome(self, cx, 0, outcome));
        }
    }

    pub(super) fn begin_next_scan(&mut self, sessions: &mut impl SessionAccess<Session>) {
        if let Some(conn) = self.scans.next_ready(&self.stats.scan_lock) {
            sessions.with_session(conn, |session, cx| session.on_scan_turn(self, cx));
            if !self.scans.is_pending {
                self.scans.waiting_conns.remove(&conn); // The connection has closed.
                self.release_scan_lock();
            }
        }

        if std::mem::take(&mut self.scans.needs_marker) {
            sessions.with_door_context(issue_marker);
        }
    }

    /// Passes the lock to the next edge, and takes a new ticket if more connections wait.
    fn release_scan_lock(&mut self) {
        let lock = &self.stats.scan_lock;
        if lock.current_ticket.fetch_add(1, SeqCst) + 1 < lock.next_ticket.load(SeqCst) {
            (self.wake_edges)();
        }
        self.scans.ticket =
            (!self.scans.waiting_conns.is_empty()).then(|| lock.next_ticket.fetch_add(1, SeqCst));
    }
}

fn issue_marker(cx: &mut Cx<'_>) {
    let ids = AuthIdSet::default();
    let query = Query { session: 0, ids: ids.bytes(), opcode: internal_op::STATS, record: &[] };
    cx.read(Tree::ID, Consistency::Local, SCAN_TOKEN, |out| query.write(out));
}
