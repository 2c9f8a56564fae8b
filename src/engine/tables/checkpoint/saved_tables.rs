//! The operations that checkpoints, eviction and repair need on the tables themselves.
//!
//! One thread owns the tables, and another may own the [`CheckpointIndex`](super::CheckpointIndex).
//! Commands can change a leaf between a lookup in the index and the operation that uses the result.
//! Each operation therefore checks the leaf again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::manifest::Part;
use super::{
    COPIED_TABLE_BYTES_MAX, ColdLeaves, IndexedLeaf, LeafReader, PartId, StateParts, SummaryFn,
    WHOLE_RECORD, split_key,
};
use crate::table::{ChangedLeaf, FIRST_GENERATION, SavedLeaf, StaleChunk};
use crate::{Table, history};

/// The number of inner nodes that one call of `collect` visits. That takes about a quarter of a
/// millisecond when the table is far larger than the CPU's caches.
const NODES_PER_STEP: usize = 64;

/// Tracks which generation of each table is on disk. The thread that owns the tables owns this
/// value.
pub struct SavedTables {
    /// The current generation of all tables. If a table's generation differs, a command has
    /// replaced that table, and the index no longer describes it.
    generation: u32,
    /// The newest generation on disk for each table. A table that is not listed must be written in
    /// full.
    saved_generations: BTreeMap<PartId, u32>,
    /// The tables that may have changed leaves which the checkpoint in progress has not collected
    /// yet.
    uncollected_tables: VecDeque<PartId>,
    clock_hand: ClockHand,
    /// The position of the search for spilled leaves that are saved.
    spill_hand: ClockHand,
}

/// The hand of the CLOCK eviction algorithm.
#[derive(Default)]
struct ClockHand {
    /// A position in `saved_generations`.
    table: usize,
    /// A key of that table.
    key: Vec<u8>,
}

/// The state at the start of a checkpoint, without its leaves.
#[derive(Default)]
pub struct CheckpointStart {
    pub(super) tables: Vec<(PartId, Option<SummaryFn>)>,
    /// The tables that must be written in full.
    pub(super) unsaved_tables: Vec<PartId>,
    pub(super) parts: Vec<Part>,
    pub(super) stale_keys: Vec<(PartId, StaleChunk)>,
    pub(super) blocks: Vec<(PartId, triomphe::Arc<history::Block>)>,
}

/// Some of the changed leaves, as they were at the start of the checkpoint.
pub struct ChangedLeaves {
    pub(super) leaves: Vec<(PartId, ChangedLeaf)>,
    pub(super) is_last: bool,
}

/// A command has replaced a table before its leaves were collected. The checkpoint must be
/// abandoned.
#[derive(Debug)]
pub struct TableReplaced;

/// The current state of some leaves that the index lists.
pub struct FoundLeaves {
    pub(super) leaves: Vec<SavedLeaf>,
}

impl Default for SavedTables {
    /// Describes a state that has no checkpoint yet.
    fn default() -> SavedTables {
        SavedTables {
            generation: FIRST_GENERATION,
            saved_generations: BTreeMap::new(),
            uncollected_tables: VecDeque::new(),
            clock_hand: ClockHand::default(),
            spill_hand: ClockHand::default(),
        }
    }
}

impl SavedTables {
    /// Describes tables that were just opened from a checkpoint.
    pub(super) fn opened(tables: Vec<PartId>) -> SavedTables {
        let saved_generations = tables.into_iter().map(|id| (id, FIRST_GENERATION)).collect();
        SavedTables {
            generation: FIRST_GENERATION + 1,
            saved_generations,
            ..SavedTables::default()
        }
    }

    /// The newest generation of this table that is on disk; `None` if the index does not describe
    /// the table.
    fn saved_generation(&self, id: PartId, parts: &mut impl StateParts) -> Option<u32> {
        self.saved_generations
            .get(&id)
            .copied()
            .filter(|_| parts.table(id).generation() == self.generation)
    }

