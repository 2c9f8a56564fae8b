//! The requests that an edge collects from its sessions, and the connections that wait for the
//! results. Sessions add to them through a `Cx`. Only the edge stage uses this module directly.

pub mod buffers;
pub mod order_requests;
pub mod quota;
pub mod reads;
pub mod writes;

use std::sync::Arc;

use buffers::BufferPool;
use order_requests::OrderRequests;
use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{ConnId, Index, Nanos, Origin};
use quota::MemoryQuota;
use reads::PendingReads;
use writes::{PendingWrites, WriteHeader};

use super::admission::{Admission, NodeAdmission};
use super::cluster_view::ClusterView;
use super::job::Job;
use super::link::Link;
use crate::accounts::Ledger;

/// The admission limits of one edge.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    /// The maximum number of pending writes.
    pub writes: usize,
    /// The maximum total size of the pending writes, including their envelopes.
    pub write_bytes: usize,
    /// The maximum number of pending reads.
    pub reads: usize,
    /// The maximum total size of the pending reads.
    pub query_bytes: usize,
    /// The number of bytes that one connection's pending reads may occupy (see `ReadWindow`). The
    /// node's memory accounting sets it.
    pub read_window: u64,
    /// The maximum number of keep-alives per turn. Further keep-alives are counted and dropped.
    /// Dropping is safe, because clients repeat them.
    pub keep_alives: usize,
    /// The maximum total size of the large buffers that are pooled for reuse.
    pub pool_bytes: usize,
}

impl Default for RequestLimits {
    fn default() -> RequestLimits {
        RequestLimits {
            writes: 64 << 10,
            write_bytes: 16 << 20,
            reads: 64 << 10,
            query_bytes: 16 << 20,
            read_window: u64::MAX,
            keep_alives: 64 << 10,
            pool_bytes: 32 << 20,
        }
    }
}

