//! Moves the live leaves out of sparsely used extents, so that those extents become free.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::leaves::LeafWriter;
use crate::checkpoint::checkpoint_index::CleanerPass;
use crate::checkpoint::index::Entry;
use crate::checkpoint::{
    CheckpointIndex, FoundLeaves, IndexedLeaf, Location, ReadRequest, ReadTag,
};
use crate::table::{LeafDecoder, PrefetchSet, SavedLeaf};

/// The maximum number of index entries that one step visits. That takes about a quarter of a
/// millisecond when the index is far larger than the CPU's caches.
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

/// One checkpoint's share of a `CleanerPass`. The cleaner stops when either of its quotas is used
/// up, so its work is proportional to the changes. Each leaf that it has found stays in
/// `pending_moves` or `copies` until it goes to the `LeafWriter` or is skipped.
#[derive(Default)]
pub struct Cleaner {
    disk_limit: u64,
    /// Whether this checkpoint exceeds its disk limit unless the cleaner frees extents.
    is_space_tight: bool,
    pass: Option<CleanerPass>,
    /// How many more index entries the cleaner may visit.
    visit_quota: usize,
    /// How many more bytes the cleaner may move.
    move_quota_bytes: usize,
    /// The leaves that will move once they are in memory.
    pending_moves: Vec<Move>,
    /// Whether all of `pending_moves` were evicted at the last look, and no leaf has been loaded
    /// since.
    awaits_leaves: bool,
    /// The leaves that are copied from the previous checkpoint, by offset.
    copies: BTreeMap<u64, Move>,
    /// The reads for `copies` that have not started.
    reads: Vec<ReadRequest>,
    decoder: LeafDecoder,
}

struct Move {
    leaf: IndexedLeaf,
    modified_index: u64,
}

impl Cleaner {
    pub fn new(disk_limit: u64) -> Cleaner {
        Cleaner { disk_limit, ..Cleaner::default() }
    }

    /// Chooses the pass and sets the quotas, after all changed `leaves` are queued. Returns the
    /// number of bytes that the cleaner is expected to move.
    pub fn plan(&mut self, checkpoint: &CheckpointIndex, leaves: &LeafWriter) -> u64 {
        // The tables' counters would not do here, because they omit the leaves of an abandoned
        // checkpoint.
        let changed_bytes = leaves.changed_bytes() as u64;
        self.is_space_tight = checkpoint.size_bytes() + changed_bytes > self.disk_limit;

        // If an eighth of the checkpoint or more has changed, the cleaner scans the whole index
        // anyway. In that case, drop an unfinished pass and plan a new one.
        let unfinished_pass =
            checkpoint.cleaner_pass.clone().filter(|_| changed_bytes < checkpoint.size_bytes() / 8);
        self.pass = unfinished_pass
            .or_else(|| checkpoint.plan_cleaner_pass(self.disk_limit, changed_bytes));
        let Some(pass) = &self.pass else { return 0 };

        // Garbage accumulates while a pass spans several checkpoints. A tight disk has no room for
        // that.
        let visits_per_change =
            if self.is_space_tight { 16 * VISITS_PER_CHANGE } else { VISITS_PER_CHANGE };
        self.visit_quota = VISIT_QUOTA_MIN.max(visits_per_change * leaves.len());

        // Assume that a fraction of the index entries has the same fraction of the live bytes.
        let live_bytes = u128::from(pass.live_bytes);
        let entry_count = u128::from(checkpoint.index.len().max(1));
        let share_bytes = (live_bytes * self.visit_quota as u128 / entry_count).min(live_bytes);
        // The moved leaves stay in memory until the checkpoint ends, so spilled leaves, which did
        // not fit there, do not raise the quota.
        let expected_bytes = (share_bytes as usize).min(3 * leaves.resident_bytes());

        // The leaves to move are not spread evenly over the index, so allow 50 % more bytes than
        // the estimate.
        let quota_min = MOVE_QUOTA_EXTENTS_MIN * checkpoint.usage.extent_bytes() as usize;
        self.move_quota_bytes = (expected_bytes / 2 * 3).max(quota_min);
        expected_bytes as u64
    }

