//! Saves snapshots of the state slice by slice, and replaces the state by a snapshot or a checkpoint once that is loaded.

use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_base::{Block, Index, Nanos, Origin};
use quorate_journal::pages::Root;
use quorate_journal::parcel::{Base, StoreIn};
use quorate_journal::{Batch, flag};
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{Leaves, Ledger};
use quorate_state::snapshot::Measure;

use super::{Apply, Cursor};
use crate::checkpoints::{Restored, Restoring};
use crate::parcel::{ApplyIn, ApplyOut, FrozenState, Pickup, Received};
use crate::snapshots::{Conversion, Loading, Saving};

/// The log above the snapshot, as it was found at the start.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub upto: Index,
    /// Bytes replayed since the last snapshot, and the amount that justifies another snapshot.
    bytes: u64,
    threshold: u64,
}

/// A state that is being loaded.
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
    /// Takes a parcel about snapshots, checkpoints or leaves.
    pub(super) fn take_storage(&mut self, parcel: ApplyIn) {
        match parcel {
            ApplyIn::Load { base, length, root, is_local } => self.load(base, length, root, is_local),
            ApplyIn::SnapshotBytes { index, offset, block } => self.on_snapshot_bytes(index, offset, block),
            ApplyIn::PagesBytes { ticket, bytes } => self.on_pages(ticket, &bytes),
            ApplyIn::SnapshotWritten { index, ease } => {
                if let Some(saving) = self.saving.as_mut().filter(|saving| saving.base().index == index) {
                    saving.on_written(ease);
                }
            }
            ApplyIn::SnapshotSealed { index, verified, root } => self.on_sealed(index, verified, root),
            ApplyIn::Checkpoint { above } => self.checkpointer.want(above),
            ApplyIn::Freeze(pickup) => self.pickups.push(pickup),
            ApplyIn::StripWritten { index } => {
                self.checkpointer.on_written(index);
                self.transfers.on_written(index);
                self.conversion().into_iter().for_each(|conversion| conversion.receiver.on_written(index));
            }
            ApplyIn::StripDamaged(strip) => self.checkpointer.on_damaged(strip),
            ApplyIn::Damaged(wants) => self.paging.pager.demand(None, &wants),
            ApplyIn::Give { to, root, since, part } => self.give(to, root, since, part),
            ApplyIn::Receive(next) => self.transfers.receive(next),
            ApplyIn::Part(part) => self.on_part(part),
            ApplyIn::AskLeaf { from, at, request } => self.lend_leaf(from, at, &request),
            ApplyIn::Leaf { from, at, bytes } => self.on_lent_leaf(from, at, &bytes),
            _ => unreachable!("the caller takes the other parcels"),
        }
    }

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
        if !self.pickups.is_empty() && self.is_between_batches() && self.serves() && self.is_open() {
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

    fn on_sealed(&mut self, index: Index, verified: bool, root: Option<Arc<Root>>) {
        if let Some(base) = self.loading.as_ref().map(Load::base).filter(|base| base.index == index)
            && self.conversion().is_some()
        {
            return self.on_converted(base, root);
        }
        if self.checkpointer.running() == Some(index) {
            let news = match root {
                Some(root) => self.checkpointer.commit(self.now, root, &mut self.machine),
                None => self.checkpointer.abandon(self.now),
            };
            self.paging.wake();
            self.notify_order(ApplyOut::Store(StoreIn::Scrub(self.checkpointer.root.clone())));
            return news.into_iter().for_each(|news| self.notify_order(news));
        }
        let Some(saving) = self.saving.take_if(|saving| saving.base().index == index) else { return };
        if verified {
            let (base, length) = (saving.base(), saving.length());
            self.notify_order(ApplyOut::Snapshot { base, length, root: None });
        } else {
            tracing::error!(%index, "a snapshot could not be written and read back; it is dropped, the log stays");
            self.notify_order(ApplyOut::SnapshotLost { index });
        }
    }

    /// Starts to load a snapshot. If the current state is newer, it is kept, because only a slot of the log was lost.
    fn load(&mut self, base: Base, length: u64, root: Option<Arc<Root>>, is_local: bool) {
        let Some(root) = root else {
            let mut loading = Box::new(Loading::new(base, length));
            let may = self.setup.reader.is_some() && !self.transfers.is_receiving();
            loading.converts_to = (may && !self.setup.limits.fits(length)).then_some(self.setup.strip_bytes);
            self.loading = Some(Load::Snapshot(loading));
            return self.read_on();
        };
        if !self.stateless && base.index <= self.applied {
            return self.keep_state(base);
        }
        if !is_local && !self.stateless && self.checkpointer.is_tight() {
            self.drop_state();
        }
        let (limits, fetch) = (self.setup.limits, self.setup.shelf(&root));
        let leaves = match &self.setup.reader {
            Some(reader) if is_local && reader.is_suspect() => Leaves::Check,
            Some(_) if length > limits.large.min(limits.memory / 2) => Leaves::Leave,
            _ => Leaves::Load,
        };
        match Restoring::new(base, root, leaves, fetch) {
            Ok(restoring) => self.loading = Some(Load::Checkpoint(Box::new(restoring))),
            Err(why) => self.fail_load(base, why, false),
        }
        self.read_on();
    }

    fn conversion(&mut self) -> Option<&mut Conversion> {
        let Some(Load::Snapshot(loading)) = &mut self.loading else { return None };
        loading.conversion.as_mut()
    }

    /// Does a slice of the conversion of a snapshot. Returns true if it has more to do at once.
    fn convert_some(&mut self, base: Base) -> bool {
        let (index, Some(conversion)) = (base.index, self.conversion()) else { return false };
        if !std::mem::replace(&mut conversion.is_begun, true) {
            tracing::info!(%index, "the snapshot does not fit in memory; making a checkpoint of it");
            self.checkpointer.abandon(self.now).into_iter().for_each(|lost| self.notify_order(lost));
            self.notify_order(ApplyOut::Store(StoreIn::CheckpointBegin {
                index,
                whole: 0,
                allowance: None,
                on: None,
            }));
            self.notify_order(ApplyOut::Store(StoreIn::Hurry { index: Some(index) }));
            return true;
        }
        let has_work = conversion.receiver.has_work();
        match has_work.then(|| conversion.receiver.step()) {
            Some(Ok(Some(Received::Store(work)))) => self.notify_order(ApplyOut::Store(work)),
            Some(Err(_)) => self.on_converted(base, None),
            _ => self.read_on(),
        }
        has_work
    }

    fn on_converted(&mut self, base: Base, root: Option<Arc<Root>>) {
        let Some(root) = root else {
            let why = "does not fit in memory, and no checkpoint could be made of it; free disk space, or raise --memory";
            return self.fail_load(base, format!("the snapshot at {} {why}", base.index), false);
        };
        self.notify_order(ApplyOut::Converted(root.clone()));
        self.load(base, root.bytes(), Some(root), false);
    }

    /// The inner nodes of two states would not fit in memory.
    fn drop_state(&mut self) {
        let mut empty = Machine::new();
        empty.succeed(&self.machine);
        (self.stateless, self.transfers.has_dropped_state) = (true, true);
        self.set_state(empty, None);
    }

    fn fail_load(&mut self, base: Base, why: String, foreign: bool) {
        if self.conversion().is_some() {
            self.notify_order(ApplyOut::Store(StoreIn::SnapshotDrop { index: base.index }));
        }
        self.loading = None;
        self.transfers.wants_all |= self.checkpointer.root.is_some();
        if std::mem::take(&mut self.transfers.has_dropped_state) {
            self.notify_order(ApplyOut::StateDropped);
        }
        self.notify_order(ApplyOut::LoadFailed { base, why, foreign });
    }

    fn read_on(&mut self) {
        while let Some(work) = self.loading.as_mut().and_then(|load| match load {
            Load::Checkpoint(restoring) => restoring.read(&mut self.tickets),
            Load::Snapshot(loading) => loading.read(),
        }) {
            self.notify_order(ApplyOut::Store(work));
        }
    }

    fn on_snapshot_bytes(&mut self, index: Index, offset: u64, block: Block) {
        if let Some(Load::Snapshot(loading)) = self.loading.as_mut().filter(|load| load.base().index == index)
        {
            match loading.take(offset, block) {
                Ok(None) => self.read_on(),
                Ok(Some(machine)) => {
                    let base = loading.base();
                    self.replace_state(base, *machine, None);
                }
                Err(why) => self.load_again(why),
            }
        }
    }

    pub(super) fn on_restored_bytes(&mut self, ticket: u64, bytes: &[u8]) {
        if let Some(Load::Checkpoint(restoring)) = &mut self.loading
            && let (base, Err(why)) = (restoring.base, restoring.take(ticket, bytes))
        {
            self.fail_load(base, why, false);
        }
    }

    /// A snapshot that fails to load is read once more: the fault may have been in the reading.
    fn load_again(&mut self, why: String) {
        let Some(Load::Snapshot(loading)) = &self.loading else { return };
        let (base, foreign) = (loading.base(), loading.is_foreign());
        let Some(again) = loading.again() else { return self.fail_load(base, why, foreign) };
        self.loading = Some(Load::Snapshot(Box::new(again)));
        self.read_on();
    }

    /// Builds a slice of the tables of a checkpoint. Returns true if it has more to do at once.
    pub(super) fn restore_some(&mut self) -> bool {
        let Some(Load::Checkpoint(restoring)) = &mut self.loading else {
            return self.loading.as_ref().map(Load::base).is_some_and(|base| self.convert_some(base));
        };
        let base = restoring.base;
        let worked = restoring.work().inspect_err(|why| self.fail_load(base, why.clone(), false));
        self.read_on();
        let is_ready = |load: &mut Load| matches!(load, Load::Checkpoint(restoring) if restoring.is_ready());
        if let Some(Load::Checkpoint(restoring)) = self.loading.take_if(is_ready) {
            match restoring.finish() {
                Ok(Restored { machine, ledger, root }) => {
                    self.replace_state(base, machine, Some((ledger, root)))
                }
                Err(why) => self.fail_load(base, why, false),
            }
        }
        worked == Ok(true)
    }

    fn keep_state(&mut self, base: Base) {
        self.loading = None;
        self.checkpointer.on_snapshot(base.index);
        self.notify_order(ApplyOut::Loaded { base, applied: self.applied, is_replaced: false });
    }

    /// Ends all work on the current state. `from`: the checkpoint from which the new one was opened.
    fn set_state(&mut self, machine: Machine, from: Option<(Ledger, Arc<Root>)>) {
        self.machine = machine;
        self.restart_read();
        self.queue.clear();
        self.at = Cursor::default();
        let abandoned = self.checkpointer.on_loaded(self.now, from);
        if let Some(index) = self.saving.take().map(|saving| saving.base().index).or(abandoned) {
            self.notify_order(ApplyOut::SnapshotLost { index });
        }
        self.notify_order(ApplyOut::Store(StoreIn::Scrub(self.checkpointer.root.clone())));
        self.restart_paging();
    }

    /// Replaces the state by the loaded one, unless the current state is newer.
    fn replace_state(&mut self, base: Base, mut machine: Machine, from: Option<(Ledger, Arc<Root>)>) {
        tracing::info!(index = %base.index, "the state is loaded from its snapshot");
        if !self.stateless && base.index <= self.applied {
            return self.keep_state(base);
        }
        machine.succeed(&self.machine);
        self.checkpointer.on_snapshot(base.index);
        self.set_state(machine, from);
        (self.loading, self.stateless, self.transfers.has_dropped_state, self.transfers.wants_all) =
            (None, false, false, false);
        (self.applied, self.last) = (base.index, base);
        if planted::is(Bug::SkipAfterSnapshot) {
            self.applied = base.index.next();
        }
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
        self.notify_order(ApplyOut::Loaded { base, applied: base.index, is_replaced: true });
        // Report now: order keeps commands until they are reported as applied, and the next batch may not come soon.
        let (own, size) = (std::mem::take(&mut self.own), self.machine.weigh());
        self.notify_order(ApplyOut::Applied { index: base.index, own, size });
    }
}
