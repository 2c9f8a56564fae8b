//! Decides what a checkpoint writes: the changed leaves, and the leaves that the cleaner moves.

use std::ops::Bound;

use super::{CheckpointWriter, Phase, WriteStep};
use crate::checkpoint::index::Entry;
use crate::checkpoint::runs::distinct_runs;
use crate::checkpoint::{
    ChangedLeaves, CheckpointIndex, FoundLeaves, IndexedLeaf, Location, ReadRequest, ReadTag,
};
use crate::table::{PrefetchSet, SavedLeaf};

/// Limits for one step: the index entries that are removed, and those that the cleaner visits. A
/// step that reaches its limit takes about a quarter of a millisecond when the index is far larger
/// than the CPU's caches.
const RETIRES_PER_STEP: usize = 128;
const VISITS_PER_STEP: usize = 4000;
/// Finding a leaf that has to move takes as long as visiting this many entries.
const VISITS_PER_MOVE: usize = 24;
/// The cleaner pauses while this many leaves are waiting to be loaded.
const PENDING_MOVES_MAX: usize = 128;

/// The number of index entries that the cleaner visits per dirty leaf. A pass over the index
/// therefore ends by the time an eighth of the leaves have changed.
const VISITS_PER_CHANGE: usize = 8;
/// In each checkpoint, the cleaner may visit at least this many entries, and move at least
/// `MOVE_QUOTA_EXTENTS_MIN` extents of data.
const VISIT_QUOTA_MIN: usize = 64 << 10;
const MOVE_QUOTA_EXTENTS_MIN: usize = 32;

/// The maximum number of runs in the index. Startup has to merge all of them.
const RUNS_MAX: usize = 64;
/// An estimate of the size of an entry in a run.
const ENTRY_BYTES: u64 = 48;

impl CheckpointWriter {
    /// Adds the result of `SavedTables::collect`.
    pub fn on_changed(&mut self, changed: ChangedLeaves) {
        assert_eq!(self.phase, Phase::Collect, "changed leaves arrive after the last ones");
        for (id, image) in changed.leaves {
            self.leaf_bytes += image.size();
            self.leaves.push_back((id, image, self.index));
        }
        if changed.is_last {
            self.phase = Phase::Retire(0, 0);
        }
    }

    /// Removes `key` from the index, if present.
    fn retire(&mut self, checkpoint: &mut CheckpointIndex, key: &[u8]) {
        self.set_entry(&mut checkpoint.index, key, &mut Vec::new());
    }

    /// Marks the index entry before `key` as modified. The entry of `key` is about to be removed,
    /// which extends the key range of the previous entry. Otherwise a delta would miss the removal.
    fn extend_previous_range(&mut self, checkpoint: &mut CheckpointIndex, key: &[u8]) {
        let mut entries = checkpoint.index.descend(Bound::Included(key));
        let previous =
            entries.next().filter(|(found_key, _)| *found_key == *key).and_then(|_| entries.next());
        let Some((previous, value)) =
            previous.filter(|(previous, _)| previous.starts_with(&key[..2]))
        else {
            return;
        };
        let previous = previous.to_vec();
        let entry = Entry::decode_trusted(value);
        if entry.modified_index != self.index {
            // `set_entry` releases the old entry's location, but this leaf stays where it is. Add
            // the location once more to compensate.
            self.stream.usage.add(entry.leaf_ref.location);
            let mut value = Entry { modified_index: self.index, ..entry }.to_vec();
            self.set_entry(&mut checkpoint.index, &previous, &mut value);
        }
    }

    pub(super) fn retire_stale(
        &mut self,
        mut list_position: usize,
        mut position: usize,
        checkpoint: &mut CheckpointIndex,
    ) {
        let mut index_key = Vec::new();
        for _ in 0..RETIRES_PER_STEP {
            let Some((id, keys)) = checkpoint.stale_keys.get(list_position) else { break };
            let Some(key) = keys.get(position) else {
                list_position += 1;
                position = 0;
                continue;
            };
            index_key.clear();
            index_key.extend(id.iter().chain(key));
            self.extend_previous_range(checkpoint, &index_key);
            self.retire(checkpoint, &index_key);
            position += 1;
        }
        self.end_step();
        self.phase = if list_position < checkpoint.stale_keys.len() {
            Phase::Retire(list_position, position)
        } else {
            Phase::Replace
        };
    }

    /// Removes up to `RETIRES_PER_STEP` index entries of the next table that is rewritten in full.
    pub(super) fn retire_replaced(&mut self, checkpoint: &mut CheckpointIndex) -> WriteStep {
        let Some(id) = self.unsaved_tables.last() else { return self.finish_plan(checkpoint) };
        let keys: Vec<_> = checkpoint
            .index
            .scan_prefix(id)
            .take(RETIRES_PER_STEP)
            .map(|(key, _)| key.to_vec())
            .collect();
        keys.iter().for_each(|key| self.retire(checkpoint, key));
        self.end_step();
        if keys.len() < RETIRES_PER_STEP {
            self.unsaved_tables.pop();
        }
        WriteStep::More
    }

