//! Evicts leaves from memory and loads them back.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::index::Entry;
use super::{CheckpointIndex, CorruptionError, LeafReader, PartId, StateParts, split_key};
use crate::table::{LeafDecoder, LeafRequest, PrefetchSet};

/// The number of index entries that one call of `Preloader::scan_index` visits.
const ENTRIES_PER_STEP: usize = 4096;

/// Decodes leaves that were read from disk and installs them in their tables.
#[derive(Default)]
pub struct LeafLoader {
    pub(super) decoder: LeafDecoder,
    pub(super) key: Vec<u8>,
}

impl LeafLoader {
    /// Decodes `leaf` and installs it in its table. `bytes` were read from `offset` in the checkpoint stream, and must cover the
    /// leaf. The call succeeds even if the table no longer needs the leaf.
    pub fn load(
        &mut self,
        parts: &mut impl StateParts,
        leaf: LeafRequest,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), CorruptionError> {
        let image = self.decoder.decode(leaf.leaf_ref, leaf.leaf_ref.location.slice(offset, bytes))?;
        parts.table(leaf.id).install_leaf(leaf.leaf_ref, image, &mut self.key);
        Ok(())
    }
}

/// The hand of the CLOCK eviction algorithm, which sweeps all leaves in key order.
#[derive(Default)]
pub struct EvictionCursor {
    table_position: usize,
    next_key: Vec<u8>,
}

/// Groups all leaves by extent after startup, so that they can be loaded with large sequential reads.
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

    /// Lets the tables read their evicted leaves from the newest checkpoint.
    pub fn attach(&self, parts: &mut impl StateParts, reader: &Arc<dyn LeafReader>) {
        self.paged_tables().for_each(|id| parts.table(id).attach(id, reader.clone()));
    }

    /// The newest generation of this table that is on disk; `None` if the index does not describe the table.
    pub(super) fn saved_generation(&self, id: PartId, parts: &mut impl StateParts) -> Option<u32> {
        self.saved_generations.get(&id).copied().filter(|_| parts.table(id).generation() == self.generation)
    }

    /// Whether the index is in memory. Eviction, preloading and repair require it.
    pub fn has_index(&self) -> bool {
        self.pending_load.is_none()
    }

    /// Evicts the unchanged leaves below one inner node that were not used recently, and advances `cursor` past that node.
    /// Returns true at the end of a full sweep.
    pub fn evict(&self, cursor: &mut EvictionCursor, parts: &mut impl StateParts) -> bool {
        let Some(id) = self.paged_tables().nth(cursor.table_position) else {
            *cursor = EvictionCursor::default();
            return true;
        };
        let (saved_generation, mut index_key) = (self.saved_generation(id, parts), Vec::new());
        let table = parts.table(id);
        let next_key = saved_generation.filter(|_| table.is_attached()).and_then(|saved_generation| {
            table.evict_from(&cursor.next_key, saved_generation, |key| {
                index_key.clear();
                index_key.extend_from_slice(&id);
                key.append_to(&mut index_key);
                Some(Entry::decode_trusted(self.index.get(&index_key)?).leaf_ref)
            })
        });
        cursor.table_position += usize::from(next_key.is_none());
        cursor.next_key = next_key.unwrap_or_default();
        false
    }
}

impl Preloader {
    pub fn new() -> Preloader {
        Preloader { last_key: Some(Vec::new()), leaves_by_extent: BTreeMap::new() }
    }

    /// Scans the next entries of the index. Returns true if more remain. The scan must finish before `next_group` yields
    /// anything.
    pub fn scan_index(&mut self, checkpoint: &CheckpointIndex) -> bool {
        let Some(last_key) = self.last_key.take() else { return false };
        let paged_tables: Vec<PartId> = checkpoint.paged_tables().collect();
        for (index, (key, value)) in checkpoint.index.ascend(Bound::Excluded(&last_key)).enumerate() {
            let id = split_key(&key.to_vec()).0;
            if paged_tables.contains(&id) {
                let leaf = LeafRequest { id, leaf_ref: Entry::decode_trusted(value).leaf_ref };
                self.leaves_by_extent.entry(leaf.offset() / checkpoint.usage.extent_bytes).or_default().push(leaf);
            }
            if index == ENTRIES_PER_STEP {
                self.last_key = Some(key.to_vec());
                break;
            }
        }
        self.last_key.is_some()
    }

    /// Returns the leaves that start in the next extent, newest extent first. Some of the leaves may already be in memory.
    pub fn next_group(&mut self) -> Option<PrefetchSet> {
        Some(self.last_key.is_none().then(|| self.leaves_by_extent.pop_last())??.1)
    }

    pub fn is_done(&self) -> bool {
        self.last_key.is_none() && self.leaves_by_extent.is_empty()
    }
}
