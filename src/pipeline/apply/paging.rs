//! Keeps the state within its memory budget. Evicts leaves that were not used recently, and reloads them before a command or
//! query needs them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use quorate_base::{Index, Nanos, NodeId};
use quorate_realms::Machine;
use quorate_state::checkpoint::{EvictionCursor, Preloader};
use quorate_state::{Command, PrefetchSet};

use super::Apply;
use crate::checkpoints::{LeafRepairer, Pager, Waiter};
use crate::message::{ApplyError, ApplyOut, ReadItem, Reads};

/// The stage stops prefetching leaves for queued batches after this many batches in a row have needed no evicted leaf.
const PREFETCH_IDLE_BATCHES: u64 = 32;
/// While a query waits for its leaves, the stage prefetches the leaves of up to this many queries behind it.
const PREFETCH_QUERIES: usize = 64;
/// The maximum number of queries that are set aside while their leaf is loaded. Beyond this limit, a query that needs an evicted
/// leaf blocks the queries behind it.
const PARKED_QUERIES_MAX: usize = 4096;
/// The maximum bytes of repaired leaves that are kept for read views, not counting the newest leaf.
const REPAIRED_BYTES_MAX: usize = 4 << 20;
/// The number of inner nodes that eviction visits per turn is the excess over the memory budget, in bytes, divided by this
/// constant.
const EXCESS_BYTES_PER_NODE: u64 = 32 << 10;
const EVICTION_NODES_MIN: u64 = 8;
const EVICTION_NODES_MAX: u64 = 512;
/// A turn stops evicting after this many leaves. Evicting them takes about a third of a millisecond.
const EVICTIONS_PER_TURN: u64 = 1024;
/// Eviction pauses after this many sweeps over all leaves have evicted nothing, because only dirty leaves can then remain. The
/// first sweep may be partial, and the second clears every recently-used mark.
const IDLE_SWEEPS_MAX: u8 = 3;

#[derive(Default)]
pub(super) struct Paging {
    pub pager: Pager,
    repairer: LeafRepairer,
    /// Whether commands and queries must check for their leaves first, because some leaves are evicted or soon will be.
    is_active: bool,
    prefetch: PrefetchSet,
    /// Leaves have been requested for all batches up to this index.
    prefetched_index: Index,
    /// The log index at which a command last needed an evicted leaf, either when it was applied or when its leaves were
    /// prefetched.
    last_miss_index: Index,
    /// Single-key reads that wait for a leaf, keyed by the leaf's offset. Each entry is (edge id, item, query).
    parked_reads: BTreeMap<u64, Vec<(u8, ReadItem, Vec<u8>)>>,
    parked_count: usize,
    /// Parked reads whose leaf has been loaded. They are served before the next command, which might change that leaf.
    pub resumed_reads: Vec<Reads>,
    eviction_cursor: EvictionCursor,
    /// The number of sweeps left before eviction pauses.
    remaining_sweeps: u8,
    has_warned_about_memory: bool,
}

impl Paging {
    /// Restarts the eviction sweeps, because more leaves may have become evictable.
    pub fn resume_eviction(&mut self) {
        self.remaining_sweeps = IDLE_SWEEPS_MAX;
    }

    fn resume_reads(&mut self, offset: u64) {
        for (edge_id, item, query) in self.parked_reads.remove(&offset).unwrap_or_default() {
            self.parked_count -= 1;
            let index = self.resumed_reads.iter().position(|reads| reads.edge_id == edge_id).unwrap_or_else(|| {
                self.resumed_reads.push(Reads { edge_id, ..Reads::default() });
                self.resumed_reads.len() - 1
            });
            self.resumed_reads[index].push(item, &query);
        }
    }
}

/// Whether a query can be served now.
#[derive(PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// The query is set aside until its leaf is loaded. Later queries proceed.
    Parked,
    /// The query waits for its leaves and blocks the queries behind it.
    Blocked,
}

/// Adds the evicted leaves of the query at `index` to `prefetch`. Returns true if the query reads a single key.
fn request_query_leaves(machine: &Machine, reads: &Reads, index: usize, prefetch: &mut PrefetchSet) -> bool {
    let ReadItem { realm, user, .. } = reads.items[index];
    machine.request_query_leaves(realm, user, reads.query(index), prefetch)
}

