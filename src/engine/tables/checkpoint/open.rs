//! Loads a checkpoint into tables and histories. The caller performs the reads, concurrently and in
//! any order.
//!
//! The inner nodes of all tables are built from the checkpoint's index alone. For some tables, the
//! index also holds the part of each record that the realm needs at startup (its *summary*, see
//! [`SummaryFn`](super::SummaryFn)). The leaves of those tables can stay on disk.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::checksum::hash64;

use super::checkpoint_index::ExtentUsage;
use super::index::{self, Entry, MALFORMED};
use super::manifest::{Manifest, Part};
use super::runs::{MergeStep, RunMerger, distinct_runs};
use super::{
    CheckpointIndex, CorruptionError, PartId, ReadRequest, ReadTag, ReadTask, SavedTables,
    covering_range,
};
use crate::snapshot::{HISTORY_TABLE, LoadedPart};
use crate::table::{
    Builder, FIRST_GENERATION, InnerNodeBuilder, KEY_MAX, LeafDecoder, LeafRequest, PrefetchSet,
};
use crate::{History, Table};

/// The maximum number of index entries that one step merges.
const MERGES_PER_STEP: usize = 4000;

/// Limits the history blocks that wait in memory while an earlier block is repaired.
const BLOCKS_AHEAD_MAX: usize = 16;

const UNLISTED_EXTENT: CorruptionError =
    CorruptionError::Malformed("it refers to an extent that it does not list");

/// How the opener treats leaves that can stay on disk, which are those of tables with a
/// [`SummaryFn`](super::SummaryFn).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LeafMode {
    /// The leaves stay on disk and are not read.
    Lazy,
    /// The leaves are read and verified, but not kept in memory.
    Verify,
    /// The leaves are loaded into memory.
    #[default]
    Load,
}

/// A checkpoint that is ready for use. Call [`Table::attach`] before reading an evicted leaf.
pub struct OpenedCheckpoint {
    /// Sorted by realm and table number.
    pub parts: Vec<(u8, u8, LoadedPart)>,
    pub checkpoint: CheckpointIndex,
    pub saved_tables: SavedTables,
}

#[derive(Default)]
pub struct CheckpointOpener {
    manifest: Manifest,
    /// Collects the chunks of the index. `finish` passes them on to the `CheckpointIndex`.
    runs: RunMerger,
    missing_chunk_count: usize,
    merge_cursor: Option<RunMerger>,
    is_merged: bool,
    /// The number of history blocks requested so far. Blocks are loaded in order, so out-of-order
    /// reads wait in `early_blocks`.
    requested_block_count: usize,
    loaded_block_count: usize,
    /// `None` stands for a lost block.
    early_blocks: BTreeMap<usize, Option<Vec<u8>>>,
    histories: BTreeMap<PartId, History>,
    /// If set, only about this many bytes of a history stay in memory. Call [`History::attach`]
    /// before reading the rest.
    pub history_bytes_max: Option<u64>,
    /// The offsets of damaged leaves and history blocks that stay on disk, if their tables allow
    /// that.
    pub lost_offsets: BTreeSet<u64>,
    builders: TableBuilders,
    /// One table per part of the manifest. Empty until the index is merged.
    tables: Vec<Table>,
    /// The leaves that are being read, keyed by the position of their extent in
    /// `ExtentUsage::extents`.
    leaves_in_flight: BTreeMap<usize, PrefetchSet>,
    decoder: LeafDecoder,
}

/// Builds the tables from the index entries.
#[derive(Default)]
struct TableBuilders {
    /// For each part of the manifest: its metadata, a builder for its inner nodes, a builder for
    /// its record summaries, and the sum of its leaf checksums.
    parts: Vec<(Part, InnerNodeBuilder, Builder, u64)>,
    part_index: usize,
    /// The key of the previous entry if its leaf holds only one record, and otherwise empty.
    previous_sole_key: Vec<u8>,
    key: Vec<u8>,
    usage: ExtentUsage,
    leaf_mode: LeafMode,
    /// The leaves that must be read before the state is used, indexed by the position of their
    /// extent in `usage`.
    required_leaves: Vec<PrefetchSet>,
}

