//! The apply stage: applies decided batches to the state, sends outcomes and changes to the edges, answers reads, and saves and
//! loads snapshots and checkpoints. Every turn does a bounded slice of each.

mod alarms;
mod checkpoints;
mod images;
mod inspect;
mod paging;
mod pictures;
pub mod reads;
mod transfers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use images::{Load, Replay};
use paging::Paging;
use quorate_base::planted::{self, Bug};
use quorate_base::ports::Turn;
use quorate_base::{BootCount, Epoch, Index, Nanos, NodeId, Origin, work};
use quorate_journal::parcel::Base;
use quorate_journal::{Batch, flag};
use quorate_realms::kv::ops::Alarm;
use quorate_realms::machine::{Applied, Machine};
use quorate_realms::{Effects, Stamp};
use quorate_state::{Command, Envelope};
use reads::Answering;
use transfers::Transfers;

use crate::checkpoints::{Checkpointer, Setup, Tickets, Waiter};
use crate::lane::{self, Rx, Tx};
use crate::parcel::{ApplyIn, ApplyOut, Changes, EdgeOut, Outcomes, Pickup, Reads, Standing};
use crate::reads_after::ReadsAfter;
use crate::snapshots::Saving;

/// Commands applied in one turn: half a millisecond of small writes.
pub const COMMANDS_PER_TURN: usize = work::TURN / work::COMMAND;
/// Copying a page that a snapshot still needs costs as much of the turn's budget as this many commands.
pub const COMMANDS_PER_COPY: usize = 2;
/// A batch of this many bytes takes some twenty microseconds to apply.
const LONG_BYTES: usize = 8 << 10;
/// Bytes of changes that count as one more command: ending a session with many ephemerals is long work.
const CHANGES_PER_COMMAND: usize = 128;
/// The limit on pending commands from timers. Clients' commands wait behind them, and a lease's expiry deletes its keys. A realm
/// with expensive commands uses a lower limit.
const DUE_PENDING_MAX: usize = 128;
/// How often a leader looks for expired timers: those of one interval go into the log together.
const DUE_EVERY: Nanos = Nanos(10_000_000);

#[derive(Debug)]
pub struct ApplyLanes {
    pub order: (Tx<ApplyOut>, Rx<ApplyIn>),
    /// One per edge, in order of their lane numbers.
    pub edges: Vec<(Tx<EdgeOut>, Rx<Reads>)>,
}

pub struct Apply {
    machine: Machine,
    me: NodeId,
    boot: BootCount,
    lanes: ApplyLanes,
    queue: VecDeque<Batch>,
    /// How far the first batch of the queue is applied.
    at: Cursor,
    /// Copied pages that are already charged to a turn's budget.
    copied: u64,
    work: usize,
    applied: Index,
    /// The point after the last applied batch.
    last: Base,
    /// The time of this turn.
    now: Nanos,
    /// By lane: local reads that wait for a write that is not applied yet.
    reads_after: Vec<ReadsAfter>,
    /// A part of a batch's outcomes was sent early, and has taken room in the edges' lanes.
    sent_early: bool,
    /// Confirmed reads that wait for their index.
    waiting: BTreeMap<Index, Vec<Reads>>,
    leading: bool,
    /// The epoch that this node is about to lead. Once its first batch is applied, all earlier commits are applied too.
    leading_epoch: Option<Epoch>,
    ticks: Nanos,
    /// Leader: the cluster's time at a moment of this machine's clock, and when `ticks` is next updated from it.
    clock: Option<(Nanos, Nanos)>,
    tick_at: Nanos,
    saving: Option<Saving>,
    replay: Replay,
    loading: Option<Load>,
    setup: Setup,
    checkpointer: Checkpointer,
    paging: Paging,
    transfers: Transfers,
    tickets: Tickets,
    /// Backups that wait for the end of a batch.
    pickups: Vec<Pickup>,
    effects: Effects,
    /// Outcomes of this turn by lane, changes of this turn, own sequences applied.
    outcomes: Vec<Outcomes>,
    changes: Changes,
    own: Vec<(u8, u64)>,
    /// Edge lanes to notify that a snapshot replaced the state: (lane, first sequence that may have an outcome).
    jumped: Vec<(u8, u64)>,
    /// Touches of sessions and leases that are unknown here: checked again when all batches are applied.
    unknown_touches: Vec<(NodeId, Vec<(u8, u64)>)>,
    /// This turn has sent order a message that it must act on.
    told: bool,
    /// The feature level that order knows to be in force.
    level: u16,
    /// Leader: commands of its timers that are in the log and not yet applied.
    due_pending: usize,
    reads: Answering,
    stateless: bool,
    digest_every: u64,
    /// The current batch has the first command after a node's start.
    has_start: bool,
    halted: bool,
    /// Alarms of the kv realm that this process has logged.
    alarms: Vec<Alarm>,
    /// The largest command of this round.
    largest: (Nanos, usize, Envelope),
    /// This node's standing, which doors show together with the state.
    standing: Arc<Standing>,
    /// Batches that were begun, for a simulator that compares the state with the log.
    witnessed: Option<Vec<Batch>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// Offset of the next command in the body.
    offset: usize,
    /// The command there has begun and wants another turn.
    again: bool,
    /// Up to here the state has prefetched what the commands need.
    prefetched: usize,
    /// For a planted bug: the command has waited for leaves.
    has_waited: bool,
}

