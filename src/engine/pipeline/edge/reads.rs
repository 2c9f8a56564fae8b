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

use std::mem::{replace, swap, take};

use quorate_api::door::{Consistency, QueryBatch, ReadItem, ReadResult};
use quorate_api::{CurrentViews, Meter, Realms};
use quorate_base::channel::Tx;
use quorate_base::{ConnId, Index, Nanos, work};
use quorate_tables::table::PREFETCH_KEYS_MAX;

use super::clients::Clients;
use super::read_order::Route;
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

/// The reads of an edge that are ready to be executed. The reads of one connection leave the queue
/// in their order.
#[derive(Default)]
pub struct ReadQueue {
    realms: Realms,
    view: ViewHandle,
    /// Until this time, the apply stage opens a view for this edge whenever it is idle.
    subscribed_until: Nanos,
    /// Whether a read has timed out since the last view arrived. If so, the apply stage is busy,
    /// and waiting would not help.
    is_view_overdue: bool,
    waiting: Reads,
    /// The next message to the apply stage.
    forwarded: Reads,
    /// Whether `forwarded` has a local read, which no write of its connection may overtake.
    has_unsent_local_read: bool,
    /// If set, the edge's unsent writes wait for earlier reads, but not beyond this time.
    write_deadline: Option<Nanos>,
    /// The connections whose `ReadOrder::route` has changed in this turn.
    blocked_connections: Vec<ConnId>,
    /// Buffers that are reused in each turn.
    unserved: Reads,
    reply: Vec<u8>,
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

    #[cfg(feature = "testing")]
    pub fn hold_view(&self) -> impl Sized + use<> {
        self.view.acquire()
    }

    /// Whether reads wait for a free slot in the channel to the apply stage.
    pub fn has_unsent(&self) -> bool {
        !self.forwarded.items.is_empty()
    }

    /// Whether the edge's unsent writes must wait for earlier reads. `has_barrier` means that one
    /// of them follows a local read of its connection.
    pub fn holds_back_writes(&self, has_barrier: bool) -> bool {
        self.has_unsent_local_read && has_barrier || self.write_deadline.is_some()
    }

    /// Sends the reads that the apply stage must serve, if its channel has room.
    pub fn send_forwarded(&mut self, to_apply: &mut Tx<Reads>, edge_id: u8) {
        if self.has_unsent() && to_apply.free_slots() > 0 {
            let Reads { items, queries, wants_views, .. } = &mut self.forwarded;
            to_apply.send(take_reads(items, queries, edge_id, take(wants_views)));
            self.has_unsent_local_read = false;
        }
    }

    /// Serves or forwards the queued reads, except those that can wait. Returns true if it has
    /// served any.
    pub fn serve(&mut self, clients: &mut Clients) -> bool {
        self.take_local_reads(clients);
        if self.waiting.items.is_empty() {
            return false;
        }

        let mut reads = replace(&mut self.waiting, take(&mut self.unserved));
        let work_limit = clients.connections.work.new_limit();
        for start in (0..reads.items.len()).step_by(PREFETCH_KEYS_MAX) {
            self.serve_group(clients, &reads, start, work_limit);
        }
        let served_count = reads.items.len() - self.waiting.items.len();
        clients.connections.counters.reads_from_view.add(served_count as u64);

        // The results may have made the sessions issue further reads, and writes behind those.
        self.take_local_reads(clients);
        reads.clear(WAITING_BYTES_MAX);
        swap(&mut reads, &mut self.waiting);
        self.forward_or_keep(clients, &reads);

        reads.clear(WAITING_BYTES_MAX);
        self.unserved = reads;
        self.reply.clear();
        self.reply.shrink_to(WAITING_BYTES_MAX);
        served_count > 0
    }

    /// Queues the local reads that the sessions have issued.
    fn take_local_reads(&mut self, clients: &mut Clients) {
        self.append(clients.connections.pending.reads.unsent(Consistency::Local));
    }

    /// Serves a few reads, and returns the rest of them to the queue. Groups are small, because a
    /// write must copy its pages while the edge holds the view.
    fn serve_group(
        &mut self,
        clients: &mut Clients,
        reads: &Reads,
        start: usize,
        work_limit: usize,
    ) {
        let shared_view = self.view.acquire();
        let mut view =
            shared_view.as_ref().map(|view| view.lock().expect("only this thread takes the lock"));
        if let Some(view) =
            view.as_mut().filter(|_| !clients.connections.work.has_reached(work_limit))
        {
            reads.prefetch_group(start, |realm, queries| view.prefetch(realm, queries));
        }

        for index in start..reads.items.len().min(start + PREFETCH_KEYS_MAX) {
            let mut item = reads.items[index];
            let query = reads.query(index);
            let conn = clients.requester(item.tag).conn;

            let route =
                self.serve_read(clients, view.as_deref(), conn, &mut item, query, work_limit);
            if route != Route::View {
                self.waiting.push(item, query);
                self.block_connection(clients, conn, route);
            }
        }
    }

