//! The apply stage's part in checkpoints: it writes them, and waits for leaves that a start has left on disk.

use quorate_base::planted::{self, Bug};
use quorate_base::{Block, Index, Nanos};
use quorate_realms::machine::CHECKPOINT_LEVEL;
use quorate_state::checkpoint::{Damaged, Parts};
use quorate_state::{Command, Wants};

use super::Apply;
use crate::checkpoints::{Checkpointer, Filling, Setup};
use crate::parcel::{ApplyOut, Reads};

/// When a query has to wait, the leaves of so many later ones are requested with its own.
const QUERIES_AHEAD: usize = 64;
/// A long command that blocks more often in one turn continues when all leaves are in memory.
const BLOCKING_READS_MAX: u64 = 64;

impl Apply {
    /// Call this before the first turn.
    pub fn set_checkpoints(&mut self, setup: Setup) {
        self.checkpointer = Checkpointer::new(&setup);
        self.setup = setup;
    }

    pub(super) fn has_checkpoints(&self) -> bool {
        self.machine.core().level() >= CHECKPOINT_LEVEL || planted::is(Bug::PagesTooEarly)
    }

    /// Whether decided batches that were in the log at the start are still to be applied.
    fn is_replaying(&self) -> bool {
        self.applied < self.replay.upto && !self.is_open()
    }

    /// When the next checkpoint may begin. It waits for a replay: clients wait for a start, but not for a checkpoint.
    fn checkpoint_begins_at(&self) -> Nanos {
        let at = self.checkpointer.begins_at(self.applied);
        let may = || self.serves() && self.saving.is_none() && self.has_checkpoints() && !self.is_replaying();
        if at < Nanos::MAX && self.is_between_batches() && may() { at } else { Nanos::MAX }
    }

    pub(super) fn begin_checkpoint(&mut self) {
        if self.checkpoint_begins_at() <= self.now {
            self.checkpointer.begin(self.now, self.last, &mut self.machine);
            self.notify_order(ApplyOut::Saving { index: self.last.index });
        }
    }

    /// Does a slice of each kind of work on checkpoints. Returns when there is more.
    pub(super) fn turn_checkpoints(&mut self, commands_wait: bool) -> Nanos {
        if self.halted {
            return Nanos::MAX;
        }
        self.begin_checkpoint();
        let has_work = |apply: &Apply| apply.checkpointer.has_work() && !apply.is_replaying();
        for _ in 0..self.checkpointer.slices(commands_wait) {
            if has_work(self)
                && let Some(news) = self.checkpointer.step(self.now, &mut self.machine)
            {
                self.notify_order(news);
                break;
            }
        }
        let has_more = self.restore_some() | self.fill_some() | has_work(self);
        let fill_at = self.filling.as_ref().map(|filling| filling.strips_from).filter(|at| *at > self.now);
        if has_more { self.now } else { self.checkpoint_begins_at().min(fill_at.unwrap_or(Nanos::MAX)) }
    }

    /// Starts reads of leaves, or finishes after the last one. Returns true if it has more to do at once.
    fn fill_some(&mut self) -> bool {
        let is_replaying = self.is_replaying();
        let Some(filling) = &mut self.filling else { return false };
        let counters = &self.setup.volume.checkpoints;
        counters.missing_leaves.set(filling.missing().count());
        counters.blocking_reads.set(filling.missing().blocking_reads());
        if filling.missing().count() == 0 {
            match filling.finish(&mut self.machine) {
                Ok(false) => return true,
                Ok(true) => self.filling = None,
                Err(why) => self.give_up(&why),
            }
            return false;
        }
        // The leaves of the next batches are read while earlier ones are applied.
        let skip = self.looked_ahead.0.saturating_sub(self.applied.0) as usize;
        let next = self.queue.get(skip).filter(|_| filling.looks_ahead());
        if let Some(batch) = next {
            let mut wants = Wants::new();
            Command::all(batch.body()).for_each(|command| _ = self.machine.wants(&command, &mut wants));
            filling.expect(&mut wants);
            self.looked_ahead = batch.index();
        }
        let is_preparing = filling.prepare(self.now, is_replaying);
        while let Some(read) = filling.read(self.now, &mut self.tickets, is_replaying) {
            self.told = true;
            self.lanes.order.0.post(ApplyOut::Store(read));
        }
        is_preparing || next.is_some()
    }

    pub(super) fn on_leaves(&mut self, ticket: u64, block: &Block) {
        if let Some(Err(why)) = self.filling.as_mut().map(|filling| filling.take(ticket, block)) {
            self.give_up(&why);
        }
    }

    /// Commands have been applied to a state that cannot be completed.
    fn give_up(&mut self, why: &Damaged) {
        self.filling.take().into_iter().for_each(|filling| filling.missing().give_up(why));
        self.halt(format!(
            "the checkpoint from which this node has started is damaged: {why}; start the node again"
        ));
    }

    /// Whether a command or query waits for leaves.
    pub(super) fn awaits_leaves(&self) -> bool {
        self.filling.as_ref().is_some_and(Filling::is_awaited)
    }

    /// While leaves are on disk: applies a command only if those that it needs are in memory. `None`: it has to wait.
    pub(super) fn with_leaves<R>(
        &mut self,
        command: &Command<'_>,
        apply: impl FnOnce(&mut Apply) -> R,
    ) -> Option<R> {
        let Some(filling) = self.filling.as_mut().filter(|filling| filling.is_incomplete()) else {
            return Some(apply(self));
        };
        let mut is_exact = false;
        if !filling.has(|wants| is_exact = self.machine.wants(command, wants)) {
            return None;
        }
        let before = filling.missing().blocking_reads();
        let result = apply(self);
        let Some(filling) = &mut self.filling else { return Some(result) };
        let blocking = filling.missing().blocking_reads() - before;
        // Reads that waited for this command were answered with it, and may have blocked, too.
        if is_exact && !self.sent_early && blocking > 0 {
            self.setup.volume.checkpoints.unforeseen_commands.add(1);
        }
        if blocking > BLOCKING_READS_MAX && self.machine.is_busy() {
            filling.await_all();
        }
        Some(result)
    }

    /// Whether the leaves for this query are in memory.
    pub(super) fn has_leaves_for(&mut self, reads: &Reads, at: usize) -> bool {
        let Some(filling) = self.filling.as_mut().filter(|filling| filling.is_incomplete()) else {
            return true;
        };
        if filling.is_awaited() {
            return false;
        }
        let name = |at: usize, wants: &mut Wants| {
            self.machine.query_wants(reads.items[at].realm, reads.query(at), wants)
        };
        if filling.has(|wants| name(at, wants)) {
            return true;
        }
        let mut wants = Wants::new();
        for later in (at + 1..reads.items.len()).take(QUERIES_AHEAD) {
            if wants.len() < QUERIES_AHEAD {
                name(later, &mut wants);
            }
        }
        filling.expect(&mut wants);
        false
    }

    /// The state was replaced.
    pub(super) fn fill(&mut self, filling: Option<Filling>) {
        self.setup
            .volume
            .checkpoints
            .missing_leaves
            .set(filling.as_ref().map_or(0, |filling| filling.missing().count()));
        (self.filling, self.looked_ahead) = (filling, Index(0));
    }
}