impl Apply {
    /// If there is a base, a snapshot has to be loaded before anything is applied.
    /// The replicas compare digests every `digest_every` batches, and after the first command of a node that has started.
    pub fn new(
        machine: Machine,
        me: NodeId,
        boot: BootCount,
        base: Base,
        digest_every: u64,
        lanes: ApplyLanes,
    ) -> Apply {
        let outcomes = lanes.edges.iter().map(|_| Outcomes::default()).collect();
        let reads_after = lanes.edges.iter().map(|_| ReadsAfter::default()).collect();
        Apply {
            machine,
            me,
            boot,
            lanes,
            queue: VecDeque::new(),
            at: Cursor::default(),
            copied: 0,
            work: 0,
            applied: base.index,
            last: base,
            now: Nanos(0),
            reads_after,
            sent_early: false,
            waiting: BTreeMap::new(),
            leading: false,
            leading_epoch: None,
            ticks: base.ticks,
            clock: None,
            tick_at: Nanos(0),
            saving: None,
            replay: Replay::default(),
            loading: None,
            setup: Setup::default(),
            checkpointer: Checkpointer::new(&Setup::default()),
            paging: Paging::default(),
            transfers: Transfers::default(),
            tickets: Tickets::default(),
            pickups: Vec::new(),
            effects: Effects::default(),
            outcomes,
            changes: Changes::default(),
            own: Vec::new(),
            jumped: Vec::new(),
            unknown_touches: Vec::new(),
            told: false,
            level: 1,
            due_pending: 0,
            reads: Answering::default(),
            stateless: base.index.0 > 0,
            digest_every,
            has_start: false,
            halted: false,
            alarms: Vec::new(),
            largest: (Nanos(0), 0, Envelope::default()),
            standing: Arc::default(),
            witnessed: None,
        }
    }

    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    pub fn standing(&self) -> &Standing {
        &self.standing
    }

    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The digest of the state at `applied`; `None` while a batch is only partly applied, or a snapshot is missing.
    pub fn digest(&mut self) -> Option<u128> {
        (self.is_between_batches() && self.loading.is_none() && !self.stateless)
            .then(|| self.machine.digest())
    }

    fn is_between_batches(&self) -> bool {
        self.at.offset == 0 && !self.at.again
    }

