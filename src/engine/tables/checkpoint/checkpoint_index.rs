//! The in-memory metadata of the newest checkpoint, on which the next checkpoint builds.

use std::collections::BTreeSet;

use super::index::{entry_weight, shorten_summaries};
use super::manifest::Manifest;
use super::repair::DamageSearch;
use super::runs::{MergeStep, RunMerger};
use super::undo::UndoLog;
use super::usage::ExtentUsage;
use super::{Location, PartId, split_key, table_of};
use crate::Table;
use crate::table::{Builder, LeafRef, LeafRequest, StaleChunk};

/// The maximum number of entries that one call of `merge` loads into the in-memory index.
const MERGES_PER_STEP: usize = 2048;
/// The number of bits in the bitmap `CleanerPass::filter`.
const FILTER_BITS: usize = 1 << 16;

#[derive(Default)]
pub struct CheckpointIndex {
    pub(super) manifest: Manifest,
    /// One `Entry` per leaf, keyed by the table id and the leaf's first key. The writer updates the
    /// entries in place while a checkpoint is in progress.
    pub(super) index: Table,
    /// Set from startup until `index` is complete. The node serves clients meanwhile.
    pub(super) pending_load: Option<Box<PendingLoad>>,
    /// The undo log of an abandoned checkpoint.
    pub(super) undo: UndoLog,
    pub(super) usage: ExtentUsage,
    /// For each table, the keys that used to be the first key of a leaf. The index entries under
    /// these keys may be stale. The keys are kept until a checkpoint succeeds.
    pub(super) stale_keys: Vec<(PartId, StaleChunk)>,
    pub(super) cleaner_pass: Option<CleanerPass>,
    /// Extents that are unreadable or corrupt.
    pub(super) damaged_extents: BTreeSet<u64>,
    pub(super) search: DamageSearch,
}

/// Merges the sorted runs from disk into the in-memory index.
pub(super) struct PendingLoad {
    runs: RunMerger,
    builder: Builder,
}

impl PendingLoad {
    /// `runs` must hold all its chunks, and they must be verified.
    pub fn new(runs: RunMerger) -> PendingLoad {
        PendingLoad { runs, builder: Builder::for_index() }
    }

    /// Loads the entries of one step. Returns false if none is left.
    fn load_entries(&mut self) -> bool {
        let mut weight = 0;
        while weight < MERGES_PER_STEP {
            let step = self.runs.advance().expect("the opener has verified the runs");
            let MergeStep::Entry = step else { return false };

            let (key, value) = self.runs.entry();
            weight += entry_weight(key.len(), value.len());
            if self.builder.push(key, &shorten_summaries(key, value)).is_err() {
                return false;
            }
        }
        true
    }
}

/// One pass of the *cleaner* over the index, which may span several checkpoints. As in a
/// log-structured file system, the cleaner frees sparsely used *victim* extents by rewriting their
/// live leaves.
#[derive(Clone)]
pub(super) struct CleanerPass {
    /// The numbers of the extents to free, sorted.
    victims: Vec<u64>,
    /// A bitmap of the victims' numbers modulo `FILTER_BITS`. It rules out most extents without a
    /// binary search.
    filter: Vec<u64>,
    /// The live bytes in the victim extents at the start of the pass.
    pub live_bytes: u64,
    /// The last key of the index that the cleaner has visited.
    pub last_key: Vec<u8>,
}

impl CleanerPass {
    fn new(mut victims: Vec<u64>, live_bytes: u64) -> CleanerPass {
        victims.sort_unstable();

        let mut filter = vec![0; FILTER_BITS / 64];
        for &extent in &victims {
            filter[extent as usize % FILTER_BITS / 64] |= 1 << (extent % 64);
        }

        CleanerPass { victims, filter, live_bytes, last_key: Vec::new() }
    }

    #[inline]
    pub fn should_move(&self, location: Location, extent_bytes: u64) -> bool {
        let in_filter = |extent: &u64| {
            self.filter[*extent as usize % FILTER_BITS / 64] >> (extent % 64) & 1 == 1
        };
        location
            .extents(extent_bytes)
            .filter(in_filter)
            .any(|extent| self.victims.binary_search(&extent).is_ok())
    }
}

/// A leaf as the index lists it.
#[derive(Clone, Debug)]
pub struct IndexedLeaf {
    /// The table id and the leaf's first key.
    pub(super) key: Vec<u8>,
    pub(super) leaf_ref: LeafRef,
}

