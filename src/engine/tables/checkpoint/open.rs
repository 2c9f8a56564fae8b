//! Loads a checkpoint into tables and histories. The caller performs the reads, concurrently and in
//! any order.
//!
//! The inner nodes of all tables are built from the checkpoint's index alone. For some tables, the
//! index also holds the part of each record that the realm needs at startup (its *summary*, see
//! [`SummaryFn`](super::SummaryFn)). The leaves of those tables can stay on disk.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::checksum::hash64;

use super::checkpoint_index::PendingLoad;
use super::index::{self, Entry, MALFORMED};
use super::manifest::{HistoryBlock, Manifest, Part};
use super::runs::{MergeStep, RunMerger, distinct_runs};
use super::usage::ExtentUsage;
use super::{
    CheckpointIndex, CorruptionError, PartId, ReadRequest, ReadTag, ReadTask, SavedTables,
    covering_range,
};
use crate::snapshot::{HISTORY_TABLE, LoadedPart};
use crate::table::{
    Builder, FIRST_GENERATION, InnerNodeBuilder, KEY_MAX, LeafDecoder, LeafRequest, PAGE_MAX,
    PrefetchSet, common_prefix_len,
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
    /// The leaves that are being read, keyed by the position of their extent in the `ExtentUsage`.
    leaves_in_flight: BTreeMap<usize, PrefetchSet>,
    decoder: LeafDecoder,
}

/// Builds the tables from the index entries.
#[derive(Default)]
struct TableBuilders {
    /// One for each part of the manifest.
    parts: Vec<PartBuilder>,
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

struct PartBuilder {
    part: Part,
    inner_nodes: InnerNodeBuilder,
    summaries: Builder,
    /// The sum of the leaves' checksums.
    checksum_total: u64,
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

        let mut usage = ExtentUsage::new(extent_bytes, extents);
        let block_locations = manifest.blocks.iter().map(|block| block.location);
        for location in manifest.index_chunks().chain(block_locations) {
            usage.add(location).ok_or(UNLISTED_EXTENT)?;
        }

        let builders = TableBuilders {
            parts: manifest.parts.iter().copied().map(PartBuilder::new).collect(),
            required_leaves: vec![Vec::new(); usage.extent_count()],
            leaf_mode,
            usage,
            ..TableBuilders::default()
        };
        let chunk_counts = distinct_runs(&manifest.runs).map(|equal_runs| equal_runs[0].len());
        let missing_chunk_count = chunk_counts.sum();

        Ok(CheckpointOpener {
            runs: RunMerger::new(&manifest.runs),
            missing_chunk_count,
            manifest,
            builders,
            ..CheckpointOpener::default()
        })
    }

    fn on_block_read(&mut self, index: usize, bytes: &[u8]) -> Result<(), CorruptionError> {
        let location = self.manifest.blocks[index].location;
        let is_lost =
            self.lost_offsets.contains(&{ location.offset }) && self.history_bytes_max.is_some();
        let bytes = match location.verify_checksum(hash64(bytes)) {
            Ok(()) => Some(bytes.to_vec()),
            Err(_) if is_lost => None,
            Err(error) => return Err(error),
        };
        self.early_blocks.insert(index, bytes);

        while let Some(bytes) = self.early_blocks.remove(&self.loaded_block_count) {
            let block = self.manifest.blocks[self.loaded_block_count];
            self.loaded_block_count += 1;
            self.load_block(block, bytes.as_deref())?;
        }
        Ok(())
    }

