//! The in-memory metadata of the newest checkpoint, on which the next checkpoint builds.

use std::collections::BTreeSet;

use super::index::decode_record;
use super::manifest::Manifest;
use super::repair::DamageSearch;
use super::runs::{MergeStep, RunMerger};
use super::{Location, PartId, split_key};
use crate::Table;
use crate::table::{Builder, KeyList, LeafRef, LeafRequest};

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
    /// The sorted runs of entries from disk, and the builder that merges them into `index` after
    /// startup. The node serves clients during the merge. The field is `None` once `index` is
    /// complete.
    pub(super) pending_load: Option<Box<(RunMerger, Builder)>>,
    /// The undo log of an abandoned checkpoint, as encoded chunks of former `index` entries. Chunks
    /// are applied last to first.
    pub(super) undo: Vec<Vec<u8>>,
    pub(super) usage: ExtentUsage,
    /// For each table, the keys that used to be the first key of a leaf. The index entries under
    /// these keys may be stale. The keys are kept until a checkpoint succeeds.
    pub(super) stale_keys: Vec<(PartId, KeyList)>,
    pub(super) cleaner_pass: Option<CleanerPass>,
    /// Extents that are unreadable or corrupt.
    pub(super) damaged_extents: BTreeSet<u64>,
    pub(super) search: DamageSearch,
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
        victims
            .iter()
            .for_each(|extent| filter[*extent as usize % FILTER_BITS / 64] |= 1 << (extent % 64));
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
        split_key(&self.key).0
    }

    pub fn first_key(&self) -> &[u8] {
        split_key(&self.key).1
    }
}

/// Tracks the live bytes of each extent.
#[derive(Clone, Default)]
pub(super) struct ExtentUsage {
    pub extent_bytes: u64,
    /// Pairs of extent number and live bytes, sorted by number.
    pub extents: Vec<(u64, u64)>,
    /// A cache of positions in `extents`, indexed by the low bits of the extent number. It avoids a
    /// binary search when startup looks up the extent of every leaf.
    position_hints: Vec<u32>,
}

impl ExtentUsage {
    pub fn new(extent_bytes: u64, extents: Vec<(u64, u64)>) -> ExtentUsage {
        ExtentUsage {
            extent_bytes,
            position_hints: vec![0; (4 * extents.len()).next_power_of_two()],
            extents,
        }
    }

    pub fn contains(&self, number: u64) -> bool {
        self.extents.binary_search_by_key(&number, |extent| extent.0).is_ok()
    }

    /// Counts `location` as live. Returns the position of its first extent, or `None` if any of its
    /// extents is not listed.
    #[inline]
    pub fn add(&mut self, location: Location) -> Option<usize> {
        self.update(location, |used_bytes, bytes| *used_bytes += bytes)
    }

    pub fn remove(&mut self, location: Location) {
        let release = |used_bytes: &mut u64, bytes| {
            assert!(bytes <= *used_bytes, "a leaf is released twice: {location:?}");
            *used_bytes -= bytes;
        };
        self.update(location, release).expect("an extent is listed while it is in use");
    }

    #[inline]
    fn update(&mut self, location: Location, update: impl Fn(&mut u64, u64)) -> Option<usize> {
        let extent_numbers = location.extents(self.extent_bytes);
        let extent_size = self.extent_bytes;
        let slot = extent_numbers.start as usize & (self.position_hints.len() - 1);
        let hint = &mut self.position_hints[slot];
        if self.extents.get(*hint as usize).is_none_or(|extent| extent.0 != extent_numbers.start) {
            *hint =
                self.extents.binary_search_by_key(&extent_numbers.start, |extent| extent.0).ok()?
                    as u32;
        }
        let first_position = *hint as usize;
        for (index, number) in (first_position..).zip(extent_numbers) {
            let (_, used_bytes) =
                self.extents.get_mut(index).filter(|extent| extent.0 == number)?;
            update(
                used_bytes,
                location.end().min((number + 1) * extent_size)
                    - location.offset.max(number * extent_size),
            );
        }
        Some(first_position)
    }
}