    /// Whether a lane has input. Reads that wait for the state or for a leaf do not count.
    pub fn pending(&self) -> bool {
        !self.lanes.order.1.is_empty()
            || (self.serves()
                && self.is_open()
                && !self.awaits_leaves(Waiter::Query)
                && self.lanes.edges.iter().any(|(_, reads)| !reads.is_empty()))
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_news(&self) -> bool {
        self.pending() || !self.queue.is_empty() || self.owes_answers() || self.lanes.order.0.may_settle()
    }

    /// Whether there is a state that is not being replaced.
    fn serves(&self) -> bool {
        self.loading.is_none() && !self.stateless && !self.halted && self.jumped.is_empty()
    }

    /// Whether applying the current batches takes longer than handing requests to the kernel.
    pub fn has_long_work(&mut self) -> bool {
        if self.halted {
            return false;
        }
        self.take_order();
        self.serves() && self.queue.iter().any(|batch| batch.body().len() >= LONG_BYTES)
    }

    pub fn turn(&mut self, now: Nanos) -> Turn {
        self.now = now;
        let settled = self.lanes.order.0.settle();
        if self.halted {
            let deadline = if settled { Nanos::MAX } else { now.plus(lane::RETRY) };
            return Turn { again: false, deadline };
        }
        if self.largest.0 != now {
            self.largest = (now, 0, Envelope::default());
        }
        self.take_order();
        self.tick(now);
        self.announce_jump();
        let (mut due_at, was_open, was_at) = (Nanos::MAX, self.is_open(), (self.applied, self.at.offset));
        if self.serves() {
            self.revoke_pictures();
            self.begin_reads();
            // Reads that were sent before a write arrive before it, and must not see it, nor a half-applied command.
            if self.machine.is_torn() {
                self.apply_some();
            } else if self.answer_local() {
                self.apply_some();
                self.end_reads();
            }
            if self.queue.is_empty() && self.lanes.order.0.room() > 4 + self.unknown_touches.len() {
                let touches = std::mem::take(&mut self.unknown_touches);
                touches.into_iter().for_each(|(from, ids)| self.touch(from, ids));
                self.log_alarms();
            }
            if !self.machine.is_torn() {
                self.answer_waiting();
            }
            self.count_reads();
            self.publish_users();
            due_at = self.propose_due();
        }
        self.save_some(now);
        self.freeze_for_backups();
        // Commands that make no progress wait for something else than this stage.
        let commands_wait = !self.queue.is_empty() && was_at != (self.applied, self.at.offset);
        let checkpoint_at = if self.lanes.order.0.room() > 4 {
            self.turn_checkpoints(commands_wait)
        } else {
            now.plus(lane::RETRY)
        };
        let more = !self.queue.is_empty() && !self.awaits_leaves(Waiter::Command) && !self.is_held_back();
        let more = more || self.owes_answers() && !self.machine.is_torn();
        let more = more && self.serves() && self.others_have_room();
        let more = more && (self.machine.is_torn() || !self.awaits_leaves(Waiter::Query));
        let more = more || !self.jumped.is_empty() || !was_open && self.is_open();
        let save_at = if self.lanes.order.0.room() > 4 { self.save_at() } else { now.plus(lane::RETRY) };
        let save_at = save_at.min(checkpoint_at);
        let again = std::mem::take(&mut self.told) || more && !self.halted || save_at <= now;
        let waits = !self.queue.is_empty() || self.must_answer() || self.owes_answers();
        let waits = waits && self.serves() || !self.lanes.order.0.settle();
        let deadline = if waits { now.plus(lane::RETRY) } else { Nanos::MAX };
        Turn { again, deadline: deadline.min(save_at).min(due_at) }
    }

    /// Leader: the cluster's time advances with this machine's clock.
    fn tick(&mut self, now: Nanos) {
        if let Some((at, ticks)) = self.clock
            && now >= self.tick_at
        {
            self.tick_at = now.plus(DUE_EVERY);
            self.ticks = self.ticks.max(ticks.plus(now.since(at)));
        }
    }

    /// An unknown session may have been opened in a batch that node `from` has applied and this node has not.
    fn touch(&mut self, from: NodeId, mut ids: Vec<(u8, u64)>) {
        let (machine, now) = (&mut self.machine, self.ticks);
        ids.retain(|&(realm, id)| !machine.touch(realm, id, now));
        if ids.is_empty() {
            return;
        }
        match self.queue.is_empty() {
            true => self.notify_order(ApplyOut::Gone { to: from, ids }),
            false => self.unknown_touches.push((from, ids)),
        }
    }

    /// Notifies the edges of a replaced state before sending any new results. Waits if an edge's lane is full.
    fn announce_jump(&mut self) {
        let edges = &mut self.lanes.edges;
        self.jumped.retain(|&(lane, below)| {
            let (tx, _) = &mut edges[usize::from(lane)];
            let full = tx.room() == 0;
            if !full {
                tx.send(EdgeOut::Unknown { below });
            }
            full
        });
    }

    fn take_order(&mut self) {
        while let Some(parcel) = self.lanes.order.1.take() {
            match parcel {
                ApplyIn::Committed(batches) => self.queue.extend(batches),
                ApplyIn::OpenAt(index) => self.open_at(index),
                ApplyIn::ReadAt { index, reads } => self.waiting.entry(index).or_default().extend(reads),
                ApplyIn::Standing(standing) => {
                    if standing.members != self.standing.members {
                        self.machine.set_members(standing.members.clone());
                    }
                    self.standing = standing;
                }
                ApplyIn::Leading(epoch) => {
                    self.clock = None;
                    self.leading_epoch = epoch;
                    self.leading = planted::is(Bug::LeadBeforeOpen) && epoch.is_some();
                    self.due_pending = 0;
                    self.unknown_touches.clear();
                    if self.leading {
                        self.machine.lead(self.ticks);
                    } else if epoch.is_some() {
                        // This node's time from an earlier epoch may be ahead of the cluster's time.
                        self.ticks = Nanos(0);
                    }
                }
                ApplyIn::Clock { at, ticks } => (self.clock, self.tick_at) = (Some((at, ticks)), at),
                ApplyIn::Room(bytes) => self.machine.set_room(bytes),
                ApplyIn::Touches { from, at, ids } => {
                    self.ticks = self.ticks.max(at);
                    self.touch(from, ids);
                }
                parcel => self.take_storage(parcel),
            }
        }
    }

    // Commands.

    /// Whether the lanes to the edges and to order have room for a batch's output. Batches wait while they do not.
    fn others_have_room(&self) -> bool {
        self.lanes.order.0.room() > 4 && self.lanes.edges.iter().all(|(tx, _)| tx.room() > 4)
    }

    fn apply_some(&mut self) {
        let mut budget = COMMANDS_PER_TURN;
        let before = self.applied;
        while budget > 0 && self.others_have_room() && !self.is_held_back() {
            let next = self.queue.front().filter(|batch| batch.index() <= self.reads.upto);
            let Some(batch) = next.cloned() else { break };
            assert_eq!(batch.index(), self.applied.next(), "batches are applied in order");
            match self.apply_batch(&batch, &mut budget) {
                Ok(true) => {
                    self.queue.pop_front();
                    self.at = Cursor::default();
                    self.applied = batch.index();
                    self.after_batch(&batch);
                }
                Ok(false) => {}
                Err(why) => return self.halt(why),
            }
            self.hand_out(batch.index());
        }
        self.work += (COMMANDS_PER_TURN - budget) * work::COMMAND;
        if self.applied > before {
            let (own, size) = (std::mem::take(&mut self.own), self.machine.weigh());
            self.lanes.order.0.post(ApplyOut::Applied { index: self.applied, own, size });
        }
    }

    /// Returns true when the whole batch is applied.
    fn apply_batch(&mut self, batch: &Batch, budget: &mut usize) -> Result<bool, String> {
        let head = batch.head();
        let mut stamp =
            Stamp { index: head.index, wall_ms: head.wall_ms, ticks: head.ticks, ..Stamp::default() };
        if planted::is(Bug::ApplyOwnClock) {
            stamp.wall_ms += u64::from(self.me.0);
        }
        self.ticks = self.ticks.max(head.ticks);
        if let Some(seen) = self.witnessed.as_mut().filter(|_| self.at.prefetched == 0) {
            seen.push(batch.clone());
        }
        let body = batch.body();
        while self.at.offset < body.len() {
            if std::mem::take(&mut self.sent_early) && (!self.others_have_room() || self.must_answer()) {
                *budget = 0;
            }
            if *budget == 0 {
                return Ok(false);
            }
            *budget -= 1;
            let mut rest = &body[self.at.offset..];
            if self.at.offset >= self.at.prefetched {
                self.at.prefetched = self.at.offset + self.machine.foresee(rest).max(1);
                *budget = budget.saturating_sub(self.fresh_copies() * COMMANDS_PER_COPY);
            }
            let command = Command::take(&mut rest).ok_or_else(|| broken(batch))?;
            let applied =
                self.with_leaves(&command, |apply| apply.apply_command(&stamp, &command)).transpose()?;
            if applied != Some(true) {
                self.at.again |= applied.is_some();
                *budget = 0;
                return Ok(false);
            }
            let extra = self.effects.changes.len() / CHANGES_PER_COMMAND + self.effects.work / work::COMMAND;
            *budget = budget.saturating_sub(extra + self.effects.reply.len() / work::COMMAND);
            if self.at.again {
                *budget = 0; // Reads have waited for this command.
            }
            if command.envelope.origin == Origin::default() {
                self.due_pending = self.due_pending.saturating_sub(1);
            }
            self.at = Cursor { offset: body.len() - rest.len(), again: false, ..self.at };
        }
        Ok(true)
    }

    /// Returns false if the command needs another turn.
    fn apply_command(&mut self, stamp: &Stamp, command: &Command<'_>) -> Result<bool, String> {
        let Envelope { origin, sequence, realm, .. } = command.envelope;
        let mine = origin.node() == self.me && origin.boot() == self.boot;
        let lane = usize::from(origin.lane());
        let mine = mine && lane < self.outcomes.len();
        let fresh = match self.machine.apply(stamp, command, mine, &mut self.effects) {
            Ok(Applied::Again) => return Ok(false),
            Ok(Applied::Done) => true,
            Ok(Applied::Dropped(_)) => false, // The first copy of it had the outcome.
            Err(why) => return Err(why.to_string()),
        };
        self.has_start |= fresh && sequence == 1;
        let bytes = command.payload.len() + self.effects.changes.len() + self.effects.reply.len();
        if bytes > self.largest.1 {
            (self.largest.1, self.largest.2) = (bytes, command.envelope);
        }
        if !self.effects.changes.is_empty() {
            self.changes.bytes.extend_from_slice(&self.effects.changes);
            self.changes.items.push((realm, self.changes.bytes.len() as u32));
        }
        if mine && fresh {
            let outcomes = &mut self.outcomes[lane];
            outcomes.replies.extend_from_slice(&self.effects.reply);
            outcomes.items.push((sequence, outcomes.replies.len() as u32));
            match self.own.iter_mut().find(|own| usize::from(own.0) == lane) {
                Some(own) => own.1 = sequence,
                None => self.own.push((lane as u8, sequence)),
            }
            self.reads_after[lane].reach(sequence);
            if self.reads_after[lane].is_ready() {
                self.hand_out(stamp.index);
                self.answer_ready(lane);
                self.sent_early = true;
            }
        }
        Ok(true)
    }

    /// Sends one parcel to each edge that has to deliver changes, which come first, or outcomes.
    fn hand_out(&mut self, index: Index) {
        self.publish_users();
        let changes = Arc::new(std::mem::take(&mut self.changes));
        for ((tx, _), outcomes) in self.lanes.edges.iter_mut().zip(&mut self.outcomes) {
            if outcomes.items.is_empty() && changes.items.is_empty() {
                continue;
            }
            let room = (outcomes.items.len(), outcomes.replies.len());
            let mut parcel = std::mem::take(outcomes);
            parcel.index = index;
            if planted::is(Bug::RepliesBeforeEvents) && !changes.items.is_empty() {
                tx.send(EdgeOut::Outcomes(std::mem::take(&mut parcel)));
            }
            parcel.changes = changes.clone();
            tx.send(EdgeOut::Outcomes(parcel));
            // The next turn is likely to be about as large.
            outcomes.items.reserve(room.0);
            outcomes.replies.reserve(room.1.min(reads::PARCEL_BYTES));
        }
    }

    pub(crate) fn announce_level(&mut self) {
        let level = self.machine.core().level();
        if std::mem::replace(&mut self.level, level) != level {
            self.notify_order(ApplyOut::Level(level));
        }
    }

    fn after_batch(&mut self, batch: &Batch) {
        self.machine.end_batch();
        self.announce_level();
        if batch.has(flag::OPEN) && self.leading_epoch == Some(batch.head().epoch) && !self.leading {
            self.leading = true;
            self.machine.lead(self.ticks);
        }
        let index = batch.index();
        if std::mem::take(&mut self.has_start) || index.0.is_multiple_of(self.digest_every) {
            self.lanes.order.0.post(ApplyOut::Digest { index, digest: self.machine.digest() });
        }
        self.last = Base::of(batch.head());
        self.save_after(batch);
        self.freeze_for_backups();
    }

    /// Leader: proposes the commands of expired timers. Returns when to look again.
    fn propose_due(&mut self) -> Nanos {
        let Some((at, ticks)) = self.clock.filter(|_| self.leading) else { return Nanos::MAX };
        let next = self.machine.next_due();
        if next > self.ticks {
            return if next == Nanos::MAX { next } else { at.plus(next.since(ticks)).max(self.tick_at) };
        }
        let limit = DUE_PENDING_MAX - self.due_pending.min(DUE_PENDING_MAX);
        if limit == 0 || self.lanes.order.0.room() < 4 {
            return self.tick_at;
        }
        let mut commands = Vec::new();
        let count = self.machine.due(self.ticks, limit, &mut commands);
        if count > 0 {
            self.due_pending += count;
            self.notify_order(ApplyOut::Due { count: count as u32, commands });
        }
        self.tick_at
    }

    /// Sends order a message that it must act on, and asks for another turn: order has already run in this round, and nothing
    /// else may wake the loop. Mere progress is not sent this way: it can wait for order's next turn.
    fn notify_order(&mut self, news: ApplyOut) {
        self.told = true;
        self.lanes.order.0.post(news);
    }

    fn halt(&mut self, why: String) {
        self.halted = true;
        self.notify_order(ApplyOut::Halt(why));
    }
}

fn broken(batch: &Batch) -> String {
    format!(
        "batch {} of epoch {} contains an invalid command; its leader runs another release",
        batch.index(),
        batch.epoch()
    )
}

#[cfg(test)]
mod tests;
