//! Keeps the state within its memory budget. Evicts leaves that were not used recently, and asks
//! the storage stage for them before a command or query needs them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use quorate_base::{Index, Nanos};
use quorate_checkpoint::CheckpointConfig;
use quorate_checkpoint::message::StateEvent;
use quorate_realms::Machine;
use quorate_tables::checkpoint::ColdLeaves;
use quorate_tables::table::LeafRequest;
use quorate_tables::{Command, PrefetchSet};

use super::Apply;
use crate::message::{ReadItem, Reads};

/// The stage stops prefetching leaves for queued batches after this many batches in a row have
/// needed no evicted leaf.
const PREFETCH_IDLE_BATCHES: u64 = 32;
/// While a query waits for its leaves, the stage prefetches the leaves of up to this many queries
/// behind it.
const PREFETCH_QUERIES: usize = 64;
/// The maximum number of queries that are set aside while their leaf is loaded. Beyond this limit,
/// a query that needs an evicted leaf blocks the queries behind it.
const PARKED_QUERIES_MAX: usize = 4096;
/// Prefetching for queued batches pauses while this many leaves are requested.
const REQUESTED_LEAVES_MAX: usize = 1024;
/// The number of inner nodes that eviction visits per turn is the excess over the memory budget, in
/// bytes, divided by this constant.
const EXCESS_BYTES_PER_NODE: u64 = 32 << 10;
const EVICTION_NODES_MIN: u64 = 8;
const EVICTION_NODES_MAX: u64 = 512;
/// A turn stops evicting after this many leaves. Evicting them takes about a third of a
/// millisecond.
const EVICTIONS_PER_TURN: usize = 1024;
/// A turn evicts at most this many blocks of the history, which is more than a turn of a command
/// adds.
const HISTORY_BLOCKS_PER_TURN: usize = 10;
/// Eviction pauses after this many sweeps over all leaves have evicted nothing, because only dirty
/// leaves can then remain. The first sweep may be partial, and the second clears every
/// recently-used mark.
const IDLE_SWEEPS_MAX: u8 = 3;
const SPILL_RETRY_INTERVAL: Nanos = Nanos(50_000_000);
const SPILL_ATTEMPTS_BEFORE_ERROR: u64 = 100;
/// See `Apply::eviction_threshold`.
const HEADROOM_BYTES_MAX: u64 = 256 << 20;

/// An operation that is blocked on leaves. At most one command and one query are blocked at a time.
#[derive(Clone, Copy, Debug)]
pub(super) enum Waiter {
    Command,
    Query,
}

/// The leaves that were requested from the storage stage and have not arrived.
#[derive(Default)]
struct LeafRequests {
    offsets: BTreeSet<u64>,
    /// The offsets of the leaves that each `Waiter` is blocked on.
    awaited_offsets: [BTreeSet<u64>; 2],
    /// The fields of the next `StateEvent::Want`.
    unsent: PrefetchSet,
    unsent_urgent: PrefetchSet,
}

impl LeafRequests {
    fn is_blocked(&self, waiter: Waiter) -> bool {
        !self.awaited_offsets[waiter as usize].is_empty()
    }

    /// Requests leaves that will be needed soon.
    fn prefetch(&mut self, leaves: &[LeafRequest]) {
        self.unsent.extend(leaves.iter().filter(|leaf| self.offsets.insert(leaf.offset())));
    }

    /// Requests these leaves ahead of all others. `waiter`, if given, is blocked until they are
    /// loaded.
    fn request_urgent(&mut self, waiter: Option<Waiter>, leaves: &[LeafRequest]) {
        self.prefetch(leaves);
        self.unsent_urgent.extend(leaves);
        if let Some(waiter) = waiter {
            self.awaited_offsets[waiter as usize].extend(leaves.iter().map(LeafRequest::offset));
        }
    }
}

