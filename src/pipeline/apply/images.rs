//! Saves snapshots of the state slice by slice, and replaces the state by a snapshot once that is loaded completely.

use quorate_base::planted::{self, Bug};
use quorate_base::{Block, Index, Nanos, Origin};
use quorate_journal::parcel::Base;
use quorate_journal::{Batch, flag};
use quorate_realms::machine::Machine;

use super::{Apply, Cursor};
use crate::parcel::ApplyOut;
use crate::snapshots::{Loading, Saving};

/// The log above the snapshot, as it was found at the start.
#[derive(Debug, Default)]
pub(super) struct Replay {
    upto: Index,
    /// Bytes replayed since the last snapshot, and the amount that justifies another snapshot.
    bytes: u64,
    threshold: u64,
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
    pub(super) fn ends_long_replay(&mut self, batch: &Batch) -> bool {
        if batch.index() > self.replay.upto {
            return false;
        }
        let length = batch.block().padded().len() as u64;
        self.replay.bytes = if batch.has(flag::SNAPSHOT) { 0 } else { self.replay.bytes + length };
        batch.index() == self.replay.upto
            && self.replay.bytes > self.replay.threshold.max(self.machine.weigh() / 4)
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
    pub(super) fn load(&mut self, base: Base, length: u64) {
        self.loading = Some(Loading::new(base, length));
        self.read_on();
    }

    fn read_on(&mut self) {
        while let Some(work) = self.loading.as_mut().and_then(Loading::read) {
            self.notify_order(ApplyOut::Store(work));
        }
    }

    pub(super) fn on_snapshot_bytes(&mut self, index: Index, offset: u64, block: Block) {
        let Some(loading) = self.loading.as_mut().filter(|loading| loading.base().index == index) else {
            return;
        };
        match loading.take(offset, block) {
            Ok(None) => self.read_on(),
            Ok(Some(machine)) => self.replace_state(*machine),
            Err(why) => {
                let loading = self.loading.take().expect("checked above");
                let (base, foreign) = (loading.base(), loading.is_foreign());
                // Try again: the fault may have been in the reading.
                self.loading = loading.again();
                match self.loading {
                    Some(_) => self.read_on(),
                    None => self.notify_order(ApplyOut::LoadFailed { base, why, foreign }),
                }
            }
        }
    }

    /// Replaces the state by the loaded one, unless the current state is newer.
    fn replace_state(&mut self, mut machine: Machine) {
        machine.succeed(&self.machine);
        let base = self.loading.take().expect("the loader produced this machine").base();
        tracing::info!(index = %base.index, "the state is loaded from its snapshot");
        if !self.stateless && base.index <= self.applied {
            return self.notify_order(ApplyOut::Loaded { base, applied: self.applied });
        }
        self.machine = machine;
        self.restart_read();
        self.stateless = false;
        self.queue.clear();
        self.at = Cursor::default();
        self.applied = base.index;
        if planted::is(Bug::SkipAfterSnapshot) {
            self.applied = base.index.next();
        }
        if let Some(saving) = self.saving.take() {
            self.notify_order(ApplyOut::SnapshotLost { index: saving.base().index });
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
        self.notify_order(ApplyOut::Loaded { base, applied: base.index });
        // Report now: order keeps commands until they are reported as applied, and the next batch may not come soon.
        let (own, size) = (std::mem::take(&mut self.own), self.machine.weigh());
        self.notify_order(ApplyOut::Applied { index: base.index, own, size });
    }
}
