//! Reads evicted leaves from disk. Leaves that block a command or query have priority.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_journal::message::StoreIn;
use quorate_journal::pages::Root;
use quorate_state::PrefetchSet;
use quorate_state::checkpoint::{CheckpointIndex, LeafLoader, Preloader, StateParts, covering_range};
use quorate_state::table::LeafRequest;

use super::RequestIds;

/// No on-demand read of leaves begins while this many reads are in flight.
const LEAF_READS_MAX: usize = 64;
/// The maximum number of background reads of whole extents in flight.
const EXTENT_READS_MAX: usize = 2;
/// No on-demand read of leaves begins while at least this many bytes are in flight.
const READ_BYTES_MAX: usize = 8 << 20;
/// Prefetching for queued batches pauses while this many leaves are waiting to be read.
const PREFETCH_QUEUE_MAX: usize = 1024;
/// Adjacent leaves share a read of up to this many bytes.
const MERGED_READ_BYTES_MAX: u64 = 128 << 10;

/// An operation that is blocked on leaves. At most one command and one query are blocked at a time.
#[derive(Clone, Copy, Debug)]
pub enum Waiter {
    Command,
    Query,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeafState {
    Queued,
    Reading,
    /// Two reads of the leaf failed, so it must be fetched from a peer.
    Corrupt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadKind {
    Initial,
    /// The second attempt, in case the first error was transient.
    Retry,
    Background,
}

#[derive(Default)]
pub struct Pager {
    /// Leaves to read, the most urgent first. A leaf may be listed twice.
    queue: VecDeque<LeafRequest>,
    retries: PrefetchSet,
    /// The state of each leaf that is requested but not yet loaded, keyed by offset.
    leaf_states: BTreeMap<u64, LeafState>,
    /// The reads in flight, keyed by request id.
    in_flight: BTreeMap<u64, (ReadKind, PrefetchSet)>,
    /// The offsets of the leaves that each `Waiter` is blocked on.
    awaited_offsets: [BTreeSet<u64>; 2],
    /// The offsets of leaves whose requests have completed. The caller drains this list.
    pub completed_offsets: Vec<u64>,
    /// Newly found corrupt leaves. The `LeafRepairer` drains this list.
    pub new_corrupt_leaves: PrefetchSet,
    pub loader: LeafLoader,
    /// The start time and the progress of the preloader. It reads the remaining leaves in the background while memory allows.
    pub preloader: Option<(Nanos, Preloader)>,
    extent_reads_in_flight: usize,
    bytes_in_flight: usize,
}

impl Pager {
    pub fn is_blocked(&self, waiter: Waiter) -> bool {
        !self.awaited_offsets[waiter as usize].is_empty()
    }

    pub fn has_waiter_for(&self, offset: u64) -> bool {
        self.awaited_offsets.iter().any(|awaited_offsets| awaited_offsets.contains(&offset))
    }

    pub fn is_corrupt(&self, offset: u64) -> bool {
        self.leaf_states.get(&offset) == Some(&LeafState::Corrupt)
    }

    /// Requests these leaves ahead of all others. `waiter`, if given, is blocked until they are loaded.
    pub fn request_urgent(&mut self, waiter: Option<Waiter>, leaves: &[LeafRequest]) {
        for leaf in leaves.iter().rev() {
            if *self.leaf_states.entry(leaf.offset()).or_insert(LeafState::Queued) == LeafState::Queued {
                self.queue.push_front(*leaf);
            }
            waiter.into_iter().for_each(|waiter| _ = self.awaited_offsets[waiter as usize].insert(leaf.offset()));
        }
    }

    /// Requests leaves that will be needed soon.
    pub fn prefetch(&mut self, leaves: &[LeafRequest]) {
        for leaf in leaves {
            self.leaf_states.entry(leaf.offset()).or_insert_with(|| {
                self.queue.push_back(*leaf);
                LeafState::Queued
            });
        }
    }

    pub fn can_prefetch(&self) -> bool {
        self.queue.len() < PREFETCH_QUEUE_MAX
    }

    /// Completes the request for a leaf that is now in memory or no longer part of its table.
    pub fn complete(&mut self, offset: u64) {
        if self.leaf_states.remove(&offset).is_some() {
            self.awaited_offsets.iter_mut().for_each(|awaited_offsets| _ = awaited_offsets.remove(&offset));
            self.completed_offsets.push(offset);
        }
    }

    /// Returns the next disk read to issue for the requested leaves.
    pub fn next_read(&mut self, root: &Arc<Root>, request_ids: &mut RequestIds) -> Option<StoreIn> {
        while self.in_flight.len() < LEAF_READS_MAX && self.bytes_in_flight < READ_BYTES_MAX {
            let (kind, mut leaves) = match self.retries.pop() {
                Some(leaf) => (ReadKind::Retry, vec![leaf]),
                None => (ReadKind::Initial, self.next_run()?),
            };
            // Skip leaves that are no longer in the checkpoint. If a leaf has changed since it was requested, its extent may have
            // been freed.
            leaves.extract_if(.., |leaf| !is_in_checkpoint(root, leaf)).for_each(|leaf| self.complete(leaf.offset()));
            match leaves.windows(2).all(|pair| pair[0].leaf_ref.location.can_coalesce(pair[1].leaf_ref.location)) {
                true if !leaves.is_empty() => return Some(self.start_read(kind, leaves, root, request_ids)),
                _ => self.retries.append(&mut leaves),
            }
        }
        None
    }

    /// Dequeues the next run of leaves that a single read can cover. Returns `None` if the queue is empty.
    fn next_run(&mut self) -> Option<PrefetchSet> {
        let mut run = PrefetchSet::new();
        let can_merge = |run: &PrefetchSet, next: &LeafRequest| {
            run.last().is_none_or(|last| {
                last.leaf_ref.location.can_coalesce(next.leaf_ref.location)
                    && next.offset() < run[0].offset() + MERGED_READ_BYTES_MAX
            })
        };
        while let Some(leaf) = self.queue.front().copied().filter(|next| can_merge(&run, next)) {
            self.queue.pop_front();
            if let Some(state) = self.leaf_states.get_mut(&leaf.offset()).filter(|state| **state == LeafState::Queued) {
                *state = LeafState::Reading;
                run.push(leaf);
            }
        }
        (!run.is_empty()).then_some(run)
    }

    fn start_read(
        &mut self,
        kind: ReadKind,
        leaves: PrefetchSet,
        root: &Arc<Root>,
        request_ids: &mut RequestIds,
    ) -> StoreIn {
        let (request_id, (offset, len)) = (request_ids.next(), covering_range(&leaves));
        self.in_flight.insert(request_id, (kind, leaves));
        self.bytes_in_flight += len;
        StoreIn::PagesRead { request_id, root: root.clone(), offset, len }
    }

    /// Scans part of the checkpoint index for leaves to preload. Returns true if more remains.
    pub fn prepare_preload(&mut self, checkpoint_index: &CheckpointIndex) -> bool {
        checkpoint_index.has_index()
            && self.preloader.as_mut().is_some_and(|(_, preloader)| preloader.scan_index(checkpoint_index))
    }

    /// Returns the next background read to issue.
    pub fn next_preload_read(&mut self, root: &Arc<Root>, request_ids: &mut RequestIds) -> Option<StoreIn> {
        self.preloader.take_if(|(_, preloader)| preloader.is_done());
        let (_, preloader) = self.preloader.as_mut().filter(|_| self.extent_reads_in_flight < EXTENT_READS_MAX)?;
        let retain_in_checkpoint = |mut leaves: PrefetchSet| {
            leaves.retain(|leaf| is_in_checkpoint(root, leaf));
            (!leaves.is_empty()).then_some(leaves)
        };
        let leaves = std::iter::from_fn(|| preloader.next_group()).find_map(retain_in_checkpoint)?;
        self.extent_reads_in_flight += 1;
        Some(self.start_read(ReadKind::Background, leaves, root, request_ids))
    }

    /// Handles a completed read. `bytes` is empty if the read failed. Returns the number of leaves that the read covered.
    pub fn on_read(&mut self, parts: &mut impl StateParts, request_id: u64, bytes: &[u8]) -> usize {
        let Some((kind, leaves)) = self.in_flight.remove(&request_id) else { return 0 };
        self.extent_reads_in_flight -= usize::from(kind == ReadKind::Background);
        let (offset, len) = covering_range(&leaves);
        self.bytes_in_flight -= len;
        for &leaf in &leaves {
            match (self.loader.load(parts, leaf, offset, bytes), kind) {
                (Ok(()), _) => self.complete(leaf.offset()),
                (Err(_), ReadKind::Background) => self.prefetch(&[leaf]),
                (Err(_), ReadKind::Initial) => self.retries.push(leaf),
                (Err(_), ReadKind::Retry) => {
                    self.leaf_states.insert(leaf.offset(), LeafState::Corrupt);
                    self.new_corrupt_leaves.push(leaf);
                }
            }
        }
        leaves.len()
    }
}

fn is_in_checkpoint(root: &Root, leaf: &LeafRequest) -> bool {
    leaf.leaf_ref.location.extents(root.extent_bytes).all(|number| root.extent(number).is_some())
}