#[derive(Default)]
pub(super) struct Paging {
    requests: LeafRequests,
    /// Whether commands and queries must check for their leaves first, because some leaves are
    /// evicted or soon will be.
    is_active: bool,
    prefetch: PrefetchSet,
    /// Leaves have been requested for all batches up to this index.
    prefetched_index: Index,
    /// The log index at which a command last needed an evicted leaf, either when it was applied or
    /// when its leaves were prefetched.
    last_miss_index: Index,
    /// Single-key reads that wait for a leaf, keyed by the leaf's offset. Each entry is (edge id,
    /// item, query).
    parked_reads: BTreeMap<u64, Vec<(u8, ReadItem, Vec<u8>)>>,
    parked_count: usize,
    /// Parked reads whose leaf has been loaded. They are served before the next command, which
    /// might change that leaf.
    pub resumed_reads: Vec<Reads>,
    /// Whether the storage stage has yet to answer a `StateEvent::Cold`.
    is_evicting: bool,
    /// The number of sweeps left before eviction pauses.
    remaining_sweeps: u8,
    /// Whether eviction skips the leaves that read views share.
    skips_shared: bool,
    has_warned_about_memory: bool,
    /// Set while the batch waits for disk space: the time of the next attempt to spill, and the
    /// number of attempts.
    pub spill_wait: Option<(Nanos, u64)>,
    /// The offsets of the lost leaves. Commands wait for them, but queries do not.
    lost_offsets: BTreeSet<u64>,
}

impl Paging {
    /// Restarts the eviction sweeps, because more leaves may have become evictable.
    pub fn resume_eviction(&mut self) {
        self.remaining_sweeps = IDLE_SWEEPS_MAX;
    }

    /// Resumes the operations that wait for the leaves at these offsets.
    pub fn on_loaded(&mut self, offsets: &[u64]) {
        for offset in offsets {
            if self.requests.offsets.remove(offset) {
                self.requests
                    .awaited_offsets
                    .iter_mut()
                    .for_each(|awaited_offsets| _ = awaited_offsets.remove(offset));
                self.resume_reads(*offset);
            }
        }
        self.resume_eviction();
    }

    pub fn set_lost_offsets(&mut self, offsets: BTreeSet<u64>) {
        self.requests.awaited_offsets[Waiter::Query as usize]
            .retain(|offset| !offsets.contains(offset));
        offsets.iter().for_each(|offset| self.resume_reads(*offset));
        self.lost_offsets = offsets;
    }

    pub fn awaits_lost_leaf(&self) -> bool {
        !self.lost_offsets.is_disjoint(&self.requests.awaited_offsets[Waiter::Command as usize])
    }