impl CheckpointOpener {
    /// Starts to open the checkpoint that `manifest` describes. `extents` yields the numbers of its
    /// extents in ascending order.
    pub fn new(
        manifest: &[u8],
        extent_bytes: u64,
        extents: impl Iterator<Item = u64>,
        leaf_mode: LeafMode,
    ) -> Result<CheckpointOpener, CorruptionError> {
        let manifest = Manifest::decode(manifest)?;
        let mut usage = ExtentUsage::new(extent_bytes, extents.map(|number| (number, 0)).collect());
        for location in
            manifest.index_chunks().chain(manifest.blocks.iter().map(|block| block.location))
        {
            usage.add(location).ok_or(UNLISTED_EXTENT)?;
        }
        let builders = TableBuilders {
            parts: manifest
                .parts
                .iter()
                .map(|part| (*part, InnerNodeBuilder::default(), Builder::new(), 0))
                .collect(),
            required_leaves: vec![Vec::new(); usage.extents.len()],
            leaf_mode,
            usage,
            ..TableBuilders::default()
        };
        Ok(CheckpointOpener {
            runs: RunMerger::new(&manifest.runs),
            missing_chunk_count: distinct_runs(&manifest.runs)
                .map(|equal_runs| equal_runs[0].len())
                .sum(),
            manifest,
            builders,
            ..CheckpointOpener::default()
        })
    }

    fn on_block_read(&mut self, index: usize, bytes: &[u8]) -> Result<(), CorruptionError> {
        let location = self.manifest.blocks[index].location;
        let bytes = match location.verify_checksum(hash64(bytes)) {
            Err(_)
                if self.lost_offsets.contains(&{ location.offset })
                    && self.history_bytes_max.is_some() =>
            {
                None
            }
            result => result.map(|()| Some(bytes.to_vec()))?,
        };
        self.early_blocks.insert(index, bytes);
        while let Some(bytes) = self.early_blocks.remove(&self.loaded_block_count) {
            let block = self.manifest.blocks[self.loaded_block_count];
            self.loaded_block_count += 1;
            let history = self.histories.entry(block.id).or_default();
            let Some(bytes) = bytes else {
                history.load_lost(
                    block.first_entry,
                    block.entries as usize,
                    block.location.len - 4 * block.entries as u32,
                );
                continue;
            };
            let ends_and_bytes = bytes.split_at_checked((block.entries as usize).saturating_mul(4));
            let load_result = ends_and_bytes.and_then(|(ends, bytes)| {
                history.load(block.first_entry, ends.as_chunks().0, bytes).ok()
            });
            load_result.ok_or(CorruptionError::Malformed("a block of its history is malformed"))?;
            while self.history_bytes_max.is_some_and(|max| history.resident_bytes() > max)
                && history.evict_oldest()
            {}
        }
        Ok(())
    }

    fn on_leaves_read(
        &mut self,
        extent: usize,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), CorruptionError> {
        let group = self
            .leaves_in_flight
            .get_mut(&extent)
            .expect("a group stays until its leaves have arrived");
        while let Some(&LeafRequest { id, leaf_ref }) = group.last() {
            let index = self.manifest.parts.partition_point(|part| part.id < id);
            let bytes = leaf_ref.location.slice(offset, bytes);
            if self.manifest.parts[index].has_summaries
                && self.builders.leaf_mode == LeafMode::Verify
            {
                if !self.lost_offsets.contains(&{ leaf_ref.location.offset }) {
                    self.decoder.verify(leaf_ref, bytes)?;
                }
            } else {
                let image = self.decoder.decode(leaf_ref, bytes)?;
                if !self.tables[index].install_leaf(leaf_ref, image, &mut self.builders.key) {
                    return Err(CorruptionError::Malformed(
                        "a leaf differs from its entry in the index",
                    ));
                }
            }
            group.pop();
        }
        self.leaves_in_flight.remove(&extent);
        Ok(())
    }

    /// Whether `step` has something to do.
    pub fn has_work(&self) -> bool {
        !self.is_merged && self.missing_chunk_count == 0
    }

    /// Builds the inner nodes for up to `MERGES_PER_STEP` index entries.
    pub fn step(&mut self) -> Result<(), CorruptionError> {
        let runs = self.merge_cursor.get_or_insert_with(|| self.runs.clone());
        for _ in 0..MERGES_PER_STEP {
            let MergeStep::Entry = runs.advance()? else { return self.finish_tables() };
            let (key, value) = runs.entry();
            self.builders.push(key, value)?;
        }
        Ok(())
    }

    fn finish_tables(&mut self) -> Result<(), CorruptionError> {
        for (part, inner_builder, summaries, checksum_total) in
            std::mem::take(&mut self.builders.parts)
        {
            let mut table = inner_builder.finish(
                part.id,
                part.bytes,
                part.digest,
                part.has_summaries.then(|| summaries.finish()),
            );
            if part.id[1] != HISTORY_TABLE
                && (table.len(), checksum_total) != (part.count, part.digest as u64)
            {
                return Err(CorruptionError::Malformed(
                    "its leaves do not match the digests of their tables",
                ));
            }
            table.begin_generation(FIRST_GENERATION + 1, None);
            self.tables.push(table);
        }
        self.is_merged = true;
        Ok(())
    }

