//! Gives the delayed connections their turns, in the order that the `Admission` chooses.

use std::ops::ControlFlow;

use quorate_api::accounts::{Tally, Ticket};
use quorate_api::door::{
    CONTENTION_TIME, Choice, Conditions, DELAY_MAX, Doors, Payer, PendingWrite, Resource, WriteCost,
};
use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos};

use super::Connections;
use super::input::InputBlock;
use super::memory::MemoryTracker;
use super::table::Connection;

/// The interval between two calls of `Door::on_delayed` for a connection.
const DELAY_NOTICE_INTERVAL: Nanos = Nanos(100_000_000);

/// The input that the edge keeps reading from a delayed connection.
const READ_AHEAD_BYTES: usize = 1 << 20;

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

/// Grants and notices.
impl Connections {
    /// Looks for contention if that is due, and tells the admission the state of the cluster.
    pub fn update_conditions(&mut self) {
        if self.now >= self.contention.deadline() {
            self.detect_contention();
        }

        let live = &self.pending.cluster_view.live;
        let contention_at = live.contention_at.read().max(live.peer_contention_at.read());
        let is_contended =
            contention_at > 0 && self.now < Nanos(contention_at).plus(CONTENTION_TIME);
        self.pending
            .admission
            .set_conditions(Conditions { has_leader: self.is_serving, is_contended });
    }

    #[cold]
    fn detect_contention(&mut self) {
        let accounts = &self.pending.ledger.accounts;
        let describe = |conn| {
            let link = &self.table.get(conn)?.link;
            Some((accounts.get(accounts.of_connection(&link.accounts)).client(), &link.activity))
        };

        if self.contention.end_interval(self.now, self.pending.admission.node(), describe) {
            self.pending.cluster_view.live.contention_at.set(self.now.0);
        }
    }

    /// Gives grants while the node has room. Returns true if more can follow in the next turn.
    pub fn give_grants(&mut self, doors: &mut Doors, net: &mut impl Net) -> bool {
        let log_time = Nanos(self.pending.cluster_view.live.log_time.read());
        let work_limit = self.work.new_limit();

        while let Some(choice) = self.pending.admission.next(self.now, log_time) {
            if self.work.has_reached(work_limit) || self.grant(doors, choice, net).is_break() {
                return true;
            }
        }
        false
    }

    /// Breaks after a step of a scan. Its output must be sent before the next step, and the
    /// connection would lose its share if others got the rest of each turn.
    fn grant(&mut self, doors: &mut Doors, choice: Choice, net: &mut impl Net) -> ControlFlow<()> {
        let conn = choice.conn;
        let link =
            &mut self.table.get_mut(conn).expect("a closed connection leaves the queue").link;
        let share = link.share.as_mut().expect("a waiting connection has a share");
        let Some(wait) = self.pending.admission.begin_grant(self.now, choice, share) else {
            return ControlFlow::Continue(());
        };

        let cost = Tally { wait_ns: wait.0, ..Tally::default() };
        self.pending.ledger.accounts.charge_connection(&link.accounts, cost);
        self.counters.admission_wait_us.add(wait.0 / 1000);

        self.with_session(conn, |session, cx| doors.on_admitted(session, cx));
        self.offer_blocked_input(doors, conn, net);

        let share = self.table.get_mut(conn).and_then(|connection| connection.link.share.as_mut());
        match share.is_some_and(|share| share.end_grant()) {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }

    fn offer_blocked_input(&mut self, doors: &mut Doors, conn: ConnId, net: &mut impl Net) {
        let has_input = self.table.get(conn).is_some_and(|connection| {
            !connection.is_closing() && connection.input.block() == InputBlock::Session
        });
        if has_input {
            self.process_input(doors, conn, &[], net);
        }
    }

    /// Calls `Door::on_delayed` where it is due. Returns true if more calls are due.
    pub fn notify_delayed(&mut self, doors: &mut Doors, net: &mut impl Net) -> bool {
        let admission = &self.pending.admission;
        let notices = &mut self.delay_notices;
        if admission.waiter_count() == 0 {
            notices.next_at = self.now.plus(DELAY_NOTICE_INTERVAL);
        } else if self.now >= notices.next_at {
            notices.next_at = self.now.plus(DELAY_NOTICE_INTERVAL);
            if notices.remaining.is_empty() {
                notices.remaining.extend(admission.delayed_connections(self.now));
            }
        }

        let work_limit = self.work.new_limit();
        while !self.work.has_reached(work_limit)
            && let Some(conn) = self.delay_notices.remaining.pop()
        {
            self.with_session(conn, |session, cx| doors.on_delayed(session, cx));
            self.offer_overdue_input(doors, conn, net);
        }
        !self.delay_notices.remaining.is_empty()
    }

    /// Lets a session reject the requests in its input that have waited too long.
    fn offer_overdue_input(&mut self, doors: &mut Doors, conn: ConnId, net: &mut impl Net) {
        let Some(Connection { link, input, .. }) = self.table.get_mut(conn) else { return };
        let Some(share) = &mut link.share else { return };
        let overdue_bytes = share.arrivals.check(self.now, input.len());
        let resource = if share.is_waiting_to_write() { Resource::Writes } else { Resource::Scans };
        let delay = self.pending.admission.delay_since(self.now, resource, Nanos(0));
        if overdue_bytes == 0 || delay < DELAY_MAX {
            return;
        }

        share.arrivals.overdue_bytes = overdue_bytes;
        self.offer_blocked_input(doors, conn, net);
        if let Some(connection) = self.table.get_mut(conn) {
            connection.link.share.iter_mut().for_each(|share| share.arrivals.overdue_bytes = 0);
        }
    }

    pub(super) fn admission_deadline(&self) -> Nanos {
        let admission = &self.pending.admission;
        let notice_at =
            if admission.waiter_count() > 0 { self.delay_notices.next_at } else { Nanos::MAX };
        admission.deadline(self.now).min(notice_at).min(self.contention.deadline())
    }
}

/// Costs.
impl Connections {
    /// Tells the admission what a write has cost. `work` is `None` if its outcome is unknown.
    #[inline]
    pub fn settle_write(&mut self, write: &PendingWrite, work: Option<usize>) {
        let latency = self.now.since(write.started_at);
        let cost = work.map(|work| WriteCost { latency, work: work + write.log_work() });

        let share = self.table.get_mut(write.conn).and_then(|Connection { link, .. }| {
            self.contention.add_work(&mut link.activity, cost.map_or(0, |cost| cost.work));
            link.share.as_deref_mut()
        });
        let payer =
            Payer { now: self.now, share, ledger: &self.pending.ledger, ticket: write.ticket };
        self.pending.admission.on_write_completed(write.conn, payer, cost);
    }

    /// Tells the admission what a scan has cost, in the realm and in the call with its result.
    pub fn settle_scan(
        &mut self,
        conn: ConnId,
        ticket: Ticket,
        estimate: u32,
        read_work: usize,
        call_work: usize,
    ) {
        let share = self.table.get_mut(conn).and_then(|Connection { link, .. }| {
            self.contention.add_work(&mut link.activity, read_work);
            link.share.as_deref_mut()
        });
        let payer = Payer { now: self.now, share, ledger: &self.pending.ledger, ticket };
        self.pending.admission.on_scan_completed(payer, estimate, read_work + call_work);
    }
}