impl Apply {
    /// Resets paging after the state has been replaced, and resumes all parked reads.
    pub(super) fn restart_paging(&mut self) {
        while let Some((&offset, _)) = self.paging.parked_reads.first_key_value() {
            self.paging.resume_reads(offset);
        }
        self.paging = Paging { resumed_reads: std::mem::take(&mut self.paging.resumed_reads), ..Paging::default() };
        self.checkpointer.update_dirty_stats(&self.machine);
        self.paging.pager.preloader =
            Some((self.now.plus(self.checkpoint_config.limits.preload_delay), Preloader::new()));
        self.paging.resume_eviction();
        self.publish_paging_metrics();
    }

    pub(super) fn awaits_leaves(&self, waiter: Waiter) -> bool {
        self.paging.pager.is_blocked(waiter)
    }

    /// Applies a command if all leaves that it needs are in memory. Returns `None` if the command must wait.
    pub(super) fn with_leaves<R>(&mut self, command: &Command<'_>, apply: impl FnOnce(&mut Apply) -> R) -> Option<R> {
        if !self.paging.is_active {
            return Some(apply(self));
        }
        let Paging { pager, prefetch, resumed_reads, last_miss_index, .. } = &mut self.paging;
        if pager.is_blocked(Waiter::Command) || !resumed_reads.is_empty() && !self.machine.is_partially_applied() {
            return None;
        }
        prefetch.clear();
        let is_exact = self.machine.request_leaves(command, prefetch);
        if !prefetch.is_empty() {
            *last_miss_index = self.applied.max(*last_miss_index);
            pager.request_urgent(Some(Waiter::Command), prefetch);
            return None;
        }
        let loads_before = self.machine.read_cache_len();
        let result = apply(self);
        // Count commands that read a leaf which `request_leaves` did not predict. If `has_sent_early` is set, the queries that
        // waited for this command have also run and may have caused that read, so it is not counted.
        if is_exact && !self.has_sent_early && self.machine.read_cache_len() > loads_before {
            self.checkpoint_config.volume.checkpoints.prefetch_misses.add(1);
        }
        Some(result)
    }

    /// Requests the evicted leaves that the query at position `index` of `reads` needs, and returns whether the query can run
    /// now.
    pub(super) fn prepare_query(&mut self, reads: &Reads, index: usize) -> Readiness {
        let Paging { pager, prefetch, parked_reads, parked_count, is_active: true, .. } = &mut self.paging else {
            return Readiness::Ready;
        };
        if pager.is_blocked(Waiter::Query) {
            return Readiness::Blocked;
        }
        prefetch.clear();
        let is_single_key = request_query_leaves(&self.machine, reads, index, prefetch);
        match prefetch[..] {
            [] => return Readiness::Ready,
            // An evicted leaf cannot change, so the read returns the same result later as it would now.
            [leaf] if is_single_key && *parked_count < PARKED_QUERIES_MAX => {
                pager.request_urgent(None, prefetch);
                let read = (reads.edge_id, reads.items[index], reads.query(index).to_vec());
                parked_reads.entry(leaf.offset()).or_default().push(read);
                *parked_count += 1;
                return Readiness::Parked;
            }
            _ => pager.request_urgent(Some(Waiter::Query), prefetch),
        }
        prefetch.clear();
        for later_index in (index + 1..reads.items.len()).take(PREFETCH_QUERIES) {
            if prefetch.len() < PREFETCH_QUERIES {
                request_query_leaves(&self.machine, reads, later_index, prefetch);
            }
        }
        pager.prefetch(prefetch);
        Readiness::Blocked
    }

    /// Handles a completed disk read. Returns false if it was not a read of leaves.
    pub(super) fn on_leaves_read(&mut self, request_id: u64, bytes: &[u8]) -> bool {
        let leaf_count = self.paging.pager.on_read(&mut *self.machine, request_id, bytes);
        if leaf_count > 0 {
            self.checkpoint_config.volume.checkpoints.leaf_reads.add(leaf_count as u64);
            self.on_leaves_loaded();
        }
        leaf_count > 0
    }

    fn on_leaves_loaded(&mut self) {
        while let Some(offset) = self.paging.pager.completed_offsets.pop() {
            self.paging.resume_reads(offset);
        }
        self.paging.resume_eviction();
        self.paging.repairer.wake();
        self.checkpointer.wake();
    }

