//! Tracks which leaves have changed, so that a checkpoint writes only those.
//!
//! Each checkpoint ends a *generation*, and each leaf records the generation of its last change. A
//! checkpoint does not freeze the table, because every later write would then copy an inner node.
//! Instead, it collects the dirty leaves in key order while writes continue. A write to a leaf that
//! is not collected yet first preserves the old page for the checkpoint.

use super::image::LeafImage;
use super::inner::{Children, Node};
use super::leaf::{Leaf, ResidentLeaf};
use super::page::{Key, Page, PageView};
use super::spilling::{ChangedLeaf, SpilledLeaf};
use super::stale_keys::StaleKeys;
use super::{Table, prefetch_line};

/// The generation of a new table, and of leaves that were loaded.
pub(crate) const FIRST_GENERATION: u32 = 1;

pub(super) struct ChangeTracker {
    pub generation: u32,
    pub stale_keys: StaleKeys,
    /// The estimated number and size of the leaves that have changed in this generation.
    dirty_stats: DirtyStats,
    /// The size of the pages that writes have changed, loaded or created in this generation.
    pub page_bytes: u64,
    collector: Option<Collector>,
    /// Old pages that writes have preserved for the checkpoint in progress.
    preserved_pages: Vec<ChangedLeaf>,
    /// Set only in a view.
    savepoint: Savepoint,
}

/// The lengths of a table's lists, and its `DirtyStats`, when a view was taken. `Table::roll_back`
/// restores them.
#[derive(Clone, Copy, Default)]
struct Savepoint {
    stale_keys: usize,
    preserved_pages: usize,
    dirty_stats: DirtyStats,
}

/// The number and total size of dirty leaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirtyStats {
    pub leaves: u64,
    pub bytes: u64,
}

/// The progress of a checkpoint's scan for dirty leaves.
struct Collector {
    /// The leaves of all generations up to this number are already on disk.
    saved_generation: u32,
    /// The scan has collected the leaves whose first key is less than this key.
    next_key: Vec<u8>,
}

/// A list of keys, packed into one buffer.
#[derive(Clone, Default)]
pub(crate) struct KeyList {
    pub(super) bytes: Vec<u8>,
    pub(super) ends: Vec<usize>,
}

