//! Merges a peer's delta with the newest local checkpoint into a new checkpoint, as the parts
//! arrive.
//!
//! The receiver reads the local index from disk chunk by chunk, merges in the peer's entries, and
//! writes the result as one sorted run. It therefore needs little memory for a state of any size.
//! If a local leaf crosses the boundary of a key range that the delta says to keep, the receiver
//! reads the leaf and trims it to that range.

use std::collections::{BTreeMap, VecDeque};

use quorate_base::Block;
use quorate_base::checksum::hash64;

use super::{Item, MALFORMED};
use crate::checkpoint::checkpoint_index::ExtentUsage;
use crate::checkpoint::index::{self, CHUNK_BYTES, Entry, RecordEncoder};
use crate::checkpoint::manifest::{HistoryBlock, Manifest};
use crate::checkpoint::runs::{MergeStep, READ_AHEAD, RunMerger, RunWriter};
use crate::checkpoint::stream::Appender;
use crate::checkpoint::{
    CheckpointIndex, CorruptionError, PartId, ReadRequest, ReadTag, ReadTask, split_key,
};
use crate::snapshot::HISTORY_TABLE;
use crate::table::{LeafDecoder, LeafRef};

/// The maximum number of delta items and local entries that one step handles.
const ITEMS_PER_STEP: usize = 1024;
/// The maximum number of index entries that may wait in `DeltaReceiver::queue` while earlier leaves
/// are read and trimmed.
const QUEUE_MAX: usize = 1024;

const MISMATCH: CorruptionError =
    CorruptionError::Malformed("the delta does not fit this node's checkpoint");

/// The result of [`DeltaReceiver::step`].
#[derive(Debug)]
pub enum ReceiveStep {
    More,
    /// A part of the delta was consumed, so the caller may request another.
    PartConsumed,
    Extent(u64, Block),
    /// All extents were returned. The new checkpoint consists of `manifest` and the extents with
    /// these numbers.
    Done {
        manifest: Vec<u8>,
        extents: Vec<u64>,
    },
}

#[derive(Default)]
pub struct DeltaReceiver {
    parts: VecDeque<Vec<u8>>,
    /// The offset of the next item in the first part.
    offset: usize,
    local: LocalIndex,
    /// The first key of the `Item::Keep` range that is being processed. The next item of the delta
    /// determines where the range ends.
    keep_range_start: Option<Vec<u8>>,
    /// The entries of the new index that are not written yet, in key order.
    queue: VecDeque<QueuedEntry>,
    /// The number of entries that have left `queue`. A pending read identifies its entry by this
    /// number plus its position in `queue`.
    queue_start: u64,
    reads: VecDeque<ReadRequest>,
    /// Whether the receiver is blocked on a read.
    is_waiting_for_read: bool,
    is_finished: bool,
    manifest: Manifest,
    /// The running record count and sum of leaf checksums for each table.
    table_totals: BTreeMap<PartId, (u64, u64)>,
    stream: Appender,
    run: RunWriter,
    encoder: RecordEncoder,
    last_key: Vec<u8>,
    decoder: LeafDecoder,
}

/// A cursor over the index of the local checkpoint.
#[derive(Default)]
struct LocalIndex {
    runs: RunMerger,
    /// The next two index entries, as (key, value). The second key is an upper bound on the keys of
    /// the first entry's leaf.
    entries: VecDeque<(Vec<u8>, Vec<u8>)>,
    blocks: Vec<HistoryBlock>,
}

enum QueuedEntry {
    Ready(Vec<u8>, Vec<u8>),
    /// A local leaf that is being read, to be trimmed to the keys in `from..end`.
    Trim {
        entry: Vec<u8>,
        from: Vec<u8>,
        end: Vec<u8>,
    },
    /// A local leaf that has no records in the kept range.
    Empty,
}

/// The exclusive upper bound of the index keys in the table of `key`.
fn table_end(key: &[u8]) -> Vec<u8> {
    u16::from_be_bytes(split_key(key).0).saturating_add(1).to_be_bytes().to_vec()
}

impl DeltaReceiver {
    /// Creates a receiver that builds on `checkpoint`. If `checkpoint` is empty, the delta must
    /// contain the whole state.
    pub fn new(checkpoint: &CheckpointIndex) -> DeltaReceiver {
        let Manifest { next_extent, blocks, runs, .. } = &checkpoint.manifest;
        let empty_extents =
            checkpoint.usage.extents.iter().map(|(number, _)| (*number, 0)).collect();
        DeltaReceiver {
            local: LocalIndex {
                runs: RunMerger::new(runs),
                entries: VecDeque::new(),
                blocks: blocks.clone(),
            },
            stream: Appender::new(
                ExtentUsage::new(checkpoint.usage.extent_bytes, empty_extents),
                *next_extent,
            ),
            ..DeltaReceiver::default()
        }
    }

    /// Queues the next part of the delta.
    pub fn push(&mut self, part: Vec<u8>) {
        self.parts.push_back(part);
    }

