//! Values that change too often to be sent to the edges. The edges read them from shared memory.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_observe::Counter;
use quorate_tables::RealmId;

/// A few numbers about a realm's applied state, which its doors can read for every request. The
/// realm assigns the indexes, from 0 to 3. Each value starts at 0.
#[derive(Debug, Default)]
pub struct Gauges([Counter; 4]);

impl Gauges {
    #[inline]
    pub fn get(&self, index: usize) -> u64 {
        self.0[index].read()
    }

    /// Does not write an unchanged value, so that it stays in the CPU caches of the edges.
    #[inline]
    pub fn set(&self, index: usize, value: u64) {
        if self.get(index) != value {
            self.0[index].set(value);
        }
    }
}

/// The part of a `ClusterView` that is updated in place.
#[derive(Debug)]
pub struct LiveStatus {
    /// When this node last received a message from a leader.
    pub leader_contact_at: Counter,
    /// On the leader, the number of members that are in contact with it.
    pub followers: Counter,
    /// The cluster time of the last batch that this node has applied, in nanoseconds.
    pub log_time: Counter,
    /// When an edge of this node has last found contention, and when another member has last
    /// reported it. Each is 0 if that has never happened.
    pub contention_at: Counter,
    pub peer_contention_at: Counter,
    /// When this node has last worked on a command that takes several milliseconds, or 0.
    pub long_command_at: Counter,
    realms: [Gauges; 1 << u8::BITS],
    /// Whether each edge has a client's connection.
    edges_with_clients: [AtomicBool; 1 << u8::BITS],
}

impl Default for LiveStatus {
    fn default() -> LiveStatus {
        LiveStatus {
            leader_contact_at: Counter::default(),
            followers: Counter::default(),
            log_time: Counter::default(),
            contention_at: Counter::default(),
            peer_contention_at: Counter::default(),
            long_command_at: Counter::default(),
            realms: std::array::from_fn(|_| Gauges::default()),
            edges_with_clients: std::array::from_fn(|_| false.into()),
        }
    }
}

impl LiveStatus {
    /// What a realm has published; see `Realm::publish`.
    #[inline]
    pub fn gauges(&self, realm: RealmId) -> &Gauges {
        &self.realms[realm.index()]
    }

    pub fn has_clients(&self, edge_id: u8) -> bool {
        self.edges_with_clients[usize::from(edge_id)].load(Ordering::Relaxed)
    }

    /// Does not write an unchanged value, because all edges share a cache line.
    pub fn set_has_clients(&self, edge_id: u8, has_clients: bool) {
        if self.has_clients(edge_id) != has_clients {
            self.edges_with_clients[usize::from(edge_id)].store(has_clients, Ordering::Relaxed);
        }
    }
}
