//! Serves reads from the view that the apply stage has opened (see `gate`), and forwards the others
//! to that stage.
//!
//! A view arrives on the same channel as changes and outcomes. So the edge has delivered every
//! event and reply that precedes the view, and none that follows it. Three more rules keep the
//! requests of a connection in order:
//!
//! - A read does not overtake an earlier read that waits here or at the apply stage.
//! - A read that must follow a pending write goes to the apply stage.
//! - A write waits briefly for the waiting reads of its connection. They then go to the apply stage
//!   before the write leaves.

use std::mem::{swap, take};

use quorate_api::door::{Consistency, QueryBatch, ReadItem, ReadResult, Requester};
use quorate_api::{CurrentViews, QueryBudget, Realms};
use quorate_base::{ConnId, Index, Nanos, work};
use quorate_tables::table::PREFETCH_KEYS_MAX;

use super::Edge;
use crate::gate::{SUBSCRIPTION_TIME, ViewHandle};
use crate::message::Reads;

/// A read that cannot use a view for this long goes to the apply stage.
pub const WAIT_MAX: Nanos = Nanos(200_000);
/// If a turn has no time left for a read of this age, the apply stage takes it over.
const BACKLOG_AGE_MAX: Nanos = Nanos(5_000_000);
/// Each turn visits and copies all waiting reads. If they exceed one of these limits, they all go
/// to the apply stage.
const WAITING_READS_MAX: usize = 4096;
const WAITING_BYTES_MAX: usize = 512 << 10;

/// The reads of an edge that are ready to be executed.
#[derive(Default)]
pub(super) struct ReadQueue {
    realms: Realms,
    view: ViewHandle,
    /// Until this time, the apply stage opens a view for this edge whenever it is idle.
    subscribed_until: Nanos,
    /// Whether a read has timed out since the last view arrived. If so, the apply stage is busy,
    /// and waiting would not help.
    is_view_overdue: bool,
    waiting: Reads,
    /// The next message to the apply stage.
    pub forwarded: Reads,
    /// Whether `forwarded` has a local read, which no write may overtake.
    pub has_unsent_local_read: bool,
    /// If set, the edge's unsent writes wait for earlier reads, but not beyond this time.
    pub write_deadline: Option<Nanos>,
    /// The connections whose `ReadOrder::route` has changed in this turn.
    blocked_connections: Vec<ConnId>,
    /// Buffers that are reused in each turn.
    unserved: Reads,
    reply: Vec<u8>,
}

/// Where a read is executed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    #[default]
    View,
    /// The read is tried again in a later turn.
    Wait,
    Apply,
}

/// The state that keeps the reads of one connection in order.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadOrder {
    /// The number of reads at the apply stage.
    pub forwarded_count: u32,
    /// The route of all reads that this turn has not served. It is `View` between turns.
    route: Route,
}

impl ReadQueue {
    pub fn new(realms: &Realms) -> ReadQueue {
        ReadQueue { realms: realms.clone(), ..ReadQueue::default() }
    }

    pub fn on_view(&mut self, view: ViewHandle) {
        self.view = view;
        self.is_view_overdue = false;
    }

    /// Adds linearizable reads whose read index is known.
    pub fn on_confirmed(&mut self, read_index: Index, reads: &Reads) {
        for (item, query) in reads.iter() {
            self.waiting.push(ReadItem { read_index, ..item }, query);
        }
    }

    /// Moves local reads from `batch` to the queue.
    fn append(&mut self, batch: &mut QueryBatch) {
        if self.waiting.items.is_empty() {
            swap(&mut self.waiting.items, &mut batch.items);
            swap(&mut self.waiting.queries, &mut batch.bytes);
        } else {
            let offset = self.waiting.queries.len() as u32;
            let shift = |item: ReadItem| ReadItem { end: item.end + offset, ..item };
            self.waiting.items.extend(batch.items.drain(..).map(shift));
            self.waiting.queries.append(&mut batch.bytes);
        }
    }