    /// Whether the receiver has consumed all queued parts and needs more.
    pub fn is_starved(&self) -> bool {
        self.parts.is_empty() && !self.is_finished
    }

    /// Whether `step` has something to do.
    pub fn has_work(&self) -> bool {
        !self.stream.full_extents.is_empty()
            || !self.is_waiting_for_read && (self.is_finished || !self.parts.is_empty())
    }

    /// Does a bounded amount of work. Must not be called again after `Done` or an error.
    pub fn step(&mut self) -> Result<ReceiveStep, CorruptionError> {
        for _ in 0..ITEMS_PER_STEP {
            if let Some((number, block)) = self.stream.full_extents.pop_front() {
                return Ok(ReceiveStep::Extent(number, block));
            }
            if !self.has_work() {
                break;
            }
            if let Some(QueuedEntry::Ready(..) | QueuedEntry::Empty) = self.queue.front() {
                self.queue_start += 1;
                if let Some(QueuedEntry::Ready(key, value)) = self.queue.pop_front() {
                    self.add_entry(&key, &value)?;
                }
            } else if self.queue.len() >= QUEUE_MAX || self.is_finished && !self.queue.is_empty() {
                self.is_waiting_for_read = true;
            } else if self.is_finished {
                self.finish_chunk();
                self.run.finish(&mut self.stream, &mut self.manifest.runs);
                if self.stream.full_extents.is_empty() {
                    return self.finish();
                }
            } else if self.offset == self.parts[0].len() {
                self.parts.pop_front();
                self.offset = 0;
                return Ok(ReceiveStep::PartConsumed);
            } else {
                let part = std::mem::take(&mut self.parts[0]);
                let result = self.process_item(&part);
                self.parts[0] = part;
                result?;
            }
        }
        Ok(ReceiveStep::More)
    }

    /// Handles the next item of `part`. While an `Item::Keep` range is unfinished, handles one
    /// local index entry of that range instead.
    fn process_item(&mut self, part: &[u8]) -> Result<(), CorruptionError> {
        let mut rest = &part[self.offset..];
        let item = Item::decode(&mut rest).ok_or(MALFORMED)?;
        if let Some(from) = self.keep_range_start.take() {
            let end = match item {
                Item::Keep(key) | Item::Leaf { key, .. } if key[..2] == from[..2] => key.to_vec(),
                _ => table_end(&from),
            };
            self.keep_range_start = self.keep_next_entry(&from, end)?.then_some(from);
            return Ok(());
        }
        self.offset = part.len() - rest.len();
        match item {
            Item::Header(manifest) => self.manifest.parts = Manifest::decode(manifest)?.parts,
            Item::Keep(key) => self.keep_range_start = Some(key.to_vec()),
            Item::Leaf { key, entry, bytes } => {
                let mut entry = Entry::decode(entry).ok_or(MALFORMED)?;
                let records = self.decoder.verify(entry.leaf_ref, bytes).map_err(|_| MALFORMED)?;
                if records[0].0 != *split_key(key).1 {
                    return Err(MALFORMED);
                }
                entry.leaf_ref.location =
                    self.stream.append(bytes, entry.leaf_ref.location.checksum);
                self.queue.push_back(QueuedEntry::Ready(key.to_vec(), entry.to_vec()));
            }
            Item::Block(block, []) => {
                let identity =
                    |block: &HistoryBlock| (block.id, block.first_entry, block.location.checksum);
                let is_same =
                    |local_block: &&HistoryBlock| identity(local_block) == identity(&block);
                let local_block = *self.local.blocks.iter().find(is_same).ok_or(MISMATCH)?;
                self.stream.usage.add(local_block.location).ok_or(MISMATCH)?;
                self.manifest.blocks.push(local_block);
            }
            Item::Block(block, bytes) => {
                block.location.verify_checksum(hash64(bytes)).map_err(|_| MALFORMED)?;
                let location = self.stream.append(bytes, block.location.checksum);
                self.manifest.blocks.push(HistoryBlock { location, ..block });
            }
            Item::End => self.is_finished = true,
        }
        Ok(())
    }

