//! Asks the checkpoint stage for evicted leaves before a command or query needs them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use quorate_api::Machine;
use quorate_base::meter::Meter;
use quorate_base::{Index, work};
use quorate_checkpoint::message::StateEvent;
use quorate_tables::table::LeafRequest;
use quorate_tables::{Command, PrefetchSet};

use super::context::Context;
use super::read_ahead::{Load, ReadAhead};
use super::replay_forecast::ReplayForecast;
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

/// An operation that is blocked on leaves. At most one command and one query are blocked at a time.
#[derive(Clone, Copy, Debug)]
pub(super) enum Waiter {
    Command,
    Query,
}

/// Whether a query can be served now.
#[derive(PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// The query is set aside until its leaf is loaded. Later queries proceed.
    Parked,
    /// The query must wait, and blocks the queries behind it.
    Blocked,
}

/// All leaves that a command has named are in memory.
pub(super) struct CommandLeaves {
    /// Whether the command is sure to need no other leaf.
    pub is_exact: bool,
}

/// Keeps commands and queries from blocking the thread with reads from the disk. An operation that
/// needs an evicted leaf waits until the checkpoint stage has loaded it.
#[derive(Default)]
pub(super) struct Paging {
    activity: Activity,
    requests: LeafRequests,
    parked: ParkedReads,
    /// The leaves of the operation that is being prepared. The buffer is reused.
    leaves: PrefetchSet,
    read_ahead: ReadAhead,
    forecast: ReplayForecast,
    /// The log index at which a command last needed an evicted leaf, either when it was applied or
    /// when its leaves were prefetched.
    last_miss_index: Index,
    /// The offsets of the lost leaves. Commands wait for them, but queries do not.
    lost_offsets: BTreeSet<u64>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Activity {
    /// All of this state has always been in memory, so its read caches are empty.
    #[default]
    Never,
    /// Some leaves are evicted, or soon will be.
    Active,
    /// All leaves are in memory again.
    Ended,
}

impl Paging {
    /// Whether commands and queries must check for their leaves first.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.activity == Activity::Active
    }

    pub fn activate(&mut self) {
        self.activity = Activity::Active;
    }

    pub fn update_activity(&mut self, machine: &Machine, is_memory_low: bool) {
        if machine.evicted_count() > 0 || is_memory_low || machine.history().evicted_bytes() > 0 {
            self.activity = Activity::Active;
        } else if self.is_active() {
            self.activity = Activity::Ended;
        }
    }

    /// Forgets all requests, and resumes all parked reads.
    pub fn on_state_replaced(&mut self) {
        self.parked.resume_all();
        *self = Paging { parked: take(&mut self.parked), ..Paging::default() };
    }

    pub fn blocks(&self, waiter: Waiter) -> bool {
        !self.requests.awaited(waiter).is_empty()
    }

    // Commands.

    /// Requests the evicted leaves that a command needs. Returns `None` if the command must wait.
    pub fn prepare_command(
        &mut self,
        cx: &Context,
        command: &Command<'_>,
        meter: &Meter,
    ) -> Option<CommandLeaves> {
        let must_follow_reads = self.has_resumed_reads() && !cx.machine.is_partially_applied();
        if self.blocks(Waiter::Command) || must_follow_reads {
            return None;
        }

        self.leaves.clear();
        let is_exact = cx.machine.request_leaves(command, &mut self.leaves, meter);
        if self.leaves.is_empty() {
            return Some(CommandLeaves { is_exact });
        }

        self.read_ahead.on_miss(cx.batches.position(), |offset| {
            !self.requests.contains(offset)
                && self.leaves.iter().any(|leaf| leaf.offset() == offset)
        });
        self.last_miss_index = self.last_miss_index.max(cx.batches.applied());
        self.prefetch_for_batch(cx.batches.position().index);
        self.requests.request_urgent(Some(Waiter::Command), &self.leaves);
        None
    }

    /// Requests the leaves of more queued commands while earlier ones are applied. Returns true if
    /// it has made progress.
    pub fn read_ahead(&mut self, cx: &Context, meter: &Meter) -> bool {
        let applied = cx.batches.applied();
        if !self.is_active() || applied.0 > self.last_miss_index.0 + PREFETCH_IDLE_BATCHES {
            return false;
        }

        let mut has_advanced = false;
        while !self.requests.is_full()
            && meter.work() < work::TURN_BUDGET
            && let Some((position, command)) = self.read_ahead.next_command(cx)
        {
            has_advanced = true;
            meter.charge(work::RECORD_COST);

            self.leaves.clear();
            cx.machine.request_leaves(&command, &mut self.leaves, meter);
            if let Some(leaf_offset) = self.leaves.first().map(LeafRequest::offset) {
                self.last_miss_index = position.index;
                let bytes = self.prefetch_for_batch(position.index);
                self.read_ahead.add_load(Load { position, leaf_offset, bytes });
            }
        }
        has_advanced
    }

