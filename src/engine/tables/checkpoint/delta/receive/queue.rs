//! Keeps the entries of a received index in key order while some of their leaves are being read.

use std::collections::VecDeque;

use crate::checkpoint::{Location, ReadRequest, ReadTag};

/// The maximum number of entries that may wait while earlier leaves are read and trimmed.
const ENTRIES_MAX: usize = 1024;

/// A key of the index, with its encoded `Entry`.
pub struct IndexRecord {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
}

/// A local leaf that must be trimmed to the index keys in `from..end`.
pub struct Trim {
    pub entry: Vec<u8>,
    pub from: Vec<u8>,
    pub end: Vec<u8>,
}

pub enum QueuedEntry {
    Ready(IndexRecord),
    /// The leaf is being read.
    Trim(Trim),
    /// A local leaf that has no records in the kept range.
    Empty,
}

/// The entries of the new index that are not written yet. They leave in the order of their arrival,
/// so a `Trim` holds back all later entries until it is complete.
#[derive(Default)]
pub struct EntryQueue {
    entries: VecDeque<QueuedEntry>,
    /// The sequence number of the first entry. A read identifies its entry by that entry's number.
    first_sequence: u64,
    /// The reads that have not started.
    reads: VecDeque<ReadRequest>,
}

impl EntryQueue {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.entries.len() >= ENTRIES_MAX
    }

    pub fn push_ready(&mut self, record: IndexRecord) {
        self.entries.push_back(QueuedEntry::Ready(record));
    }

    /// Queues `trim`, and the read of its leaf at `location`.
    pub fn push_trim(&mut self, location: Location, trim: Trim) {
        let sequence = self.first_sequence + self.entries.len() as u64;
        self.reads.push_back(ReadRequest::new(location, ReadTag::Leaves(sequence, 0)));
        self.entries.push_back(QueuedEntry::Trim(trim));
    }

    pub fn next_read(&mut self) -> Option<ReadRequest> {
        self.reads.pop_front()
    }

    /// The `Trim` for which the read with this sequence number was made.
    pub fn trim(&self, sequence: u64) -> &Trim {
        let QueuedEntry::Trim(trim) = &self.entries[self.position(sequence)] else {
            unreachable!("only trimming reads a leaf")
        };
        trim
    }

    /// Replaces a `Trim` by its result, which is `None` if the leaf has kept no record.
    pub fn complete_trim(&mut self, sequence: u64, record: Option<IndexRecord>) {
        let position = self.position(sequence);
        self.entries[position] = record.map_or(QueuedEntry::Empty, QueuedEntry::Ready);
    }

    /// Removes the first entry, unless it waits for a read.
    pub fn pop_complete(&mut self) -> Option<QueuedEntry> {
        if let QueuedEntry::Trim(_) = self.entries.front()? {
            return None;
        }

        self.first_sequence += 1;
        self.entries.pop_front()
    }

    fn position(&self, sequence: u64) -> usize {
        (sequence - self.first_sequence) as usize
    }
}
