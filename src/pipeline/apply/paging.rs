//! Keeps the state within its memory budget. Leaves that were not used lately leave memory, and come back before a command or
//! query needs them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use quorate_base::planted::{self, Bug};
use quorate_base::{Index, Nanos, NodeId};
use quorate_state::checkpoint::{Fill, Hand};
use quorate_state::{Command, Wants};

use super::Apply;
use crate::checkpoints::{Mending, Pager, Waiter};
use crate::parcel::{ApplyOut, ReadItem, Reads};

/// After so many batches that had all their leaves, later ones are no longer searched for missing leaves in advance.
const CALM_BATCHES: u64 = 32;
/// When a query holds up later ones, the leaves of so many of those are requested with its own.
const QUERIES_AHEAD: usize = 64;
/// The most queries that wait aside. Beyond that, a query that waits holds up the others.
const PARKED_MAX: usize = 4096;
/// The bytes of repaired leaves that are kept for pictures, beside the last one.
const REPAIRED_MAX: usize = 4 << 20;
/// Eviction passes one more inner node in a turn for each so many bytes above the budget.
const EXCESS_PER_NODE: u64 = 32 << 10;
const NODES: std::ops::RangeInclusive<u64> = 8..=512;
/// It ends its slice after so many leaves: a third of a millisecond.
const EVICTIONS: u64 = 1024;
/// After so many laps without an eviction, only changed leaves are left. The first may be partial, and the second ends all uses.
const LAPS: u8 = 3;

#[derive(Default)]
pub(super) struct Paging {
    pub pager: Pager,
    mending: Mending,
    /// Commands and queries name their leaves: some are away, or soon will be.
    is_on: bool,
    wants: Wants,
    /// The leaves of all batches up to this one were requested.
    looked_ahead: Index,
    /// The batch in which a command last lacked a leaf, or was found to lack one.
    missed: Index,
    /// By the position of their leaf: reads of one key that wait aside, each with its lane. And their number.
    parked: BTreeMap<u64, Vec<(u8, ReadItem, Vec<u8>)>>,
    parked_count: usize,
    /// Parked reads whose leaf has arrived. They come before the next command, which might change that leaf.
    pub resumed: Vec<Reads>,
    hand: Hand,
    /// Laps that eviction has left before it rests.
    laps: u8,
    has_warned: bool,
}

impl Paging {
    /// More leaves can be evicted than before.
    pub fn wake(&mut self) {
        self.laps = LAPS;
    }

    fn resume(&mut self, at: u64) {
        for (lane, item, query) in self.parked.remove(&at).unwrap_or_default() {
            self.parked_count -= 1;
            let nth = self.resumed.iter().position(|reads| reads.lane == lane).unwrap_or_else(|| {
                self.resumed.push(Reads { lane, ..Reads::default() });
                self.resumed.len() - 1
            });
            let reads = &mut self.resumed[nth];
            reads.queries.extend_from_slice(&query);
            reads.items.push(ReadItem { end: reads.queries.len() as u32, ..item });
        }
    }
}

/// Whether a query can be answered now.
#[derive(PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// It waits aside, and comes again.
    Parked,
    Waits,
}

impl Apply {
    /// The state was replaced.
    pub(super) fn restart_paging(&mut self) {
        while let Some((&at, _)) = self.paging.parked.first_key_value() {
            self.paging.resume(at);
        }
        self.paging = Paging { resumed: std::mem::take(&mut self.paging.resumed), ..Paging::default() };
        self.checkpointer.weigh(&self.machine);
        self.paging.pager.fill = Some((self.now.plus(self.setup.limits.fill_delay), Fill::new()));
        self.paging.wake();
        self.publish_paging();
    }

    pub(super) fn awaits_leaves(&self, waiter: Waiter) -> bool {
        self.paging.pager.is_awaited(waiter)
    }

    /// Applies a command only if the leaves that it needs are in memory. `None`: it has to wait.
    pub(super) fn with_leaves<R>(
        &mut self,
        command: &Command<'_>,
        apply: impl FnOnce(&mut Apply) -> R,
    ) -> Option<R> {
        if !self.paging.is_on {
            return Some(apply(self));
        }
        let Paging { pager, wants, resumed, missed, .. } = &mut self.paging;
        if pager.is_awaited(Waiter::Command) || !resumed.is_empty() && !self.machine.is_torn() {
            return None;
        }
        wants.clear();
        let is_exact = self.machine.wants(command, wants);
        let is_trusted =
            planted::is(Bug::EvictWanted) && std::mem::replace(&mut self.at.has_waited, !wants.is_empty());
        if !wants.is_empty() && !is_trusted {
            *missed = self.applied.max(*missed);
            pager.demand(Some(Waiter::Command), wants);
            return None;
        }
        let before = self.machine.loans();
        let result = apply(self);
        // Reads that waited for this command were answered with it, and may have blocked, too.
        if is_exact && !self.sent_early && self.machine.loans() > before {
            self.setup.volume.checkpoints.unforeseen_commands.add(1);
        }
        Some(result)
    }