impl CheckpointIndex {
    /// Creates an empty index, for a state that has no checkpoint yet.
    pub fn new(extent_bytes: u64) -> CheckpointIndex {
        let usage = ExtentUsage::new(extent_bytes, Vec::new());
        CheckpointIndex { usage, ..CheckpointIndex::default() }
    }

    /// The total size of the extents that the newest checkpoint uses.
    pub fn size_bytes(&self) -> u64 {
        self.usage.extents.len() as u64 * self.usage.extent_bytes
    }

    /// The number of damaged extents that the newest checkpoint uses.
    pub fn damaged_count(&self) -> usize {
        self.damaged_extents.iter().filter(|number| self.usage.contains(**number)).count()
    }

    /// Whether `location` overlaps a damaged extent.
    pub(super) fn is_damaged(&self, location: Location) -> bool {
        location
            .extents(self.usage.extent_bytes)
            .any(|extent| self.damaged_extents.contains(&extent))
    }

    /// Whether `merge` has work left, which must finish before the next checkpoint begins.
    pub fn is_merging(&self) -> bool {
        self.pending_load.is_some() || !self.undo.is_empty()
    }

    /// Does one step of loading the index after startup, or of rolling it back after an abandoned
    /// checkpoint.
    pub fn merge(&mut self) {
        if let Some(mut pending_load) = self.pending_load.take() {
            let (runs, index) = &mut *pending_load;
            let has_more = (0..MERGES_PER_STEP).all(|_| {
                let is_entry = matches!(
                    runs.advance().expect("the opener has verified the runs"),
                    MergeStep::Entry
                );
                is_entry && index.push(runs.entry().0, runs.entry().1).is_ok()
            });
            match has_more {
                true => self.pending_load = Some(pending_load),
                false => self.index = pending_load.1.finish(),
            }
        }
        let chunk = self.undo.pop().unwrap_or_default();
        let mut key = Vec::new();
        let mut rest = &chunk[..];
        while let Some(value) = decode_record(&mut rest, &mut key) {
            _ = if value.is_empty() {
                self.index.remove(&key)
            } else {
                self.index.put(crate::TableKey::for_index(&key), value)
            };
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
        let extent_size = self.usage.extent_bytes;
        let used_bytes: u64 = self.usage.extents.iter().map(|extent| extent.1).sum();
        let changed_bytes = if self.size_bytes() + changed_bytes > disk_limit {
            changed_bytes.min(used_bytes)
        } else {
            0
        };
        let surviving_bytes = |bytes: u64| bytes - bytes * changed_bytes / used_bytes.max(1);
        let mut excess_bytes = (self.size_bytes() + changed_bytes)
            .saturating_sub(disk_limit.clamp(used_bytes / 5 * 6, used_bytes / 5 * 9 + 4));
        let mut victims = Vec::new();
        let mut victim_live_bytes = 0;
        if excess_bytes >= extent_size {
            // Skip extents that hold index chunks. The index is only rewritten as a whole, so
            // cleaning would not free them.
            let index_extents: BTreeSet<u64> = self
                .manifest
                .index_chunks()
                .flat_map(|location| location.extents(extent_size))
                .collect();
            let mut extents = self.usage.extents.clone();
            extents.sort_unstable_by_key(|&(number, used_bytes)| (used_bytes, number));
            for (number, used_bytes) in
                extents.into_iter().filter(|(number, _)| !index_extents.contains(number))
            {
                let used_bytes = surviving_bytes(used_bytes);
                if excess_bytes == 0 || used_bytes > extent_size / 6 * 5 {
                    break;
                }
                excess_bytes = excess_bytes.saturating_sub(extent_size - used_bytes);
                victims.push(number);
                victim_live_bytes += used_bytes;
            }
        }
        (!victims.is_empty()).then(|| CleanerPass::new(victims, victim_live_bytes))
    }
}
