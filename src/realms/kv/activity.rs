//! Counts what this process has applied to the keys, for metrics. The counts are not part of the state.

use super::Kv;

/// The number of TTL classes. Class `n` holds TTLs of up to 2ⁿ seconds, and the last one holds all longer TTLs.
pub const TTL_CLASSES: usize = 25;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    pub puts: u64,
    /// The bytes of their keys and values.
    pub put_bytes: u64,
    pub deletions: u64,
    /// Versions that compactions have freed.
    pub freed: u64,
    pub leases_renewed: u64,
    /// Includes the expired ones.
    pub leases_ended: u64,
    pub leases_expired: u64,
    /// Granted leases by the class of their TTL, and the sum of their TTLs.
    pub leases_granted: [u64; TTL_CLASSES],
    pub ttl_sum_s: u64,
}

impl Activity {
    pub(super) fn on_grant(&mut self, ttl_s: u64) {
        self.leases_granted[(ttl_s.next_power_of_two().ilog2() as usize).min(TTL_CLASSES - 1)] += 1;
        self.ttl_sum_s = self.ttl_sum_s.wrapping_add(ttl_s);
    }
}

impl Kv {
    pub fn activity(&self) -> &Activity {
        &self.store.activity
    }
}
