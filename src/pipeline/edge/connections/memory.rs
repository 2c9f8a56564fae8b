//! Charges the connections of a lane to the node's account, and closes the largest when it is full.

use std::collections::{BTreeMap, BinaryHeap};
use std::net::IpAddr;
use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, work};
use quorate_doors::{Doors, NOBODY, Revoked, Usage};

use super::{Connections, find};
use crate::account::{Abandoned, Account, DEFAULT_LIMIT};

/// How often a lane that exceeds its share checks whether other lanes need the memory.
const RECHECK: Nanos = Nanos(20_000_000);

/// The search for abandoned reads visits all pending reads. It runs at most this often, and only if there are many.
const SEARCH_PAUSE: Nanos = Nanos(2_000_000);
const MANY_READS: usize = 16;

pub(in crate::edge) struct Memory {
    pub account: Arc<Account>,
    /// This lane's place in the account.
    pub lane: usize,
    /// The sum over all connections, as they were last measured.
    pub usage: Usage,
    pub abandoned: Arc<Abandoned>,
    /// A connection has closed since the last search for abandoned reads.
    pub has_closed: bool,
    search_at: Nanos,
    pub revoked: Option<Arc<Revoked>>,
}

impl Memory {
    pub fn new(reads: usize) -> Memory {
        Memory {
            account: Account::new(DEFAULT_LIMIT, 1).into(),
            lane: 0,
            usage: Usage::default(),
            abandoned: Abandoned::new(reads).into(),
            has_closed: false,
            search_at: Nanos(0),
            revoked: None,
        }
    }

    fn exceeds_share(&self) -> bool {
        self.usage.total() > self.account.share()
    }

    pub fn deadline(&self, now: Nanos) -> Nanos {
        if self.exceeds_share() { now.plus(RECHECK) } else { Nanos::MAX }
    }
}

impl Connections {
    /// Updates what a connection holds: its session's memory, its input and its output.
    pub(super) fn measure(&mut self, doors: &mut Doors, conn: ConnId, net: &impl Net) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        let mut usage =
            connection.session.as_mut().map(|session| doors.usage(session, conn)).unwrap_or_default();
        usage.requests += connection.inbox.capacity() + net.tls_bytes(conn);
        usage.responses += connection.link.capacity() + connection.sending_capacity;
        self.memory.usage = self.memory.usage + usage - std::mem::replace(&mut connection.usage, usage);
    }

    /// If the account is full, closes the largest connection of the address that holds most, and repeats that. A client therefore
    /// gains nothing by spreading its load over many connections.
    pub(super) fn make_room(&mut self, doors: &mut Doors, net: &mut impl Net) {
        if !self.memory.exceeds_share() {
            return;
        }
        let allowance = self.memory.account.allowance(self.memory.lane);
        if self.memory.usage.total() <= allowance {
            return;
        }
        let mut clients = self.clients();
        self.work += self.open * work::RECORD;
        // Freeing more than is needed keeps these searches rare.
        while self.memory.usage.total() > allowance - allowance / 16
            && let Some((held, mut connections)) = clients.pop()
            && let Some((bytes, conn)) = connections.pop()
        {
            self.counters.cut_crowded.add(1);
            self.cut(
                doors,
                conn,
                "clients have used up their part of --memory, and this one holds the most",
                net,
            );
            clients.push((held - bytes, connections));
        }
    }

    /// Closes the connections that hold revoked pictures.
    pub(super) fn close_revoked(&mut self, doors: &mut Doors, net: &mut impl Net) {
        let Some(pictures) = self.memory.revoked.take() else { return };
        self.work += self.open * work::RECORD;
        for slot in 0..self.slots.len() {
            let session = self.slots[slot].as_mut().and_then(|connection| connection.session.as_mut());
            if session.is_some_and(|session| doors.holds(session, &pictures))
                && let Some(conn) = self.conn_at(slot)
            {
                self.counters.cut_crowded.add(1);
                self.cut(doors, conn, "--memory is used up, and its long read keeps old data in memory", net);
            }
        }
    }

    /// The bytes of each address, with its connections in ascending order of their bytes.
    fn clients(&self) -> BinaryHeap<(usize, Vec<(usize, ConnId)>)> {
        let mut by_address = BTreeMap::<IpAddr, Vec<_>>::new();
        for (slot, connection) in (0..).zip(&self.slots) {
            let Some(connection) = connection else { continue };
            let conn = ConnId { slot, generation: connection.generation };
            by_address
                .entry(connection.from.to_canonical())
                .or_default()
                .push((connection.usage.total(), conn));
        }
        by_address.values_mut().for_each(|all| all.sort_unstable());
        by_address.into_values().map(|all| (all.iter().map(|(bytes, _)| bytes).sum(), all)).collect()
    }

    pub(in crate::edge) fn end_read(
        &mut self,
        conn: ConnId,
        tag: u64,
        query_bytes: usize,
        reply_bytes: usize,
    ) {
        self.memory.abandoned.set(tag as u32, false);
        if let Some(connection) = find(&mut self.slots, conn) {
            connection.link.reads.on_answer(query_bytes, reply_bytes);
        }
    }

    /// Marks the reads of closed connections, so that other clients do not wait for their replies.
    pub(super) fn abandon_reads(&mut self) {
        if self.now < self.memory.search_at
            || !std::mem::take(&mut self.memory.has_closed)
            || self.pending.reading() < MANY_READS
        {
            return;
        }
        self.memory.search_at = self.now.plus(SEARCH_PAUSE);
        for (read, conn) in self.pending.readers() {
            self.memory.abandoned.set(read, conn.slot != NOBODY && !self.has(conn));
        }
    }
}
