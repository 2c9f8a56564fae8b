//! Builds the realm from imported changes, leases, users and roles.

use quorate_base::Nanos;

use super::Kv;
use super::auth::Users;
use super::changes::Past;
use super::ops::KEY_MAX;
use crate::Status;

/// The number of changes that `finish` frees in one step.
const SLICE: usize = 10_000;

#[derive(Default)]
pub struct Import {
    kv: Kv,
}

impl Import {
    /// Adds a change. Changes must arrive in revision order.
    pub fn change(&mut self, past: &Past<'_>) -> Result<(), Status> {
        if past.record.key.len() > KEY_MAX {
            return Err(Status::KeyLength);
        }
        self.kv.import(past);
        Ok(())
    }

    /// Adds a lease, which starts with its full TTL.
    pub fn lease(&mut self, id: u64, ttl_s: u64) {
        self.kv.add_lease(id, ttl_s, Nanos(0));
    }

    /// `secret` is the key that signs tokens.
    pub fn users(&mut self, users: Users, secret: [u8; 32]) -> Result<(), Status> {
        self.kv.auth.replace(users, secret)
    }

    /// Completes the import. The store's revision becomes at least `revision`, and history below `compacted` is dropped.
    pub fn finish(mut self, revision: u64, compacted: u64) -> Kv {
        let kv = &mut self.kv;
        kv.store.revision = kv.store.revision.max(revision).max(compacted);
        kv.store.compacted = compacted;
        while !kv.store.free(SLICE, 1, compacted) {}
        kv.keep_auth();
        self.kv
    }
}
