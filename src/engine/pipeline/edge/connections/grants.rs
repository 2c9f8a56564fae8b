//! Lets the delayed connections write, in the order that the `Admission` chooses.

use quorate_api::door::{Doors, PendingWrite, WriteCost};
use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos};

use super::Connections;
use super::input::InputBlock;
use super::memory::MemoryTracker;
use super::table::Connection;

/// The interval between two calls of `Door::on_delayed` for a connection.
const DELAY_NOTICE_INTERVAL: Nanos = Nanos(100_000_000);

/// The input that the edge keeps reading from a delayed connection.
const READ_AHEAD_BYTES: usize = 128 << 10;

/// Whether to keep reading although the connection's input is blocked. Without its next requests, a
/// delayed connection would leave the queue after each grant, and lose its share to others.
#[inline]
pub fn reads_ahead(connection: &Connection, memory: &MemoryTracker) -> bool {
    connection.link.is_delayed()
        && connection.input.len() < READ_AHEAD_BYTES
        && connection.input.block() == InputBlock::Session
        && memory.is_plentiful()
}

/// The progress of the calls of `Door::on_delayed`.
#[derive(Default)]
pub struct DelayNotices {
    next_at: Nanos,
    /// The connections that have yet to be called in this interval.
    remaining: Vec<ConnId>,
}

impl Connections {
    /// Gives grants while the node has room. Returns true if more can follow in the next turn.
    pub fn grant_writes(&mut self, doors: &mut Doors, net: &mut impl Net) -> bool {
        let work_limit = self.work.new_limit();
        while let Some(conn) = self.next_writer() {
            if self.work.has_reached(work_limit) {
                return true;
            }
            self.grant(doors, conn, net);
        }
        false
    }

    fn next_writer(&mut self) -> Option<ConnId> {
        let admission = self.pending.admission.as_mut()?;
        let log_time = Nanos(self.pending.cluster_view.live.log_time.read());
        admission.next(self.now, log_time, self.is_serving)
    }

    fn grant(&mut self, doors: &mut Doors, conn: ConnId, net: &mut impl Net) {
        let admission = self.pending.admission.as_mut().expect("it has chosen the connection");
        let share = self.table.get_mut(conn).and_then(|connection| connection.link.share.as_mut());
        admission.begin_grant(conn, share.expect("a closed connection leaves the queue"));

        self.with_session(conn, |session, cx| doors.on_admitted(session, cx));
        let has_input = self.table.get(conn).is_some_and(|connection| {
            !connection.is_closing() && connection.input.block() == InputBlock::Session
        });
        if has_input {
            self.process_input(doors, conn, &[], net);
        }

        if let Some(connection) = self.table.get_mut(conn) {
            connection.link.share.iter_mut().for_each(|share| share.end_grant());
        }
    }

    /// Tells the admission what a write has cost. `work` is `None` if its outcome is unknown.
    #[inline]
    pub fn settle_write(&mut self, write: &PendingWrite, work: Option<usize>) {
        let Some(admission) = &mut self.pending.admission else { return };
        let latency = self.now.since(write.started_at);
        let cost = work.map(|work| WriteCost { latency, work: work + write.log_work() });

        let connection = self.table.get_mut(write.conn);
        let share = connection.and_then(|connection| connection.link.share.as_deref_mut());
        admission.on_completed(cost, share);
    }

    /// Calls `Door::on_delayed` where it is due. Returns true if more calls are due.
    pub fn notify_delayed(&mut self, doors: &mut Doors) -> bool {
        let Some(admission) = &self.pending.admission else { return false };
        let notices = &mut self.delay_notices;
        if admission.has_waiters() && self.now >= notices.next_at {
            notices.next_at = self.now.plus(DELAY_NOTICE_INTERVAL);
            if notices.remaining.is_empty() && admission.is_making_progress(self.now) {
                notices.remaining.extend(admission.waiters());
            }
        }

        let work_limit = self.work.new_limit();
        while !self.work.has_reached(work_limit)
            && let Some(conn) = self.delay_notices.remaining.pop()
        {
            self.with_session(conn, |session, cx| doors.on_delayed(session, cx));
        }
        !self.delay_notices.remaining.is_empty()
    }

    pub(super) fn admission_deadline(&self) -> Nanos {
        match &self.pending.admission {
            Some(admission) if admission.has_waiters() => {
                admission.deadline(self.now).min(self.delay_notices.next_at)
            }
            _ => Nanos::MAX,
        }
    }
}
