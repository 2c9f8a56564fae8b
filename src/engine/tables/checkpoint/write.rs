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

mod cleaner;
mod history;
mod index;
mod leaves;

use cleaner::Cleaner;
use history::HistoryWriter;
use index::IndexWriter;
use leaves::LeafWriter;
use quorate_base::Block;

use super::manifest::Manifest;
use super::stream::Appender;
use super::{
    ChangedLeaves, CheckpointIndex, CheckpointStart, CorruptionError, FoundLeaves, IndexedLeaf,
    PartId, ReadRequest, ReadTag, ReadTask,
};
use crate::PrefetchSet;
use crate::spill::CopiedSpills;

/// The maximum number of index entries that one step removes. That takes about a quarter of a
/// millisecond when the index is far larger than the CPU's caches.
const RETIRES_PER_STEP: usize = 128;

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for the changed leaves.
    Collect,
    /// Removing stale index entries. The next key is at `position` in the chunk number `chunk` of
    /// `CheckpointIndex::stale_keys`.
    Retire {
        chunk: usize,
        position: usize,
    },
    /// Removing the index entries of tables that are rewritten in full.
    Replace,
    /// Writing the dirty leaves, then the leaves that the cleaner moves.
    Leaves,
    /// Waiting for `on_pinned`.
    Pin,
    Blocks,
    Index,
    Done,
}

/// Takes a checkpoint through its phases. In each phase, one part of the writer appends to the
/// stream.
pub struct CheckpointWriter {
    phase: Phase,
    /// The log index of the state that this checkpoint saves.
    log_index: u64,
    /// The tables that are rewritten in full or omitted, and whose old entries are still in the
    /// index.
    unsaved_tables: Vec<PartId>,
    manifest: Manifest,
    stream: Appender,
    leaves: LeafWriter,
    cleaner: Cleaner,
    history: HistoryWriter,
    index: IndexWriter,
    copied_spills: CopiedSpills,
}

impl CheckpointWriter {
    /// Begins a checkpoint of the state at `log_index`. The cleaner tries to keep the used extents
    /// within `disk_limit` bytes.
    pub fn begin(
        checkpoint: &mut CheckpointIndex,
        start: CheckpointStart,
        log_index: u64,
        disk_limit: u64,
    ) -> CheckpointWriter {
        assert!(!checkpoint.is_merging(), "a checkpoint begins before its index is complete");

        let CheckpointStart { tables, mut unsaved_tables, parts, stale_keys, blocks } = start;
        checkpoint.stale_keys.extend(stale_keys);

        // An optional table is no longer listed if a command has replaced it by an empty one.
        let saved_ids = checkpoint.manifest.parts.iter().map(|part| part.id);
        unsaved_tables.extend(saved_ids.filter(|id| parts.iter().all(|part| part.id != *id)));

        let manifest = Manifest { parts, ..checkpoint.manifest.clone() };
        let stream = Appender::new(checkpoint.usage.fork(), manifest.next_extent);
        CheckpointWriter {
            phase: Phase::Collect,
            log_index,
            unsaved_tables,
            manifest,
            stream,
            leaves: LeafWriter::new(tables),
            cleaner: Cleaner::new(disk_limit),
            history: HistoryWriter::new(blocks, log_index),
            index: IndexWriter::new(log_index),
            copied_spills: CopiedSpills::default(),
        }
    }

    /// Adds the result of `SavedTables::collect`.
    pub fn on_changed(&mut self, changed: ChangedLeaves) {
        assert_eq!(self.phase, Phase::Collect, "changed leaves arrive after the last ones");

        for (id, leaf) in changed.leaves {
            self.leaves.push_changed(id, leaf, self.log_index);
        }
        if changed.is_last {
            self.phase = Phase::Retire { chunk: 0, position: 0 };
        }
    }

