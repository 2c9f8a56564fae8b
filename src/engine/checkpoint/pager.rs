//! Reads evicted leaves from disk. Leaves that block a command or query have priority.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_tables::PrefetchSet;
use quorate_tables::checkpoint::{LeafLoader, Preloader, covering_range};
use quorate_tables::table::LeafRequest;
use quorate_wal::pages::Root;

use crate::checkpointer::Checkpointer;
use crate::reads::PageReads;
use crate::stage::Context;

/// No on-demand read of leaves begins while this many reads are in flight.
const LEAF_READS_MAX: usize = 64;
/// The maximum number of background reads of whole extents in flight.
const EXTENT_READS_MAX: usize = 2;
/// The same while the replay waits for them.
const URGENT_EXTENT_READS_MAX: usize = 8;
/// No on-demand read of leaves begins while at least this many bytes are in flight.
const READ_BYTES_MAX: usize = 8 << 20;
/// Adjacent leaves share a read of up to this many bytes.
const MERGED_READ_BYTES_MAX: u64 = 128 << 10;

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
    /// The reads in flight, keyed by their ids.
    in_flight: BTreeMap<u64, (ReadKind, PrefetchSet)>,
    /// The offsets of the leaves that clients wait for.
    urgent_offsets: BTreeSet<u64>,
    /// The offsets of the leaves whose requests have completed. The stage drains this list.
    pub completed_offsets: Vec<u64>,
    /// Newly found corrupt leaves. The `LeafRepairer` drains this list.
    pub new_corrupt_leaves: PrefetchSet,
    pub loader: LeafLoader,
    /// The start time and the progress of the preloader. It reads the remaining leaves in the
    /// background while memory allows.
    preloader: Option<(Nanos, Preloader)>,
    /// Whether the requested leaves wait for the preloader, instead of getting reads of their own.
    has_preload_priority: bool,
    extent_reads_in_flight: usize,
    bytes_in_flight: usize,
}

impl Pager {
    pub fn preload_at(&mut self, start_time: Nanos) {
        self.preloader = Some((start_time, Preloader::new()));
    }

    /// Reads all extents now, and single leaves only after that. Does nothing if the preloader has
    /// ended, because it is done or memory is low.
    pub fn preload_first(&mut self) {
        if let Some((start_time, _)) = &mut self.preloader {
            *start_time = Nanos(0);
            self.has_preload_priority = true;
        }
    }

    pub fn is_preloading_first(&self) -> bool {
        let has_extents =
            self.preloader.as_ref().is_some_and(|(_, preloader)| !preloader.is_done());
        self.has_preload_priority && (has_extents || self.extent_reads_in_flight > 0)
    }

    pub fn is_urgent(&self, offset: u64) -> bool {
        self.urgent_offsets.contains(&offset)
    }

    pub fn is_corrupt(&self, offset: u64) -> bool {
        self.leaf_states.get(&offset) == Some(&LeafState::Corrupt)
    }

    /// Requests `leaves`, and moves the requested leaves that are `urgent` ahead of all others.
    pub fn request(&mut self, leaves: &[LeafRequest], urgent: &[LeafRequest]) {
        for leaf in leaves {
            self.leaf_states.entry(leaf.offset()).or_insert_with(|| {
                self.queue.push_back(*leaf);
                LeafState::Queued
            });
        }

        for leaf in urgent.iter().rev() {
            if let Some(state) = self.leaf_states.get(&leaf.offset())
                && self.urgent_offsets.insert(leaf.offset())
                && *state == LeafState::Queued
            {
                self.queue.push_front(*leaf);
            }
        }
    }

    /// Completes the request for a leaf that is now in memory or no longer part of its table.
    pub fn complete(&mut self, offset: u64) {
        self.leaf_states.remove(&offset);
        self.urgent_offsets.remove(&offset);
        self.completed_offsets.push(offset);
    }

    /// Starts the reads of the requested leaves, and continues the preload. Returns the time of the
    /// next poll.
    pub fn poll(&mut self, cx: &mut Context, checkpointer: &Checkpointer) -> Nanos {
        let Some(root) = &checkpointer.root else { return Nanos::MAX };
        let deadline = self.preload(cx, root, checkpointer);
        if !self.is_preloading_first() {
            self.read_requested(root, &mut cx.reads);
        }
        if self.completed_offsets.is_empty() { deadline } else { cx.now }
    }