    /// Whether `finish` may be called. Check this after `next_read` has returned `None`.
    pub fn is_ready(&self) -> bool {
        let has_all_leaves =
            self.leaves_in_flight.is_empty() && self.builders.required_leaves.is_empty();
        self.is_merged && has_all_leaves && self.loaded_block_count == self.manifest.blocks.len()
    }

    pub fn finish(mut self) -> Result<OpenedCheckpoint, CorruptionError> {
        let usage = self.builders.usage;
        if usage.extents.iter().any(|(_, used)| *used == 0) {
            return Err(CorruptionError::Malformed("it lists an extent that it does not use"));
        }
        let mut parts = Vec::new();
        let mut table_ids = Vec::new();
        for (part, table) in self.manifest.parts.iter().zip(self.tables) {
            let [realm, table_number] = part.id;
            if table_number == HISTORY_TABLE {
                let history = self.histories.remove(&part.id).unwrap_or_default();
                if history.len() != part.count
                    || history.digest() != part.digest && history.last_lost_block().is_none()
                {
                    return Err(CorruptionError::Malformed(
                        "its history differs from the manifest",
                    ));
                }
                parts.push((realm, table_number, LoadedPart::History(history)));
            } else {
                table_ids.push(part.id);
                parts.push((realm, table_number, LoadedPart::Table(table)));
            }
        }
        let checkpoint = CheckpointIndex {
            manifest: self.manifest,
            usage,
            pending_load: Some(Box::new((self.runs, Builder::new()))),
            ..Default::default()
        };
        Ok(OpenedCheckpoint { parts, checkpoint, saved_tables: SavedTables::opened(table_ids) })
    }
}

impl ReadTask for CheckpointOpener {
    fn next_read(&mut self) -> Option<ReadRequest> {
        if let Some(read) = self.runs.next_read(usize::MAX) {
            return Some(read);
        }
        if let Some(block) = self.manifest.blocks.get(self.requested_block_count)
            && self.requested_block_count < self.loaded_block_count + BLOCKS_AHEAD_MAX
        {
            self.requested_block_count += 1;
            return Some(ReadRequest::new(
                block.location,
                ReadTag::Block(self.requested_block_count - 1),
            ));
        }
        let required_leaves = &mut self.builders.required_leaves;
        let group = std::iter::from_fn(|| self.is_merged.then(|| required_leaves.pop())?)
            .find(|group| !group.is_empty())?;
        let (offset, len) = covering_range(&group);
        let extent = required_leaves.len();
        self.leaves_in_flight.insert(extent, group);
        Some(ReadRequest { offset, len, copy_offset: None, tag: ReadTag::Leaves(extent as u64, 0) })
    }

    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        match read.tag {
            ReadTag::IndexChunk(run, index) => {
                self.runs.on_read(run, index, bytes).map(|()| self.missing_chunk_count -= 1)
            }
            ReadTag::Block(index) => self.on_block_read(index, bytes),
            ReadTag::Leaves(extent, _) => self.on_leaves_read(extent as usize, read.offset, bytes),
        }
    }
}

impl TableBuilders {
    #[inline]
    fn push(&mut self, index_key: &[u8], value: &[u8]) -> Result<(), CorruptionError> {
        let (&id, key) = index_key
            .split_first_chunk::<2>()
            .filter(|(_, key)| key.len() <= KEY_MAX)
            .ok_or(MALFORMED)?;
        let Entry { leaf_ref, mut summaries, .. } = Entry::decode(value).ok_or(MALFORMED)?;
        while self.parts.get(self.part_index).ok_or(MALFORMED)?.0.id != id {
            self.part_index += 1;
            self.previous_sole_key.clear();
        }
        let (part, inner_builder, summary_builder, checksum_total) =
            &mut self.parts[self.part_index];
        let extent = self.usage.add(leaf_ref.location).ok_or(UNLISTED_EXTENT)?;
        if !part.has_summaries || self.leaf_mode != LeafMode::Lazy {
            self.required_leaves[extent].push(LeafRequest { id, leaf_ref });
        }
        *checksum_total = checksum_total.wrapping_add(leaf_ref.location.checksum);
        // The separator in the inner node only has to sort after the previous leaf's last key. If
        // that key is known, use the shortest prefix of `key` that sorts after it.
        let separator_len = match &self.previous_sole_key[..] {
            [] => key.len(),
            previous_key => index::common_prefix_len(previous_key, key) + 1,
        };
        inner_builder.push(&key[..separator_len], leaf_ref);
        self.previous_sole_key.clear();
        self.previous_sole_key.extend_from_slice(if leaf_ref.records == 1 { key } else { &[] });
        while part.has_summaries && !summaries.is_empty() {
            let value = index::decode_record(&mut summaries, &mut self.key).ok_or(MALFORMED)?;
            summary_builder.push(&self.key, value).map_err(|_| MALFORMED)?;
        }
        Ok(())
    }
}