    /// Appends a block to its history. `stored` is `None` if the block is lost.
    fn load_block(
        &mut self,
        block: HistoryBlock,
        stored: Option<&[u8]>,
    ) -> Result<(), CorruptionError> {
        const MALFORMED_BLOCK: CorruptionError =
            CorruptionError::Malformed("a block of its history is malformed");

        let history = self.histories.entry(block.id).or_default();
        let Some(stored) = stored else {
            let entry_bytes = block.location.len - 4 * block.entries as u32;
            history.load_lost(block.first_entry, block.entries as usize, entry_bytes);
            return Ok(());
        };

        let ends_len = (block.entries as usize).saturating_mul(4);
        let (ends, bytes) = stored.split_at_checked(ends_len).ok_or(MALFORMED_BLOCK)?;
        let (ends, _) = ends.as_chunks();
        history.load(block.first_entry, ends, bytes).map_err(|_| MALFORMED_BLOCK)?;

        while self.history_bytes_max.is_some_and(|max| history.resident_bytes() > max)
            && history.evict_oldest()
        {}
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

        // A damaged leaf stays in the group, so that another read continues with it.
        while let Some(&LeafRequest { id, leaf_ref }) = group.last() {
            let index = self.manifest.parts.partition_point(|part| part.id < id);
            let bytes = leaf_ref.location.slice(offset, bytes);
            let stays_on_disk = self.manifest.parts[index].has_summaries
                && self.builders.leaf_mode == LeafMode::Verify;

            if !stays_on_disk {
                let image = self.decoder.decode(leaf_ref, bytes)?;
                if !self.tables[index].install_leaf(leaf_ref, image, &mut self.builders.key) {
                    return Err(CorruptionError::Malformed(
                        "a leaf differs from its entry in the index",
                    ));
                }
            } else if !self.lost_offsets.contains(&{ leaf_ref.location.offset }) {
                self.decoder.verify(leaf_ref, bytes)?;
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
        let mut weight = 0;
        while weight < MERGES_PER_STEP {
            let MergeStep::Entry = runs.advance()? else { return self.finish_tables() };
            let (key, value) = runs.entry();
            self.builders.push(key, value)?;
            weight += index::entry_weight(key.len(), value.len());
        }
        Ok(())
    }

    fn finish_tables(&mut self) -> Result<(), CorruptionError> {
        for builder in std::mem::take(&mut self.builders.parts) {
            self.tables.push(builder.finish()?);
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
        if usage.has_unused_extent() {
            return Err(CorruptionError::Malformed("it lists an extent that it does not use"));
        }

        let mut parts = Vec::new();
        let mut table_ids = Vec::new();
        for (part, table) in self.manifest.parts.iter().zip(self.tables) {
            let [realm, table_number] = part.id;
            if table_number == HISTORY_TABLE {
                let history = self.histories.remove(&part.id).unwrap_or_default();
                let is_digest_wrong =
                    history.digest() != part.digest && history.last_lost_block().is_none();
                if history.len() != part.count || is_digest_wrong {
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
            pending_load: Some(Box::new(PendingLoad::new(self.runs))),
            ..Default::default()
        };
        Ok(OpenedCheckpoint { parts, checkpoint, saved_tables: SavedTables::opened(table_ids) })
    }

    fn next_block_read(&mut self) -> Option<ReadRequest> {
        let index = self.requested_block_count;
        let block = self.manifest.blocks.get(index)?;
        if index >= self.loaded_block_count + BLOCKS_AHEAD_MAX {
            return None;
        }

        self.requested_block_count += 1;
        Some(ReadRequest::new(block.location, ReadTag::Block(index)))
    }

    /// Returns one read for all required leaves that begin in the newest remaining extent.
    fn next_leaves_read(&mut self) -> Option<ReadRequest> {
        if !self.is_merged {
            return None;
        }

        let required_leaves = &mut self.builders.required_leaves;
        let group = std::iter::from_fn(|| required_leaves.pop()).find(|group| !group.is_empty())?;
        let extent = required_leaves.len();

        let (offset, len) = covering_range(&group);
        self.leaves_in_flight.insert(extent, group);
        Some(ReadRequest { offset, len, copy_offset: None, tag: ReadTag::Leaves(extent as u64, 0) })
    }
}

impl ReadTask for CheckpointOpener {
    fn next_read(&mut self) -> Option<ReadRequest> {
        self.runs
            .next_read(usize::MAX)
            .or_else(|| self.next_block_read())
            .or_else(|| self.next_leaves_read())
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

        while self.parts.get(self.part_index).ok_or(MALFORMED)?.part.id != id {
            self.part_index += 1;
            self.previous_sole_key.clear();
        }
        let builder = &mut self.parts[self.part_index];

        let extent = self.usage.add(leaf_ref.location).ok_or(UNLISTED_EXTENT)?;
        if !builder.part.has_summaries || self.leaf_mode != LeafMode::Lazy {
            self.required_leaves[extent].push(LeafRequest { id, leaf_ref });
        }
        builder.checksum_total = builder.checksum_total.wrapping_add(leaf_ref.location.checksum);

        // The separator in the inner node only has to sort after the previous leaf's last key. If
        // that key is known, use the shortest prefix of `key` that sorts after it. Otherwise that
        // key has shared a page, so it is shorter than `PAGE_MAX`.
        let separator_len = match &self.previous_sole_key[..] {
            [] => key.len().min(PAGE_MAX),
            previous_key => common_prefix_len(previous_key, key) + 1,
        };
        builder.inner_nodes.push(key, separator_len, leaf_ref);
        self.previous_sole_key.clear();
        self.previous_sole_key.extend_from_slice(if leaf_ref.records == 1 { key } else { &[] });

        while builder.part.has_summaries && !summaries.is_empty() {
            let value = index::decode_record(&mut summaries, &mut self.key).ok_or(MALFORMED)?;
            builder.summaries.push(&self.key, value).map_err(|_| MALFORMED)?;
        }
        Ok(())
    }
}

impl PartBuilder {
    fn new(part: Part) -> PartBuilder {
        let inner_nodes = InnerNodeBuilder::default();
        PartBuilder { part, inner_nodes, summaries: Builder::for_index(), checksum_total: 0 }
    }

    /// Returns the table, after comparing its leaves with the manifest.
    fn finish(self) -> Result<Table, CorruptionError> {
        let PartBuilder { part, inner_nodes, summaries, checksum_total } = self;
        let summaries = part.has_summaries.then(|| summaries.finish());
        let mut table = inner_nodes.finish(part.id, part.bytes, part.digest, summaries);

        let matches_manifest = table.len() == part.count && checksum_total == part.digest as u64;
        if part.id[1] != HISTORY_TABLE && !matches_manifest {
            return Err(CorruptionError::Malformed(
                "its leaves do not match the digests of their tables",
            ));
        }

        table.begin_generation(FIRST_GENERATION + 1, None);
        Ok(table)
    }
}
