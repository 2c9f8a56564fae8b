//! Charges an edge's connections to the node's memory account, and closes the largest connections
//! when the account is full.

use std::collections::{BTreeMap, BinaryHeap};
use std::net::IpAddr;
use std::sync::Arc;

use quorate_api::door::{Doors, INTERNAL_SLOT, RevokedViews, Usage};
use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, work};

use super::{Connections, find_connection};
use crate::account::{AbandonedReads, DEFAULT_LIMIT, MemoryAccount};

/// How often an edge that uses more than its guaranteed share of client memory checks whether other
/// edges need the memory.
const RECHECK_INTERVAL: Nanos = Nanos(20_000_000);

/// The minimum interval between two searches for the pending reads of closed connections. A search
/// visits all pending reads, and runs only if there are at least `ABANDON_SCAN_READS_MIN`.
const ABANDON_SCAN_INTERVAL: Nanos = Nanos(2_000_000);
const ABANDON_SCAN_READS_MIN: usize = 16;

pub(in crate::edge) struct MemoryTracker {
    pub account: Arc<MemoryAccount>,
    /// This edge's position among the edges that share `account`.
    pub edge_id: usize,
    /// The sum of the last measured usage of each connection.
    pub usage: Usage,
    pub abandoned_reads: Arc<AbandonedReads>,
    /// Whether a connection has closed since the last search for the pending reads of closed
    /// connections.
    pub has_closed_connection: bool,
    next_scan_at: Nanos,
    pub revoked_views: Option<Arc<RevokedViews>>,
}

impl MemoryTracker {
    pub fn new(reads_max: usize) -> MemoryTracker {
        MemoryTracker {
            account: MemoryAccount::new(DEFAULT_LIMIT, 1).into(),
            edge_id: 0,
            usage: Usage::default(),
            abandoned_reads: AbandonedReads::new(reads_max).into(),
            has_closed_connection: false,
            next_scan_at: Nanos(0),
            revoked_views: None,
        }
    }

    fn exceeds_share(&self) -> bool {
        self.usage.total() > self.account.guaranteed_bytes(self.edge_id)
    }

    pub fn deadline(&self, now: Nanos) -> Nanos {
        if self.exceeds_share() { now.plus(RECHECK_INTERVAL) } else { Nanos::MAX }
    }
}

impl Connections {
    /// Recomputes the memory that a connection uses for its session, input and output.
    pub(super) fn update_usage(&mut self, doors: &mut Doors, conn: ConnId, net: &impl Net) {
        let Some(connection) = find_connection(&mut self.slots, conn) else { return };
        let mut usage =
            connection.session.map(|session| doors.memory_usage(session, conn)).unwrap_or_default();
        usage.requests += connection.input.capacity() + net.tls_bytes(conn);
        usage.responses += connection.link.capacity() + connection.sending_capacity;
        self.memory.usage =
            self.memory.usage + usage - std::mem::replace(&mut connection.usage, usage);
    }

    /// While this edge's connections use more memory than the node's account allows them, closes
    /// the largest connection of the IP address that uses the most memory. A client therefore gains
    /// nothing by spreading its load over many connections.
    pub(super) fn enforce_memory_limit(&mut self, doors: &mut Doors, net: &mut impl Net) {
        if !self.memory.exceeds_share() {
            return;
        }
        self.memory.account.publish_connections(self.memory.edge_id, self.memory.usage);
        let allowed_bytes = self.memory.account.allowed_bytes(self.memory.edge_id);
        if self.memory.usage.total() <= allowed_bytes {
            return;
        }
        let mut clients = self.usage_by_address();
        self.work += self.open_count * work::RECORD_COST;
        // Free memory until the usage is a sixteenth below `allowed_bytes`, so that the scan of all
        // connections stays rare.
        while self.memory.usage.total() > allowed_bytes - allowed_bytes / 16
            && let Some((address_bytes, mut connections)) = clients.pop()
            && let Some((bytes, conn)) = connections.pop()
        {
            self.counters.disconnects_memory.add(1);
            let reason = "clients have used up their part of --memory, and this one holds the most";
            self.disconnect(doors, conn, reason, net);
            clients.push((address_bytes - bytes, connections));
        }
    }

    /// Closes the connections that hold revoked read views.
    pub(super) fn close_revoked(&mut self, doors: &mut Doors, net: &mut impl Net) {
        let Some(revoked_views) = self.memory.revoked_views.take() else { return };
        self.work += self.open_count * work::RECORD_COST;
        for slot in 0..self.slots.len() {
            let session = self.slots[slot].as_ref().and_then(|connection| connection.session);
            if session.is_some_and(|session| doors.holds_revoked_view(session, &revoked_views))
                && let Some(conn) = self.conn_at(slot)
            {
                self.counters.disconnects_memory.add(1);
                self.disconnect(
                    doors,
                    conn,
                    "--memory or --disk is used up, and its long read keeps old data",
                    net,
                );
            }
        }
    }

    /// The memory usage of each IP address, with its connections in ascending order of usage.
    fn usage_by_address(&self) -> BinaryHeap<(usize, Vec<(usize, ConnId)>)> {
        let mut by_address = BTreeMap::<IpAddr, Vec<_>>::new();
        for (slot, connection) in (0..).zip(&self.slots) {
            let Some(connection) = connection else { continue };
            let conn = ConnId { slot, generation: connection.generation };
            by_address
                .entry(connection.remote_ip.to_canonical())
                .or_default()
                .push((connection.usage.total(), conn));
        }
        let with_total = |mut connections: Vec<(usize, ConnId)>| {
            connections.sort_unstable();
            (connections.iter().map(|(bytes, _)| bytes).sum(), connections)
        };
        by_address.into_values().map(with_total).collect()
    }

    pub(in crate::edge) fn end_read(
        &mut self,
        conn: ConnId,
        tag: u64,
        query_bytes: usize,
        reply_bytes: usize,
    ) {
        self.memory.abandoned_reads.set(tag as u32, false);
        if let Some(connection) = find_connection(&mut self.slots, conn) {
            connection.link.read_window.on_response(query_bytes, reply_bytes);
        }
    }

    /// Marks the reads of closed connections, so that the apply stage skips them and they do not
    /// delay other clients.
    pub(super) fn abandon_reads(&mut self) {
        if self.now < self.memory.next_scan_at
            || !std::mem::take(&mut self.memory.has_closed_connection)
            || self.pending.reads.count() < ABANDON_SCAN_READS_MIN
        {
            return;
        }
        self.memory.next_scan_at = self.now.plus(ABANDON_SCAN_INTERVAL);
        for (read, conn) in self.pending.reads.iter() {
            self.memory
                .abandoned_reads
                .set(read, conn.slot != INTERNAL_SLOT && self.get(conn).is_none());
        }
    }
}