    /// Serves a peer's request for the records of a leaf that is damaged on the peer's disk.
    pub(super) fn on_leaf_request(&mut self, to: NodeId, offset: u64, request: &[u8]) {
        let (checkpoint_index, loader) = (&self.checkpointer.checkpoint_index, &mut self.paging.pager.loader);
        if let Some(bytes) = checkpoint_index.serve_repair(&mut *self.machine, loader, request) {
            self.notify_order(ApplyOut::LeafResponse { to, offset, bytes });
        }
    }

    pub(super) fn on_leaf_response(&mut self, from: NodeId, offset: u64, bytes: &[u8]) {
        let Paging { pager, repairer, .. } = &mut self.paging;
        let checkpoint_index = &self.checkpointer.checkpoint_index;
        let Some(leaf) = repairer.on_response(checkpoint_index, pager, &mut *self.machine, offset, bytes) else {
            return;
        };
        tracing::info!(%from, "a damaged page was repaired with the records of a peer");
        self.checkpoint_config.volume.checkpoints.repaired_leaves.add(1);
        let mut damage = self.checkpoint_config.volume.damage();
        while damage.repaired.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > REPAIRED_BYTES_MAX {
            damage.repaired.pop_back();
        }
        damage.repaired.push_front((leaf, bytes.to_vec()));
        drop(damage);
        self.on_leaves_loaded();
    }

    /// Whether eviction or a repair is waiting for the checkpoint index, which is built lazily after startup.
    pub(super) fn needs_index(&self) -> bool {
        let checkpoint_index = &self.checkpointer.checkpoint_index;
        !checkpoint_index.has_index()
            && (checkpoint_index.is_searching() || self.checkpoint_config.limits.excess_bytes() > 0)
    }

    /// Issues disk reads for leaves, and does some repair and eviction work. Returns the time of the next poll.
    pub(super) fn poll_paging(&mut self) -> Nanos {
        let Some(root) = self.checkpointer.root.clone().filter(|_| self.checkpoint_config.reader.is_some()) else {
            self.publish_paging_metrics();
            return Nanos::MAX;
        };
        self.machine.unshared_mut().clear_read_cache();
        let mut deadline =
            self.poll_repair().min(if self.prefetch_next_batch() | self.evict() { self.now } else { Nanos::MAX });
        // Do not preload during replay. The replay gets all disk bandwidth, because clients are waiting for it.
        let (is_replaying, pager) = (self.is_replaying(), &mut self.paging.pager);
        pager.preloader.take_if(|_| self.checkpointer.is_memory_low() || self.machine.evicted_count() == 0);
        let preload_at =
            pager.preloader.as_ref().filter(|_| !is_replaying).map_or(Nanos::MAX, |(start_time, _)| *start_time);
        let should_preload = preload_at <= self.now;
        if !should_preload || pager.prepare_preload(&self.checkpointer.checkpoint_index) {
            deadline = deadline.min(preload_at);
        }
        let request_ids = &mut self.request_ids;
        while let Some(read) = pager
            .next_read(&root, request_ids)
            .or_else(|| should_preload.then(|| pager.next_preload_read(&root, request_ids))?)
        {
            self.has_notified_order = true;
            self.channels.order.0.send_or_queue(ApplyOut::Store(read));
        }
        if !pager.completed_offsets.is_empty() {
            self.on_leaves_loaded();
            deadline = self.now;
        }
        self.publish_paging_metrics();
        deadline
    }

    fn publish_paging_metrics(&mut self) {
        let (volume, evicted_count) = (&self.checkpoint_config.volume, self.machine.evicted_count());
        self.paging.is_active = evicted_count > 0 || self.checkpointer.is_memory_low();
        volume.checkpoints.disk_only_leaves.set(evicted_count);
        volume.is_receiving.set(self.transfers.is_receiving().into());
        volume.checkpoints.memory_used_bytes.set((self.checkpoint_config.limits.memory_used)());
        volume.checkpoints.blocking_reads.set(volume.blocking_reads.load(Ordering::Relaxed));
        if volume.checkpoints.damaged_leaves.read() != self.paging.repairer.corrupt_count() {
            let locations = self.checkpointer.root.as_ref().map(|root| self.paging.repairer.corrupt_locations(root));
            volume.damage().locations = locations.unwrap_or_default();
            volume.checkpoints.damaged_leaves.set(self.paging.repairer.corrupt_count());
        }
    }

