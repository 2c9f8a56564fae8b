//! HashKV: the hash that etcd's members compare to find out whether they hold the same data. Two clusters with the same
//! history have the same hash, so it verifies an import.
//!
//! The hash covers the changes up to a revision, except those that a compaction may have removed already: at or below the
//! compacted revision only the newest version of each key counts.

use quorate_base::sum;

use super::records::{Change, KEY, Revision};

/// Computes the hash from changes that are added in revision order.
#[derive(Debug)]
pub struct HashKv {
    compacted: Option<u64>,
    revision: u64,
    crc: u32,
    /// The same, including everything at or below the compacted revision.
    crc_of_all: u32,
    /// Some key exists at the revision.
    lives: bool,
    bytes: Vec<u8>,
}

impl HashKv {
    /// Hashes the state at `revision`, which is the newest or an earlier one, but not below the compacted one.
    pub fn new(compacted: Option<u64>, revision: u64) -> HashKv {
        let crc = sum::crc32c(KEY.as_bytes());
        HashKv { compacted, revision, crc, crc_of_all: crc, lives: false, bytes: Vec::new() }
    }

    /// `is_newest`: whether the key exists at the hashed revision, and this is its newest version. It is called only if
    /// that matters.
    pub fn add(&mut self, change: &Change<'_>, is_newest: impl FnOnce() -> bool) {
        let Revision { main, .. } = change.revision;
        if main > self.revision {
            return;
        }
        let is_compacted = Some(main) <= self.compacted;
        let counts = (is_compacted || !self.lives) && is_newest();
        self.lives |= counts;
        // Old releases of etcd remove such a tombstone, new ones do not.
        if change.is_deletion && Some(main) == self.compacted {
            return;
        }
        self.bytes.clear();
        change.put_key(&mut self.bytes);
        change.put_value(&mut self.bytes);
        self.crc_of_all = sum::crc32c_append(self.crc_of_all, &self.bytes);
        if counts || !is_compacted {
            self.crc = sum::crc32c_append(self.crc, &self.bytes);
        }
    }

    /// Returns etcd's hash. If no key existed at the revision, etcd hashes everything that it has stored.
    pub fn finish(&self) -> u32 {
        if self.lives { self.crc } else { self.crc_of_all }
    }
}
