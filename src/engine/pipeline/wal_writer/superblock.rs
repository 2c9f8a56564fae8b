//! Writes the superblock, one generation (version of the superblock) at a time. The two copies of a
//! generation are written sequentially, so a crash can tear at most one copy. Changes that arrive
//! during a write are merged into the next generation, and a later change to a field replaces an
//! earlier one.

use quorate_base::ports::{Disk, File};
use quorate_base::{Epoch, Index, Membership};
use quorate_wal::message::{Base, HardState};
use quorate_wal::{Log, Superblock};

use super::ops::{DiskOps, Op};

/// Collects changes, which the next call of `start` writes. At most one write is in flight.
#[derive(Debug, Default)]
pub struct SuperblockWriter {
    /// The changes for the next write of the superblock.
    pending_change: Change,
    in_flight: Option<InFlightWrite>,
}

/// The removal of all batches above `after`.
#[derive(Clone, Copy, Debug)]
pub struct Truncation {
    pub epoch: Epoch,
    pub after: Index,
}

/// A reset of the log, so that it begins after the snapshot at `base`.
#[derive(Debug)]
pub struct LogReset {
    pub epoch: Epoch,
    pub base: Base,
    /// The configuration at the base, and the index of its batch.
    pub config: Membership,
    pub config_index: Index,
}

/// The changes that one write of the superblock makes.
#[derive(Debug, Default)]
pub struct Change {
    pub hard_state: Option<HardState>,
    pub truncation: Option<Truncation>,
    pub reset: Option<LogReset>,
    /// The new number of segment files. A new segment may be used only once this count is durable.
    pub file_count: Option<u32>,
}

#[derive(Debug)]
struct InFlightWrite {
    superblock: Superblock,
    change: Change,
    /// The number of copies that are on disk.
    copies_written: usize,
}

impl SuperblockWriter {
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Whether a truncation or log reset is pending or in flight.
    pub fn is_truncating(&self) -> bool {
        let truncates = |change: &Change| change.truncation.is_some() || change.reset.is_some();
        truncates(&self.pending_change)
            || self.in_flight.as_ref().is_some_and(|in_flight| truncates(&in_flight.change))
    }

    /// The base index of the newest hard state that is not durable yet.
    pub fn pending_base(&self) -> Option<Index> {
        let in_flight = self.in_flight.as_ref().map(|write| &write.superblock.hard_state);
        let newest = self.pending_change.hard_state.as_ref().or(in_flight)?;
        Some(newest.base.index)
    }

    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.pending_change.hard_state = Some(hard_state);
    }

    pub fn set_file_count(&mut self, file_count: u32) {
        self.pending_change.file_count = Some(file_count);
    }

    pub fn truncate(&mut self, truncation: Truncation, log: &Log) {
        let after = truncation.after;
        assert!(
            after >= log.superblock().hard_state.commit,
            "truncating after {after} would remove committed batches"
        );
        assert!(
            after <= log.last_index(),
            "truncating after {after}, the log ends at {}",
            log.last_index()
        );

        self.pending_change.truncation = Some(truncation);
    }

    pub fn reset(&mut self, reset: LogReset, log: &Log) {
        assert!(
            reset.base.index >= log.superblock().hard_state.base.index,
            "a reset must not lower the base"
        );
        self.pending_change.reset = Some(reset);
    }

    /// Starts to write the next version of the superblock, if changes are pending and no write is
    /// in flight.
    pub fn start(&mut self, log: &Log, ops: &mut DiskOps, disk: &mut impl Disk) {
        let is_unchanged = matches!(
            self.pending_change,
            Change { hard_state: None, truncation: None, reset: None, file_count: None }
        );
        if is_unchanged || self.in_flight.is_some() {
            return;
        }

        let change = std::mem::take(&mut self.pending_change);
        let superblock = next_superblock(log, &change);
        write_copy(&superblock, 0, ops, disk);
        self.in_flight = Some(InFlightWrite { superblock, change, copies_written: 0 });
    }

    /// Handles the completed write of one copy. After the first copy, starts to write the second
    /// copy. After the second copy, returns the new superblock and its changes.
    pub fn on_written(
        &mut self,
        ops: &mut DiskOps,
        disk: &mut impl Disk,
    ) -> Option<(Superblock, Change)> {
        let in_flight =
            self.in_flight.as_mut().expect("a superblock write completed, but none was pending");
        in_flight.copies_written += 1;

        if in_flight.copies_written == 1 {
            write_copy(&in_flight.superblock, 1, ops, disk);
            return None;
        }
        self.in_flight.take().map(|write| (write.superblock, write.change))
    }
}

/// Returns the next generation of the superblock, with `change` applied.
fn next_superblock(log: &Log, change: &Change) -> Superblock {
    let mut superblock = log.superblock().successor();
    superblock.recycled_index = log.start().index;
    superblock.watermark = log.watermark();
    superblock.file_count = change.file_count.unwrap_or(superblock.file_count);

    if let Some(hard_state) = &change.hard_state {
        check_hard_state(hard_state, log);
        superblock.hard_state = hard_state.clone();
    }
    if let Some(Truncation { after, .. }) = change.truncation {
        superblock.begin_era(after);
        superblock.watermark = superblock.watermark.min(after);
    }
    if let Some(reset) = &change.reset {
        apply_reset(&mut superblock, reset);
    }
    superblock
}

/// Asserts that `hard_state` may follow the one on disk.
fn check_hard_state(hard_state: &HardState, log: &Log) {
    let previous = &log.superblock().hard_state;
    assert!(hard_state.promised >= previous.promised, "the promised epoch must not decrease");
    assert!(hard_state.base.index >= previous.base.index, "the base must not decrease");
    assert_eq!(
        hard_state.boot, previous.boot,
        "the boot count must not change while the store runs"
    );
    assert_eq!(hard_state.incarnation, previous.incarnation, "the incarnation must not change");

    let commit_limit = if hard_state.base.index > previous.base.index {
        // When the base advances, the commit index may reach the end of the log. The durable index
        // may be too low, because damage below the new base holds it back until this write
        // completes.
        log.last_index().max(hard_state.base.index)
    } else {
        log.durable().max(hard_state.base.index).max(previous.commit)
    };
    assert!(
        hard_state.commit <= commit_limit,
        "commit {} is above this disk's durable head {commit_limit}",
        hard_state.commit
    );
}

fn apply_reset(superblock: &mut Superblock, reset: &LogReset) {
    superblock.hard_state.config = reset.config.clone();
    superblock.hard_state.config_index = reset.config_index;
    superblock.hard_state.base_config = None;

    let base = reset.base;
    superblock.begin_era(base.index);
    superblock.watermark = base.index;
    superblock.recycled_index = base.index;

    superblock.hard_state.base = base;
    superblock.hard_state.last_epoch = base.epoch;
    superblock.hard_state.commit = superblock.hard_state.commit.max(base.index);
}

fn write_copy(superblock: &Superblock, position: usize, ops: &mut DiskOps, disk: &mut impl Disk) {
    let copy = superblock.target_copies()[position];
    let block = superblock.encode(copy);
    ops.write_at(Op::Superblock, File::Superblock, Superblock::offset(copy), block, disk);
}