impl IndexedLeaf {
    pub fn leaf_request(&self) -> LeafRequest {
        LeafRequest { id: self.table_id(), leaf_ref: self.leaf_ref }
    }

    /// The leaf's offset in the stream, which identifies the leaf.
    pub fn offset(&self) -> u64 {
        self.leaf_ref.location.offset
    }

    pub(super) fn table_id(&self) -> PartId {
        table_of(&self.key)
    }

    pub fn first_key(&self) -> &[u8] {
        let (_, first_key) = split_key(&self.key);
        first_key
    }
}

impl CheckpointIndex {
    /// Creates an empty index, for a state that has no checkpoint yet.
    pub fn new(extent_bytes: u64) -> CheckpointIndex {
        let usage = ExtentUsage::new(extent_bytes, std::iter::empty());
        CheckpointIndex { index: Table::for_index(), usage, ..CheckpointIndex::default() }
    }

    /// The total size of the extents that the newest checkpoint uses.
    pub fn size_bytes(&self) -> u64 {
        self.usage.extent_count() as u64 * self.usage.extent_bytes()
    }

    /// The number of damaged extents that the newest checkpoint uses.
    pub fn damaged_count(&self) -> usize {
        self.damaged_extents.iter().filter(|number| self.usage.contains(**number)).count()
    }

    /// Whether `location` overlaps a damaged extent.
    pub(super) fn is_damaged(&self, location: Location) -> bool {
        location
            .extents(self.usage.extent_bytes())
            .any(|extent| self.damaged_extents.contains(&extent))
    }

    /// Whether `merge` has work left, which must finish before the next checkpoint begins.
    pub fn is_merging(&self) -> bool {
        self.pending_load.is_some() || !self.undo.is_empty()
    }

    /// Does one step of loading the index after startup, or of rolling it back after an abandoned
    /// checkpoint.
    pub fn merge(&mut self) {
        self.load_entries();
        self.undo.undo_chunk(&mut self.index);
    }

    fn load_entries(&mut self) {
        let Some(mut load) = self.pending_load.take() else { return };

        if load.load_entries() {
            self.pending_load = Some(load);
        } else {
            self.index = load.builder.finish();
        }
    }

    /// Chooses the extents to free, emptiest first, until the checkpoint would fit into
    /// `disk_limit` bytes. Returns `None` if no extent is chosen. `changed_bytes` is the size of
    /// the leaves that the next checkpoint rewrites. If space is tight, the plan also counts their
    /// old copies as garbage. The limit is clamped to between 1.2 and 1.8 times the live bytes: at
    /// 1.8, cleaning adds a third more writes under random overwrites, and below 1.2 it would
    /// saturate the disk.
    pub(super) fn plan_cleaner_pass(
        &self,
        disk_limit: u64,
        changed_bytes: u64,
    ) -> Option<CleanerPass> {
        let extent_size = self.usage.extent_bytes();
        let used_bytes = self.usage.live_bytes();
        let is_space_tight = self.size_bytes() + changed_bytes > disk_limit;
        let changed_bytes = if is_space_tight { changed_bytes.min(used_bytes) } else { 0 };

        let target_bytes = disk_limit.clamp(used_bytes / 5 * 6, used_bytes / 5 * 9 + 4);
        let mut excess_bytes = (self.size_bytes() + changed_bytes).saturating_sub(target_bytes);
        if excess_bytes < extent_size {
            return None;
        }

        // Skip extents that hold index chunks. The index is only rewritten as a whole, so cleaning
        // would not free them.
        let index_chunks = self.manifest.index_chunks();
        let index_extents = BTreeSet::from_iter(index_chunks.flat_map(|c| c.extents(extent_size)));
        let mut candidates = self.usage.emptiest_first();
        candidates.retain(|extent| !index_extents.contains(&extent.number));

        let mut victims = Vec::new();
        let mut victim_live_bytes = 0;
        for extent in candidates {
            let superseded_bytes = extent.live_bytes * changed_bytes / used_bytes.max(1);
            let surviving_bytes = extent.live_bytes - superseded_bytes;
            if excess_bytes == 0 || surviving_bytes > extent_size / 6 * 5 {
                break;
            }

            excess_bytes = excess_bytes.saturating_sub(extent_size - surviving_bytes);
            victims.push(extent.number);
            victim_live_bytes += surviving_bytes;
        }

        (!victims.is_empty()).then(|| CleanerPass::new(victims, victim_live_bytes))
    }
}
