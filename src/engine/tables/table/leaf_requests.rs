//! Determines which evicted leaves a reader will need.

use std::sync::atomic::Ordering;

use quorate_base::meter::Meter;

use super::image::LeafImage;
use super::inner::{Children, Inner, Node};
use super::leaf::{Leaf, LeafRequest, PrefetchSet};
use super::{PAGE_MAX, PagedTable, SavedLeaf, Table};

/// The maximum number of records that a scan visits per step if each record may cost a blocking
/// read.
const COLD_VISITS_MAX: usize = 32;

/// The maximum bytes of leaves that a scan loads per step.
const COLD_BYTES_MAX: usize = 2 << 20;

/// The maximum bytes of leaves that a command or query may prefetch for one turn.
const PREFETCH_BYTES_MAX: usize = 8 << 20;

/// The keys from `from` to `end`, both included. If `end` is `None`, the range extends to the end
/// of the table.
#[derive(Clone, Copy)]
pub struct ScanRange<'a> {
    pub from: &'a [u8],
    pub end: Option<&'a [u8]>,
    /// Whether the scan runs in descending order.
    pub reverse: bool,
}

/// Collects the evicted leaves that one turn of a command or query will need. All leaves of a turn
/// must fit in memory at once, so the prefetcher stops at `PREFETCH_BYTES_MAX`. The turn reads any
/// further leaves with blocking calls, until `Table::should_pause` returns true.
pub struct LeafPrefetcher<'a> {
    table: &'a Table,
    requests: &'a mut PrefetchSet,
    /// The total size of the leaves added so far. Leaves that are already in memory count too.
    /// Otherwise a command that is retried after its leaves were loaded would request further
    /// leaves, and exceed `PREFETCH_BYTES_MAX`.
    requested_bytes: usize,
}

impl LeafPrefetcher<'_> {
    /// Requests the leaf of `key` if that leaf is evicted. Otherwise marks the leaf as used, which
    /// delays its eviction.
    pub fn add_key(&mut self, key: &[u8]) {
        let table = self.table;
        let leaf = table.cached_path(key).map_or_else(|| table.find_leaf(key), |(_, leaf)| leaf);
        self.request_leaf(leaf);
    }

    /// Like `add_key`, for each leaf that a scan of `range` visits to find `max_records` records.
    /// Returns the number of records in those leaves, not counting the first leaf.
    pub fn add_range(&mut self, range: ScanRange<'_>, max_records: usize) -> usize {
        self.table.for_each_scanned_leaf(range, max_records, |leaf| self.request_leaf(leaf))
    }

    /// A prefetcher that adds the leaves of another table to the same set. Its leaves do not count
    /// for this one, so use it only for about as many.
    pub fn for_table<'b>(&'b mut self, table: &'b PagedTable) -> LeafPrefetcher<'b> {
        let requested_bytes = self.requested_bytes;
        LeafPrefetcher { table: &table.0, requests: self.requests, requested_bytes }
    }

    /// Whether the prefetcher has reached `PREFETCH_BYTES_MAX` and ignores further leaves.
    pub fn is_full(&self) -> bool {
        self.requested_bytes >= PREFETCH_BYTES_MAX
    }

    #[inline]
    fn request_leaf(&mut self, leaf: &Leaf) {
        if self.is_full() {
            return;
        }

        self.requested_bytes += leaf.size_bytes();
        match leaf {
            Leaf::Resident(resident) => resident.is_used.store(true, Ordering::Relaxed),
            &Leaf::Evicted(leaf_ref) => {
                self.requests.push(LeafRequest { id: self.table.pool.paging.id, leaf_ref });
            }
            // The reader gets it from the temporary file, with a blocking call.
            Leaf::Spilled(_) => {}
        }
    }
}

impl Table {
    pub fn prefetcher<'a>(&'a self, requests: &'a mut PrefetchSet) -> LeafPrefetcher<'a> {
        LeafPrefetcher { table: self, requests, requested_bytes: 0 }
    }

    #[cfg(test)]
    pub fn is_evicted(&self, key: &[u8]) -> bool {
        self.find_leaf(key).resident_page().is_none()
    }

    /// Loads the evicted leaves of a scan into the read cache, with coalesced blocking reads. Use
    /// this only on a short-lived view. Returns false while one of the leaves is being repaired.
    #[must_use]
    pub fn cache_range(&self, range: ScanRange<'_>, max_records: usize, meter: &Meter) -> bool {
        let mut leaves = Vec::new();
        self.for_each_scanned_leaf(range, max_records, |leaf| {
            if let Leaf::Evicted(leaf_ref) = leaf {
                leaves.push(*leaf_ref);
            }
        });

        leaves.sort_unstable_by_key(|leaf_ref| leaf_ref.location.offset);
        self.pool.paging.cache_leaves(&leaves, meter)
    }

    /// Like `cache_range`, for one key.
    #[must_use]
    pub fn cache_key(&self, key: &[u8], meter: &Meter) -> bool {
        let Leaf::Evicted(leaf_ref) = *self.find_leaf(key) else { return true };
        self.pool.paging.cache_leaf(leaf_ref, meter)
    }

