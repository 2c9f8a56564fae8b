//! Evicts leaves from memory and loads them back.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use quorate_base::work::RECORD_COST;

use super::index::{Entry, entry_weight};
use super::{CheckpointIndex, CorruptionError, PartId, StateParts, table_of};
use crate::history::SavedBlocks;
use crate::table::{
    Key, KeyList, LeafDecoder, LeafImage, LeafReader, LeafRef, LeafRequest, PrefetchSet,
    search_cost,
};

/// The number of index entries that one call of `Preloader::scan_index` visits.
const ENTRIES_PER_STEP: usize = 4096;

/// Verifies and decodes leaves that were read from disk.
#[derive(Default)]
pub struct LeafLoader {
    decoder: LeafDecoder,
    loaded: LoadedLeaves,
}

/// Verified leaves that are not in their tables yet.
#[derive(Default)]
pub struct LoadedLeaves {
    leaves: Vec<(LeafRequest, LeafImage)>,
}

impl LeafLoader {
    /// Decodes `leaf` from `bytes`, which were read from `offset` in the checkpoint stream, and
    /// must cover the leaf.
    pub fn load(
        &mut self,
        leaf: LeafRequest,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), CorruptionError> {
        let bytes = leaf.leaf_ref.location.slice(offset, bytes);
        let image = self.decoder.decode(leaf.leaf_ref, bytes)?;
        self.loaded.leaves.push((leaf, image));
        Ok(())
    }

    /// Decodes `leaf` from a peer's response. Returns false if the response has other records.
    pub fn repair(&mut self, leaf: LeafRequest, response: &[u8]) -> bool {
        let image = self.decoder.decode(leaf.leaf_ref, response).ok();
        let Some(image) = image else { return false };

        self.loaded.leaves.push((leaf, image));
        true
    }

    /// Returns the leaves that were decoded since the last call.
    pub fn take_loaded(&mut self) -> LoadedLeaves {
        std::mem::take(&mut self.loaded)
    }
}

impl LoadedLeaves {
    pub fn size_bytes(&self) -> usize {
        self.leaves.iter().map(|(_, image)| image.size()).sum()
    }

    /// Puts each leaf into its table, unless the table no longer refers to it.
    pub fn install(self, parts: &mut impl StateParts) {
        let mut key = Vec::new();
        for (leaf, image) in self.leaves {
            parts.table(leaf.id).install_leaf(leaf.leaf_ref, image, &mut key);
        }
    }
}

/// Candidates for eviction. `SavedTables` finds them, `CheckpointIndex` locates them, and
/// `SavedTables` then evicts them.
#[derive(Default)]
pub struct ColdLeaves {
    /// The index key of each leaf.
    pub(super) keys: KeyList,
    pub(super) leaf_refs: Vec<Option<LeafRef>>,
    /// The total size of the leaves.
    pub bytes: u64,
    /// Whether to leave out the leaves that a view shares.
    pub skips_shared: bool,
    /// The work of the search for the leaves, and of their eviction.
    pub work: usize,
}

impl ColdLeaves {
    pub fn count(&self) -> usize {
        self.keys.len()
    }

    /// The memory that the leaves' keys take in this list.
    pub fn key_bytes(&self) -> usize {
        self.keys.size_bytes()
    }

    pub(super) fn push(&mut self, id: PartId, first_key: Key<'_>, bytes: usize) {
        self.keys.push(&id, first_key);
        self.bytes += bytes as u64;

        // The key is copied, and looked up in the index and in its table.
        let key = self.keys.get(self.count() - 1).expect("the key was just added");
        self.work += 3 * (RECORD_COST + search_cost(key));
    }

    /// Counts the visit of the inner node for `key`, and of its leaves.
    pub(super) fn on_node(&mut self, key: &[u8]) {
        self.work += 16 * RECORD_COST + 2 * search_cost(key);
    }
}

/// Groups all leaves by extent after startup, so that they can be loaded with large sequential
/// reads.
#[derive(Default)]
pub struct Preloader {
    /// The last index key scanned, or `None` when the scan is complete.
    last_key: Option<Vec<u8>>,
    leaves_by_extent: BTreeMap<u64, PrefetchSet>,
}

impl CheckpointIndex {
    /// The tables whose leaves can be evicted.
    pub fn paged_tables(&self) -> impl Iterator<Item = PartId> {
        self.manifest.parts.iter().filter(|part| part.has_summaries).map(|part| part.id)
    }

    /// Locates the history's blocks. `reader` must read the newest checkpoint.
    pub fn saved_blocks(&self, reader: Arc<dyn LeafReader>) -> SavedBlocks {
        let blocks = self.manifest.blocks.iter();
        let blocks = blocks.map(|block| (block.first_entry, block.as_leaf().leaf_request()));
        SavedBlocks { reader, blocks: blocks.collect() }
    }

    /// Whether the index is in memory. Eviction, preloading and repair require it.
    pub fn has_index(&self) -> bool {
        self.pending_load.is_none()
    }

    /// Looks up the place of each leaf on disk. The result is valid until the next checkpoint is
    /// committed.
    pub fn locate(&self, cold: &mut ColdLeaves) {
        let leaf_ref = |key| Some(Entry::decode_trusted(self.index.raw_get(key)?).leaf_ref);
        cold.leaf_refs = cold.keys.iter().map(leaf_ref).collect();
    }
}

impl Preloader {
    pub fn new() -> Preloader {
        Preloader { last_key: Some(Vec::new()), leaves_by_extent: BTreeMap::new() }
    }

    /// Scans the next entries of the index. Returns true if more remain. The scan must finish
    /// before `next_group` yields anything.
    pub fn scan_index(&mut self, checkpoint: &CheckpointIndex) -> bool {
        let Some(last_key) = self.last_key.take() else { return false };
        let paged_tables: Vec<PartId> = checkpoint.paged_tables().collect();
        let entries = checkpoint.index.raw_ascend(Bound::Excluded(&last_key));

        let mut weight = 0;
        for (key, value) in entries {
            let id = table_of(&key.to_vec());
            if paged_tables.contains(&id) {
                let leaf = LeafRequest { id, leaf_ref: Entry::decode_trusted(value).leaf_ref };
                let extent = leaf.offset() / checkpoint.usage.extent_bytes();
                self.leaves_by_extent.entry(extent).or_default().push(leaf);
            }

            weight += entry_weight(key.len(), 0);
            if weight >= ENTRIES_PER_STEP {
                self.last_key = Some(key.to_vec());
                break;
            }
        }
        self.last_key.is_some()
    }

    /// Returns the leaves that start in the next extent, newest extent first. Some of the leaves
    /// may already be in memory.
    pub fn next_group(&mut self) -> Option<PrefetchSet> {
        if self.last_key.is_some() {
            return None;
        }
        self.leaves_by_extent.pop_last().map(|(_, leaves)| leaves)
    }

    pub fn is_done(&self) -> bool {
        self.last_key.is_none() && self.leaves_by_extent.is_empty()
    }
}
