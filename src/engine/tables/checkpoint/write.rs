//! Writes a checkpoint in small steps while commands continue to run.
//!
//! The planning phases collect the dirty leaves and drop the index entries of removed leaves. The
//! writing phases then append the dirty leaves, the leaves that the cleaner moves out of sparse
//! extents, the new history blocks, and a sorted run of index entries. The caller throttles the
//! writer only by the bytes written, so planning runs unthrottled. The writer therefore defers
//! nearly all work to the writing phases.
//!
//! A checkpoint can be abandoned at any point. The writer updates the [`CheckpointIndex`] in place
//! and keeps an undo log for that case.

mod plan;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use quorate_base::Block;
use quorate_base::checksum::hash64;
use triomphe::Arc;

use super::checkpoint_index::{CheckpointIndex, CleanerPass, ExtentUsage};
use super::index::{CHUNK_BYTES, Entry, RecordEncoder};
use super::manifest::{HistoryBlock, Manifest};
use super::runs::RunWriter;
use super::stream::Appender;
use super::{
    CheckpointStart, CorruptionError, IndexedLeaf, PartId, ReadRequest, ReadTag, ReadTask,
    SummaryFn,
};
use crate::table::{LeafDecoder, LeafImage, LeafRef, PREFETCH_KEYS_MAX};
use crate::{Table, history};

/// A step ends once it has written this many leaves, or `LEAF_BYTES_PER_STEP` bytes.
const LEAVES_PER_STEP: usize = 96;
const LEAF_BYTES_PER_STEP: usize = 128 << 10;

