//! Gives the result of each request to the session or door that has issued it.

use quorate_api::door::{
    Consistency, Doors, INTERNAL_SLOT, Outcome, PendingWrite, ReadResult, Requester,
};
use quorate_base::meter::Cost;
use quorate_base::{ConnId, Nanos};

use super::connections::Connections;
use super::connections::table::Connection;
use super::latencies::{Latencies, OpKind};

/// The side of an edge that faces its clients. Each pending request ends here, exactly once.
pub struct Clients {
    pub doors: Doors,
    pub connections: Connections,
    pub latencies: Latencies,
}

impl Clients {
    pub fn new(doors: Doors, connections: Connections) -> Clients {
        let latencies = Latencies::new(doors.names());
        Clients { doors, connections, latencies }
    }

    /// The sequence number of the oldest pending write, or of the next write if none is pending.
    #[inline]
    pub fn oldest_write(&self) -> u64 {
        self.connections.pending.writes.oldest_sequence()
    }

    /// Completes all pending writes below this sequence number with an unknown outcome.
    pub fn fail_writes_below(&mut self, sequence: u64) {
        while self.oldest_write() < sequence && self.connections.pending.writes.count() > 0 {
            self.complete_write(self.oldest_write(), Outcome::Unknown, Cost::default());
        }
    }

    /// Ends the oldest pending write, and gives its outcome to the door.
    pub fn complete_write(&mut self, sequence: u64, outcome: Outcome<'_>, cost: Cost) {
        match outcome {
            Outcome::Done { .. } => self.connections.counters.writes.add(1),
            Outcome::Unknown => self.connections.counters.writes_unknown.add(1),
        }

        let write = self.connections.pending.writes.complete(sequence);
        let PendingWrite { conn, token, started_at, ticket, .. } = write;
        self.connections.pending.ledger.charge(ticket, write.log_work());
        self.connections.pending.ledger.charge_data(ticket, cost);
        self.connections.settle(ticket, cost);
        self.connections.settle_write(&write, outcome.reply().map(|_| cost.work));
        self.record_latency(conn, OpKind::Write, started_at);

        let Clients { doors, connections, .. } = self;
        if conn.slot == INTERNAL_SLOT {
            connections.pending.ledger.release(ticket);
            return doors.on_internal_outcome(conn.generation, token, outcome, connections);
        }
        connections
            .with_ticket(conn, ticket, |session, cx| doors.on_outcome(session, cx, token, outcome));
    }

    /// The requester of a read that has not completed.
    #[inline]
    pub fn requester(&mut self, tag: u64) -> &mut Requester {
        self.connections.pending.reads.requester(tag)
    }

    /// Ends a pending read, and gives its result to the door.
    pub fn complete_read(&mut self, tag: u64, result: ReadResult<'_>) {
        self.complete_metered_read(tag, result, Cost::default());
    }

    /// Like `complete_read`, for a read or a job whose cost is known.
    pub fn complete_metered_read(&mut self, tag: u64, result: ReadResult<'_>, cost: Cost) {
        let pending = &mut self.connections.pending;
        let bytes_before = pending.size_bytes();
        let Some(requester) = pending.reads.complete(tag) else { return };
        let query_bytes = bytes_before - pending.size_bytes();
        self.connections.settle(requester.ticket, cost);
        self.account_for_read(tag, &requester, query_bytes, result);

        let Requester { conn, token, is_in_place, scan_work, ticket, .. } = requester;
        let result = match result {
            ReadResult::Reply(reply) if is_in_place => ReadResult::Copied(reply),
            result => result,
        };

        let Clients { doors, connections, .. } = self;
        if conn.slot == INTERNAL_SLOT {
            connections.pending.ledger.release(ticket);
            return doors.on_internal_read(conn.generation, token, result, connections);
        }

        let work_before = connections.work.total();
        connections.with_ticket(conn, ticket, |session, cx| {
            doors.on_read_result(session, cx, token, result)
        });
        if scan_work > 0 {
            let call_work = connections.work.total() - work_before;
            connections.settle_scan(conn, ticket, scan_work, cost.work, call_work);
        }
    }

    /// Updates the connection's limits and the metrics for a read that has ended.
    #[inline]
    fn account_for_read(
        &mut self,
        tag: u64,
        requester: &Requester,
        query_bytes: usize,
        result: ReadResult<'_>,
    ) {
        let Requester { conn, started_at, consistency, is_forwarded, .. } = *requester;
        if is_forwarded && let Some(order) = self.connections.read_order(conn) {
            order.forwarded_count -= 1;
        }

        let reply_bytes = match result {
            ReadResult::Reply(reply) => reply.len(),
            ReadResult::Borrowed(reply) => reply.size_bytes(),
            _ => 0,
        };
        self.connections.end_read(requester, tag, query_bytes, reply_bytes);
        if matches!(result, ReadResult::Unconfirmed) {
            self.connections.log_timeout(conn, "no majority of the members has confirmed the read");
        }

        let op = if consistency == Consistency::Local { OpKind::LocalRead } else { OpKind::Read };
        self.record_latency(conn, op, started_at);
        self.connections.counters.reads.add(1);
    }

    /// Records the latency of a client's request. Requests that a door issues itself are not
    /// recorded.
    #[inline(always)]
    fn record_latency(&mut self, conn: ConnId, op: OpKind, started_at: Nanos) {
        if conn.slot != INTERNAL_SLOT {
            let door_index = self.connections.table().get(conn).map(Connection::door_index);
            self.latencies.record(door_index, op, self.connections.now.since(started_at));
        }
    }
}