    /// The time at which a waiting read must be tried again. It is 0 if a read has not been tried
    /// yet.
    pub fn deadline(&self) -> Nanos {
        let read_deadlines = self.waiting.items.iter().map(|item| item.wait_deadline);
        read_deadlines.chain(self.write_deadline).min().unwrap_or(Nanos::MAX)
    }

    /// Decides whether a read waits. If `has_view` is set, it waits only for earlier reads at the
    /// apply stage.
    fn wait_for_view(&mut self, now: Nanos, item: &mut ReadItem, has_view: bool) -> Route {
        if item.wait_deadline == Nanos(0) {
            item.wait_deadline = now.plus(WAIT_MAX);
        }
        let is_late = now >= item.wait_deadline;

        if !has_view {
            self.is_view_overdue |= is_late;
            if self.is_view_overdue || now >= self.subscribed_until {
                self.forwarded.wants_views = true;
                self.subscribed_until = now.plus(Nanos(SUBSCRIPTION_TIME.0 / 4 * 3));
                return Route::Apply;
            }
        }
        if is_late { Route::Apply } else { Route::Wait }
    }
}

impl Edge {
    /// Lets the simulator hold the view while the apply stage runs, as an edge does in the middle
    /// of a group of reads.
    #[cfg(feature = "testing")]
    pub fn hold_view(&self) -> impl Sized + use<> {
        self.reads.view.acquire()
    }

    /// Serves or forwards the queued reads, except those that can wait. Returns true if it has
    /// served any.
    pub(super) fn serve_reads(&mut self) -> bool {
        self.take_local_reads();
        if self.reads.waiting.items.is_empty() {
            return false;
        }

        let mut reads = std::mem::replace(&mut self.reads.waiting, take(&mut self.reads.unserved));
        let work_limit = self.connections.work + work::TURN_BUDGET;
        for start in (0..reads.items.len()).step_by(PREFETCH_KEYS_MAX) {
            self.serve_group(&reads, start, work_limit);
        }
        let served_count = reads.items.len() - self.reads.waiting.items.len();
        self.connections.counters.reads_from_view.add(served_count as u64);

        // The results may have made the sessions issue further reads, and writes behind those.
        self.take_local_reads();
        reads.clear(WAITING_BYTES_MAX);
        swap(&mut reads, &mut self.reads.waiting);
        self.forward_or_keep(&reads);

        reads.clear(WAITING_BYTES_MAX);
        self.reads.unserved = reads;
        self.reads.reply.clear();
        self.reads.reply.shrink_to(WAITING_BYTES_MAX);
        served_count > 0
    }

    /// Queues the local reads that the sessions have issued.
    fn take_local_reads(&mut self) {
        self.reads.append(self.connections.pending.reads.unsent(Consistency::Local));
    }

    #[inline]
    fn requester(&mut self, item: &ReadItem) -> &mut Requester {
        self.connections.pending.reads.requester(item.tag)
    }

    /// Serves a few reads, and returns the rest of them to the queue. Groups are small, because a
    /// write must copy its pages while the edge holds the view.
    fn serve_group(&mut self, reads: &Reads, start: usize, work_limit: usize) {
        let shared_view = self.reads.view.acquire();
        let mut view =
            shared_view.as_ref().map(|view| view.lock().expect("only this thread takes the lock"));
        if let Some(view) = view.as_mut().filter(|_| self.connections.work < work_limit) {
            reads.prefetch_group(start, |realm, queries| view.prefetch(realm, queries));
        }

        for index in start..reads.items.len().min(start + PREFETCH_KEYS_MAX) {
            let mut item = reads.items[index];
            let query = reads.query(index);
            let conn = self.requester(&item).conn;

            let route = self.serve_read(view.as_deref(), conn, &mut item, query, work_limit);
            if route != Route::View {
                self.reads.waiting.push(item, query);
                self.block_connection(conn, route);
            }
        }
    }

    /// Keeps the later reads of a connection from overtaking one that takes this route.
    fn block_connection(&mut self, conn: ConnId, route: Route) {
        if let Some(order) = self.connections.read_order(conn).filter(|order| order.route < route) {
            order.route = route;
            self.reads.blocked_connections.push(conn);
        }
    }

