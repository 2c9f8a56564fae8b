//! Charges an edge's connections to the node's memory account, and selects the connections to close
//! when the account is full.

use std::collections::{BTreeMap, BinaryHeap};
use std::mem::{replace, take};
use std::net::IpAddr;
use std::sync::Arc;

use quorate_api::door::{INTERNAL_SLOT, PendingRequests, Usage};
use quorate_base::{ConnId, Nanos};

use super::table::{Connection, ConnectionTable};
use crate::account::{AbandonedReads, DEFAULT_LIMIT, MemoryAccount};

/// How often an edge that uses more than its guaranteed share of client memory checks whether other
/// edges need the memory.
const RECHECK_INTERVAL: Nanos = Nanos(20_000_000);

/// The minimum interval between two searches for the pending reads of closed connections. A search
/// visits all pending reads, and runs only if there are at least `ABANDON_SCAN_READS_MIN`.
const ABANDON_SCAN_INTERVAL: Nanos = Nanos(2_000_000);
const ABANDON_SCAN_READS_MIN: usize = 16;

/// One edge's part of the `MemoryAccount`.
pub struct MemoryTracker {
    account: Arc<MemoryAccount>,
    /// This edge's position among the edges that share `account`.
    edge_index: usize,
    /// The sum of `Connection::usage` over all connections.
    usage: Usage,
    /// The memory of the sends that were in flight when their connections closed. The network layer
    /// frees it only after this turn, and the apply stage must not mistake it for data.
    cancelled_bytes: usize,
    /// Whether the published usage includes such sends, so that the next turn must correct it.
    has_published_cancelled: bool,
}

impl MemoryTracker {
    pub fn new() -> MemoryTracker {
        MemoryTracker {
            account: Arc::new(MemoryAccount::new(DEFAULT_LIMIT, 1)),
            edge_index: 0,
            usage: Usage::default(),
            cancelled_bytes: 0,
            has_published_cancelled: false,
        }
    }

    pub fn account(&self) -> Arc<MemoryAccount> {
        self.account.clone()
    }

    pub fn set_account(&mut self, account: Arc<MemoryAccount>, edge_index: usize) {
        self.account = account;
        self.edge_index = edge_index;
    }

    pub fn used_bytes(&self) -> usize {
        self.usage.total()
    }

    pub fn set_usage(&mut self, connection: &mut Connection, usage: Usage) {
        self.usage = self.usage + usage - replace(&mut connection.usage, usage);
    }

    /// Releases the memory of a send that has completed.
    pub fn release_send(&mut self, connection: &mut Connection, bytes: usize) {
        connection.usage.responses -= bytes;
        self.usage.responses -= bytes;
    }

    /// Keeps the memory of a closed connection's send in the account until the next turn.
    pub fn on_send_cancelled(&mut self, bytes: usize) {
        self.cancelled_bytes += bytes;
    }

    /// Whether the connections use less than a quarter of their guaranteed share.
    pub fn is_plentiful(&self) -> bool {
        self.used_bytes() < self.account.guaranteed_bytes(self.edge_index) / 4
    }

    pub fn exceeds_share(&self) -> bool {
        self.used_bytes() > self.account.guaranteed_bytes(self.edge_index)
    }

    /// Publishes this edge's usage, and returns the bytes that its connections may use now.
    pub fn claim(&self) -> usize {
        self.account.publish_connections(self.edge_index, self.usage);
        self.account.allowed_bytes(self.edge_index)
    }

    /// Publishes this edge's usage, with the bytes on their way to and from the other stages.
    pub fn publish(&mut self, submitted_bytes: usize, reply_bytes: usize) {
        let cancelled = Usage { responses: take(&mut self.cancelled_bytes), ..Usage::default() };
        self.has_published_cancelled = cancelled.responses > 0;
        self.account.publish(self.edge_index, self.usage + cancelled, submitted_bytes, reply_bytes);
    }

    pub fn deadline(&self, now: Nanos) -> Nanos {
        if self.has_published_cancelled {
            return now;
        }
        if self.exceeds_share() { now.plus(RECHECK_INTERVAL) } else { Nanos::MAX }
    }
}

/// Yields the largest connection of the IP address that uses the most memory, again and again. A
/// client therefore gains nothing by spreading its load over many connections.
pub struct LargestConnections(BinaryHeap<AddressUsage>);

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct AddressUsage {
    total_bytes: usize,
    /// The connections with their bytes, in ascending order.
    connections: Vec<(usize, ConnId)>,
}

impl LargestConnections {
    pub fn new(table: &ConnectionTable) -> LargestConnections {
        let mut by_address = BTreeMap::<IpAddr, AddressUsage>::new();
        for (conn, connection) in table.iter() {
            let address = by_address.entry(connection.remote_ip().to_canonical()).or_default();
            address.total_bytes += connection.usage.total();
            address.connections.push((connection.usage.total(), conn));
        }

        by_address.values_mut().for_each(|address| address.connections.sort_unstable());
        LargestConnections(by_address.into_values().collect())
    }

    pub fn pop(&mut self) -> Option<ConnId> {
        let mut address = self.0.pop()?;
        let (bytes, conn) = address.connections.pop()?;
        address.total_bytes -= bytes;
        self.0.push(address);
        Some(conn)
    }
}

/// Marks the reads of closed connections, so that the apply stage skips them and they do not delay
/// other clients. A mark is cleared before its tag is reused.
pub struct AbandonedReadMarker {
    marks: Arc<AbandonedReads>,
    /// Whether a connection has closed since the last search.
    has_closed_connection: bool,
    next_scan_at: Nanos,
}

impl AbandonedReadMarker {
    pub fn new(reads_max: usize) -> AbandonedReadMarker {
        let marks = Arc::new(AbandonedReads::new(reads_max));
        AbandonedReadMarker { marks, has_closed_connection: false, next_scan_at: Nanos(0) }
    }

    pub fn marks(&self) -> Arc<AbandonedReads> {
        self.marks.clone()
    }

    pub fn on_connection_closed(&mut self) {
        self.has_closed_connection = true;
    }

    #[inline]
    pub fn on_read_ended(&self, tag: u64) {
        self.marks.set(tag as u32, false);
    }

    pub fn scan(&mut self, now: Nanos, pending: &PendingRequests, table: &ConnectionTable) {
        if now < self.next_scan_at
            || !take(&mut self.has_closed_connection)
            || pending.reads.count() < ABANDON_SCAN_READS_MIN
        {
            return;
        }

        self.next_scan_at = now.plus(ABANDON_SCAN_INTERVAL);
        for (read, conn) in pending.reads.iter() {
            self.marks.set(read, conn.slot != INTERNAL_SLOT && table.get(conn).is_none());
        }
    }
}