/// The result of [`CheckpointWriter::step`].
#[derive(Debug)]
pub enum WriteStep {
    More,
    /// Planning has finished. The value estimates the number of bytes to write.
    Planned(u64),
    /// The cleaner wants to move these leaves. Pass them to `SavedTables::pin`, and the result to
    /// `on_pinned`.
    Pin(Vec<IndexedLeaf>),
    /// The next extent to write, with its number.
    Extent(u64, Block),
    /// All extents were returned. The checkpoint consists of `manifest` and `extents`, which lists
    /// both old and new extents.
    Done {
        manifest: Vec<u8>,
        extents: Vec<u64>,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// Waiting for the changed leaves.
    Collect,
    /// Removing stale index entries. The fields are the position of a key list in
    /// `CheckpointIndex::stale_keys`, and the position of the next key in that list.
    Retire(usize, usize),
    /// Removing the index entries of tables that are rewritten in full.
    Replace,
    /// Writing the dirty leaves, then the leaves that the cleaner moves.
    Leaves,
    /// Waiting for `on_pinned`.
    Pin,
    Blocks,
    Index,
    #[default]
    Done,
}

#[derive(Default)]
pub struct CheckpointWriter {
    phase: Phase,
    tables: Vec<(PartId, Option<SummaryFn>)>,
    /// The tables that are rewritten in full, and whose old entries are still in the index.
    unsaved_tables: Vec<PartId>,
    /// The log index of the state that this checkpoint saves.
    index: u64,
    manifest: Manifest,
    stream: Appender,
    run: RunWriter,
    cleaner_pass: Option<CleanerPass>,
    /// How many more index entries the cleaner may visit.
    visit_quota: usize,
    /// How many more bytes the cleaner may move.
    move_quota_bytes: usize,
    /// The leaves to write, each with its `modified_index`. A leaf that is only moved keeps its old
    /// `modified_index`.
    leaves: VecDeque<(PartId, LeafImage, u64)>,
    /// The leaves that the cleaner will move once they are in memory, each with its
    /// `modified_index`.
    pending_moves: Vec<(IndexedLeaf, u64)>,
    /// Whether all of `pending_moves` were evicted at the last look, and no leaf has been loaded
    /// since.
    awaits_leaves: bool,
    disk_limit: u64,
    /// Whether this checkpoint exceeds its disk limit unless the cleaner frees extents.
    is_space_tight: bool,
    /// The leaves that the cleaner copies from the previous checkpoint, by offset, each with its
    /// `modified_index`.
    leaf_copies: BTreeMap<u64, (IndexedLeaf, u64)>,
    /// The reads for `leaf_copies` that have not started.
    leaf_reads: Vec<ReadRequest>,
    leaf_decoder: LeafDecoder,
    leaf_bytes: usize,
    blocks: VecDeque<(PartId, Arc<history::Block>, u64)>,
    /// The spilled blocks that were appended to the stream, with the positions of their entries.
    pub copied_spills: VecDeque<(std::sync::Arc<history::SpilledBytes>, std::ops::Range<u64>)>,
    /// The evicted history blocks that must move, as positions in `manifest.blocks`.
    block_moves: Vec<usize>,
    is_reading: bool,
    /// The changed index entries, which form the new sorted run of the index unless `is_full_run`
    /// is set.
    changes: Table,
    /// The undo log of the index, with one chunk of former entries per step. `step_undo` collects
    /// the current step's chunk.
    undo: Vec<Vec<u8>>,
    step_undo: RecordEncoder,
    /// Whether the new run holds the whole index and replaces all earlier runs.
    is_full_run: bool,
    /// The last key that was written to the new run of the index.
    last_key: Vec<u8>,
    encoder: RecordEncoder,
    key: Vec<u8>,
    scratch: Vec<u8>,
}

impl CheckpointWriter {
    /// Begins a checkpoint of the state at log index `index`. The cleaner tries to keep the used
    /// extents within `disk_limit` bytes.
    pub fn begin(
        checkpoint: &mut CheckpointIndex,
        start: CheckpointStart,
        index: u64,
        disk_limit: u64,
    ) -> CheckpointWriter {
        assert!(!checkpoint.is_merging(), "a checkpoint begins before its index is complete");
        let CheckpointStart { tables, unsaved_tables, parts, stale_keys, blocks } = start;
        checkpoint.stale_keys.extend(stale_keys);
        let manifest = Manifest { parts, ..checkpoint.manifest.clone() };
        let usage =
            ExtentUsage::new(checkpoint.usage.extent_bytes, checkpoint.usage.extents.clone());
        CheckpointWriter {
            phase: Phase::Collect,
            tables,
            unsaved_tables,
            index,
            stream: Appender::new(usage, manifest.next_extent),
            manifest,
            disk_limit,
            blocks: blocks.into_iter().map(|(id, block)| (id, block, index)).collect(),
            ..CheckpointWriter::default()
        }
    }

    /// Whether `step` can do something without further input.
    pub fn has_work(&self) -> bool {
        !matches!(self.phase, Phase::Collect | Phase::Pin)
            && !self.awaits_leaves
            && !self.awaits_block()
            && self.leaf_copies.is_empty()
    }

    /// Does a bounded amount of work. Must not be called again after `Done`.
    pub fn step(&mut self, checkpoint: &mut CheckpointIndex) -> WriteStep {
        if self.stream.full_extents.is_empty() {
            match self.phase {
                Phase::Collect | Phase::Pin => {}
                Phase::Retire(list, position) => self.retire_stale(list, position, checkpoint),
                Phase::Replace => return self.retire_replaced(checkpoint),
                Phase::Leaves if !self.leaves.is_empty() => self.write_leaves(checkpoint),
                Phase::Leaves if !self.leaf_copies.is_empty() => {}
                Phase::Leaves => return self.clean(checkpoint),
                Phase::Blocks if self.awaits_block() => {}
                Phase::Blocks => self.write_block(),
                Phase::Index => self.write_index_chunk(checkpoint),
                Phase::Done => {
                    assert!(self.leaves.is_empty(), "a checkpoint ends with unwritten leaves");
                    assert!(self.blocks.is_empty(), "a checkpoint ends with unwritten history");
                    self.manifest.next_extent = self.stream.next_extent;
                    return WriteStep::Done {
                        manifest: self.manifest.encode(),
                        extents: self.stream.used_extents(),
                    };
                }
            }
        }
        self.stream
            .full_extents
            .pop_front()
            .map_or(WriteStep::More, |(number, block)| WriteStep::Extent(number, block))
    }