    /// Requests `leaves` for the batch at `index`. Returns the size of those that are new.
    fn prefetch_for_batch(&mut self, index: Index) -> u64 {
        let new_leaves = self.requests.prefetch(&self.leaves);
        self.forecast.on_requested(index, new_leaves.len());
        new_leaves.iter().map(|leaf| u64::from(leaf.leaf_ref.location.len)).sum()
    }

    /// Has the whole checkpoint read if the replay's random reads would take longer.
    pub fn preload_if_faster(&mut self, cx: &mut Context, replay_end: Index) {
        let reads_max = || cx.machine.table_size().bytes / cx.config.limits.random_read_bytes;
        if self.forecast.take_excess(replay_end, reads_max) {
            cx.checkpoint.send(StateEvent::WantAll);
        }
    }

    // Queries.

    /// See `Machine::trim_read_cache`.
    #[inline]
    pub fn trim_read_cache(&self, cx: &mut Context) -> bool {
        self.activity != Activity::Never && cx.machine.unshared_mut().trim_read_cache()
    }

    /// Requests the evicted leaves that the query at position `index` of `reads` needs, and returns
    /// whether the query can run now.
    #[inline]
    pub fn prepare_query(
        &mut self,
        machine: &Machine,
        reads: &Reads,
        index: usize,
        meter: &Meter,
    ) -> Readiness {
        if !self.is_active() {
            Readiness::Ready
        } else if self.blocks(Waiter::Query) {
            Readiness::Blocked
        } else {
            self.request_for_query(machine, reads, index, meter)
        }
    }

    fn request_for_query(
        &mut self,
        machine: &Machine,
        reads: &Reads,
        index: usize,
        meter: &Meter,
    ) -> Readiness {
        let item = reads.items[index];
        let query = reads.query(index);
        self.leaves.clear();
        let is_single_key = self.add_query_leaves(machine, &item, query, meter);
        self.leaves.retain(|leaf| !self.lost_offsets.contains(&leaf.offset()));

        match self.leaves[..] {
            [] => Readiness::Ready,
            // An evicted leaf cannot change, so the read returns the same result later as it would
            // now.
            [leaf] if is_single_key && !self.parked.is_full() => {
                self.requests.request_urgent(None, &self.leaves);
                let read = ParkedRead { edge_id: reads.edge_id, item, query: query.to_vec() };
                self.parked.park(leaf.offset(), read);
                Readiness::Parked
            }
            _ => {
                self.requests.request_urgent(Some(Waiter::Query), &self.leaves);
                self.prefetch_queries(machine, reads, index + 1, meter);
                Readiness::Blocked
            }
        }
    }

    /// Prefetches the leaves of some queries from position `start` on.
    fn prefetch_queries(&mut self, machine: &Machine, reads: &Reads, start: usize, meter: &Meter) {
        self.leaves.clear();
        for index in (start..reads.items.len()).take(PREFETCH_QUERIES) {
            if self.leaves.len() < PREFETCH_QUERIES {
                self.add_query_leaves(machine, &reads.items[index], reads.query(index), meter);
            }
        }
        self.requests.prefetch(&self.leaves);
    }

    /// Adds the evicted leaves of a query to `leaves`. Returns true if it reads a single key.
    fn add_query_leaves(
        &mut self,
        machine: &Machine,
        item: &ReadItem,
        query: &[u8],
        meter: &Meter,
    ) -> bool {
        machine.request_query_leaves(item.realm, &item.query(query, meter), &mut self.leaves)
    }

    /// Whether the leaves of parked reads have been loaded. These reads must be served before the
    /// next command, which might change those leaves.
    pub fn has_resumed_reads(&self) -> bool {
        !self.parked.resumed.is_empty()
    }

    pub fn pop_resumed_reads(&mut self) -> Option<Reads> {
        self.parked.resumed.pop()
    }

    // The checkpoint stage.

    /// Sends this turn's requests for leaves.
    pub fn send_requests(&mut self, cx: &mut Context) {
        if let Some(event) = self.requests.take_unsent() {
            cx.checkpoint.send(event);
        }
    }

    /// Resumes the operations that wait for the leaves at these offsets.
    pub fn on_loaded(&mut self, offsets: &[u64]) {
        for &offset in offsets {
            if self.requests.complete(offset) {
                self.parked.resume(offset);
            }
        }
    }