    fn resume_reads(&mut self, offset: u64) {
        for (edge_id, item, query) in self.parked_reads.remove(&offset).unwrap_or_default() {
            self.parked_count -= 1;
            let index = self
                .resumed_reads
                .iter()
                .position(|reads| reads.edge_id == edge_id)
                .unwrap_or_else(|| {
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

/// Adds the evicted leaves of the query at `index` to `prefetch`. Returns true if the query reads a
/// single key.
fn request_query_leaves(
    machine: &Machine,
    reads: &Reads,
    index: usize,
    prefetch: &mut PrefetchSet,
) -> bool {
    let ReadItem { realm, user, .. } = reads.items[index];
    machine.request_query_leaves(realm, user, reads.query(index), prefetch)
}

impl Apply {
    /// Resets paging after the state has been replaced, and resumes all parked reads.
    pub(super) fn restart_paging(&mut self) {
        while let Some((&offset, _)) = self.paging.parked_reads.first_key_value() {
            self.paging.resume_reads(offset);
        }
        self.paging = Paging {
            resumed_reads: std::mem::take(&mut self.paging.resumed_reads),
            ..Paging::default()
        };
        self.paging.resume_eviction();
        self.update_paging_status();
    }

    pub(super) fn awaits_leaves(&self, waiter: Waiter) -> bool {
        self.paging.requests.is_blocked(waiter)
    }

    /// Applies a command if all leaves that it needs are in memory. Returns `None` if the command
    /// must wait.
    pub(super) fn with_leaves<R>(
        &mut self,
        command: &Command<'_>,
        apply: impl FnOnce(&mut Apply) -> R,
    ) -> Option<R> {
        if !self.paging.is_active {
            return Some(apply(self));
        }
        let position = self.position();
        let volume = &self.checkpoint_config.volume;
        volume.command_index.set(position.index.0);
        volume.command_offset.set(position.offset);
        let result = self.load_and_apply(command, apply);
        self.checkpoint_config.volume.command_index.set(0);
        result
    }

    fn load_and_apply<R>(
        &mut self,
        command: &Command<'_>,
        apply: impl FnOnce(&mut Apply) -> R,
    ) -> Option<R> {
        let Paging { requests, prefetch, resumed_reads, last_miss_index, .. } = &mut self.paging;
        if requests.is_blocked(Waiter::Command)
            || !resumed_reads.is_empty() && !self.machine.is_partially_applied()
        {
            return None;
        }
        prefetch.clear();
        let is_exact = self.machine.request_leaves(command, prefetch);
        if !prefetch.is_empty() {
            *last_miss_index = self.applied.max(*last_miss_index);
            requests.request_urgent(Some(Waiter::Command), prefetch);
            return None;
        }
        let loads_before = self.machine.read_cache_len();
        let result = apply(self);
        // Count commands that read a leaf which `request_leaves` did not predict. If
        // `has_sent_early` is set, the queries that waited for this command have also run and may
        // have caused that read, so it is not counted.
        if is_exact && !self.has_sent_early && self.machine.read_cache_len() > loads_before {
            self.checkpoint_config.volume.checkpoints.prefetch_misses.add(1);
        }
        Some(result)
    }

    /// Requests the evicted leaves that the query at position `index` of `reads` needs, and returns
    /// whether the query can run now.
    pub(super) fn prepare_query(&mut self, reads: &Reads, index: usize) -> Readiness {
        let Paging {
            requests,
            prefetch,
            parked_reads,
            parked_count,
            lost_offsets,
            is_active: true,
            ..
        } = &mut self.paging
        else {
            return Readiness::Ready;
        };
        if requests.is_blocked(Waiter::Query) {
            return Readiness::Blocked;
        }
        prefetch.clear();
        let is_single_key = request_query_leaves(&self.machine, reads, index, prefetch);
        prefetch.retain(|leaf| !lost_offsets.contains(&leaf.offset()));
        match prefetch[..] {
            [] => return Readiness::Ready,
            // An evicted leaf cannot change, so the read returns the same result later as it would
            // now.
            [leaf] if is_single_key && *parked_count < PARKED_QUERIES_MAX => {
                requests.request_urgent(None, prefetch);
                let read = (reads.edge_id, reads.items[index], reads.query(index).to_vec());
                parked_reads.entry(leaf.offset()).or_default().push(read);
                *parked_count += 1;
                return Readiness::Parked;
            }
            _ => requests.request_urgent(Some(Waiter::Query), prefetch),
        }
        prefetch.clear();
        for later_index in (index + 1..reads.items.len()).take(PREFETCH_QUERIES) {
            if prefetch.len() < PREFETCH_QUERIES {
                request_query_leaves(&self.machine, reads, later_index, prefetch);
            }
        }
        requests.prefetch(prefetch);
        Readiness::Blocked
    }

    /// Restarts the node if a client waits for a damaged leaf that no peer has supplied.
    pub(super) fn on_repair_overdue(&mut self, offset: u64) {
        let Paging { requests, parked_reads, lost_offsets, .. } = &self.paging;
        let is_awaited = requests.awaited_offsets.iter().any(|offsets| offsets.contains(&offset));
        if (is_awaited || parked_reads.contains_key(&offset)) && !lost_offsets.contains(&offset) {
            self.halt(self.restart(None));
        }
    }

    /// Sends this turn's requests for leaves, and looks for leaves to evict. Returns true if more
    /// work is ready.
    pub(super) fn poll_paging(&mut self) -> bool {
        if self.paging.is_active {
            self.machine.unshared_mut().clear_read_cache();
        }
        let has_more_work =
            self.prefetch_next_batch() | self.evict_history() | self.find_cold_leaves();
        let LeafRequests { unsent, unsent_urgent, .. } = &mut self.paging.requests;
        if !unsent.is_empty() || !unsent_urgent.is_empty() {
            let leaves = std::mem::take(unsent);
            let urgent = std::mem::take(unsent_urgent);
            self.send_to_storage(StateEvent::Want { leaves, urgent });
        }
        self.update_paging_status();
        has_more_work
    }

    /// Whether the data that cannot be evicted exceeds the budget. The two thresholds keep the
    /// result from flapping.
    fn is_memory_full(&self) -> bool {
        let CheckpointConfig { limits, volume, .. } = &self.checkpoint_config;
        match volume.is_memory_full.read() {
            _ if limits.memory_budget == 0 => false,
            0 => {
                self.paging.remaining_sweeps == 0
                    && limits.excess_bytes() > limits.memory_budget / 8
            }
            _ => limits.excess_bytes() > limits.memory_budget / 16,
        }
    }

    fn update_paging_status(&mut self) {
        let volume = &self.checkpoint_config.volume;
        let evicted_count = self.machine.evicted_count();
        self.paging.is_active = evicted_count > 0
            || self.checkpoints.progress.is_memory_low
            || self.machine.history().evicted_bytes() > 0;
        volume.is_memory_full.set(self.is_memory_full().into());
        volume.checkpoints.disk_only_leaves.set(evicted_count);
        volume.checkpoints.disk_only_history_bytes.set(self.machine.history().evicted_bytes());
        volume.checkpoints.memory_used_bytes.set((self.checkpoint_config.limits.memory_used)());
        volume.checkpoints.blocking_reads.set(volume.blocking_reads.load(Ordering::Relaxed));
    }

    /// Prefetches the leaves of one more queued batch while earlier batches are applied. Returns
    /// false if no batch was prefetched.
    fn prefetch_next_batch(&mut self) -> bool {
        let Paging { requests, prefetch, prefetched_index, last_miss_index, is_active, .. } =
            &mut self.paging;
        let queue_position = prefetched_index.0.saturating_sub(self.applied.0) as usize;
        let expects_misses =
            *is_active && self.applied.0 <= last_miss_index.0 + PREFETCH_IDLE_BATCHES;
        let Some(batch) = self
            .queue
            .get(queue_position)
            .filter(|_| expects_misses && requests.offsets.len() < REQUESTED_LEAVES_MAX)
        else {
            return false;
        };
        prefetch.clear();
        let rest = &batch.body()[if queue_position == 0 { self.cursor.offset } else { 0 }..];
        Command::decode_all(rest)
            .for_each(|command| _ = self.machine.request_leaves(&command, prefetch));
        if !prefetch.is_empty() {
            *last_miss_index = batch.index();
        }
        requests.prefetch(prefetch);
        *prefetched_index = batch.index();
        true
    }

    /// The memory use above which data is evicted. Evicting a page that a read view shares frees
    /// nothing. A node that evicts therefore keeps some headroom while it has no read view, and
    /// long reads run within that headroom.
    fn eviction_threshold(&self) -> u64 {
        let budget = self.checkpoint_config.limits.memory_budget;
        let keeps_headroom = self.paging.is_active
            && self.reads.issued_views.is_empty()
            && self.machine.evicted_count() > 0;
        budget - if keeps_headroom { (budget / 8).min(HEADROOM_BYTES_MAX) } else { 0 }
    }

    /// Evicts the oldest blocks of the history if necessary. Returns true if more may follow.
    fn evict_history(&mut self) -> bool {
        if self.paging.spill_wait.is_some_and(|(retry_at, _)| self.now < retry_at) {
            return false;
        }
        let threshold = self.eviction_threshold();
        let is_within_batch = !self.is_between_batches();
        let config = &self.checkpoint_config;
        let mut is_blocked = false;
        let limits = &config.limits;
        let history = self.machine.unshared_mut().history_mut();
        let has_more = (0..HISTORY_BLOCKS_PER_TURN).all(|_| match limits.excess_bytes() {
            0 if (limits.memory_used)() <= threshold => false,
            _ if limits.excess_history_bytes(history.resident_bytes()) == 0 => false,
            // A batch cannot wait for a checkpoint.
            bytes if is_within_batch && bytes > limits.memory_budget / 16 => {
                let result = history.spill(|| config.create_spill_file());
                is_blocked = result.is_err() && limits.memory_budget > 0;
                result == Ok(true)
            }
            _ => history.evict(),
        });
        let attempts = self.paging.spill_wait.take().map_or(1, |(_, attempts)| attempts + 1);
        if is_blocked {
            self.paging.spill_wait = Some((self.now.plus(SPILL_RETRY_INTERVAL), attempts));
            self.send_to_storage(StateEvent::SpillBlocked);
            if attempts == SPILL_ATTEMPTS_BEFORE_ERROR {
                tracing::error!(
                    "a large deletion fits neither into memory nor on the disk, so this node \
                     applies no writes; free disk space, or restart the node with a larger --disk \
                     or --memory"
                );
            }
        }
        has_more
    }

    /// If memory use exceeds the budget, sends candidates for eviction to the storage stage, which
    /// knows their places on disk. Returns true if the search should continue in the next turn.
    fn find_cold_leaves(&mut self) -> bool {
        let threshold = self.eviction_threshold();
        let limits = &self.checkpoint_config.limits;
        let paging = &mut self.paging;
        let excess_bytes = (limits.memory_used)().saturating_sub(threshold);
        let mut cold = ColdLeaves::default();
        if excess_bytes == 0 || paging.is_evicting {
            return false;
        }
        // A shared leaf stays in memory until its views end. Evict only as many of these as the
        // budget will then require.
        cold.skips_shared = limits.memory_budget > 0
            && self.reads.issued_views.retained_bytes(&self.machine) >= excess_bytes;
        if std::mem::replace(&mut paging.skips_shared, cold.skips_shared) && !cold.skips_shared {
            paging.resume_eviction();
        }
        if paging.remaining_sweeps == 0 {
            return false;
        }
        // The short views of the edges must be closed, or all leaves would appear shared.
        let machine =
            if cold.skips_shared { &mut *self.machine } else { self.machine.unshared_mut() };
        for _ in
            0..(excess_bytes / EXCESS_BYTES_PER_NODE).clamp(EVICTION_NODES_MIN, EVICTION_NODES_MAX)
        {
            // Stop at the end of a sweep, so that one call never visits a leaf twice.
            let is_sweep_done = self.checkpoints.saved_tables.find_cold(machine, &mut cold);
            paging.remaining_sweeps -= u8::from(is_sweep_done);
            if is_sweep_done || cold.bytes >= excess_bytes || cold.count() >= EVICTIONS_PER_TURN {
                break;
            }
        }
        paging.is_evicting = cold.count() > 0;
        if paging.is_evicting {
            self.send_to_storage(StateEvent::Cold(cold));
            return false;
        }
        if paging.remaining_sweeps == 0
            && !paging.skips_shared
            && limits.memory_budget > 0
            && limits.excess_bytes() > 0
            && !std::mem::replace(&mut paging.has_warned_about_memory, true)
        {
            tracing::warn!(
                "this node needs more than its memory budget, even with all unchanged pages \
                 evicted; compact the history, or raise --memory"
            );
        }
        true
    }

    pub(super) fn evict(&mut self, cold: &ColdLeaves) {
        let evicted_before = self.machine.evicted_count();
        self.touch_awaited_leaves();
        self.checkpoints.saved_tables.evict(&mut *self.machine, cold);
        let evicted_count = self.machine.evicted_count() - evicted_before;
        self.checkpoint_config.volume.checkpoints.evicted_leaves.add(evicted_count);
        self.paging.is_evicting = false;
        if evicted_count > 0 {
            self.paging.is_active = true;
            self.paging.resume_eviction();
        }
    }

    /// Marks the leaves of the next command and query as recently used. Otherwise loading one of
    /// these leaves could evict another.
    fn touch_awaited_leaves(&mut self) {
        let prefetch = &mut self.paging.prefetch;
        let next_command = self
            .queue
            .front()
            .and_then(|batch| Command::decode(&mut &batch.body()[self.cursor.offset..]));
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