    /// Requests the leaves of this query that are away.
    pub(super) fn prepare_query(&mut self, reads: &Reads, at: usize) -> Readiness {
        let Paging { pager, wants, parked, parked_count, is_on: true, .. } = &mut self.paging else {
            return Readiness::Ready;
        };
        if pager.is_awaited(Waiter::Query) {
            return Readiness::Waits;
        }
        let (item, query) = (reads.items[at], reads.query(at));
        wants.clear();
        let is_single = self.machine.query_wants(item.realm, item.user, query, wants);
        match wants[..] {
            [] => return Readiness::Ready,
            // Nothing can change the leaf while it is away. So the answer is as right later as it would be now.
            [want] if is_single && *parked_count < PARKED_MAX => {
                pager.demand(None, wants);
                parked.entry(want.at()).or_default().push((reads.lane, item, query.to_vec()));
                *parked_count += 1;
                return Readiness::Parked;
            }
            _ => pager.demand(Some(Waiter::Query), wants),
        }
        wants.clear();
        for later in (at + 1..reads.items.len()).take(QUERIES_AHEAD) {
            if wants.len() < QUERIES_AHEAD {
                self.machine.query_wants(
                    reads.items[later].realm,
                    reads.items[later].user,
                    reads.query(later),
                    wants,
                );
            }
        }
        pager.expect(wants);
        Readiness::Waits
    }

    /// Takes the bytes of a read, if it was for leaves.
    pub(super) fn on_leaves(&mut self, ticket: u64, bytes: &[u8]) -> bool {
        let leaves = self.paging.pager.take(&mut self.machine, ticket, bytes);
        if leaves > 0 {
            self.setup.volume.checkpoints.leaf_reads.add(leaves as u64);
            self.on_arrivals();
        }
        leaves > 0
    }

    fn on_arrivals(&mut self) {
        while let Some(at) = self.paging.pager.ended.pop() {
            self.paging.resume(at);
        }
        self.paging.wake();
        self.paging.mending.wake();
        self.checkpointer.wake();
    }

    /// A peer asks for the records of a leaf that is damaged on its disk.
    pub(super) fn lend_leaf(&mut self, to: NodeId, at: u64, request: &[u8]) {
        let (ledger, bringer) = (&self.checkpointer.ledger, &mut self.paging.pager.bringer);
        if let Some(bytes) = ledger.lend(&mut self.machine, bringer, request) {
            self.notify_order(ApplyOut::Leaf { to, at, bytes });
        }
    }

    pub(super) fn on_lent_leaf(&mut self, from: NodeId, at: u64, bytes: &[u8]) {
        let Paging { pager, mending, .. } = &mut self.paging;
        if let Some(want) =
            mending.on_answer((&self.checkpointer.ledger, pager), &mut self.machine, at, bytes)
        {
            tracing::info!(%from, "a damaged leaf is repaired with the records of a peer");
            self.setup.volume.checkpoints.repaired_leaves.add(1);
            let mut damage = self.setup.volume.damage();
            while damage.repaired.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > REPAIRED_MAX {
                damage.repaired.pop_back();
            }
            damage.repaired.push_front((want, bytes.to_vec()));
            drop(damage);
            self.on_arrivals();
        }
    }

    /// Whether eviction or a repair waits for the index that a start has not built yet.
    pub(super) fn needs_index(&self) -> bool {
        let ledger = &self.checkpointer.ledger;
        !ledger.has_index() && (ledger.is_searching() || self.setup.limits.excess() > 0)
    }

    /// Starts reads, repairs and evicts. Returns when there is more to do.
    pub(super) fn turn_paging(&mut self) -> Nanos {
        let Some(root) = self.checkpointer.root.clone().filter(|_| self.setup.reader.is_some()) else {
            self.publish_paging();
            return Nanos::MAX;
        };
        self.machine.return_loans();
        let mut next = self.mend().min(if self.look_ahead() | self.evict() { self.now } else { Nanos::MAX });
        // A replay has the disk to itself, because clients wait for it.
        let (is_replaying, pager) = (self.is_replaying(), &mut self.paging.pager);
        pager.fill.take_if(|_| self.checkpointer.is_tight() || self.machine.away() == 0);
        let fill_at = pager.fill.as_ref().filter(|_| !is_replaying).map_or(Nanos::MAX, |(at, _)| *at);
        let fills = fill_at <= self.now;
        if !fills || pager.prepare_fill(&self.checkpointer.ledger) {
            next = next.min(fill_at);
        }
        while let Some(read) = pager
            .read(&root, &mut self.tickets)
            .or_else(|| fills.then(|| pager.read_strip(&root, &mut self.tickets))?)
        {
            self.told = true;
            self.lanes.order.0.post(ApplyOut::Store(read));
        }
        if !pager.ended.is_empty() {
            self.on_arrivals();
            next = self.now;
        }
        self.publish_paging();
        next
    }

