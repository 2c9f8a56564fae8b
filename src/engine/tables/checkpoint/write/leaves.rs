//! Appends leaves to a checkpoint.

use std::collections::VecDeque;

use super::index::IndexWriter;
use crate::Table;
use crate::checkpoint::index::{Entry, RecordEncoder};
use crate::checkpoint::stream::Appender;
use crate::checkpoint::{PartId, SummaryFn, summary_fn_of};
use crate::spill::CopiedSpills;
use crate::table::{ChangedLeaf, LeafImage, LeafRef, PREFETCH_KEYS_MAX, SHORT_KEY_BYTES};

/// A step ends once it has written this many leaves, or `BYTES_PER_STEP` bytes.
const LEAVES_PER_STEP: usize = 96;
const BYTES_PER_STEP: usize = 128 << 10;

/// The leaves that wait to be written, in order. A leaf gets its index entry in the same step that
/// appends it to the stream.
#[derive(Default)]
pub struct LeafWriter {
    tables: Vec<(PartId, Option<SummaryFn>)>,
    queue: VecDeque<QueuedLeaf>,
    changed_bytes: usize,
    /// The part of `changed_bytes` that is in a temporary file.
    spilled_bytes: usize,
    long_key_bytes: usize,
    summaries: RecordEncoder,
    scratch: Vec<u8>,
}

struct QueuedLeaf {
    id: PartId,
    source: ChangedLeaf,
    modified_index: u64,
}

impl LeafWriter {
    pub fn new(tables: Vec<(PartId, Option<SummaryFn>)>) -> LeafWriter {
        LeafWriter { tables, ..LeafWriter::default() }
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The size of all leaves that were passed to `push_changed`.
    pub fn changed_bytes(&self) -> usize {
        self.changed_bytes
    }

    /// The part of `changed_bytes` that is in memory.
    pub fn resident_bytes(&self) -> usize {
        self.changed_bytes - self.spilled_bytes
    }

    /// The bytes of the changed leaves' first keys, beyond the length of an ordinary key.
    pub fn long_key_bytes(&self) -> u64 {
        self.long_key_bytes as u64
    }

    pub fn push_changed(&mut self, id: PartId, source: ChangedLeaf, log_index: u64) {
        self.long_key_bytes += source.first_key_len().saturating_sub(SHORT_KEY_BYTES);
        match &source {
            ChangedLeaf::Resident(image) => self.changed_bytes += image.size(),
            ChangedLeaf::Spilled(leaf) => {
                self.changed_bytes += leaf.bytes.size_bytes();
                self.spilled_bytes += leaf.bytes.size_bytes();
            }
        }
        self.queue.push_back(QueuedLeaf { id, source, modified_index: log_index });
    }

    /// Queues a leaf that only changes its place, and therefore keeps its `modified_index`.
    pub fn push_moved(&mut self, id: PartId, image: LeafImage, modified_index: u64) {
        let source = ChangedLeaf::Resident(image);
        self.queue.push_back(QueuedLeaf { id, source, modified_index });
    }

    /// Writes the next leaves. They are handled in groups, so that the CPU can wait for the cache
    /// misses of a whole group at once.
    pub fn write(
        &mut self,
        stream: &mut Appender,
        entries: &mut IndexWriter,
        index: &mut Table,
        copies: &mut CopiedSpills,
    ) {
        let mut keys: [Vec<u8>; PREFETCH_KEYS_MAX] = Default::default();
        let mut values: [Vec<u8>; PREFETCH_KEYS_MAX] = Default::default();
        let mut leaf_count = 0;
        let mut bytes = 0;

        while leaf_count < LEAVES_PER_STEP && bytes < BYTES_PER_STEP && !self.queue.is_empty() {
            let mut group_len = 0;
            while group_len < PREFETCH_KEYS_MAX
                && bytes < BYTES_PER_STEP
                && let Some(leaf) = self.queue.pop_front()
            {
                if let Some(QueuedLeaf { source: ChangedLeaf::Resident(image), .. }) =
                    self.queue.get(1)
                {
                    image.prefetch();
                }

                let key = &mut keys[group_len];
                bytes += self.write_leaf(leaf, stream, key, &mut values[group_len], copies);
                group_len += 1;
            }

            index.prefetch_paths(&keys[..group_len]);
            for (key, value) in keys.iter().zip(&mut values).take(group_len) {
                entries.set_entry(index, &mut stream.usage, key, value);
            }
            leaf_count += group_len;
        }

        entries.end_step();
    }

    /// Appends a leaf to the stream, and stores its index entry in `key` and `value`. Returns the
    /// size of its page.
    fn write_leaf(
        &mut self,
        leaf: QueuedLeaf,
        stream: &mut Appender,
        key: &mut Vec<u8>,
        value: &mut Vec<u8>,
        copies: &mut CopiedSpills,
    ) -> usize {
        let (image, spilled) = match leaf.source {
            ChangedLeaf::Resident(image) => (image, None),
            ChangedLeaf::Spilled(spilled) => (spilled.read(), Some(spilled.bytes)),
        };

        self.scratch.clear();
        let checksum = image.encode(&mut self.scratch);
        let location = stream.append(&self.scratch, checksum);
        let leaf_ref = LeafRef { location, records: image.count() as u32 };
        if let Some(spilled) = spilled {
            copies.push(spilled, location.end());
        }

        let summary_fn = summary_fn_of(&self.tables, leaf.id);
        self.summaries.summarize_leaf(leaf.id, &image, summary_fn, key);

        value.clear();
        let summaries = &self.summaries.bytes;
        Entry { leaf_ref, modified_index: leaf.modified_index, summaries }.encode(value);
        image.size()
    }
}