    /// Makes this checkpoint the basis of the next checkpoint. Call this method only after the
    /// checkpoint is durable.
    pub fn commit(self, checkpoint: &mut CheckpointIndex) {
        assert_eq!(self.phase, Phase::Done, "an unfinished checkpoint is committed");
        assert!(
            self.manifest.next_extent >= checkpoint.manifest.next_extent,
            "extent numbers would be reused"
        );
        checkpoint.stale_keys.clear();
        checkpoint.damaged_extents.retain(|number| self.stream.usage.contains(*number));
        checkpoint.manifest = self.manifest;
        checkpoint.usage = self.stream.usage;
        checkpoint.cleaner_pass = self.cleaner_pass;
    }

    /// Discards this checkpoint and schedules the rollback of the index. Its leaves stay dirty for
    /// the next checkpoint.
    pub fn abandon(self, checkpoint: &mut CheckpointIndex) {
        assert!(checkpoint.undo.is_empty(), "two checkpoints are rolled back at once");
        checkpoint.undo = self.undo;
    }

    /// Sets an index entry, or removes it if `value` is empty. A step must set each key at most
    /// once, because an undo chunk is replayed in forward order. The step must then call
    /// `end_step`.
    fn set_entry(&mut self, index: &mut Table, key: &[u8], value: &mut Vec<u8>) {
        let mut record_undo = |old: Option<&[u8]>| {
            self.step_undo.push(key, old.unwrap_or_default());
            if let Some(old) = old {
                self.stream.usage.remove(Entry::decode_trusted(old).leaf_ref.location);
            }
        };
        if !value.is_empty() {
            index.put_with(crate::TableKey::for_index(key), value, |old, _| record_undo(old));
        } else if let Some(old) = index.get(key) {
            record_undo(Some(old));
            index.remove(key);
        } else {
            return;
        }
        if !self.is_full_run {
            self.changes.put(crate::TableKey::for_index(key), value);
        }
    }

    fn end_step(&mut self) {
        self.undo.push(self.step_undo.bytes.clone());
        self.step_undo.clear();
    }

    /// Writes the next leaves. They are handled in groups, so that the CPU can wait for the cache
    /// misses of a whole group at once.
    fn write_leaves(&mut self, checkpoint: &mut CheckpointIndex) {
        let (mut keys, mut values): ([Vec<u8>; PREFETCH_KEYS_MAX], [Vec<u8>; PREFETCH_KEYS_MAX]) =
            Default::default();
        let mut leaf_count = 0;
        let mut bytes = 0;
        while leaf_count < LEAVES_PER_STEP && bytes < LEAF_BYTES_PER_STEP && !self.leaves.is_empty()
        {
            let mut group_len = 0;
            while group_len < PREFETCH_KEYS_MAX
                && bytes < LEAF_BYTES_PER_STEP
                && let Some((id, image, modified_index)) = self.leaves.pop_front()
            {
                self.leaves.get(1).inspect(|(_, next_image, _)| next_image.prefetch());
                self.write_leaf(
                    id,
                    modified_index,
                    &image,
                    &mut keys[group_len],
                    &mut values[group_len],
                );
                group_len += 1;
                bytes += image.size();
            }
            checkpoint.index.prefetch_paths(&keys[..group_len]);
            for (key, value) in keys.iter().zip(&mut values).take(group_len) {
                self.set_entry(&mut checkpoint.index, key, value);
            }
            leaf_count += group_len;
        }
        self.end_step();
    }