    /// Queues the pinned leaves for writing. Skips those that changed after the checkpoint began,
    /// because the next checkpoint writes them, unless space is tight. Returns the evicted leaves,
    /// which the caller must load.
    pub fn on_pinned(&mut self, checkpoint: &CheckpointIndex, found: FoundLeaves) -> PrefetchSet {
        assert_eq!(self.phase, Phase::Pin, "the cleaner has requested no leaves");

        self.phase = Phase::Leaves;
        self.cleaner.on_pinned(checkpoint, found, &mut self.leaves)
    }

    /// Resumes the cleaner after a leaf has been loaded or found damaged.
    pub fn wake(&mut self) {
        self.cleaner.wake();
    }

    /// Whether `step` can do something without further input.
    pub fn has_work(&self) -> bool {
        !matches!(self.phase, Phase::Collect | Phase::Pin)
            && !self.cleaner.awaits_leaves()
            && !self.awaits_block()
            && !self.cleaner.is_copying()
    }

    /// Does a bounded amount of work. Must not be called again after `Done`.
    pub fn step(&mut self, checkpoint: &mut CheckpointIndex) -> WriteStep {
        if !self.stream.has_full_extent() {
            match self.phase {
                Phase::Collect | Phase::Pin => {}
                Phase::Retire { chunk, position } => self.retire_stale(chunk, position, checkpoint),
                Phase::Replace => return self.retire_replaced(checkpoint),
                Phase::Leaves if !self.leaves.is_empty() => {
                    let CheckpointWriter { leaves, stream, index, copied_spills, .. } = self;
                    leaves.write(stream, index, &mut checkpoint.index, copied_spills);
                }
                Phase::Leaves if self.cleaner.is_copying() => {}
                Phase::Leaves => return self.clean(checkpoint),
                Phase::Blocks if self.awaits_block() => {}
                Phase::Blocks => self.write_block(),
                Phase::Index => self.write_index_chunk(checkpoint),
                Phase::Done => return self.finish(),
            }
        }

        match self.stream.pop_full_extent() {
            Some((number, block)) => WriteStep::Extent(number, block),
            None => WriteStep::More,
        }
    }

    /// Removes the index entries of up to `RETIRES_PER_STEP` keys that no longer begin a leaf.
    fn retire_stale(
        &mut self,
        mut chunk: usize,
        mut position: usize,
        checkpoint: &mut CheckpointIndex,
    ) {
        let usage = &mut self.stream.usage;
        let mut index_key = Vec::new();
        let mut remaining_count = RETIRES_PER_STEP;
        while remaining_count > 0
            && let Some((id, stale_chunk)) = checkpoint.stale_keys.get(chunk)
        {
            let keys = stale_chunk.read();
            let end = keys.len().min(position + remaining_count);
            for key in (position..end).filter_map(|position| keys.get(position)) {
                index_key.clear();
                index_key.extend(id.iter().chain(key));
                self.index.extend_previous_range(&mut checkpoint.index, usage, &index_key);
                self.index.remove_entry(&mut checkpoint.index, usage, &index_key);
            }

            remaining_count -= end - position;
            (chunk, position) = if end < keys.len() { (chunk, end) } else { (chunk + 1, 0) };
        }
        self.index.end_step();

        let has_more = chunk < checkpoint.stale_keys.len();
        self.phase = if has_more { Phase::Retire { chunk, position } } else { Phase::Replace };
    }

    /// Removes up to `RETIRES_PER_STEP` index entries of the next table that is rewritten in full.
    fn retire_replaced(&mut self, checkpoint: &mut CheckpointIndex) -> WriteStep {
        let Some(id) = self.unsaved_tables.last() else { return self.finish_plan(checkpoint) };

        let entries = checkpoint.index.raw_scan_prefix(id).take(RETIRES_PER_STEP);
        let keys = Vec::from_iter(entries.map(|(key, _)| key.to_vec()));
        for key in &keys {
            self.index.remove_entry(&mut checkpoint.index, &mut self.stream.usage, key);
        }
        self.index.end_step();

        if keys.len() < RETIRES_PER_STEP {
            self.unsaved_tables.pop();
        }
        WriteStep::More
    }

