//! Values that change too often to be sent to the edges. The edges read them from shared memory.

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
    realms: [Gauges; 1 << u8::BITS],
}

impl Default for LiveStatus {
    fn default() -> LiveStatus {
        LiveStatus {
            leader_contact_at: Counter::default(),
            followers: Counter::default(),
            realms: std::array::from_fn(|_| Gauges::default()),
        }
    }
}

impl LiveStatus {
    /// What a realm has published; see `Realm::publish`.
    #[inline]
    pub fn gauges(&self, realm: RealmId) -> &Gauges {
        &self.realms[realm.index()]
    }
}
