//! Merges a peer's delta with the newest local checkpoint into a new checkpoint, as the parts
//! arrive.
//!
//! The receiver reads the local index from disk chunk by chunk, merges in the peer's entries, and
//! writes the result as one sorted run. It therefore needs little memory for a state of any size.
//! If a local leaf crosses the boundary of a key range that the delta says to keep, the receiver
//! reads the leaf and trims it to that range.

mod new_index;
mod queue;

use std::collections::VecDeque;

use new_index::NewIndex;
use queue::{EntryQueue, IndexRecord, QueuedEntry, Trim};
use quorate_base::Block;
use quorate_base::checksum::hash64;

use super::{Item, MALFORMED};
use crate::checkpoint::index::{self, Entry, RecordEncoder};
use crate::checkpoint::manifest::{HistoryBlock, Manifest};
use crate::checkpoint::runs::{MergeStep, READ_AHEAD, RunMerger};
use crate::checkpoint::stream::Appender;
use crate::checkpoint::usage::ExtentUsage;
use crate::checkpoint::{
    CheckpointIndex, CorruptionError, ReadRequest, ReadTag, ReadTask, split_key, table_of,
};
use crate::table::{LeafDecoder, LeafRef};

/// The maximum number of delta items and local entries that one step handles.
const ITEMS_PER_STEP: usize = 1024;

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
    queue: EntryQueue,
    new_index: NewIndex,
    /// Whether the receiver is blocked on a read.
    is_waiting_for_read: bool,
    is_finished: bool,
    manifest: Manifest,
    stream: Appender,
    decoder: LeafDecoder,
}

/// A cursor over the index of the local checkpoint.
#[derive(Default)]
struct LocalIndex {
    runs: RunMerger,
    /// The next two index entries. The second key is an upper bound on the keys of the first
    /// entry's leaf.
    entries: VecDeque<IndexRecord>,
    blocks: Vec<HistoryBlock>,
}

impl LocalIndex {
    /// Fills `entries`. Returns false if a chunk of the index must be read first.
    fn look_ahead(&mut self) -> Result<bool, CorruptionError> {
        while self.entries.len() < 2 {
            match self.runs.advance()? {
                MergeStep::Entry => {
                    let (key, value) = self.runs.entry();
                    let record = IndexRecord { key: key.to_vec(), value: value.to_vec() };
                    self.entries.push_back(record);
                }
                MergeStep::End => break,
                MergeStep::Wait => return Ok(false),
            }
        }
        Ok(true)
    }

    /// An exclusive upper bound on the keys of the next entry's leaf, which has `records` records.
    fn upper_bound(&self, records: u32) -> Vec<u8> {
        let key = &self.entries[0].key;
        match self.entries.get(1) {
            _ if records == 1 => [key, &[0][..]].concat(),
            Some(next) if next.key[..2] == key[..2] => next.key.clone(),
            _ => table_end(key),
        }
    }

    /// The local copy of a peer's history block.
    fn find_block(&self, block: &HistoryBlock) -> Option<HistoryBlock> {
        let identity =
            |block: &HistoryBlock| (block.id, block.first_entry, block.location.checksum);
        self.blocks.iter().find(|local| identity(local) == identity(block)).copied()
    }
}

/// The exclusive upper bound of the index keys in the table of `key`.
fn table_end(key: &[u8]) -> Vec<u8> {
    u16::from_be_bytes(table_of(key)).saturating_add(1).to_be_bytes().to_vec()
}

impl DeltaReceiver {
    /// Creates a receiver that builds on `checkpoint`. If `checkpoint` is empty, the delta must
    /// contain the whole state.
    pub fn new(checkpoint: &CheckpointIndex) -> DeltaReceiver {
        let Manifest { next_extent, blocks, runs, .. } = &checkpoint.manifest;
        let runs = RunMerger::new(runs);
        let local = LocalIndex { runs, entries: VecDeque::new(), blocks: blocks.clone() };

        // A local extent counts as used only once the delta keeps something in it.
        let usage = ExtentUsage::new(checkpoint.usage.extent_bytes(), checkpoint.usage.numbers());
        let stream = Appender::new(usage, *next_extent);

        DeltaReceiver { local, stream, ..DeltaReceiver::default() }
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
        self.stream.has_full_extent()
            || !self.is_waiting_for_read && (self.is_finished || !self.parts.is_empty())
    }