    /// Prefetches the leaves of one more queued batch while earlier batches are applied. Returns false if no batch was
    /// prefetched.
    fn prefetch_next_batch(&mut self) -> bool {
        let Paging { pager, prefetch, prefetched_index, last_miss_index, is_active, .. } = &mut self.paging;
        let queue_position = prefetched_index.0.saturating_sub(self.applied.0) as usize;
        let expects_misses = *is_active && self.applied.0 <= last_miss_index.0 + PREFETCH_IDLE_BATCHES;
        let Some(batch) = self.queue.get(queue_position).filter(|_| expects_misses && pager.can_prefetch()) else {
            return false;
        };
        prefetch.clear();
        let rest = &batch.body()[if queue_position == 0 { self.cursor.offset } else { 0 }..];
        Command::decode_all(rest).for_each(|command| _ = self.machine.request_leaves(&command, prefetch));
        if !prefetch.is_empty() {
            *last_miss_index = batch.index();
        }
        pager.prefetch(prefetch);
        *prefetched_index = batch.index();
        true
    }

    /// Advances the repair of damaged leaves. Returns the time of the next poll.
    fn poll_repair(&mut self) -> Nanos {
        let Paging { pager, repairer, parked_reads, .. } = &mut self.paging;
        let checkpoint_index = &mut self.checkpointer.checkpoint_index;
        if repairer.is_idle(checkpoint_index, pager) {
            return Nanos::MAX;
        }
        let deadline = repairer.turn(self.now, checkpoint_index, pager, &mut *self.machine, |offset, request| {
            self.has_notified_order = true;
            self.channels.order.0.send_or_queue(ApplyOut::LeafRequest { offset, request });
        });
        self.checkpointer.on_repair_progress();
        let cutoff = Nanos(self.now.0.saturating_sub(self.checkpoint_config.limits.repair_timeout.0));
        if repairer
            .corrupt_before(cutoff)
            .any(|offset| pager.has_waiter_for(offset) || parked_reads.contains_key(&offset))
        {
            if let Some(reader) = &self.checkpoint_config.reader {
                reader.restart(&ApplyError::DamagedLeaf.to_string());
            }
            self.halt(ApplyError::DamagedLeaf);
        }
        deadline
    }

    /// Evicts a bounded number of leaves if memory use exceeds the budget. Returns true if eviction should continue.
    fn evict(&mut self) -> bool {
        let (limits, evicted_before) = (self.checkpoint_config.limits, self.machine.evicted_count());
        if limits.excess_bytes() == 0
            || self.paging.remaining_sweeps == 0
            || !self.checkpointer.checkpoint_index.has_index()
        {
            return false;
        }
        self.touch_awaited_leaves();
        for _ in 0..(limits.excess_bytes() / EXCESS_BYTES_PER_NODE).clamp(EVICTION_NODES_MIN, EVICTION_NODES_MAX) {
            // Stop at the end of a sweep, so that one call never visits a leaf twice.
            let is_sweep_done =
                self.checkpointer.checkpoint_index.evict(&mut self.paging.eviction_cursor, &mut *self.machine);
            self.paging.remaining_sweeps -= u8::from(is_sweep_done);
            let evicted_count = self.machine.evicted_count() - evicted_before;
            if is_sweep_done || limits.excess_bytes() == 0 || evicted_count >= EVICTIONS_PER_TURN {
                break;
            }
        }
        let evicted_leaves = self.machine.evicted_count() - evicted_before;
        self.checkpoint_config.volume.checkpoints.evicted_leaves.add(evicted_leaves);
        if evicted_leaves > 0 {
            self.paging.resume_eviction();
        } else if self.paging.remaining_sweeps == 0
            && limits.memory_budget > 0
            && !std::mem::replace(&mut self.paging.has_warned_about_memory, true)
        {
            tracing::warn!(
                "this node needs more than its memory budget, even with all unchanged pages evicted; compact the history, or \
                 raise --memory"
            );
        }
        true
    }

    /// Marks the leaves of the next command and query as recently used. Otherwise loading one of these leaves could evict
    /// another.
    fn touch_awaited_leaves(&mut self) {
        let prefetch = &mut self.paging.prefetch;
        let next_command =
            self.queue.front().and_then(|batch| Command::decode(&mut &batch.body()[self.cursor.offset..]));
        if let Some(command) = next_command {
            self.machine.request_leaves(&command, prefetch);
        }
        if let Some((reads, index)) =
            self.reads.current_message.as_ref().filter(|(reads, index)| *index < reads.items.len())
        {
            request_query_leaves(&self.machine, reads, *index, prefetch);
        }
        prefetch.clear();
    }
}
