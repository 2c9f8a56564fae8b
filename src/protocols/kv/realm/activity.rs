//! Counts the operations that this process has applied to the `kv` realm, for metrics. The counts
//! are not replicated.

use super::Kv;

/// The number of buckets in the histogram of lease TTLs. Bucket `n` counts TTLs of up to 2ⁿ seconds
/// that fit no earlier bucket, and the last bucket also counts all longer TTLs.
pub const TTL_BUCKETS: usize = 25;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    pub puts: u64,
    /// The total size of the keys and values of all puts.
    pub put_bytes: u64,
    pub deletions: u64,
    /// The number of versions that compactions have freed.
    pub freed_versions: u64,
    pub leases_renewed: u64,
    /// The number of leases that have ended, including expired ones.
    pub leases_ended: u64,
    pub leases_expired: u64,
    /// The number of granted leases in each TTL bucket.
    pub leases_granted: [u64; TTL_BUCKETS],
    pub ttl_sum_s: u64,
}

impl Activity {
    pub(super) fn on_grant(&mut self, ttl_s: u64) {
        self.leases_granted[(ttl_s.next_power_of_two().ilog2() as usize).min(TTL_BUCKETS - 1)] += 1;
        self.ttl_sum_s = self.ttl_sum_s.wrapping_add(ttl_s);
    }
}

impl Kv {
    pub fn activity(&self) -> &Activity {
        &self.store.activity
    }
}