    /// Does a bounded amount of work. Must not be called again after `Done` or an error.
    pub fn step(&mut self) -> Result<ReceiveStep, CorruptionError> {
        for _ in 0..ITEMS_PER_STEP {
            if let Some((number, block)) = self.stream.pop_full_extent() {
                return Ok(ReceiveStep::Extent(number, block));
            }
            if !self.has_work() {
                break;
            }

            if let Some(entry) = self.queue.pop_complete() {
                if let QueuedEntry::Ready(record) = entry {
                    self.new_index.push(&record.key, &record.value, &mut self.stream)?;
                }
            } else if self.queue.is_full() || self.is_finished && !self.queue.is_empty() {
                self.is_waiting_for_read = true;
            } else if self.is_finished {
                self.new_index.finish(&mut self.stream, &mut self.manifest.runs);
                if !self.stream.has_full_extent() {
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
            Item::Leaf { key, entry, bytes } => self.add_leaf(key, entry, bytes)?,
            Item::Block(block, []) => self.keep_block(&block)?,
            Item::Block(block, bytes) => self.add_block(block, bytes)?,
            Item::End => self.is_finished = true,
        }
        Ok(())
    }

    fn add_leaf(&mut self, key: &[u8], entry: &[u8], bytes: &[u8]) -> Result<(), CorruptionError> {
        let mut entry = Entry::decode(entry).ok_or(MALFORMED)?;
        let records = self.decoder.verify(entry.leaf_ref, bytes).map_err(|_| MALFORMED)?;
        let (first_key, _) = records[0];
        let (_, indexed_key) = split_key(key);
        if first_key != *indexed_key {
            return Err(MALFORMED);
        }

        entry.leaf_ref.location = self.stream.append(bytes, entry.leaf_ref.location.checksum);
        self.queue.push_ready(IndexRecord { key: key.to_vec(), value: entry.to_vec() });
        Ok(())
    }

    fn keep_block(&mut self, block: &HistoryBlock) -> Result<(), CorruptionError> {
        let local_block = self.local.find_block(block).ok_or(MISMATCH)?;
        self.stream.usage.add(local_block.location).ok_or(MISMATCH)?;
        self.manifest.blocks.push(local_block);
        Ok(())
    }

    fn add_block(&mut self, block: HistoryBlock, bytes: &[u8]) -> Result<(), CorruptionError> {
        block.location.verify_checksum(hash64(bytes)).map_err(|_| MALFORMED)?;

        let location = self.stream.append(bytes, block.location.checksum);
        self.manifest.blocks.push(HistoryBlock { location, ..block });
        Ok(())
    }

    /// Handles the next entry of the local index for `from..end`, a key range in which the local
    /// records are kept. Returns false at the end of the range.
    fn keep_next_entry(&mut self, from: &[u8], end: Vec<u8>) -> Result<bool, CorruptionError> {
        if !self.local.look_ahead()? {
            self.is_waiting_for_read = true;
            return Ok(true);
        }
        let Some(record) = self.local.entries.front().filter(|record| record.key < end) else {
            return Ok(false);
        };

        let leaf_ref = Entry::decode(&record.value).ok_or(index::MALFORMED)?.leaf_ref;
        let upper_bound = self.local.upper_bound(leaf_ref.records);
        let ends_in_range = upper_bound <= end;
        if &record.key[..] >= from && ends_in_range {
            self.stream.usage.add(leaf_ref.location).ok_or(MISMATCH)?;
            self.queue.push_ready(self.local.entries.pop_front().expect("found above"));
            return Ok(true);
        }

        if &upper_bound[..] > from {
            let trim = Trim { entry: record.value.clone(), from: from.to_vec(), end };
            self.queue.push_trim(leaf_ref.location, trim);
        }

        // A leaf that extends past `end` stays, because it may also overlap the next range to keep.
        if ends_in_range {
            self.local.entries.pop_front();
        }
        Ok(ends_in_range)
    }

    /// Completes the `Trim` with this sequence number: builds a new leaf from those records of the
    /// local leaf in `bytes` that lie in the range to keep.
    fn trim_leaf(&mut self, sequence: u64, bytes: &[u8]) -> Result<(), CorruptionError> {
        let Trim { entry, from, end } = self.queue.trim(sequence);
        let Entry { leaf_ref, modified_index, summaries } = Entry::decode_trusted(entry);
        let (id, from) = split_key(from);
        let end = end.strip_prefix(&id);

        let mut records = self.decoder.verify(leaf_ref, bytes)?;
        records.retain(|(key, _)| {
            key.compare(from).is_ge() && end.is_none_or(|end| key.compare(end).is_lt())
        });
        let Some(image) = self.decoder.pack(&records) else {
            self.queue.complete_trim(sequence, None);
            return Ok(());
        };

        let mut bytes = Vec::new();
        let checksum = image.encode(&mut bytes);
        let location = self.stream.append(&bytes, checksum);
        let leaf_ref = LeafRef { location, records: image.count() as u32 };

        let key = [&id, &image.first_key().to_vec()[..]].concat();
        let summaries = trim_summaries(summaries, from, end);
        let value = Entry { leaf_ref, modified_index, summaries: &summaries }.to_vec();
        self.queue.complete_trim(sequence, Some(IndexRecord { key, value }));
        Ok(())
    }

    /// Verifies each table's record count and digest against the sender's, and completes the
    /// manifest.
    fn finish(&mut self) -> Result<ReceiveStep, CorruptionError> {
        if !self.new_index.matches(&self.manifest.parts) {
            return Err(MISMATCH);
        }

        self.manifest.next_extent = self.stream.next_extent();
        let manifest = self.manifest.encode();
        Ok(ReceiveStep::Done { manifest, extents: self.stream.used_extents() })
    }
}

/// Returns the encoded summaries of the keys from `from` up to, but not including, `end`.
fn trim_summaries(mut summaries: &[u8], from: &[u8], end: Option<&[u8]>) -> Vec<u8> {
    let mut kept = RecordEncoder::default();
    let mut key = Vec::new();
    while let Some(summary) = index::decode_record(&mut summaries, &mut key) {
        if &key[..] >= from && end.is_none_or(|end| &key[..] < end) {
            kept.push(&key, summary);
        }
    }
    kept.bytes
}

impl ReadTask for DeltaReceiver {
    fn next_read(&mut self) -> Option<ReadRequest> {
        self.local.runs.next_read(READ_AHEAD).or_else(|| self.queue.next_read())
    }

    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        self.is_waiting_for_read = false;
        match read.tag {
            ReadTag::IndexChunk(run, index) => self.local.runs.on_read(run, index, bytes),
            ReadTag::Leaves(sequence, _) => self.trim_leaf(sequence, bytes),
            ReadTag::Block(_) => unreachable!("the receiver reads no history blocks"),
        }
    }
}
