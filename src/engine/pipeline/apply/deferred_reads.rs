//! Holds reads that wait for a write of their own session. Each read is served after that write and
//! before the session's next write. A session can therefore pipeline its requests, and each read
//! still sees its earlier writes and none of its later writes.

use std::collections::BTreeMap;

use crate::message::Reads;

/// The number of buffers that are kept for reuse.
const SPARE_COUNT_MAX: usize = 128;
/// Such a buffer keeps at most this many bytes for its items, and as many for its queries.
const SPARE_BYTES_MAX: usize = 1 << 10;

/// The deferred reads of one edge.
#[derive(Debug, Default)]
pub struct DeferredReads {
    /// The deferred reads, keyed by the sequence number of the write that they wait for.
    reads_by_awaited_write: BTreeMap<u64, Reads>,
    /// The sequence number of the edge's last applied write.
    applied_sequence: u64,
    spare_buffers: Vec<Reads>,
}

impl DeferredReads {
    /// Defers the reads whose write is not applied yet, and returns the rest.
    pub fn defer_blocked(&mut self, reads: Reads) -> Reads {
        let applied_sequence = self.applied_sequence;
        if reads.items.iter().all(|item| item.after_sequence <= applied_sequence) {
            return reads;
        }

        let empty_reads = || Reads { edge_id: reads.edge_id, ..Reads::default() };
        let mut ready = empty_reads();
        for (index, item) in reads.items.iter().enumerate() {
            let group = match item.after_sequence {
                sequence if sequence <= applied_sequence => &mut ready,
                sequence => self
                    .reads_by_awaited_write
                    .entry(sequence)
                    .or_insert_with(|| self.spare_buffers.pop().unwrap_or_else(empty_reads)),
            };
            group.push(*item, reads.query(index));
        }
        ready
    }

    /// Records that the edge's writes up to `sequence` are applied.
    pub fn advance_to(&mut self, sequence: u64) {
        self.applied_sequence = self.applied_sequence.max(sequence);
    }

    /// Whether the edge's write with this sequence number is applied.
    pub fn is_applied(&self, sequence: u64) -> bool {
        sequence <= self.applied_sequence
    }

    /// Removes and returns the reads that wait for the oldest awaited write, if that write is
    /// applied.
    pub fn take_ready(&mut self) -> Option<Reads> {
        let first = self.reads_by_awaited_write.first_entry()?;
        (*first.key() <= self.applied_sequence).then(|| first.remove())
    }

    /// Keeps the buffer of served reads for later ones.
    pub fn recycle(&mut self, mut reads: Reads) {
        if self.spare_buffers.len() < SPARE_COUNT_MAX {
            reads.clear(SPARE_BYTES_MAX);
            self.spare_buffers.push(reads);
        }
    }

    pub fn has_ready(&self) -> bool {
        self.reads_by_awaited_write
            .first_key_value()
            .is_some_and(|(sequence, _)| *sequence <= self.applied_sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::ReadItem;

    fn reads(items: &[(u64, &str)]) -> Reads {
        let mut reads = Reads::default();
        for (tag, &(after_sequence, query)) in (0..).zip(items) {
            reads.push(ReadItem { tag, after_sequence, ..ReadItem::default() }, query.as_bytes());
        }
        reads
    }

    fn tagged_queries(reads: &Reads) -> Vec<(u64, &str)> {
        let query = |index| std::str::from_utf8(reads.query(index)).unwrap();
        reads.items.iter().enumerate().map(|(index, item)| (item.tag, query(index))).collect()
    }

    #[test]
    fn each_read_waits_only_for_its_own_write() {
        let mut deferred = DeferredReads::default();
        deferred.advance_to(4);
        let ready =
            deferred.defer_blocked(reads(&[(0, "a"), (5, "bb"), (4, "c"), (7, "d"), (5, "eee")]));
        assert_eq!(tagged_queries(&ready), [(0, "a"), (2, "c")]);
        assert!(!deferred.has_ready() && deferred.take_ready().is_none());
        deferred.advance_to(5);
        assert_eq!(tagged_queries(&deferred.take_ready().unwrap()), [(1, "bb"), (4, "eee")]);
        assert!(deferred.take_ready().is_none());
        deferred.advance_to(9);
        assert_eq!(tagged_queries(&deferred.take_ready().unwrap()), [(3, "d")]);
        assert_eq!(tagged_queries(&deferred.defer_blocked(reads(&[(8, "f")]))), [(0, "f")]);
    }
}