    /// Appends a leaf to the stream, and stores its index entry in `key` and `value`.
    fn write_leaf(
        &mut self,
        id: PartId,
        modified_index: u64,
        image: &LeafImage,
        key: &mut Vec<u8>,
        value: &mut Vec<u8>,
    ) {
        self.scratch.clear();
        let checksum = image.encode(&mut self.scratch);
        let leaf_ref = LeafRef {
            location: self.stream.append(&self.scratch, checksum),
            records: image.count() as u32,
        };
        let summary_fn = self.tables.iter().find(|table| table.0 == id).and_then(|table| table.1);
        self.encoder.summarize_leaf(id, image, summary_fn, key);
        value.clear();
        Entry { leaf_ref, modified_index, summaries: &self.encoder.bytes }.encode(value);
    }

    fn write_block(&mut self) {
        let Some((id, block, modified_index)) = self.blocks.pop_front() else {
            self.manifest.blocks.sort_by_key(|block| (block.id, block.first_entry));
            self.phase = Phase::Index;
            return;
        };
        block.store(&mut self.scratch);
        let location = self.stream.append_raw(&self.scratch);
        if let Some(spilled) = block.spilled() {
            let end = location.offset + u64::from(location.len);
            self.copied_spills.push_back((spilled.clone(), end - block.entry_bytes() as u64..end));
        }
        self.manifest.blocks.push(HistoryBlock::new(id, &block, modified_index, location));
    }

    /// Writes the next chunk of the index's new run. That run holds either the changed entries or
    /// the whole index.
    fn write_index_chunk(&mut self, checkpoint: &CheckpointIndex) {
        let entries = if self.is_full_run { &checkpoint.index } else { &self.changes };
        self.encoder.clear();
        for (key, value) in entries.ascend(Bound::Excluded(&self.last_key)) {
            key.copy_to(&mut self.key);
            self.encoder.push(&self.key, value);
            if self.encoder.bytes.len() >= CHUNK_BYTES {
                break;
            }
        }
        if self.encoder.bytes.is_empty() {
            self.run.finish(&mut self.stream, &mut self.manifest.runs);
            self.phase = Phase::Done;
            return;
        }
        self.last_key.clone_from(&self.encoder.last_key);
        self.run.push(&self.encoder.bytes, &mut self.stream);
    }

    fn awaits_block(&self) -> bool {
        self.phase == Phase::Blocks
            && !self.block_moves.is_empty()
            && self.stream.full_extents.is_empty()
    }

    /// Ends the current read of a history block. If the read has failed, the block stays where it
    /// is.
    pub fn end_read(&mut self) {
        self.block_moves.pop();
        self.is_reading = false;
    }
}

/// Reads the superseded leaves and the evicted history blocks that must move from the previous
/// checkpoint.
impl ReadTask for CheckpointWriter {
    fn next_read(&mut self) -> Option<ReadRequest> {
        if let Some(read) = self.leaf_reads.pop() {
            return Some(read);
        }
        let position =
            *self.block_moves.last().filter(|_| self.awaits_block() && !self.is_reading)?;
        self.is_reading = true;
        Some(ReadRequest::new(self.manifest.blocks[position].location, ReadTag::Block(position)))
    }

    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        let ReadTag::Block(position) = read.tag else {
            let (leaf, modified_index) =
                self.leaf_copies.remove(&read.offset).expect("the leaf was requested");
            // A damaged leaf stays where it is, because the next checkpoint replaces it.
            if let Ok(image) = self.leaf_decoder.decode(leaf.leaf_ref, bytes) {
                self.leaves.push_back((leaf.table_id(), image, modified_index));
            }
            return Ok(());
        };
        let location = &mut self.manifest.blocks[position].location;
        location.verify_checksum(hash64(bytes))?;
        self.stream.usage.remove(*location);
        *location = self.stream.append(bytes, location.checksum);
        self.end_read();
        Ok(())
    }
}