    /// Ends the current generation. The result must reach `CheckpointWriter::begin`, even if the
    /// checkpoint is then abandoned.
    pub fn begin_checkpoint(&mut self, parts: &mut impl StateParts) -> CheckpointStart {
        assert!(!parts.is_busy(), "a checkpoint begins during a command");

        let mut start = CheckpointStart { tables: parts.tables(), ..CheckpointStart::default() };
        for &mut (id, ref mut summary_fn) in &mut start.tables {
            let saved_generation = self.saved_generation(id, parts).unwrap_or_else(|| {
                self.saved_generations.remove(&id);
                start.unsaved_tables.push(id);
                0
            });

            let table = parts.table(id);
            let stale_keys = table.begin_generation(self.generation + 1, Some(saved_generation));
            start.stale_keys.extend(stale_keys.into_chunks().map(|chunk| (id, chunk)));

            let has_summaries = summary_fn.is_some();
            let count = table.len();
            let bytes = table.size_bytes();
            start.parts.push(Part { id, has_summaries, count, bytes, digest: table.digest() });

            *summary_fn = summary_fn.or((bytes <= COPIED_TABLE_BYTES_MAX).then_some(WHOLE_RECORD));
        }

        for (id, history) in parts.histories() {
            let count = history.len();
            let bytes = history.size_bytes();
            let digest = history.digest();
            start.parts.push(Part { id, has_summaries: false, count, bytes, digest });
            start.blocks.extend(history.freeze().blocks.into_iter().map(|block| (id, block)));
        }
        start.parts.sort_unstable_by_key(|part| part.id);

        self.generation += 1;
        self.uncollected_tables = start.tables.iter().map(|(id, _)| *id).collect();
        start
    }

    /// Whether `collect` has work now. It waits for a command in progress, because that command may
    /// still be rolled back.
    pub fn can_collect(&self, parts: &impl StateParts) -> bool {
        !self.uncollected_tables.is_empty() && !parts.is_busy()
    }

    /// Returns the next changed leaves for the checkpoint in progress. Changes no node of a table.
    pub fn collect(&mut self, parts: &mut impl StateParts) -> Result<ChangedLeaves, TableReplaced> {
        let mut leaves = Vec::new();
        for _ in 0..NODES_PER_STEP {
            let Some(&id) = self.uncollected_tables.front() else { break };
            let table = parts.table(id);
            if table.generation() != self.generation {
                self.uncollected_tables.clear();
                return Err(TableReplaced);
            }

            if table.collect(|leaf| leaves.push((id, leaf))) {
                self.uncollected_tables.pop_front();
            }
        }
        Ok(ChangedLeaves { leaves, is_last: self.uncollected_tables.is_empty() })
    }

    /// Finds the leaves that the cleaner wants to move. Those that are in memory stay there until
    /// the checkpoint is complete.
    pub fn pin(&self, parts: &mut impl StateParts, leaves: &[IndexedLeaf]) -> FoundLeaves {
        let pin_leaf = |leaf: &IndexedLeaf| {
            let found = self.find(parts, leaf);
            if let SavedLeaf::Resident(_) = found {
                parts.table(leaf.table_id()).pin(leaf.first_key(), self.generation - 1);
            }
            found
        };
        FoundLeaves { leaves: leaves.iter().map(pin_leaf).collect() }
    }

    fn find(&self, parts: &mut impl StateParts, leaf: &IndexedLeaf) -> SavedLeaf {
        let Some(saved_generation) = self.saved_generation(leaf.table_id(), parts) else {
            return SavedLeaf::Superseded;
        };
        let table = parts.table(leaf.table_id());
        table.find_saved(leaf.first_key(), leaf.leaf_ref.location, saved_generation)
    }

