//! HashKV, the hash that etcd members compare to check that they hold the same data. Two clusters with the same history have the
//! same hash, so the hash can verify an import.
//!
//! The hash covers all changes up to a revision, except the changes that a compaction may have removed. At or below the compacted
//! revision, only the newest version of each key is hashed.

use quorate_base::checksum;

use super::records::{Change, KEY, Revision};

/// Computes the hash from changes that are added in revision order.
#[derive(Debug)]
pub struct HashKv {
    compact_revision: Option<u64>,
    revision: u64,
    crc: u32,
    /// Like `crc`, but also covers the superseded versions at or below the compacted revision.
    unfiltered_crc: u32,
    /// Whether any key exists at `revision`.
    has_live_key: bool,
    buf: Vec<u8>,
}

impl HashKv {
    /// Starts a hash of the state at `revision`, which must lie between the compacted revision and the current revision.
    pub fn new(compact_revision: Option<u64>, revision: u64) -> HashKv {
        let crc = checksum::crc32c(KEY.as_bytes());
        HashKv { compact_revision, revision, crc, unfiltered_crc: crc, has_live_key: false, buf: Vec::new() }
    }

    /// Adds a change to the hash. `is_newest` must return whether this change wrote the version that its key has at the hashed
    /// revision. It is called only if the hash depends on the answer.
    pub fn add(&mut self, change: &Change<'_>, is_newest: impl FnOnce() -> bool) {
        let Revision { main, .. } = change.revision;
        if main > self.revision {
            return;
        }
        let is_compacted = Some(main) <= self.compact_revision;
        let is_live = (is_compacted || !self.has_live_key) && is_newest();
        self.has_live_key |= is_live;
        // Skip a tombstone at the compacted revision, because old etcd releases remove it and new releases keep it.
        if change.is_deletion && Some(main) == self.compact_revision {
            return;
        }
        self.buf.clear();
        change.put_key(&mut self.buf);
        change.put_value(&mut self.buf);
        self.unfiltered_crc = checksum::crc32c_append(self.unfiltered_crc, &self.buf);
        if is_live || !is_compacted {
            self.crc = checksum::crc32c_append(self.crc, &self.buf);
        }
    }

    /// Returns the hash. If no key exists at the hashed revision, etcd also hashes the superseded versions that it still stores,
    /// and so does this function.
    pub fn finish(&self) -> u32 {
        if self.has_live_key { self.crc } else { self.unfiltered_crc }
    }
}
