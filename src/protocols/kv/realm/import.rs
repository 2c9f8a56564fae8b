//! Builds the realm from imported changes, leases, users and roles.

use quorate_api::Meter;
use quorate_base::Nanos;
use quorate_frames::reply::Status;

use super::Kv;
use super::auth::AuthSnapshot;
use super::changes::KeyChange;
use super::ops::KEY_MAX;

/// The number of deletions that `finish` frees from the history with each call of
/// `Kv::free_history`.
const FREES_PER_STEP: usize = 10_000;

#[derive(Default)]
pub struct KvImporter {
    kv: Kv,
}

impl KvImporter {
    /// Adds a change. Changes must arrive in revision order.
    pub fn add_change(&mut self, change: &KeyChange<'_>, meter: &Meter) -> Result<(), Status> {
        if change.record.key.len() > KEY_MAX {
            return Err(Status::KeyLength);
        }
        self.kv.import(change, meter);
        Ok(())
    }

    /// Adds a lease, which starts with its full TTL.
    pub fn add_lease(&mut self, id: u64, ttl_s: u64, meter: &Meter) {
        self.kv.add_lease(id, ttl_s, Nanos(0), meter);
    }

    /// Replaces all users and roles. `secret` is the key that signs tokens.
    pub fn set_auth(
        &mut self,
        snapshot: AuthSnapshot,
        secret: [u8; 32],
        meter: &Meter,
    ) -> Result<(), Status> {
        self.kv.auth_mut(meter).replace(snapshot, secret)
    }

    /// Completes the import. The store's revision becomes at least `revision`, and history below
    /// `compact_revision` is dropped.
    pub fn finish(mut self, revision: u64, compact_revision: u64, meter: &Meter) -> Kv {
        let kv = &mut self.kv;
        kv.store.revision = kv.store.revision.max(revision).max(compact_revision);
        kv.store.compact_revision = compact_revision;
        kv.is_freeing_history = true;
        while kv.is_freeing_history {
            // Freeing that has yielded simply starts again.
            kv.paused_freeing = None;
            kv.free_history(FREES_PER_STEP, 1, meter);
        }
        kv.store_auth(meter);
        self.kv
    }
}