    /// Records that the checkpoint in progress is durable. Without a `reader` for that checkpoint,
    /// no leaf can be evicted.
    pub fn commit(&mut self, parts: &mut impl StateParts, reader: Option<Arc<dyn LeafReader>>) {
        self.spill_hand = ClockHand::default();

        for (id, summary_fn) in parts.tables() {
            self.saved_generations.insert(id, self.generation - 1);

            if let Some(reader) = &reader
                && (summary_fn.is_some() || parts.table(id).is_attached())
            {
                parts.table(id).attach(id, reader.clone());
            }
        }
    }

    /// Makes the next checkpoint rewrite this leaf. Returns false if the leaf is evicted or a
    /// command in progress must finish first.
    pub fn mark_for_rewrite(&self, parts: &mut impl StateParts, leaf: &IndexedLeaf) -> bool {
        // Wait for the command in progress, because a rollback of that command would undo the mark.
        if parts.is_busy() && !parts.table(leaf.table_id()).is_attached() {
            return false;
        }

        match self.find(parts, leaf) {
            SavedLeaf::Resident(_) => {
                parts.table(leaf.table_id()).mark_for_rewrite(leaf.first_key())
            }
            SavedLeaf::Evicted(_) => return false,
            SavedLeaf::Superseded => {}
        }
        true
    }

    /// Adds the unchanged leaves below the next inner node that were not used recently to `cold`.
    /// Returns true at the end of a sweep over all leaves. Changes no node of a table.
    pub fn find_cold(&mut self, parts: &mut impl StateParts, cold: &mut ColdLeaves) -> bool {
        let skips_shared = cold.skips_shared;
        let hand = std::mem::take(&mut self.clock_hand);
        cold.on_node(&hand.key);
        let next_hand = self.advance(hand, parts, |id, table, key, saved_generation| {
            table.find_cold(key, saved_generation, skips_shared, |key, len| cold.push(id, key, len))
        });

        let is_done = next_hand.is_none();
        self.clock_hand = next_hand.unwrap_or_default();
        is_done
    }

    /// Like `find_cold`, for the spilled leaves that the newest checkpoint has.
    pub fn find_saved_spills(
        &mut self,
        parts: &mut impl StateParts,
        cold: &mut ColdLeaves,
    ) -> bool {
        let hand = std::mem::take(&mut self.spill_hand);
        cold.on_node(&hand.key);
        let next_hand = self.advance(hand, parts, |id, table, key, saved_generation| {
            table.find_saved_spills(key, saved_generation, |key, len| cold.push(id, key, len))
        });

        let is_done = next_hand.is_none();
        self.spill_hand = next_hand.unwrap_or_default();
        is_done
    }

    /// Calls `visit` with the evictable table and the key at `hand`, and with the table's saved
    /// generation. `visit` returns the next key. Returns `None` after the last table.
    fn advance(
        &self,
        hand: ClockHand,
        parts: &mut impl StateParts,
        visit: impl FnOnce(PartId, &Table, &[u8], u32) -> Option<Vec<u8>>,
    ) -> Option<ClockHand> {
        let mut ids = self.saved_generations.keys().copied().enumerate().skip(hand.table);
        let (position, id) = ids.find(|(_, id)| parts.table(*id).is_attached())?;

        let next_key = self
            .saved_generation(id, parts)
            .and_then(|saved_generation| visit(id, parts.table(id), &hand.key, saved_generation));
        Some(match next_key {
            Some(key) => ClockHand { table: position, key },
            None => ClockHand { table: position + 1, key: Vec::new() },
        })
    }

    /// Evicts the leaves that `CheckpointIndex::locate` has located, unless they were changed or
    /// used in the meantime.
    pub fn evict(&self, parts: &mut impl StateParts, cold: &ColdLeaves) {
        for (index_key, leaf_ref) in cold.keys.iter().zip(&cold.leaf_refs) {
            let (id, key) = split_key(index_key);
            if let Some((leaf_ref, saved_generation)) =
                leaf_ref.zip(self.saved_generation(id, parts))
            {
                parts.table(id).evict(key, leaf_ref, saved_generation);
            }
        }
    }
}
