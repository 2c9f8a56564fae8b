//! Decides which client connection to evict when an event loop's connection table is full. All I/O
//! runtimes use this module.
//!
//! Seven eighths of the table's slots are *protected*: their connections are never evicted, so a
//! flood cannot disconnect earlier clients. Among the remaining slots, the source address with the
//! most connections loses its oldest connection. Connections without credentials are evicted first,
//! because on loopback or behind a proxy all clients have the same source address.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use quorate_base::ConnId;

/// The maximum number of evicted connections whose I/O requests are still pending. Each still holds
/// a file descriptor.
pub const EVICTED_MAX: usize = 64;

/// Maps an address to the source under which its connections are counted. All loopback addresses
/// count as one source, and so do all addresses of an IPv6 /64 network, because a single host can
/// use any of them.
fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        address if address.is_loopback() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Where a connection has come from, and when.
#[derive(Clone, Copy)]
struct Arrival {
    source: IpAddr,
    /// Increases with each connection.
    number: u64,
}

/// Connections that may be evicted.
#[derive(Default)]
struct Pool {
    entries: BTreeMap<ConnId, Arrival>,
    /// The connections of each source address, by arrival number.
    by_source: BTreeMap<IpAddr, BTreeMap<u64, ConnId>>,
    /// One entry per source address: its number of connections, and its oldest connection. The last
    /// entry is evicted next.
    ranking: BTreeSet<(usize, Reverse<u64>, ConnId)>,
}

impl Pool {
    fn insert(&mut self, conn: ConnId, arrival: Arrival) {
        self.entries.insert(conn, arrival);
        self.update(arrival.source, |connections| _ = connections.insert(arrival.number, conn));
    }

    fn remove(&mut self, conn: ConnId) -> Option<Arrival> {
        let arrival = self.entries.remove(&conn)?;
        self.update(arrival.source, |connections| _ = connections.remove(&arrival.number));
        Some(arrival)
    }

    fn len(&self) -> usize {
        self.entries.len()
    }

    /// Removes the oldest connection of the source that has the most.
    fn evict(&mut self) -> Option<ConnId> {
        let &(.., conn) = self.ranking.last()?;
        self.remove(conn).map(|_| conn)
    }

    fn update(&mut self, source: IpAddr, change: impl FnOnce(&mut BTreeMap<u64, ConnId>)) {
        let rank = |connections: &BTreeMap<u64, ConnId>| {
            connections
                .first_key_value()
                .map(|(arrival, conn)| (connections.len(), Reverse(*arrival), *conn))
        };

        let connections = self.by_source.entry(source).or_default();
        if let Some(old_rank) = rank(connections) {
            self.ranking.remove(&old_rank);
        }
        change(connections);
        self.ranking.extend(rank(connections));

        if connections.is_empty() {
            self.by_source.remove(&source);
        }
    }
}

#[derive(Default)]
pub struct ClientTable {
    /// The number of protected slots that are free. A connection in a protected slot is never
    /// evicted.
    free_protected_slots: usize,
    anonymous_pool: Pool,
    authenticated_pool: Pool,
    arrival_count: u64,
}

impl ClientTable {
    pub fn new(slot_count: usize) -> ClientTable {
        ClientTable { free_protected_slots: slot_count - slot_count / 8, ..ClientTable::default() }
    }

    pub fn insert(&mut self, conn: ConnId, from: IpAddr) {
        self.arrival_count += 1;
        if self.free_protected_slots > 0 {
            self.free_protected_slots -= 1;
        } else {
            let arrival = Arrival { source: source_of(from), number: self.arrival_count };
            self.anonymous_pool.insert(conn, arrival);
        }
    }

    /// Removes a connection that has ended and was not evicted.
    pub fn remove(&mut self, conn: ConnId) {
        let arrival =
            self.anonymous_pool.remove(conn).or_else(|| self.authenticated_pool.remove(conn));
        if arrival.is_none() {
            self.free_protected_slots += 1;
        }
    }

    pub fn mark_authenticated(&mut self, conn: ConnId) {
        if let Some(entry) = self.anonymous_pool.remove(conn) {
            self.authenticated_pool.insert(conn, entry);
        }
    }

    /// Removes and returns the connection that must make room for a new connection.
    pub fn evict(&mut self) -> Option<ConnId> {
        // Anonymous connections may keep a quarter of the unprotected slots, because new clients
        // need time to log in.
        if self.authenticated_pool.len() > 3 * self.anonymous_pool.len() {
            self.authenticated_pool.evict()
        } else {
            self.anonymous_pool.evict()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens 1,000 connections to a table with 64 slots. Returns whether the first 56 connections
    /// and connection 100 stay open. Connection 100 comes from 10.0.0.1. `from` gives the address
    /// of every other connection, and `logs_in` selects those that log in.
    fn survives(from: impl Fn(u32) -> String, logs_in: impl Fn(u32) -> bool) -> bool {
        let mut table = ClientTable::new(64);
        (0..1000).all(|slot| {
            let conn = ConnId { slot, generation: 0 };
            let evicted = (slot >= 64).then(|| table.evict().unwrap());
            table.insert(
                conn,
                if slot == 100 { "10.0.0.1".parse() } else { from(slot).parse() }.unwrap(),
            );
            if logs_in(slot) {
                table.mark_authenticated(conn);
            }
            evicted.is_none_or(|conn| conn.slot >= 56 && conn.slot != 100)
        })
    }

    #[test]
    fn a_flood_evicts_only_connections_of_its_own_source() {
        assert!(!survives(|_| "10.0.0.1".into(), |_| false));
        assert!(survives(|n| format!("10.0.1.{}", n % 3), |_| false));
        assert!(survives(|n| format!("127.0.0.{}", n % 250), |_| false));
        assert!(survives(|n| format!("2001:db8::{n}"), |_| false));
        assert!(survives(|_| "10.0.0.2".into(), |_| true));
    }

    #[test]
    fn a_client_with_credentials_survives_a_flood_from_any_source() {
        assert!(survives(|_| "10.0.0.1".into(), |n| n == 100));
        assert!(survives(|n| format!("2001:{n}::1"), |n| n == 100));
    }
}
