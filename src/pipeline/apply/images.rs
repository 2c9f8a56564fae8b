//! Saves snapshots of the state slice by slice, and replaces the state by a snapshot or a checkpoint once that is loaded.

use quorate_base::planted::{self, Bug};
use quorate_base::{Block, Index, Nanos, Origin};
use quorate_journal::parcel::{Base, StoreIn};
use quorate_journal::{Batch, flag};
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{Ledger, Missing};
use quorate_state::snapshot::Measure;

use super::{Apply, Cursor};
use crate::checkpoints::{Filling, Progress, Restored, Restoring};
use crate::parcel::{ApplyOut, FrozenState, Pickup};
use crate::snapshots::{Loading, Saving};

/// The log above the snapshot, as it was found at the start.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub upto: Index,
    /// Bytes replayed since the last snapshot, and the amount that justifies another snapshot.
    bytes: u64,
    threshold: u64,
}

/// A state that is being loaded. Each load begins as that of a checkpoint, until the first page shows the format.
pub(super) enum Load {
    Checkpoint(Box<Restoring>),
    Snapshot(Box<Loading>),
}

impl Load {
    pub fn base(&self) -> Base {
        match self {
            Load::Checkpoint(restoring) => restoring.base,
            Load::Snapshot(loading) => loading.base(),
        }
    }
}

impl Apply {
    /// Pages copied since the last call. Pages are copied only while a snapshot needs the old ones.
    pub(super) fn fresh_copies(&mut self) -> usize {
        if self.saving.is_none() {
            return 0;
        }
        let copied = self.machine.copied();
        copied.saturating_sub(std::mem::replace(&mut self.copied, copied)) as usize
    }

    /// At the start, this node's log ends at `upto`. A node that is killed repeatedly would replay the same log each time until
    /// the cluster makes its next snapshot. So a node that has replayed more than `threshold` bytes makes a snapshot of its own.
    pub fn expect(&mut self, upto: Index, threshold: u64) {
        self.replay = Replay { upto, bytes: 0, threshold };
    }

    /// Whether this batch ends the replay, and the replay was long enough that a snapshot pays off after a few starts.
    fn ends_long_replay(&mut self, batch: &Batch) -> bool {
        if batch.index() > self.replay.upto {
            return false;
        }
        let length = batch.block().padded().len() as u64;
        self.replay.bytes = if batch.has(flag::SNAPSHOT) { 0 } else { self.replay.bytes + length };
        batch.index() == self.replay.upto
            && self.replay.bytes > self.replay.threshold.max(self.machine.weigh() / 4)
    }

    /// Begins a snapshot or a checkpoint after this batch, if one is due.
    pub(super) fn save_after(&mut self, batch: &Batch) {
        let (index, is_asked) = (batch.index(), self.ends_long_replay(batch) || batch.has(flag::SNAPSHOT));
        if self.has_checkpoints() {
            self.checkpointer.on_batch(self.now, batch.block().padded().len() as u64, &self.machine);
            if is_asked {
                self.checkpointer.want(index);
            }
            self.begin_checkpoint();
        } else if is_asked && self.saving.is_none() {
            let stale = planted::is(Bug::SnapshotWrongIndex) && self.queue.len() > 1;
            let (whole, frozen) = (self.machine.weigh(), if stale { index.next() } else { index });
            self.saving = Some(Saving::new(self.last, self.machine.freeze(frozen), whole));
        }
    }

    /// A backup gets at least what this node knew to be decided when it started.
    pub(super) fn freeze_for_backups(&mut self) {
        self.pickups.retain(Pickup::is_awaited);
        if !self.pickups.is_empty()
            && self.is_between_batches()
            && self.serves()
            && self.is_open()
            && self.filling.is_none()
        {
            for pickup in self.pickups.drain(..) {
                let [view, twin] = [(); 2].map(|()| self.machine.freeze(self.last.index));
                pickup.leave(FrozenState { base: self.last, view, measure: Measure::new(twin) });
            }
        }
    }

    /// When the next step of the current snapshot is due. It waits for a replay: clients wait for a start, but not for a
    /// snapshot.
    pub(super) fn save_at(&self) -> Nanos {
        let replays = self.applied < self.replay.upto && !self.queue.is_empty();
        self.saving.as_ref().filter(|_| !replays).map_or(Nanos::MAX, Saving::due)
    }

    pub(super) fn save_some(&mut self, now: Nanos) {
        if self.save_at() <= now
            && let Some(saving) = &mut self.saving
            && self.lanes.order.0.room() > 4
            && let Some(work) = saving.step(now)
        {
            self.notify_order(ApplyOut::Store(work));
        }
    }

    pub(super) fn on_sealed(&mut self, index: Index, verified: bool) {
        if let Some(news) = self.checkpointer.on_sealed(self.now, index, verified) {
            return self.notify_order(news);
        }
        let Some(saving) = self.saving.take_if(|saving| saving.base().index == index) else { return };
        if verified {
            let (base, length) = (saving.base(), saving.length());
            self.notify_order(ApplyOut::Snapshot { base, length });
        } else {
            tracing::error!(%index, "a snapshot could not be written and read back; it is dropped, the log stays");
            self.notify_order(ApplyOut::SnapshotLost { index });
        }
    }