    fn publish_paging(&mut self) {
        let (volume, away) = (&self.setup.volume, self.machine.away());
        self.paging.is_on = away > 0 || self.checkpointer.is_tight();
        volume.checkpoints.missing_leaves.set(away);
        volume.is_receiving.set(self.transfers.is_receiving().into());
        volume.checkpoints.memory_used_bytes.set((self.setup.limits.used)());
        volume.checkpoints.blocking_reads.set(volume.blocking_reads.load(Ordering::Relaxed));
        if volume.checkpoints.damaged_leaves.read() != self.paging.mending.count() {
            let names = self.checkpointer.root.as_ref().map(|root| self.paging.mending.names(root));
            volume.damage().places = names.unwrap_or_default();
            volume.checkpoints.damaged_leaves.set(self.paging.mending.count());
        }
    }

    /// Requests the leaves of another batch, to be read while earlier ones are applied. Returns false if there is none.
    fn look_ahead(&mut self) -> bool {
        let Paging { pager, wants, looked_ahead, missed, is_on, .. } = &mut self.paging;
        let skip = looked_ahead.0.saturating_sub(self.applied.0) as usize;
        let may_miss = *is_on && self.applied.0 <= missed.0 + CALM_BATCHES;
        let Some(batch) = self.queue.get(skip).filter(|_| may_miss && pager.looks_ahead()) else {
            return false;
        };
        wants.clear();
        let rest = &batch.body()[if skip == 0 { self.at.offset } else { 0 }..];
        Command::all(rest).for_each(|command| _ = self.machine.wants(&command, wants));
        if !wants.is_empty() {
            *missed = batch.index();
        }
        pager.expect(wants);
        *looked_ahead = batch.index();
        true
    }

    /// Returns when the repair of leaves has more to do.
    fn mend(&mut self) -> Nanos {
        let (Paging { pager, mending, parked, .. }, ledger) =
            (&mut self.paging, &mut self.checkpointer.ledger);
        if mending.is_idle(ledger, pager) {
            return Nanos::MAX;
        }
        let next = mending.turn(self.now, (ledger, pager), &mut self.machine, |at, request| {
            self.told = true;
            self.lanes.order.0.post(ApplyOut::AskLeaf { at, request });
        });
        self.checkpointer.on_mending();
        let long_ago = Nanos(self.now.0.saturating_sub(self.setup.limits.mend_patience.0));
        if mending.rotten_before(long_ago).any(|at| pager.awaits(at) || parked.contains_key(&at)) {
            let why = "a leaf that a client needs is damaged, and no peer has supplied it";
            self.setup.reader.iter().for_each(|reader| reader.start_over(why));
            self.halt(format!("{why}; start the node again"));
        }
        next
    }

    /// Evicts a slice of leaves if memory is short. Returns true if more should follow.
    fn evict(&mut self) -> bool {
        let (limits, before) = (self.setup.limits, self.machine.away());
        if limits.excess() == 0 || self.paging.laps == 0 || !self.checkpointer.ledger.has_index() {
            return false;
        }
        self.keep_awaited_leaves();
        for _ in 0..(limits.excess() / EXCESS_PER_NODE).clamp(*NODES.start(), *NODES.end()) {
            // A slice ends with its lap, so that it passes no leaf twice.
            let is_lap = self.checkpointer.ledger.evict(&mut self.paging.hand, &mut self.machine);
            self.paging.laps -= u8::from(is_lap);
            if is_lap || limits.excess() == 0 || self.machine.away() - before >= EVICTIONS {
                break;
            }
        }
        let evicted = self.machine.away() - before;
        self.setup.volume.checkpoints.evicted_leaves.add(evicted);
        if evicted > 0 {
            self.paging.wake();
        } else if self.paging.laps == 0
            && limits.memory > 0
            && !std::mem::replace(&mut self.paging.has_warned, true)
        {
            tracing::warn!(
                "this node needs more than its memory budget, even with all unchanged leaves on disk; compact the history, or \
                 raise --memory"
            );
        }
        true
    }

    /// Marks the leaves of the next command and query as used. Otherwise each one that arrives could displace another.
    fn keep_awaited_leaves(&mut self) {
        let wants = &mut self.paging.wants;
        let next = self.queue.front().and_then(|batch| Command::take(&mut &batch.body()[self.at.offset..]));
        if let Some(command) = next.filter(|_| !planted::is(Bug::EvictWanted)) {
            self.machine.wants(&command, wants);
        }
        if let Some((reads, at)) = self.reads.parcel.as_ref().filter(|(reads, at)| *at < reads.items.len()) {
            self.machine.query_wants(reads.items[*at].realm, reads.items[*at].user, reads.query(*at), wants);
        }
        wants.clear();
    }
}