    /// Like `for_each_leaf`, but includes the leaf of the next record. A scan reads that record to
    /// learn where it must stop.
    fn for_each_scanned_leaf(
        &self,
        range: ScanRange<'_>,
        max_records: usize,
        mut visitor: impl FnMut(&Leaf),
    ) -> usize {
        let record_count = self.for_each_leaf(range, max_records.saturating_add(1), &mut visitor);
        let rest = match range {
            _ if record_count > max_records => return record_count,
            ScanRange { reverse: true, .. } => {
                ScanRange { from: &[], end: Some(range.from), ..range }
            }
            ScanRange { end: Some(end), .. } => ScanRange { from: end, end: None, ..range },
            _ => return record_count,
        };

        let mut is_first = true;
        self.for_each_leaf(rest, 1, |leaf| {
            if !std::mem::take(&mut is_first) {
                visitor(leaf);
            }
        });
        record_count
    }

    /// Returns the leaves that hold the first `max_records` records at or after the key `from`.
    /// Reads no evicted leaf.
    pub(crate) fn find_leaves(&self, from: &[u8], max_records: usize) -> Vec<SavedLeaf> {
        let id = self.pool.paging.id;
        let mut leaves = Vec::new();
        self.for_each_leaf(ScanRange { from, end: None, reverse: false }, max_records, |leaf| {
            leaves.push(match leaf {
                Leaf::Resident(resident) => SavedLeaf::Resident(LeafImage(resident.page.clone())),
                &Leaf::Evicted(leaf_ref) => SavedLeaf::Evicted(LeafRequest { id, leaf_ref }),
                // A large record has a leaf of its own, so it cannot be among several records.
                Leaf::Spilled(_) if max_records > 1 && leaf.size_bytes() > PAGE_MAX => return,
                Leaf::Spilled(spilled) => SavedLeaf::Resident(spilled.read()),
            });
        });
        leaves
    }

    /// Returns all leaves that are in memory.
    pub(crate) fn images(&self) -> Vec<LeafImage> {
        let mut images = Vec::new();
        let range = ScanRange { from: &[], end: None, reverse: false };
        self.for_each_leaf(range, usize::MAX, |leaf| {
            images.extend(leaf.resident_page().cloned().map(LeafImage));
        });
        images
    }

    fn for_each_leaf(
        &self,
        range: ScanRange<'_>,
        max_records: usize,
        mut visitor: impl FnMut(&Leaf),
    ) -> usize {
        let mut record_count = None;
        let mut visitor = |leaf: &Leaf| {
            visitor(leaf);

            // Do not count the first leaf, because the scan may start after all of its records.
            let count = record_count.map_or(0, |count| count + leaf.record_count());
            record_count = Some(count);
            count < max_records
        };

        match &self.root {
            Node::Leaf(leaf) => visitor(leaf),
            Node::Inner(inner) => visit_leaves(inner, range, &mut visitor),
        };
        record_count.unwrap_or(0)
    }

    /// If the leaves that hold the first `max_records` records of `range` are too large to load in
    /// one step, returns the number of records to visit instead. The result depends on which leaves
    /// are in memory, so only queries may use it.
    pub fn record_limit(&self, range: ScanRange<'_>, max_records: usize) -> Option<usize> {
        let mut bytes = 0;
        let mut count = 0;
        let mut is_first = true;
        if self.evicted_count() > 0 {
            self.for_each_leaf(range, max_records, |leaf| {
                // The scan may start after all records of the first leaf.
                let is_counted = !std::mem::take(&mut is_first) && bytes < COLD_BYTES_MAX;
                count += if is_counted { leaf.record_count() } else { 0 };
                bytes += leaf.size_bytes();
            });
        }
        (bytes > COLD_BYTES_MAX).then_some(count.max(2))
    }

    /// The number of records, at most `max`, that a scan may visit per step if it does not prefetch
    /// its leaves. The number is small if any leaf is evicted, because each record may then cost a
    /// blocking read. The result depends on which leaves are in memory, so only queries may use it,
    /// and only to decide where to pause.
    pub fn visit_limit(&self, max: usize) -> usize {
        if self.evicted_count() > 0 { max.min(COLD_VISITS_MAX) } else { max }
    }
}

/// Calls `visitor` for each leaf of `range` in scan order. Stops and returns false as soon as
/// `visitor` returns false.
fn visit_leaves(
    node: &Inner,
    range: ScanRange<'_>,
    visitor: &mut impl FnMut(&Leaf) -> bool,
) -> bool {
    let first = node.find(range.from);
    let last = range.end.map_or(node.children.len() - 1, |end| node.find(end)).max(first);
    let mut indexes =
        (0..=last - first).map(|step| if range.reverse { last - step } else { first + step });

    indexes.all(|index| match &node.children {
        Children::Leaves(leaves) => visitor(&leaves[index]),
        Children::Inners(inners) => visit_leaves(&inners[index], range, visitor),
    })
}