    /// Serves a read and returns `Route::View`, or decides what else happens to it.
    fn serve_read(
        &mut self,
        view: Option<&CurrentViews>,
        conn: ConnId,
        item: &mut ReadItem,
        query: &[u8],
        work_limit: usize,
    ) -> Route {
        let Some(&mut order) = self.connections.read_order(conn) else { return Route::Apply };
        let follows_write =
            item.after_sequence >= self.connections.pending.writes.oldest_sequence();
        if order.route == Route::Apply || follows_write {
            return Route::Apply;
        }

        let now = self.connections.now;
        let view = view.filter(|_| item.read_index <= self.reads.view.index);
        let is_next = order.route == Route::View && order.forwarded_count == 0;
        match view.filter(|_| is_next) {
            Some(_) if self.connections.work >= work_limit => {
                item.wait_deadline = Nanos(0);
                let age = now.since(self.requester(item).started_at);
                if age < BACKLOG_AGE_MAX { Route::Wait } else { Route::Apply }
            }
            Some(view) => self.execute_read(view, item, query),
            None if !self.reads.realms.is_short_query(item.realm, query) => Route::Apply,
            // The connection's first waiting read decides for the others.
            None if order.route == Route::Wait => {
                item.wait_deadline = now.plus(WAIT_MAX);
                Route::Wait
            }
            None => self.reads.wait_for_view(now, item, view.is_some()),
        }
    }

    fn execute_read(&mut self, views: &CurrentViews, item: &ReadItem, query: &[u8]) -> Route {
        let Some(view) = views.get(item.realm) else { return Route::Apply };
        let query = item.query(query);

        let is_lent = self.requester(item).is_in_place
            && view.lend(&query, &mut |reply| {
                self.connections.work += work::RECORD_COST;
                self.complete_read(item.tag, ReadResult::Borrowed(reply));
            });
        if is_lent {
            return Route::View;
        }

        let mut budget = QueryBudget::new(work::RECORDS_PER_TURN);
        let mut reply = take(&mut self.reads.reply);
        reply.clear();
        let is_served = view.read(&query, &mut budget, &mut reply);
        self.connections.work += (work::RECORDS_PER_TURN - budget.visits) * work::RECORD_COST;

        if is_served {
            self.complete_read(item.tag, ReadResult::Reply(&reply));
        }
        self.reads.reply = reply;
        if is_served { Route::View } else { Route::Apply }
    }

    /// Forwards all unserved reads of a connection, or none of them.
    fn forward_or_keep(&mut self, reads: &Reads) {
        let now = self.connections.now;
        let is_overloaded =
            reads.items.len() > WAITING_READS_MAX || reads.queries.len() > WAITING_BYTES_MAX;
        let write_deadline = self.reads.write_deadline.take().unwrap_or(now.plus(WAIT_MAX));

        for (item, query) in reads.iter() {
            let conn = self.requester(&item).conn;
            let has_write = self.connections.has_unsent_write(conn);
            let must_forward = is_overloaded || has_write && now >= write_deadline;

            let order = self.connections.read_order(conn);
            if must_forward || order.is_none_or(|order| order.route == Route::Apply) {
                self.forward(conn, item, query);
                continue;
            }

            if has_write {
                self.reads.write_deadline = Some(write_deadline);
            }
            self.reads.waiting.push(item, query);
        }

        for conn in self.reads.blocked_connections.drain(..) {
            if let Some(order) = self.connections.read_order(conn) {
                order.route = Route::View;
            }
        }
    }

    /// Adds a read to the next message to the apply stage.
    fn forward(&mut self, conn: ConnId, item: ReadItem, query: &[u8]) {
        if let Some(order) = self.connections.read_order(conn) {
            order.forwarded_count += 1;
            self.requester(&item).is_forwarded = true;
        }
        self.reads.has_unsent_local_read |= !item.is_linearizable;
        self.reads.forwarded.push(item, query);
    }
}
