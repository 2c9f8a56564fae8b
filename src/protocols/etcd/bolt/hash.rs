//! HashKV, the hash that etcd members compare to check that they hold the same data. Two clusters
//! with the same history have the same hash, so the hash can verify an import.
//!
//! The hash covers all changes up to a revision, except the changes that a compaction may have
//! removed. At or below the compacted revision, only the newest version of each key is hashed.
//!
//! The hash is one CRC over the changes in the order of their revisions. CRCs can be combined, so
//! the changes may arrive in any order. Only the CRC and the length of each value are kept and
//! sorted. If even these exceed the memory, the caller makes several passes.

mod sorter;

use quorate_base::checksum::{crc32c, crc32c_append};
use sorter::{SerialNumber, SortKey, Sorter, Summary};

use super::records::{Change, KEY, Revision};

/// One call of `combine` covers about this many bytes. Each change counts as at least a thousandth
/// of that.
const STEP_BYTES: usize = 1 << 20;

const IS_DELETION: u32 = 1;
/// Marks a version at or below the compacted revision that is no longer current.
const IS_SUPERSEDED: u32 = 2;
const FLAG_BITS: u32 = 2;

#[derive(Debug)]
pub struct HashKv {
    compact_revision: Option<u64>,
    revision: u64,
    crc: u32,
    /// Whether any key exists at `revision`.
    has_live_key: bool,
    summaries: Sorter,
    /// The lowest revision and sub-revision that the next change can have.
    next_position: (u64, u64),
    buf: Vec<u8>,
}

/// The result of `HashKv::combine`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashStep {
    Pending,
    /// Add all changes again.
    NextPass,
    Done(u32),
}

/// The CRC of two byte strings, from their CRCs and the length of the second.
fn combine_crcs(first: u32, second: u32, second_len: usize) -> u32 {
    static ZEROS: [u8; 4096] = [0; 4096];
    let chunks = (0..second_len)
        .step_by(ZEROS.len())
        .map(|offset| &ZEROS[..ZEROS.len().min(second_len - offset)]);
    !chunks.fold(!first, crc32c_append) ^ second
}

impl HashKv {
    /// Starts a hash of the state at `revision`, which must lie between the compacted revision and
    /// the current revision.
    pub fn new(compact_revision: Option<u64>, revision: u64, memory_bytes_max: usize) -> HashKv {
        HashKv {
            compact_revision,
            revision,
            crc: crc32c(KEY.as_bytes()),
            has_live_key: false,
            summaries: Sorter::new(memory_bytes_max),
            next_position: (0, 0),
            buf: Vec::new(),
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.summaries.memory_bytes()
    }

    /// Adds a change. `is_newest` says whether it wrote the version that its key has at the hashed
    /// revision. `order` sorts the changes of one revision. Their sub-revisions are raised where
    /// they would otherwise not increase.
    pub fn add(&mut self, change: &Change<'_>, order: u64, is_newest: bool) {
        let revision = change.revision.main;
        // Skip a deletion at the compacted revision, because old etcd releases remove it and new
        // releases keep it.
        if revision > self.revision || change.is_deletion && Some(revision) == self.compact_revision
        {
            return;
        }
        self.has_live_key |= is_newest;

        let key = SortKey {
            revision,
            order: SerialNumber(order as u32),
            sub_revision: change.revision.sub as u32,
        };
        if !self.summaries.covers(key) {
            return;
        }
        self.buf.clear();
        change.put_value(&mut self.buf);
        let is_superseded = Some(revision) <= self.compact_revision && !is_newest;
        let flags =
            u32::from(change.is_deletion) * IS_DELETION + u32::from(is_superseded) * IS_SUPERSEDED;
        let value_crc = crc32c(&self.buf);
        let value_len_and_flags = (self.buf.len() as u32) << FLAG_BITS | flags;
        self.summaries.push(Summary { key, value_crc, value_len_and_flags });
    }

    /// After all changes are added, hashes the next of them.
    pub fn combine(&mut self) -> HashStep {
        let mut bytes = 0;
        while bytes < STEP_BYTES {
            let Some(summary) = self.summaries.pop() else {
                return if self.summaries.begin_next_pass() {
                    HashStep::NextPass
                } else {
                    HashStep::Done(self.crc)
                };
            };

            let [is_deletion, is_superseded] =
                [IS_DELETION, IS_SUPERSEDED].map(|flag| summary.value_len_and_flags & flag != 0);
            let value_len = (summary.value_len_and_flags >> FLAG_BITS) as usize;
            bytes += (STEP_BYTES / 1000).max(value_len);
            let SortKey { revision, sub_revision, .. } = summary.key;
            let (main, sub) = self.next_position.max((revision, sub_revision.into()));
            self.next_position = (main, sub + 1);

            // If no key exists at the hashed revision, etcd also hashes the superseded versions
            // that it still stores.
            if !is_superseded || !self.has_live_key {
                self.buf.clear();
                Change { revision: Revision { main, sub }, is_deletion, ..Change::default() }
                    .put_key(&mut self.buf);
                self.crc =
                    combine_crcs(crc32c_append(self.crc, &self.buf), summary.value_crc, value_len);
            }
        }
        HashStep::Pending
    }
}