    /// Marks the leaves of the next command and the next read as recently used. Otherwise loading
    /// one of these leaves could evict another.
    pub fn touch_awaited_leaves(&mut self, cx: &Context, next_read: Option<(ReadItem, &[u8])>) {
        let meter = &Meter::unlimited();
        let commands = cx.batches.unapplied_commands();
        let next_command = commands.and_then(|mut commands| Command::decode(&mut commands));
        if let Some(command) = next_command {
            cx.machine.request_leaves(&command, &mut self.leaves, meter);
        }
        if let Some((item, query)) = next_read {
            self.add_query_leaves(&cx.machine, &item, query, meter);
        }
        self.leaves.clear();
    }

    /// Restarts the node if a client waits for a damaged leaf that no peer has supplied.
    pub fn on_repair_overdue(&self, cx: &mut Context, offset: u64) {
        let is_awaited = self.requests.is_awaited(offset) || self.parked.awaits(offset);
        if is_awaited && !self.lost_offsets.contains(&offset) {
            cx.restart_or_halt();
        }
    }

    /// Lets the queries that wait for these leaves run, and fail.
    pub fn set_lost_offsets(&mut self, offsets: BTreeSet<u64>) {
        self.requests.stop_waiting(Waiter::Query, &offsets);
        offsets.iter().for_each(|offset| self.parked.resume(*offset));
        self.lost_offsets = offsets;
    }

    /// Whether the next command waits for a lost leaf.
    pub fn awaits_lost_leaf(&self) -> bool {
        !self.lost_offsets.is_disjoint(self.requests.awaited(Waiter::Command))
    }
}

/// The leaves that were requested from the checkpoint stage and have not arrived.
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
    fn awaited(&self, waiter: Waiter) -> &BTreeSet<u64> {
        &self.awaited_offsets[waiter as usize]
    }

    fn contains(&self, offset: u64) -> bool {
        self.offsets.contains(&offset)
    }

    fn is_awaited(&self, offset: u64) -> bool {
        self.awaited_offsets.iter().any(|offsets| offsets.contains(&offset))
    }

    fn is_full(&self) -> bool {
        self.offsets.len() >= REQUESTED_LEAVES_MAX
    }

    /// Requests leaves that will be needed soon. Returns those that are new.
    fn prefetch(&mut self, leaves: &[LeafRequest]) -> &[LeafRequest] {
        let start = self.unsent.len();
        self.unsent.extend(leaves.iter().filter(|leaf| self.offsets.insert(leaf.offset())));
        &self.unsent[start..]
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

    fn take_unsent(&mut self) -> Option<StateEvent> {
        if self.unsent.is_empty() && self.unsent_urgent.is_empty() {
            return None;
        }
        Some(StateEvent::Want {
            leaves: take(&mut self.unsent),
            urgent: take(&mut self.unsent_urgent),
        })
    }

    /// Records the arrival of a leaf. Returns false if it was not requested.
    fn complete(&mut self, offset: u64) -> bool {
        let was_requested = self.offsets.remove(&offset);
        if was_requested {
            self.awaited_offsets.iter_mut().for_each(|offsets| _ = offsets.remove(&offset));
        }
        was_requested
    }

    fn stop_waiting(&mut self, waiter: Waiter, offsets: &BTreeSet<u64>) {
        self.awaited_offsets[waiter as usize].retain(|offset| !offsets.contains(offset));
    }
}

/// Reads of single keys that later requests may overtake while their leaves are loaded.
#[derive(Default)]
struct ParkedReads {
    /// Keyed by the offset of the leaf.
    waiting: BTreeMap<u64, Vec<ParkedRead>>,
    waiting_count: usize,
    /// The reads whose leaf has been loaded, in one message for each edge.
    resumed: Vec<Reads>,
}

struct ParkedRead {
    edge_id: u8,
    item: ReadItem,
    query: Vec<u8>,
}

impl ParkedReads {
    fn is_full(&self) -> bool {
        self.waiting_count >= PARKED_QUERIES_MAX
    }

    fn awaits(&self, offset: u64) -> bool {
        self.waiting.contains_key(&offset)
    }

    fn park(&mut self, offset: u64, read: ParkedRead) {
        self.waiting.entry(offset).or_default().push(read);
        self.waiting_count += 1;
    }

    fn resume(&mut self, offset: u64) {
        for ParkedRead { edge_id, item, query } in self.waiting.remove(&offset).unwrap_or_default()
        {
            self.waiting_count -= 1;

            let position = self.resumed.iter().position(|reads| reads.edge_id == edge_id);
            let index = position.unwrap_or_else(|| {
                self.resumed.push(Reads { edge_id, ..Reads::default() });
                self.resumed.len() - 1
            });
            self.resumed[index].push(item, &query);
        }
    }

    fn resume_all(&mut self) {
        while let Some(&offset) = self.waiting.keys().next() {
            self.resume(offset);
        }
    }
}
