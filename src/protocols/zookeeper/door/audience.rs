//! Decides which watchers may receive an event.
//!
//! Scanning the znode's ACL for each watcher would multiply the two sizes. The door therefore
//! builds an index of a long ACL, and keeps it for later events.

use std::sync::Arc;

use quorate_api::{Cache, Meter, Rate};

use crate::realm::acl::{self, AuthIds, Readers, perm};

/// An ACL up to this size is scanned for each watcher.
const SHORT_ACL_BYTES_MAX: usize = 128;

const CACHE_BYTES: usize = 2 << 20;

pub struct Audience {
    /// The index for the current event, if its ACL is long.
    readers: Option<Arc<Readers>>,
    /// Keyed by the ACL.
    cache: Cache<Box<[u8]>, Arc<Readers>>,
}

impl Default for Audience {
    fn default() -> Audience {
        Audience { readers: None, cache: Cache::new(CACHE_BYTES) }
    }
}

impl Audience {
    /// Begins an event for the readers of `acl`.
    #[inline]
    pub fn select(&mut self, acl: &[u8], meter: &Meter) {
        self.readers = (acl.len() > SHORT_ACL_BYTES_MAX).then(|| self.readers_of(acl, meter));
    }

    fn readers_of(&mut self, acl: &[u8], meter: &Meter) -> Arc<Readers> {
        meter.charge(Rate::RECORD.cost(1) + Rate::STORE.cost(acl.len()));
        if let Some(readers) = self.cache.get(acl) {
            return readers.clone();
        }

        let readers = Arc::new(Readers::new(acl, meter));
        self.cache.insert(acl.into(), readers.clone(), 2 * acl.len() + readers.heap_bytes());
        readers
    }

    /// Whether a client may receive the current event. `acl` is the one that was selected.
    #[inline]
    pub fn includes(&self, acl: &[u8], ids: AuthIds<'_>, meter: &Meter) -> bool {
        match &self.readers {
            Some(readers) => readers.contains(ids, meter),
            None => acl::allows(acl, perm::READ, ids, meter),
        }
    }

    pub fn shed_cache(&mut self) {
        self.cache.clear();
    }
}