    /// Whether `location` overlaps an extent that the pass frees.
    pub fn should_move(&self, location: Location, extent_bytes: u64) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.should_move(location, extent_bytes))
    }

    pub fn can_advance(&self) -> bool {
        let has_quota = self.visit_quota > 0 && self.move_quota_bytes > 0;
        self.pass.is_some() && has_quota && self.pending_moves.len() < PENDING_MOVES_MAX
    }

    /// Scans the next index entries for leaves to move.
    pub fn advance(&mut self, checkpoint: &CheckpointIndex) {
        let Some(pass) = &mut self.pass else { return };

        let mut step_cost = 0;
        for (key, value) in checkpoint.index.raw_ascend(Bound::Excluded(&pass.last_key)) {
            step_cost += 1;
            self.visit_quota -= 1;

            let location = Location::decode(&mut &*value).expect("the index in memory was checked");
            if pass.should_move(location, checkpoint.usage.extent_bytes()) {
                step_cost += VISITS_PER_MOVE;
                self.move_quota_bytes = self.move_quota_bytes.saturating_sub(location.len as usize);

                let Entry { leaf_ref, modified_index, .. } = Entry::decode_trusted(value);
                let leaf = IndexedLeaf { key: key.to_vec(), leaf_ref };
                self.pending_moves.push(Move { leaf, modified_index });
            }

            if self.visit_quota == 0 || self.move_quota_bytes == 0 || step_cost >= VISITS_PER_STEP {
                return key.copy_to(&mut pass.last_key);
            }
        }

        self.pass = None;
    }

    pub fn leaves_to_pin(&self) -> Vec<IndexedLeaf> {
        self.pending_moves.iter().map(|pending| pending.leaf.clone()).collect()
    }

    /// Takes the current state of the `leaves_to_pin`. Returns those that must be loaded first.
    pub fn on_pinned(
        &mut self,
        checkpoint: &CheckpointIndex,
        found: FoundLeaves,
        leaves: &mut LeafWriter,
    ) -> PrefetchSet {
        let requested = std::mem::take(&mut self.pending_moves);
        let requested_count = requested.len();

        for (pending, found) in requested.into_iter().zip(found.leaves) {
            let location = pending.leaf.leaf_ref.location;
            match found {
                SavedLeaf::Resident(image) => {
                    leaves.push_moved(pending.leaf.table_id(), image, pending.modified_index);
                }
                // Skip evicted leaves in damaged extents. They need a repair, which could delay the
                // checkpoint for too long.
                SavedLeaf::Evicted(_) if !checkpoint.is_damaged(location) => {
                    self.pending_moves.push(pending);
                }
                // Under random overwrites, nearly every victim extent has such a leaf, which would
                // keep it in use.
                SavedLeaf::Superseded if self.is_space_tight => {
                    self.reads.push(ReadRequest::new(location, ReadTag::Leaves(0, 0)));
                    self.copies.insert(location.offset, pending);
                }
                SavedLeaf::Evicted(_) | SavedLeaf::Superseded => {}
            }
        }

        self.awaits_leaves = self.pending_moves.len() == requested_count;
        self.pending_moves.iter().map(|pending| pending.leaf.leaf_request()).collect()
    }

    /// Whether the cleaner can do nothing until `wake` is called.
    pub fn awaits_leaves(&self) -> bool {
        self.awaits_leaves
    }

    pub fn wake(&mut self) {
        self.awaits_leaves = false;
    }

    /// Whether leaves must still be read from the previous checkpoint.
    pub fn is_copying(&self) -> bool {
        !self.copies.is_empty()
    }

    pub fn next_read(&mut self) -> Option<ReadRequest> {
        self.reads.pop()
    }

    pub fn on_read(&mut self, offset: u64, bytes: &[u8], leaves: &mut LeafWriter) {
        let Move { leaf, modified_index } =
            self.copies.remove(&offset).expect("the leaf was requested");

        // A damaged leaf stays where it is, because the next checkpoint replaces it.
        if let Ok(image) = self.decoder.decode(leaf.leaf_ref, bytes) {
            leaves.push_moved(leaf.table_id(), image, modified_index);
        }
    }

    /// The pass that the next checkpoint may continue.
    pub fn into_unfinished_pass(self) -> Option<CleanerPass> {
        self.pass
    }
}