impl KeyList {
    pub fn get(&self, index: usize) -> Option<&[u8]> {
        let end = *self.ends.get(index)?;
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        Some(&self.bytes[start..end])
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..).map_while(|index| self.get(index))
    }

    pub fn push(&mut self, prefix: &[u8], key: Key<'_>) {
        self.bytes.extend_from_slice(prefix);
        key.append_to(&mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    pub(super) fn truncate(&mut self, count: usize) {
        self.ends.truncate(count);
        self.bytes.truncate(self.ends.last().copied().unwrap_or(0));
    }
}

impl Default for ChangeTracker {
    fn default() -> ChangeTracker {
        ChangeTracker {
            generation: FIRST_GENERATION,
            stale_keys: StaleKeys::default(),
            dirty_stats: DirtyStats::default(),
            page_bytes: 0,
            collector: None,
            preserved_pages: Vec::new(),
            savepoint: Savepoint::default(),
        }
    }
}

impl ChangeTracker {
    pub fn for_view(&self) -> ChangeTracker {
        let savepoint = Savepoint {
            stale_keys: self.stale_keys.len(),
            preserved_pages: self.preserved_pages.len(),
            dirty_stats: self.dirty_stats,
        };
        ChangeTracker { savepoint, ..ChangeTracker::default() }
    }

    /// Marks the leaf as changed in this generation and returns its page. Set `changes_first_key`
    /// if the write changes the first key or removes the leaf.
    #[inline]
    pub fn mark_dirty<'a>(
        &mut self,
        leaf: &'a mut ResidentLeaf,
        changes_first_key: bool,
    ) -> &'a mut Page {
        if leaf.generation != self.generation {
            self.on_first_write(leaf);
        }
        if changes_first_key && leaf.first_key_generation != self.generation {
            self.retire_first_key(leaf);
        }
        &mut leaf.page
    }

    #[cold]
    fn on_first_write(&mut self, leaf: &mut ResidentLeaf) {
        self.count_dirty(leaf.page.len());
        self.page_bytes += leaf.page.len() as u64;
        if self.is_uncollected(leaf) {
            self.preserved_pages.push(ChangedLeaf::Resident(LeafImage(leaf.page.clone())));
        }
        leaf.generation = self.generation;
    }

    /// Like `mark_dirty`, for a leaf that is about to return to memory. Its old version stays in
    /// the temporary file if the checkpoint still needs it.
    #[cold]
    pub fn mark_spilled_dirty(&mut self, leaf: &mut SpilledLeaf) {
        self.page_bytes += leaf.bytes.size_bytes() as u64;
        if leaf.generation != self.generation {
            self.count_dirty(leaf.bytes.size_bytes());
        }
        if self.is_spill_uncollected(leaf) {
            self.preserved_pages.push(ChangedLeaf::Spilled(leaf.clone()));
        }
        leaf.generation = self.generation;
    }

    #[cold]
    fn retire_first_key(&mut self, leaf: &mut ResidentLeaf) {
        if PageView(&leaf.page).count() > 0 {
            self.stale_keys.push(PageView(&leaf.page).key(0));
        }
        leaf.first_key_generation = self.generation;
    }

    /// Wraps a page created by a split in a new dirty leaf.
    pub fn new_leaf(&mut self, page: Page) -> Leaf {
        self.count_dirty(page.len());
        Leaf::new(page, self.generation)
    }

    fn count_dirty(&mut self, bytes: usize) {
        self.dirty_stats.leaves += 1;
        self.dirty_stats.bytes += bytes as u64;
    }

    /// Records that the page of a changed leaf has another size.
    pub fn count_resize(&mut self, old_bytes: usize, new_bytes: usize) {
        let other_bytes = self.dirty_stats.bytes.saturating_sub(old_bytes as u64);
        self.dirty_stats.bytes = other_bytes + new_bytes as u64;
    }

    /// Whether the checkpoint in progress has yet to collect this leaf.
    fn is_uncollected(&self, leaf: &ResidentLeaf) -> bool {
        let page = PageView(&leaf.page);
        self.next_key_for(leaf.generation)
            .is_some_and(|next_key| page.count() > 0 && page.key(0).compare(next_key).is_ge())
    }

    fn is_spill_uncollected(&self, leaf: &SpilledLeaf) -> bool {
        self.next_key_for(leaf.generation).is_some_and(|next_key| *leaf.first_key() >= *next_key)
    }

    /// Returns `Collector::next_key` if the checkpoint in progress needs this generation's leaves.
    fn next_key_for(&self, generation: u32) -> Option<&[u8]> {
        let Collector { saved_generation, next_key } = self.collector.as_ref()?;
        let is_newer = generation == self.generation;
        (generation > *saved_generation && !is_newer).then_some(next_key)
    }

    /// Returns the leaf if the checkpoint in progress has yet to collect it. If `is_after_next_key`,
    /// the first key of a spilled leaf need not be read.
    fn clone_if_uncollected(&self, leaf: &Leaf, is_after_next_key: bool) -> Option<ChangedLeaf> {
        self.next_key_for(leaf.generation())?;
        match leaf {
            Leaf::Resident(resident) if self.is_uncollected(resident) => {
                Some(ChangedLeaf::Resident(LeafImage(resident.page.clone())))
            }
            Leaf::Spilled(spilled) if is_after_next_key || self.is_spill_uncollected(spilled) => {
                Some(ChangedLeaf::Spilled(spilled.clone()))
            }
            _ => None,
        }
    }
}

impl Table {
    /// The estimated number and size of the leaves that have changed since the last checkpoint
    /// began. Before the first checkpoint, all leaves count as changed.
    pub fn dirty_stats(&self) -> DirtyStats {
        match self.pool.changes.generation {
            FIRST_GENERATION => DirtyStats {
                leaves: self.count.min(self.bytes.div_ceil(2 << 10)),
                bytes: self.bytes,
            },
            _ => self.pool.changes.dirty_stats,
        }
    }