    /// Continues the cleaner's pass. All dirty leaves must already be written.
    pub(super) fn clean(&mut self, checkpoint: &CheckpointIndex) -> WriteStep {
        if self.can_advance_cleaner() {
            self.advance_cleaner(checkpoint);
        } else if self.pending_moves.is_empty() {
            self.phase = Phase::Blocks;
        } else {
            self.phase = Phase::Pin;
            return WriteStep::Pin(
                self.pending_moves.iter().map(|(leaf, _)| leaf.clone()).collect(),
            );
        }
        WriteStep::More
    }

    /// Queues the pinned leaves for writing. Skips those that changed after the checkpoint began,
    /// because the next checkpoint writes them, unless space is tight. Returns the evicted leaves,
    /// which the caller must load.
    pub fn on_pinned(&mut self, checkpoint: &CheckpointIndex, found: FoundLeaves) -> PrefetchSet {
        assert_eq!(
            std::mem::replace(&mut self.phase, Phase::Leaves),
            Phase::Pin,
            "the cleaner has requested no leaves"
        );
        let requested_count = self.pending_moves.len();
        for ((leaf, modified_index), found) in
            std::mem::take(&mut self.pending_moves).into_iter().zip(found.0)
        {
            match found {
                SavedLeaf::Resident(image) => {
                    self.leaves.push_back((leaf.table_id(), image, modified_index))
                }
                // Skip evicted leaves in damaged extents. They need a repair, which could delay the
                // checkpoint for too long.
                SavedLeaf::Evicted(_) if !checkpoint.is_damaged(leaf.leaf_ref.location) => {
                    self.pending_moves.push((leaf, modified_index));
                }
                // Under random overwrites, nearly every victim extent has such a leaf, which would
                // keep it in use.
                SavedLeaf::Superseded if self.is_space_tight => {
                    self.leaf_reads
                        .push(ReadRequest::new(leaf.leaf_ref.location, ReadTag::Leaves(0, 0)));
                    self.leaf_copies.insert(leaf.offset(), (leaf, modified_index));
                }
                SavedLeaf::Evicted(_) | SavedLeaf::Superseded => {}
            }
        }
        self.awaits_leaves = self.pending_moves.len() == requested_count;
        self.pending_moves.iter().map(|(leaf, _)| leaf.leaf_request()).collect()
    }

    /// Resumes the cleaner after a leaf has been loaded or found damaged.
    pub fn wake(&mut self) {
        self.awaits_leaves = false;
    }

    fn can_advance_cleaner(&self) -> bool {
        let has_quota = self.visit_quota > 0 && self.move_quota_bytes > 0;
        self.cleaner_pass.is_some() && has_quota && self.pending_moves.len() < PENDING_MOVES_MAX
    }

    /// Scans the next index entries and queues the leaves to move.
    fn advance_cleaner(&mut self, checkpoint: &CheckpointIndex) {
        let Some(pass) = &mut self.cleaner_pass else { return };
        let mut step_cost = 0;
        for (key, value) in checkpoint.index.ascend(Bound::Excluded(&pass.last_key)) {
            step_cost += 1;
            self.visit_quota -= 1;
            let location = Location::decode(&mut &*value).expect("the index in memory was checked");
            if pass.should_move(location, self.stream.usage.extent_bytes) {
                step_cost += VISITS_PER_MOVE;
                self.move_quota_bytes = self.move_quota_bytes.saturating_sub(location.len as usize);
                let Entry { leaf_ref, modified_index, .. } = Entry::decode_trusted(value);
                self.pending_moves
                    .push((IndexedLeaf { key: key.to_vec(), leaf_ref }, modified_index));
            }
            if self.visit_quota == 0 || self.move_quota_bytes == 0 || step_cost >= VISITS_PER_STEP {
                return key.copy_to(&mut pass.last_key);
            }
        }
        self.cleaner_pass = None;
    }