    /// Decides how much to clean, which history blocks to write, and whether to rewrite the whole
    /// index.
    fn finish_plan(&mut self, checkpoint: &CheckpointIndex) -> WriteStep {
        let usage = &mut self.stream.usage;
        let moved_bytes = self.cleaner.plan(checkpoint, &self.leaves);

        let extent_bytes = usage.extent_bytes();
        let must_move = |location| {
            checkpoint.is_damaged(location) || self.cleaner.should_move(location, extent_bytes)
        };
        let history_bytes = self.history.plan(&mut self.manifest.blocks, usage, must_move);

        self.index.limit_changes(&checkpoint.index, self.leaves.long_key_bytes());
        let index_bytes = self.index.plan(checkpoint, &mut self.manifest, usage, self.leaves.len());

        self.phase = Phase::Leaves;
        let changed_bytes = self.leaves.changed_bytes() as u64;
        WriteStep::Planned(changed_bytes + moved_bytes + history_bytes + index_bytes)
    }

    /// Continues the cleaner's pass. All dirty leaves must already be written.
    fn clean(&mut self, checkpoint: &CheckpointIndex) -> WriteStep {
        if self.cleaner.can_advance() {
            self.cleaner.advance(checkpoint);
            return WriteStep::More;
        }

        let leaves = self.cleaner.leaves_to_pin();
        if leaves.is_empty() {
            self.phase = Phase::Blocks;
            WriteStep::More
        } else {
            self.phase = Phase::Pin;
            WriteStep::Pin(leaves)
        }
    }

    fn awaits_block(&self) -> bool {
        self.phase == Phase::Blocks && self.history.has_moves() && !self.stream.has_full_extent()
    }

    fn write_block(&mut self) {
        if self.history.is_empty() {
            self.manifest.blocks.sort_by_key(|block| (block.id, block.first_entry));
            self.phase = Phase::Index;
        } else {
            let block = self.history.write_next(&mut self.stream, &mut self.copied_spills);
            self.manifest.blocks.push(block);
        }
    }

    fn write_index_chunk(&mut self, checkpoint: &CheckpointIndex) {
        if !self.index.write_chunk(&checkpoint.index, &mut self.stream) {
            self.index.finish(&mut self.stream, &mut self.manifest.runs);
            self.phase = Phase::Done;
        }
    }

    fn finish(&mut self) -> WriteStep {
        assert!(self.leaves.is_empty(), "a checkpoint ends with unwritten leaves");
        assert!(self.history.is_empty(), "a checkpoint ends with unwritten history");

        self.manifest.next_extent = self.stream.next_extent();
        WriteStep::Done { manifest: self.manifest.encode(), extents: self.stream.used_extents() }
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
        checkpoint.cleaner_pass = self.cleaner.into_unfinished_pass();
    }

    /// Discards this checkpoint and schedules the rollback of the index. Its leaves stay dirty for
    /// the next checkpoint.
    pub fn abandon(self, checkpoint: &mut CheckpointIndex) {
        assert!(checkpoint.undo.is_empty(), "two checkpoints are rolled back at once");
        checkpoint.undo = self.index.into_undo_log();
    }

    /// Ends the current read of a history block. If the read has failed, the block stays where it
    /// is.
    pub fn end_read(&mut self) {
        self.history.end_move();
    }

    /// The spilled leaves and history blocks that were appended to the stream.
    pub fn copied_spills(&mut self) -> &mut CopiedSpills {
        &mut self.copied_spills
    }
}

/// Reads the superseded leaves and the evicted history blocks that must move from the previous
/// checkpoint.
impl ReadTask for CheckpointWriter {
    fn next_read(&mut self) -> Option<ReadRequest> {
        if let Some(read) = self.cleaner.next_read() {
            return Some(read);
        }
        if !self.awaits_block() {
            return None;
        }

        let position = self.history.begin_move()?;
        Some(ReadRequest::new(self.manifest.blocks[position].location, ReadTag::Block(position)))
    }

    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        let ReadTag::Block(position) = read.tag else {
            self.cleaner.on_read(read.offset, bytes, &mut self.leaves);
            return Ok(());
        };
        self.history.on_read(&mut self.manifest.blocks[position], bytes, &mut self.stream)
    }
}
