//! Keys with a TTL. A key is deleted when its TTL expires, never earlier. Writing the key again
//! clears its TTL. TTLs use the cluster's time, which continues across leader changes.

use quorate_base::Nanos;

use super::dual_index;
use super::execution::Executor;
use super::tables::TableId;

impl Executor<'_> {
    pub(super) fn set_key_ttl(&mut self, key: &[u8], ttl_ns: u64) {
        let expires_at = self.execution.now.0.saturating_add(ttl_ns);
        self.state.set_number(TableId::KeyTtls, key, expires_at);
    }

    /// Deletes the next expired key. Returns `None` if no key has expired.
    pub(super) fn expire_next_key(&mut self) -> Option<()> {
        self.key_expiry.is_proposed = false;
        let expiries = self.state.table(TableId::KeyTtls);
        let (_, key) = dual_index::first(expiries, self.meter)
            .filter(|(expires_at, _)| *expires_at <= self.execution.now.0)?;
        self.state.remove_number(TableId::KeyTtls, &key);
        self.remove_key(&key, true);
        Some(())
    }

    /// Finds the earliest expiry again, after the keys may have changed.
    pub(super) fn update_key_expiry(&mut self) {
        let expiries = self.state.table(TableId::KeyTtls);
        let first = (!expiries.is_empty()).then(|| dual_index::first(expiries, self.meter));
        let first_expiry = first.flatten().map(|(expires_at, _)| expires_at);

        let deadlines = first_expiry.into_iter().chain(self.next_delay_sweep());
        self.key_expiry.earliest = deadlines.min().map(Nanos);
    }
}
