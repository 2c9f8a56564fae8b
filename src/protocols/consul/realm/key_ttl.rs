//! Keys with a TTL. A key is deleted when its TTL expires, never earlier. Writing the key again
//! clears its TTL. TTLs use the cluster's time, which continues across leader changes.

use quorate_base::Nanos;

use super::tables::TableId;
use super::{Catalog, dual_index};

impl Catalog {
    pub(super) fn set_key_ttl(&mut self, key: &[u8], ttl_ns: u64) {
        let expires_at = self.execution.now.0.saturating_add(ttl_ns);
        dual_index::set(&mut self.state, TableId::KeyTtls, key, expires_at);
    }

    /// Deletes the next expired key. Returns `None` if no key has expired.
    pub(super) fn expire_next_key(&mut self) -> Option<()> {
        self.is_key_expiry_pending = false;
        let expiries = self.state.table_mut(TableId::KeyTtls);
        let (_, key) = dual_index::first(expiries)
            .filter(|(expires_at, _)| *expires_at <= self.execution.now.0)?;
        dual_index::remove(expiries, &key);
        self.remove_key(&key, true);
        Some(())
    }

    /// The time at which the leader must propose the next `EXPIRE_KEYS` command, or `Nanos::MAX` if
    /// none is needed.
    pub(super) fn next_key_expiry(&self) -> Nanos {
        let expiries = self.state.table(TableId::KeyTtls);
        match self.is_key_expiry_pending || expiries.is_empty() {
            true => Nanos::MAX,
            false => {
                dual_index::first(expiries).map_or(Nanos::MAX, |(expires_at, _)| Nanos(expires_at))
            }
        }
    }
}