    /// Sets `visit_quota` and `move_quota_bytes`, and returns the number of bytes that the cleaner
    /// is expected to move. The estimate assumes that visiting a fraction of the index entries
    /// moves the same fraction of the pass's live bytes.
    fn plan_cleaning(&mut self, checkpoint: &CheckpointIndex) -> u64 {
        // The tables' counters would not do here, because they omit the leaves of an abandoned
        // checkpoint.
        let changed_bytes = self.leaf_bytes as u64;
        self.is_space_tight = checkpoint.size_bytes() + changed_bytes > self.disk_limit;
        // If an eighth of the checkpoint or more has changed, the cleaner scans the whole index
        // anyway. In that case, drop an unfinished pass and plan a new one.
        let unfinished_pass =
            checkpoint.cleaner_pass.clone().filter(|_| changed_bytes < checkpoint.size_bytes() / 8);
        self.cleaner_pass = unfinished_pass
            .or_else(|| checkpoint.plan_cleaner_pass(self.disk_limit, changed_bytes));
        let Some(pass) = &self.cleaner_pass else { return 0 };
        // Garbage accumulates while a pass spans several checkpoints. A tight disk has no room for
        // that.
        let visits_per_change =
            if self.is_space_tight { 16 * VISITS_PER_CHANGE } else { VISITS_PER_CHANGE };
        let visit_count = VISIT_QUOTA_MIN.max(visits_per_change * self.leaves.len());
        let share_bytes = u128::from(pass.live_bytes) * visit_count as u128
            / u128::from(checkpoint.index.len().max(1));
        let bytes = (share_bytes.min(pass.live_bytes.into()) as usize).min(3 * self.leaf_bytes);
        // The leaves to move are not spread evenly over the index, so allow 50 % more bytes than
        // the estimate.
        self.move_quota_bytes =
            (bytes / 2 * 3).max(MOVE_QUOTA_EXTENTS_MIN * self.stream.usage.extent_bytes as usize);
        self.visit_quota = visit_count;
        bytes as u64
    }

    /// Decides which history blocks to write, and whether to rewrite the whole index.
    fn finish_plan(&mut self, checkpoint: &CheckpointIndex) -> WriteStep {
        let extent_size = self.stream.usage.extent_bytes;
        let mut moved_bytes = self.plan_cleaning(checkpoint);
        let mut old_blocks = std::mem::take(&mut self.manifest.blocks).into_iter().peekable();
        let is_damaged = |location| checkpoint.is_damaged(location);
        for (id, block, modified_index) in std::mem::take(&mut self.blocks) {
            while let Some(dropped) =
                old_blocks.next_if(|old| (old.id, old.first_entry) < (id, block.first))
            {
                self.stream.usage.remove(dropped.location);
            }
            // Entries are only appended, so a block with the same entries has the same bytes.
            let unchanged_block = old_blocks.next_if(|old| {
                (old.id, old.first_entry, old.entries) == (id, block.first, block.ends.len() as u64)
            });
            let must_move = |location| {
                is_damaged(location)
                    || self
                        .cleaner_pass
                        .as_ref()
                        .is_some_and(|pass| pass.should_move(location, extent_size))
            };
            match unchanged_block {
                Some(unchanged_block)
                    if block.is_evicted() && must_move(unchanged_block.location) =>
                {
                    moved_bytes += u64::from(unchanged_block.location.len);
                    self.block_moves.push(self.manifest.blocks.len());
                    self.manifest.blocks.push(unchanged_block);
                }
                Some(unchanged_block) if must_move(unchanged_block.location) => {
                    self.stream.usage.remove(unchanged_block.location);
                    self.blocks.push_back((id, block, unchanged_block.modified_index));
                }
                Some(unchanged_block) => self.manifest.blocks.push(unchanged_block),
                None => self.blocks.push_back((id, block, modified_index)),
            }
        }
        old_blocks.for_each(|dropped| self.stream.usage.remove(dropped.location));

        // Even a short run of the index keeps an extent in use, so it counts as at least one
        // extent.
        let run_bytes =
            |run: &Vec<Location>| run.iter().map(|location| u64::from(location.len)).sum::<u64>();
        let run_sizes = Vec::from_iter(
            distinct_runs(&self.manifest.runs).map(|equal_runs| run_bytes(&equal_runs[0])),
        );
        let first_run_bytes = run_sizes.first().copied().unwrap_or(0);
        let later_run_bytes: u64 =
            run_sizes.iter().skip(1).map(|bytes| extent_size.max(*bytes)).sum();
        let new_run_bytes = ENTRY_BYTES * (self.changes.len() + self.leaves.len() as u64);
        self.is_full_run = later_run_bytes + new_run_bytes.max(extent_size) > first_run_bytes / 4
            || run_sizes.len() >= RUNS_MAX
            || self.manifest.index_chunks().any(is_damaged);
        if self.is_full_run {
            self.manifest
                .runs
                .drain(..)
                .flatten()
                .for_each(|location| self.stream.usage.remove(location));
        }
        self.phase = Phase::Leaves;
        let block_bytes: usize = self.blocks.iter().map(|(_, block, _)| block.stored_len()).sum();
        let index_bytes = new_run_bytes + if self.is_full_run { first_run_bytes } else { 0 };
        WriteStep::Planned((self.leaf_bytes + block_bytes) as u64 + moved_bytes + 2 * index_bytes)
    }
}
