//! Builds the realm from imported changes, leases, users and roles.

use quorate_base::Nanos;

use super::auth::Auth;
use super::changes::Past;
use super::lease::Term;
use super::store::LEASES;
use super::{Kv, lease};

/// The number of changes that `finish` frees in one step.
const SLICE: usize = 10_000;

#[derive(Default)]
pub struct Import {
    kv: Kv,
}

impl Import {
    /// Adds a change. Changes must arrive in revision order.
    pub fn change(&mut self, past: &Past<'_>) {
        let (kv, record) = (&mut self.kv, &past.record);
        kv.store.revision = kv.store.revision.max(past.revision.0);
        let (before, lease) = if past.is_deletion {
            (kv.store.delete(past.revision.0, record.key), 0)
        } else {
            let origin = Some((record.create, record.version));
            (kv.store.put_as(past.revision, record.key, record.value, record.lease, origin), record.lease)
        };
        kv.attach(record.key, before.map_or(0, |before| before.lease), lease);
    }

    /// Adds a lease, which starts with its full TTL.
    pub fn lease(&mut self, id: u64, ttl_s: u64) {
        Term { ttl_s, renewed: Nanos(0) }.put(id, &mut self.kv.store.tables[LEASES]);
        self.kv.timers.set(id, lease::span(ttl_s), Nanos(0));
    }

    pub fn auth(&mut self) -> &mut Auth {
        &mut self.kv.auth
    }

    /// Completes the import. The store's revision becomes at least `revision`, and history below `compacted` is dropped.
    pub fn finish(mut self, revision: u64, compacted: u64) -> Kv {
        let kv = &mut self.kv;
        kv.store.revision = kv.store.revision.max(revision).max(compacted);
        kv.store.compacted = compacted;
        while !kv.store.free(SLICE, 1) {}
        kv.auth.derive();
        kv.keep_auth();
        self.kv
    }
}
