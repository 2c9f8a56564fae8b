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

use quorate_base::{ConnId, Index, Nanos, work};
use quorate_doors::{QueryBatch, ReadItem, ReadResult};
use quorate_realms::{CurrentView, QueryBudget};
use quorate_tables::table::PREFETCH_KEYS_MAX;

use super::Edge;
use crate::gate::{SUBSCRIPTION_TIME, ViewHandle};
use crate::message::Reads;

/// A read that cannot use a view for this long goes to the apply stage.
const WAIT_MAX: Nanos = Nanos(200_000);
/// If a turn has no time left for a read of this age, the apply stage takes it over.
const BACKLOG_AGE_MAX: Nanos = Nanos(5_000_000);
/// Each turn visits and copies all waiting reads. If they exceed one of these limits, they all go
/// to the apply stage.
const WAITING_READS_MAX: usize = 4096;
const WAITING_BYTES_MAX: usize = 512 << 10;

/// The reads of an edge that are ready to be executed.
#[derive(Default)]
pub(super) struct ReadQueue {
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
    pub fn on_view(&mut self, view: ViewHandle) {
        self.view = view;
        self.is_view_overdue = false;
    }

    /// Adds linearizable reads whose read index is known.
    pub fn on_confirmed(&mut self, read_index: Index, reads: &Reads) {
        reads
            .iter()
            .for_each(|(item, query)| self.waiting.push(ReadItem { read_index, ..item }, query));
    }

    /// Moves local reads from `batch` to the queue.
    fn append(&mut self, batch: &mut QueryBatch) {
        if self.waiting.items.is_empty() {
            swap(&mut self.waiting.items, &mut batch.items);
            swap(&mut self.waiting.queries, &mut batch.bytes);
        } else {
            let offset = self.waiting.queries.len() as u32;
            self.waiting.items.extend(
                batch.items.drain(..).map(|item| ReadItem { end: item.end + offset, ..item }),
            );
            self.waiting.queries.append(&mut batch.bytes);
        }
    }