    /// Restores the table from a view that the current command took. Unlike an assignment, a
    /// rollback preserves the tracking of dirty leaves.
    pub fn roll_back(&mut self, view: &Table) {
        self.root = view.root.clone();
        self.count = view.count;
        self.bytes = view.bytes;
        self.long_key_bytes = view.long_key_bytes;
        self.digest = view.digest;
        self.pool.paging.evicted_count = view.pool.paging.evicted_count;
        self.pool.paging.spilled_count = view.pool.paging.spilled_count;

        let savepoint = view.pool.changes.savepoint;
        self.pool.changes.stale_keys.truncate(savepoint.stale_keys);
        self.pool.changes.preserved_pages.truncate(savepoint.preserved_pages);
        self.pool.changes.dirty_stats = savepoint.dirty_stats;
    }

    /// Whether a checkpoint has listed this table. Later checkpoints then list it too.
    pub fn is_in_checkpoint(&self) -> bool {
        self.generation() != FIRST_GENERATION
    }

    pub(crate) fn generation(&self) -> u32 {
        self.pool.changes.generation
    }

    /// Begins generation `next`, and returns the `ChangeTracker::stale_keys` of the previous
    /// generation. If `saved_generation` is given, also begins to collect the leaves that have
    /// changed after that generation.
    pub(crate) fn begin_generation(
        &mut self,
        next: u32,
        saved_generation: Option<u32>,
    ) -> StaleKeys {
        let collector = saved_generation
            .map(|saved_generation| Collector { saved_generation, next_key: Vec::new() });
        let tracker = ChangeTracker { generation: next, collector, ..ChangeTracker::default() };
        self.pool.spilling.begin_generation();
        std::mem::replace(&mut self.pool.changes, tracker).stale_keys
    }

    /// Passes the changed leaves below the next inner node to `visit`. Returns true once all
    /// changed leaves of the table have been collected. No command may be in progress.
    pub(crate) fn collect(&mut self, mut visit: impl FnMut(ChangedLeaf)) -> bool {
        let changes = &self.pool.changes;
        let Some(collector) = &changes.collector else { return true };
        let (leaves, upper_bound) =
            self.dirty_leaves_from(&collector.next_key, collector.saved_generation);

        leaves
            .iter()
            .filter(|leaf| leaf.generation() > collector.saved_generation)
            .filter_map(Leaf::resident_page)
            .for_each(|page| prefetch_line(page[..].as_ptr()));

        // The first leaf covers `next_key`, so all others begin after it.
        (0..)
            .zip(leaves)
            .filter_map(|(position, leaf)| changes.clone_if_uncollected(leaf, position > 0))
            .for_each(&mut visit);

        let collector = upper_bound.map(|next_key| Collector {
            saved_generation: collector.saved_generation,
            next_key: next_key.to_vec(),
        });
        self.pool.changes.preserved_pages.drain(..).for_each(visit);
        self.pool.changes.collector = collector;
        self.pool.changes.collector.is_none()
    }

    /// The leaf whose key range covers `key`.
    #[inline]
    pub(super) fn find_leaf(&self, key: &[u8]) -> &Leaf {
        let (leaves, _) = self.leaves_from(key);
        &leaves[0]
    }

    /// Returns the leaf for `key` with its right siblings, and the upper bound of their parent's
    /// key range.
    #[inline]
    pub(super) fn leaves_from(&self, key: &[u8]) -> (&[Leaf], Option<&[u8]>) {
        self.dirty_leaves_from(key, 0)
    }

    /// Like `leaves_from`, but if `key` lies in a subtree that has not changed after
    /// `saved_generation`, returns no leaves and the upper bound of that subtree.
    #[inline]
    pub(super) fn dirty_leaves_from(
        &self,
        key: &[u8],
        saved_generation: u32,
    ) -> (&[Leaf], Option<&[u8]>) {
        let mut node = match &self.root {
            Node::Leaf(leaf) => return (std::slice::from_ref(leaf), None),
            Node::Inner(inner) => inner,
        };

        let mut upper_bound = None;
        loop {
            if node.max_generation <= saved_generation {
                return (&[], upper_bound);
            }

            let index = node.find(key);
            match &node.children {
                Children::Leaves(leaves) => return (&leaves[index..], upper_bound),
                Children::Inners(inners) => {
                    upper_bound = node.upper_bound(index).or(upper_bound);
                    node = &inners[index];
                }
            }
        }
    }
}