    /// Starts to load a snapshot. If the current state is newer, it is kept, because only a slot of the log was lost.
    pub(super) fn load(&mut self, base: Base, length: u64, is_local: bool) {
        let is_own = is_local && self.setup.roots.contains(&base.index);
        let reader = self.setup.reader.clone().filter(|_| is_own && length > self.setup.limits.large);
        self.loading = Some(Load::Checkpoint(Box::new(Restoring::new(base, length, is_own, reader))));
        self.read_on();
    }

    fn read_on(&mut self) {
        while let Some(work) = self.loading.as_mut().and_then(|load| match load {
            Load::Checkpoint(restoring) => restoring.read(&mut self.tickets),
            Load::Snapshot(loading) => loading.read(),
        }) {
            self.notify_order(ApplyOut::Store(work));
        }
    }

    pub(super) fn on_snapshot_bytes(&mut self, ticket: u64, index: Index, offset: u64, block: Block) {
        match self.loading.as_mut().filter(|load| load.base().index == index) {
            Some(Load::Checkpoint(restoring)) => {
                let progress = restoring.take(ticket, block);
                self.on_progress(progress);
            }
            Some(Load::Snapshot(loading)) if ticket == 0 => match loading.take(offset, block) {
                Ok(None) => self.read_on(),
                Ok(Some(machine)) => self.replace_state(*machine, None, None),
                Err(why) => self.load_again(why),
            },
            _ => self.on_leaves(ticket, &block),
        }
    }

    /// A snapshot that fails to load is read once more: the fault may have been in the reading.
    fn load_again(&mut self, why: String) {
        let Some(Load::Snapshot(loading)) = self.loading.take() else { return };
        let (base, foreign) = (loading.base(), loading.is_foreign());
        self.loading = loading.again().map(|again| Load::Snapshot(Box::new(again)));
        match self.loading {
            Some(_) => self.read_on(),
            None => self.notify_order(ApplyOut::LoadFailed { base, why, foreign }),
        }
    }

    /// Builds a slice of the tables of a checkpoint. Returns true if it has more to do at once.
    pub(super) fn restore_some(&mut self) -> bool {
        let Some(Load::Checkpoint(restoring)) = &mut self.loading else { return false };
        let has_work = restoring.has_work();
        if has_work {
            let progress = restoring.work();
            self.on_progress(progress);
        }
        has_work
    }

    fn on_progress(&mut self, progress: Result<Progress, String>) {
        let Some(Load::Checkpoint(restoring)) = &self.loading else { return };
        let (base, length) = (restoring.base, restoring.length);
        match progress {
            Ok(Progress::More) => {}
            Ok(Progress::IsSnapshot) => {
                self.loading = Some(Load::Snapshot(Box::new(Loading::new(base, length))))
            }
            Ok(Progress::Done(restored)) => {
                let Restored { machine, ledger, missing } = *restored;
                self.replace_state(machine, ledger, Some(missing));
            }
            Err(why) => {
                self.loading = None;
                self.notify_order(ApplyOut::LoadFailed { base, why, foreign: false });
            }
        }
        self.read_on();
    }

    /// Replaces the state by the loaded one, unless the current state is newer.
    fn replace_state(&mut self, mut machine: Machine, ledger: Option<Ledger>, missing: Option<Missing>) {
        machine.succeed(&self.machine);
        let base = self.loading.take().expect("the loader produced this machine").base();
        tracing::info!(index = %base.index, "the state is loaded from its snapshot");
        self.checkpointer.on_snapshot(base.index);
        if !self.stateless && base.index <= self.applied {
            return self.notify_order(ApplyOut::Loaded { base, applied: self.applied });
        }
        self.machine = machine;
        self.restart_read();
        self.stateless = false;
        self.queue.clear();
        self.at = Cursor::default();
        (self.applied, self.last) = (base.index, base);
        if planted::is(Bug::SkipAfterSnapshot) {
            self.applied = base.index.next();
        }
        let is_own = ledger.is_some();
        let abandoned = self.checkpointer.on_loaded(self.now, ledger);
        if let Some(index) = self.saving.take().map(|saving| saving.base().index).or(abandoned) {
            self.notify_order(ApplyOut::SnapshotLost { index });
        }
        if !is_own {
            self.notify_order(ApplyOut::Store(StoreIn::PagesForget));
        }
        self.fill(missing.map(|missing| Filling::new(self.now, missing, self.setup.limits)));
        self.announce_level();
        self.ticks = self.ticks.max(base.ticks);
        self.machine.lead(self.ticks);
        // The snapshot has the effects of all commands that these lanes had in the log below it.
        for lane in 0..self.lanes.edges.len() as u8 {
            let origin = Origin::new(self.me, lane, self.boot);
            let upto = self.machine.core().applied_of(origin);
            self.own.push((lane, upto));
            self.reads_after[usize::from(lane)].reach(upto);
            self.jumped.push((lane, upto + 1));
        }
        self.notify_order(ApplyOut::Loaded { base, applied: base.index });
        // Report now: order keeps commands until they are reported as applied, and the next batch may not come soon.
        let (own, size) = (std::mem::take(&mut self.own), self.machine.weigh());
        self.notify_order(ApplyOut::Applied { index: base.index, own, size });
    }
}