    /// The time at which a waiting read must be tried again. It is 0 if a read has not been tried
    /// yet.
    pub fn deadline(&self) -> Nanos {
        self.waiting
            .items
            .iter()
            .map(|item| item.wait_deadline)
            .chain(self.write_deadline)
            .min()
            .unwrap_or(Nanos::MAX)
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
        self.reads.append(&mut self.connections.pending.local_reads);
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
        self.reads.append(&mut self.connections.pending.local_reads);
        reads.clear(WAITING_BYTES_MAX);
        swap(&mut reads, &mut self.reads.waiting);
        self.forward_or_keep(&reads);
        reads.clear(WAITING_BYTES_MAX);
        self.reads.unserved = reads;
        self.reads.reply.clear();
        self.reads.reply.shrink_to(WAITING_BYTES_MAX);
        served_count > 0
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
            let conn = self.connections.pending.requester(item.tag).conn;
            let route = self.serve_read(view.as_deref(), conn, &mut item, query, work_limit);
            if route == Route::View {
                continue;
            }
            self.reads.waiting.push(item, query);
            if let Some(order) =
                self.connections.read_order(conn).filter(|order| order.route < route)
            {
                order.route = route;
                self.reads.blocked_connections.push(conn);
            }
        }
    }

    /// Serves a read and returns `Route::View`, or decides what else happens to it.
    fn serve_read(
        &mut self,
        view: Option<&CurrentView>,
        conn: ConnId,
        item: &mut ReadItem,
        query: &[u8],
        work_limit: usize,
    ) -> Route {
        let Some(&mut order) = self.connections.read_order(conn) else { return Route::Apply };
        if order.route == Route::Apply
            || item.after_sequence >= self.connections.pending.oldest_sequence()
        {
            return Route::Apply;
        }
        let is_next = order.route == Route::View && order.forwarded_count == 0;
        match view.filter(|_| is_next && item.read_index <= self.reads.view.index) {
            Some(_) if self.connections.work >= work_limit => {
                item.wait_deadline = Nanos(0);
                let age = self
                    .connections
                    .now
                    .since(self.connections.pending.requester(item.tag).started_at);
                if age < BACKLOG_AGE_MAX { Route::Wait } else { Route::Apply }
            }
            Some(view) => self.execute_read(view, item, query),
            None if !CurrentView::supports(item.realm, query) => Route::Apply,
            // The connection's first waiting read decides for the others.
            None if order.route == Route::Wait => {
                item.wait_deadline = self.connections.now.plus(WAIT_MAX);
                Route::Wait
            }
            None => {
                self.wait_for_view(item, view.is_some() && item.read_index <= self.reads.view.index)
            }
        }
    }

    fn execute_read(&mut self, view: &CurrentView, item: &ReadItem, query: &[u8]) -> Route {
        if self.connections.pending.requester(item.tag).wants_found
            && let Some((found, page)) =
                view.keys.as_ref().and_then(|keys| keys.get(item.user, query))
        {
            self.connections.work += work::RECORD_COST;
            self.complete_read(item.tag, ReadResult::Found(&found, Some(page)));
            return Route::View;
        }
        let mut budget = QueryBudget { visits: work::RECORDS_PER_TURN, resume: None };
        let mut buffer = take(&mut self.reads.reply);
        let reply = view.read(item.realm, item.user, query, &mut budget, &mut buffer);
        self.connections.work += (work::RECORDS_PER_TURN - budget.visits) * work::RECORD_COST;
        let route = if reply.is_some() { Route::View } else { Route::Apply };
        if let Some(reply) = reply {
            self.complete_read(item.tag, ReadResult::Reply(reply));
        }
        self.reads.reply = buffer;
        route
    }

    /// Decides whether a read waits. If `has_view` is set, it waits only for earlier reads at the
    /// apply stage.
    fn wait_for_view(&mut self, item: &mut ReadItem, has_view: bool) -> Route {
        let now = self.connections.now;
        let queue = &mut self.reads;
        if item.wait_deadline == Nanos(0) {
            item.wait_deadline = now.plus(WAIT_MAX);
        }
        let is_late = now >= item.wait_deadline;
        if !has_view {
            queue.is_view_overdue |= is_late;
            if queue.is_view_overdue || now >= queue.subscribed_until {
                queue.forwarded.wants_views = true;
                queue.subscribed_until = now.plus(Nanos(SUBSCRIPTION_TIME.0 / 4 * 3));
                return Route::Apply;
            }
        }
        if is_late { Route::Apply } else { Route::Wait }
    }

    /// Forwards all unserved reads of a connection, or none of them.
    fn forward_or_keep(&mut self, reads: &Reads) {
        let is_overloaded =
            reads.items.len() > WAITING_READS_MAX || reads.queries.len() > WAITING_BYTES_MAX;
        let write_deadline =
            self.reads.write_deadline.take().unwrap_or(self.connections.now.plus(WAIT_MAX));
        for (item, query) in reads.iter() {
            let conn = self.connections.pending.requester(item.tag).conn;
            let has_write = self.connections.has_unsent_write(conn);
            let must_forward = is_overloaded || has_write && self.connections.now >= write_deadline;
            if let Some(order) = self.connections.read_order(conn) {
                if !must_forward && order.route != Route::Apply {
                    if has_write {
                        self.reads.write_deadline = Some(write_deadline);
                    }
                    self.reads.waiting.push(item, query);
                    continue;
                }
                order.forwarded_count += 1;
                self.connections.pending.requester(item.tag).is_forwarded = true;
            }
            self.reads.has_unsent_local_read |= !item.is_linearizable;
            self.reads.forwarded.push(item, query);
        }
        for conn in self.reads.blocked_connections.drain(..) {
            self.connections
                .read_order(conn)
                .into_iter()
                .for_each(|order| order.route = Route::View);
        }
    }
}

#[cfg(test)]
mod tests;