/// What the sessions have reported about connections. The edge acts on it at the end of the turn.
#[derive(Debug, Default)]
pub struct ConnectionNotices {
    /// Connections to close, each with the reason.
    pub evicted: Vec<(ConnId, &'static str)>,
    /// Connections with a request that timed out, each with the reason.
    pub timed_out: Vec<(ConnId, &'static str)>,
    /// Connections that have presented their first valid credentials.
    pub authenticated: Vec<ConnId>,
}

/// All that the sessions of one edge share with it. `RequestLimits` bounds the writes and reads.
#[derive(Debug)]
pub struct PendingRequests {
    limits: RequestLimits,
    pub writes: PendingWrites,
    pub reads: PendingReads,
    pub for_order: OrderRequests,
    pub notices: ConnectionNotices,
    /// Outgoing datagrams, grouped by listener.
    pub datagrams: Vec<(Listener, Datagrams)>,
    pub buffers: BufferPool,
    /// The jobs that the edge has not passed on yet, each with the tag of its slot in `reads`.
    pub jobs: Vec<(u64, Job)>,
    pub ledger: Ledger,
    pub quota: MemoryQuota,
    pub admission: Admission,
    /// The number of requests that were rejected because they had waited too long.
    pub rejection_count: u64,
    pub cluster_view: Arc<ClusterView>,
    /// The highest applied log index that this edge knows of.
    pub applied: Index,
}

impl PendingRequests {
    pub fn new(origin: Origin, limits: RequestLimits) -> PendingRequests {
        PendingRequests {
            limits,
            writes: PendingWrites::new(origin),
            reads: PendingReads::new(),
            for_order: OrderRequests::new(limits.keep_alives),
            notices: ConnectionNotices::default(),
            datagrams: Vec::new(),
            buffers: BufferPool::new(limits.pool_bytes),
            jobs: Vec::new(),
            ledger: Ledger::new(origin.edge_id().into()),
            quota: MemoryQuota::new(),
            admission: Admission::new(NodeAdmission::new(1).into(), 0),
            rejection_count: 0,
            cluster_view: Arc::default(),
            applied: Index::default(),
        }
    }

    /// Queues a write of the current request, and returns its sequence number.
    #[inline]
    pub(super) fn write(
        &mut self,
        now: Nanos,
        header: &WriteHeader,
        conn: ConnId,
        token: u64,
        payload: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let ticket = self.ledger.issue_ticket();
        let sequence = self.writes.push(now, header, conn, token, ticket, payload);

        let account = self.ledger.account(ticket);
        if self.quota.restricts(account) {
            self.writes.replace_last(|command| self.quota.replace(now, account, command));
        }
        sequence
    }

    /// The total size in bytes of the pending writes and reads.
    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.writes.size_bytes() + self.reads.size_bytes()
    }

    /// The number of commands and queries issued so far.
    #[inline]
    pub fn issued_count(&self) -> u64 {
        self.writes.issued_count() + self.reads.issued_count()
    }

    /// Whether a write of this connection has not left the edge yet.
    pub fn has_unsent_write(&self, link: &Link) -> bool {
        self.writes.is_unsent(link.last_write_sequence)
    }

    pub fn can_admit_from(&self, link: &Link) -> bool {
        self.can_admit() && link.read_window.estimated_bytes() < self.limits.read_window
    }

    pub fn can_admit(&self) -> bool {
        self.writes.count() < self.limits.writes
            && self.writes.size_bytes() < self.limits.write_bytes
            && self.reads.count() < self.limits.reads
            && self.reads.size_bytes() < self.limits.query_bytes
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::{BootCount, Nanos, NodeId};
    use quorate_tables::{Command, RealmId};

    use super::*;
    use crate::accounts::Ticket;
    use crate::door::{Consistency, Cx, Requester, WriteHeader};

    fn pending(limits: RequestLimits) -> PendingRequests {
        PendingRequests::new(Origin::new(NodeId(1), 0, BootCount(1)), limits)
    }

    const PUT: WriteHeader = WriteHeader::new(RealmId(1), 1);

    #[test]
    fn writes_get_consecutive_sequences_and_complete_in_order() {
        let mut pending = pending(RequestLimits::default());
        let mut link = Link::default();
        let conn = ConnId { slot: 3, generation: 1 };
        let meter = crate::Meter::unlimited();
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending, &meter);
        assert_eq!(cx.write(&PUT, 70, |p| p.extend_from_slice(b"abc")), 1);
        assert_eq!(cx.write(&PUT, 71, |_| {}), 2);

        let batch = pending.writes.take_unsent();
        assert_eq!((batch.first_sequence, batch.count), (1, 2));
        let commands: Vec<_> = Command::decode_all(&batch.commands)
            .map(|c| (c.envelope.sequence, c.payload.to_vec()))
            .collect();
        assert_eq!(commands, [(1, b"abc".to_vec()), (2, vec![])]);

        let first_write = pending.writes.complete(1);
        assert_eq!((first_write.conn, first_write.token), (conn, 70));
        assert_eq!(pending.writes.oldest_sequence(), 2);
        assert_eq!(pending.writes.complete(2).token, 71);
        assert_eq!((pending.writes.count(), pending.size_bytes()), (0, 0));
    }

    #[test]
    fn only_a_write_behind_a_local_read_is_a_barrier() {
        let mut pending = pending(RequestLimits::default());
        let mut link = Link::default();
        let conn = ConnId { slot: 3, generation: 1 };
        let meter = crate::Meter::unlimited();

        for (consistency, barrier) in [(Consistency::Linearizable, 0), (Consistency::Local, 2)] {
            let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending, &meter);
            cx.read(PUT.realm, consistency, 0, |_| {});
            cx.write(&PUT, 0, |_| {});
            assert_eq!(pending.writes.barrier(), barrier);
            assert_eq!(pending.writes.has_unsent_barrier(), barrier > 0);
        }
    }

    #[test]
    fn read_tag_completes_only_once() {
        let mut pending = pending(RequestLimits::default());
        let conn = ConnId { slot: 1, generation: 0 };
        let requester =
            |token| Requester::new(conn, token, Nanos(3), Consistency::Local, Ticket::default());
        let first_tag = pending.reads.allocate(requester(9));
        assert_eq!(pending.reads.complete(first_tag), Some(requester(9)));
        let second_tag = pending.reads.allocate(requester(10));
        assert_eq!(second_tag as u32, first_tag as u32, "the slot is reused");
        assert_eq!(pending.reads.complete(first_tag), None, "a late duplicate finds no waiter");
        assert_eq!(pending.reads.complete(second_tag), Some(requester(10)));
        assert_eq!(pending.reads.count(), 0);
    }

    #[test]
    fn permits_run_out_and_are_returned() {
        let mut pending = pending(RequestLimits { writes: 2, ..RequestLimits::default() });
        let conn = ConnId { slot: 1, generation: 0 };
        (0..2).for_each(|n| {
            assert!(pending.can_admit());
            pending.writes.push(Nanos(0), &PUT, conn, n, Ticket::default(), |_| {});
        });
        assert!(!pending.can_admit());
        pending.writes.complete(1);
        assert!(pending.can_admit());
    }
}