    /// Keeps the later reads of a connection from overtaking one that takes this route.
    fn block_connection(&mut self, clients: &mut Clients, conn: ConnId, route: Route) {
        if let Some(order) =
            clients.connections.read_order(conn).filter(|order| order.route < route)
        {
            order.route = route;
            self.blocked_connections.push(conn);
        }
    }

    /// Serves a read and returns `Route::View`, or decides what else happens to it.
    fn serve_read(
        &mut self,
        clients: &mut Clients,
        view: Option<&CurrentViews>,
        conn: ConnId,
        item: &mut ReadItem,
        query: &[u8],
        work_limit: usize,
    ) -> Route {
        let Some(&mut order) = clients.connections.read_order(conn) else { return Route::Apply };
        let follows_write = item.after_sequence >= clients.oldest_write();
        if order.route == Route::Apply || follows_write {
            return Route::Apply;
        }

        let now = clients.connections.now;
        let view = view.filter(|_| item.read_index <= self.view.index);
        let is_next = order.route == Route::View && order.forwarded_count == 0;
        match view.filter(|_| is_next) {
            Some(_) if clients.connections.work.has_reached(work_limit) => {
                item.wait_deadline = Nanos(0);
                let age = now.since(clients.requester(item.tag).started_at);
                if age < BACKLOG_AGE_MAX { Route::Wait } else { Route::Apply }
            }
            Some(view) => self.execute_read(clients, view, item, query),
            None if !self.realms.is_short_query(item.realm, query) => Route::Apply,
            // The connection's first waiting read decides for the others.
            None if order.route == Route::Wait => {
                item.wait_deadline = now.plus(WAIT_MAX);
                Route::Wait
            }
            None => self.wait_for_view(now, item, view.is_some()),
        }
    }

    fn execute_read(
        &mut self,
        clients: &mut Clients,
        views: &CurrentViews,
        item: &ReadItem,
        query: &[u8],
    ) -> Route {
        let Some(view) = views.get(item.realm) else { return Route::Apply };
        let meter = Meter::for_turn(work::TURN_BUDGET);
        meter.charge(work::RECORD_COST);
        let query = item.query(query, &meter);

        let is_lent = clients.requester(item.tag).is_in_place
            && view.lend(&query, &mut |reply| {
                clients.connections.work.add(meter.work());
                clients.complete_metered_read(item.tag, ReadResult::Borrowed(reply), meter.cost());
            });
        if is_lent {
            return Route::View;
        }

        let mut reply = take(&mut self.reply);
        reply.clear();
        let is_served = view.read(&query, &mut reply);
        clients.connections.work.add(meter.work());

        if is_served {
            clients.complete_metered_read(item.tag, ReadResult::Reply(&reply), meter.cost());
        } else {
            let ticket = clients.requester(item.tag).ticket;
            clients.connections.settle(ticket, meter.cost());
        }
        self.reply = reply;
        if is_served { Route::View } else { Route::Apply }
    }

    /// Forwards all unserved reads of a connection, or none of them.
    fn forward_or_keep(&mut self, clients: &mut Clients, reads: &Reads) {
        let now = clients.connections.now;
        let is_overloaded =
            reads.items.len() > WAITING_READS_MAX || reads.queries.len() > WAITING_BYTES_MAX;
        let write_deadline = self.write_deadline.take().unwrap_or(now.plus(WAIT_MAX));

        for (item, query) in reads.iter() {
            let conn = clients.requester(item.tag).conn;
            let has_write = clients.connections.has_unsent_write(conn);
            let must_forward = is_overloaded || has_write && now >= write_deadline;

            let order = clients.connections.read_order(conn);
            if must_forward || order.is_none_or(|order| order.route == Route::Apply) {
                self.forward(clients, conn, item, query);
                continue;
            }

            if has_write {
                self.write_deadline = Some(write_deadline);
            }
            self.waiting.push(item, query);
        }

        for conn in self.blocked_connections.drain(..) {
            if let Some(order) = clients.connections.read_order(conn) {
                order.route = Route::View;
            }
        }
    }

    /// Adds a read to the next message to the apply stage.
    fn forward(&mut self, clients: &mut Clients, conn: ConnId, item: ReadItem, query: &[u8]) {
        if let Some(order) = clients.connections.read_order(conn) {
            order.forwarded_count += 1;
            clients.requester(item.tag).is_forwarded = true;
        }
        self.has_unsent_local_read |= !item.is_linearizable;
        self.forwarded.push(item, query);
    }
}

/// Takes this turn's queries, and preallocates the same capacity for the next turn.
pub fn take_reads(
    items: &mut Vec<ReadItem>,
    queries: &mut Vec<u8>,
    edge_id: u8,
    wants_views: bool,
) -> Reads {
    let next_items = Vec::with_capacity(items.len());
    let next_queries = Vec::with_capacity(queries.len());
    Reads {
        edge_id,
        wants_views,
        items: replace(items, next_items),
        queries: replace(queries, next_queries),
    }
}