    fn read_requested(&mut self, root: &Arc<Root>, reads: &mut PageReads) {
        while self.in_flight.len() < LEAF_READS_MAX && self.bytes_in_flight < READ_BYTES_MAX {
            let (kind, mut leaves) = match self.retries.pop() {
                Some(leaf) => (ReadKind::Retry, vec![leaf]),
                None => (ReadKind::Initial, self.next_run()),
            };
            if leaves.is_empty() {
                return;
            }

            // Skip leaves that are no longer in the checkpoint. If a leaf has changed since it was
            // requested, its extent may have been freed.
            leaves
                .extract_if(.., |leaf| !is_in_checkpoint(root, leaf))
                .for_each(|leaf| self.complete(leaf.offset()));

            let are_adjacent = leaves.windows(2).all(|pair| can_coalesce(&pair[0], &pair[1]));
            if are_adjacent && !leaves.is_empty() {
                self.start_read(kind, leaves, root, reads);
            } else {
                self.retries.append(&mut leaves);
            }
        }
    }

    /// Dequeues the next run of leaves that a single read can cover. The run is empty if the queue
    /// is.
    fn next_run(&mut self) -> PrefetchSet {
        let mut run = PrefetchSet::new();
        let can_merge = |run: &PrefetchSet, next: &LeafRequest| {
            run.last().is_none_or(|last| {
                can_coalesce(last, next) && next.offset() < run[0].offset() + MERGED_READ_BYTES_MAX
            })
        };

        while let Some(leaf) = self.queue.front().copied().filter(|next| can_merge(&run, next)) {
            self.queue.pop_front();
            if let Some(state @ LeafState::Queued) = self.leaf_states.get_mut(&leaf.offset()) {
                *state = LeafState::Reading;
                run.push(leaf);
            }
        }
        run
    }

    fn start_read(
        &mut self,
        kind: ReadKind,
        leaves: PrefetchSet,
        root: &Arc<Root>,
        reads: &mut PageReads,
    ) {
        let (offset, len) = covering_range(&leaves);
        let read_id = reads.start(root, offset, len);
        self.in_flight.insert(read_id, (kind, leaves));
        self.bytes_in_flight += len;
    }

    fn preload(
        &mut self,
        cx: &mut Context,
        root: &Arc<Root>,
        checkpointer: &Checkpointer,
    ) -> Nanos {
        let progress = checkpointer.schedule.progress;
        self.preloader.take_if(|(_, preloader)| progress.is_memory_low || preloader.is_done());

        // The replay gets all disk bandwidth, because clients are waiting for it.
        let may_preload =
            (progress.has_replayed || self.has_preload_priority) && checkpointer.index.has_index();
        let Some((start_time, preloader)) = self.preloader.as_mut().filter(|_| may_preload) else {
            return Nanos::MAX;
        };
        if *start_time > cx.now || preloader.scan_index(&checkpointer.index) {
            return *start_time;
        }

        let groups = std::iter::from_fn(|| preloader.next_group()).filter_map(|mut leaves| {
            leaves.retain(|leaf| is_in_checkpoint(root, leaf));
            (!leaves.is_empty()).then_some(leaves)
        });
        let reads_max =
            if self.has_preload_priority { URGENT_EXTENT_READS_MAX } else { EXTENT_READS_MAX };
        for leaves in Vec::from_iter(groups.take(reads_max - self.extent_reads_in_flight)) {
            self.extent_reads_in_flight += 1;
            self.start_read(ReadKind::Background, leaves, root, &mut cx.reads);
        }
        Nanos::MAX
    }

    /// Handles a completed read. `bytes` is empty if the read failed. Returns false if another
    /// component has started the read.
    pub fn on_read(&mut self, cx: &Context, read_id: u64, bytes: &[u8]) -> bool {
        let Some((kind, leaves)) = self.in_flight.remove(&read_id) else { return false };

        cx.config.volume.checkpoints.leaf_reads.add(leaves.len() as u64);
        self.extent_reads_in_flight -= usize::from(kind == ReadKind::Background);
        let (offset, len) = covering_range(&leaves);
        self.bytes_in_flight -= len;

        for &leaf in &leaves {
            match (self.loader.load(leaf, offset, bytes), kind) {
                (Ok(()), _) => self.complete(leaf.offset()),
                (Err(_), ReadKind::Background) => self.request(&[leaf], &[]),
                (Err(_), ReadKind::Initial) => self.retries.push(leaf),
                (Err(_), ReadKind::Retry) => {
                    self.leaf_states.insert(leaf.offset(), LeafState::Corrupt);
                    self.new_corrupt_leaves.push(leaf);
                }
            }
        }
        true
    }
}

fn can_coalesce(leaf: &LeafRequest, next: &LeafRequest) -> bool {
    leaf.leaf_ref.location.can_coalesce(next.leaf_ref.location)
}

fn is_in_checkpoint(root: &Root, leaf: &LeafRequest) -> bool {
    leaf.leaf_ref.location.extents(root.extent_bytes).all(|number| root.extent(number).is_some())
}