    /// Handles the next entry of the local index for `from..end`, a key range in which the local
    /// records are kept. Returns false at the end of the range.
    fn keep_next_entry(&mut self, from: &[u8], end: Vec<u8>) -> Result<bool, CorruptionError> {
        let LocalIndex { runs, entries, .. } = &mut self.local;
        while entries.len() < 2 {
            match runs.advance()? {
                MergeStep::Entry => {
                    entries.push_back((runs.entry().0.to_vec(), runs.entry().1.to_vec()))
                }
                MergeStep::End => break,
                MergeStep::Wait => {
                    self.is_waiting_for_read = true;
                    return Ok(true);
                }
            }
        }
        let Some((key, value)) = entries.front().filter(|(key, _)| *key < end) else {
            return Ok(false);
        };
        let leaf_ref = Entry::decode(value).ok_or(index::MALFORMED)?.leaf_ref;
        // An exclusive upper bound on the leaf's keys.
        let upper_bound = match entries.get(1) {
            _ if leaf_ref.records == 1 => [key, &[0][..]].concat(),
            Some((next, _)) if next[..2] == key[..2] => next.clone(),
            _ => table_end(key),
        };
        if &key[..] >= from && upper_bound <= end {
            self.stream.usage.add(leaf_ref.location).ok_or(MISMATCH)?;
            self.queue
                .extend(entries.pop_front().map(|(key, value)| QueuedEntry::Ready(key, value)));
            return Ok(true);
        }
        // Leave the entry in `entries` if its leaf extends past `end`, because the leaf may also
        // overlap the next range to keep.
        let is_consumed = upper_bound <= end;
        if &upper_bound[..] > from {
            let sequence = self.queue_start + self.queue.len() as u64;
            self.reads.push_back(ReadRequest::new(leaf_ref.location, ReadTag::Leaves(sequence, 0)));
            self.queue.push_back(QueuedEntry::Trim {
                entry: value.clone(),
                from: from.to_vec(),
                end,
            });
        }
        if is_consumed {
            entries.pop_front();
        }
        Ok(is_consumed)
    }

    /// Completes the `QueuedEntry::Trim` at position `index` of the queue: builds a new leaf from
    /// those records of the local leaf in `bytes` that lie in the range to keep.
    fn trim_leaf(&mut self, index: usize, bytes: &[u8]) -> Result<(), CorruptionError> {
        let QueuedEntry::Trim { entry, from, end } = &self.queue[index] else {
            unreachable!("only trimming reads a leaf")
        };
        let Entry { leaf_ref, modified_index, mut summaries } = Entry::decode_trusted(entry);
        let (id, from) = split_key(from);
        let end = end.strip_prefix(&id);
        let mut records = self.decoder.verify(leaf_ref, bytes)?;
        records.retain(|(key, _)| {
            key.compare(from).is_ge() && end.is_none_or(|end| key.compare(end).is_lt())
        });
        let Some(image) = self.decoder.pack(&records) else {
            self.queue[index] = QueuedEntry::Empty;
            return Ok(());
        };
        let mut kept_summaries = RecordEncoder::default();
        let mut key = Vec::new();
        let mut bytes = Vec::new();
        while let Some(summary) = index::decode_record(&mut summaries, &mut key) {
            if &key[..] >= from && end.is_none_or(|end| &key[..] < end) {
                kept_summaries.push(&key, summary);
            }
        }
        let checksum = image.encode(&mut bytes);
        let leaf_ref = LeafRef {
            location: self.stream.append(&bytes, checksum),
            records: image.count() as u32,
        };
        let key = [&id, &image.first_key().to_vec()[..]].concat();
        self.queue[index] = QueuedEntry::Ready(
            key,
            Entry { leaf_ref, modified_index, summaries: &kept_summaries.bytes }.to_vec(),
        );
        Ok(())
    }

    fn add_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), CorruptionError> {
        if key <= &self.last_key[..] {
            return Err(MALFORMED);
        }
        key.clone_into(&mut self.last_key);
        let leaf_ref = Entry::decode_trusted(value).leaf_ref;
        let (records, checksum_total) = self.table_totals.entry(split_key(key).0).or_default();
        *records += u64::from(leaf_ref.records);
        *checksum_total = checksum_total.wrapping_add(leaf_ref.location.checksum);
        self.encoder.push(key, value);
        if self.encoder.bytes.len() >= CHUNK_BYTES {
            self.finish_chunk();
        }
        Ok(())
    }

    fn finish_chunk(&mut self) {
        if !self.encoder.bytes.is_empty() {
            self.run.push(&self.encoder.bytes, &mut self.stream);
            self.encoder.clear();
        }
    }

    /// Verifies each table's record count and digest against the sender's, and completes the
    /// manifest.
    fn finish(&mut self) -> Result<ReceiveStep, CorruptionError> {
        let mut tables = self.manifest.parts.iter().filter(|part| part.id[1] != HISTORY_TABLE);
        let matches_sender = tables.all(|part| {
            self.table_totals.remove(&part.id).unwrap_or_default()
                == (part.count, part.digest as u64)
        });
        if !matches_sender || !self.table_totals.is_empty() {
            return Err(MISMATCH);
        }
        self.manifest.next_extent = self.stream.next_extent;
        Ok(ReceiveStep::Done {
            manifest: self.manifest.encode(),
            extents: self.stream.used_extents(),
        })
    }
}

impl ReadTask for DeltaReceiver {
    fn next_read(&mut self) -> Option<ReadRequest> {
        self.local.runs.next_read(READ_AHEAD).or_else(|| self.reads.pop_front())
    }

    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        self.is_waiting_for_read = false;
        match read.tag {
            ReadTag::IndexChunk(run, index) => self.local.runs.on_read(run, index, bytes),
            ReadTag::Leaves(number, _) => {
                self.trim_leaf((number - self.queue_start) as usize, bytes)
            }
            ReadTag::Block(_) => unreachable!("the receiver reads no history blocks"),
        }
    }
}
