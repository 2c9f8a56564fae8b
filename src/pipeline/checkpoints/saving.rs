//! Decides when a checkpoint is due, and writes it in slices.

use std::sync::Arc;

use quorate_base::{Index, Nanos};
use quorate_journal::pages::{Root, Strip};
use quorate_journal::parcel::{Base, StoreIn};
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{Ledger, Step, Writing};

use super::{CheckpointCounters, Pager, Setup};
use crate::parcel::ApplyOut;

/// Strips that the store has and that are not durable yet.
const IN_FLIGHT: usize = 16;
/// Records of this average size mostly have a leaf each, so a checkpoint writes little that has not changed.
const LARGE_RECORD: u64 = 700;
/// Checkpoints may always take this many bytes a second of the disk's time.
const SPARE_RATE: u64 = 16 << 20;
/// How often the changes are weighed while the log grows by one allowance.
const LOOKS: u64 = 64;
/// The most slices of work in one turn.
const SLICES_MAX: u64 = 6;

pub struct Checkpointer {
    setup: Setup,
    /// The newest checkpoint, on which the state builds.
    pub ledger: Ledger,
    pub root: Option<Arc<Root>>,
    /// The state does not fit in memory, or nearly so. The size of its changed leaves is kept up to date then.
    is_tight: bool,
    changed_bytes: u64,
    running: Option<Running>,
    /// The index of the newest checkpoint or snapshot, and when it began or was loaded.
    newest: Index,
    since: Nanos,
    /// Bytes of batches that were applied since then, and their amount when the changes were last weighed.
    log_bytes: u64,
    weighed_at: u64,
    /// Their amount when the merge into the ledger began; 0 during a checkpoint.
    phase_at: u64,
    /// The next checkpoint is due. It has an allowance if it is one of the frequent ones.
    is_wanted: bool,
    is_frequent: bool,
    /// After a failure or a repair: the next one does not begin before this time.
    not_before: Nanos,
    has_failed: bool,
}

struct Running {
    base: Base,
    writing: Writing,
    is_frequent: bool,
    /// The store knows its size, and keeps the log in step with it.
    is_planned: bool,
    /// The store was told to write it at full speed.
    hurries: bool,
    /// The cleaner waits for leaves.
    waits: bool,
    in_flight: usize,
    stage: Stage,
}

enum Stage {
    Writing,
    /// The root waits for the last strips.
    Written {
        strips: Vec<u64>,
        manifest: Vec<u8>,
    },
    Sealing,
}

impl Checkpointer {
    pub fn new(setup: &Setup) -> Checkpointer {
        Checkpointer {
            setup: setup.clone(),
            root: None,
            is_tight: false,
            changed_bytes: 0,
            ledger: Ledger::new(setup.strip_bytes),
            running: None,
            newest: Index(0),
            since: Nanos(0),
            log_bytes: 0,
            weighed_at: 0,
            phase_at: 0,
            is_wanted: false,
            is_frequent: false,
            not_before: Nanos(0),
            has_failed: false,
        }
    }

    fn counters(&self) -> &CheckpointCounters {
        &self.setup.volume.checkpoints
    }

    /// The index of the checkpoint that is being written.
    pub fn running(&self) -> Option<Index> {
        self.running.as_ref().map(|running| running.base.index)
    }

    /// A snapshot at this index is on the disk. Its file must not be replaced by a root.
    pub fn on_snapshot(&mut self, index: Index) {
        self.newest = self.newest.max(index);
    }

    /// The state was replaced. Returns the index of the checkpoint that this abandons.
    pub fn on_loaded(&mut self, now: Nanos, from: Option<(Ledger, Arc<Root>)>) -> Option<Index> {
        let (ledger, root) = from.unzip();
        (self.ledger, self.root) = (ledger.unwrap_or_else(|| Ledger::new(self.setup.strip_bytes)), root);
        (self.since, self.log_bytes, self.weighed_at, self.phase_at) = (now, 0, 0, 0);
        let abandoned = self.running.take().map(|running| running.base.index);
        self.publish();
        abandoned
    }

    /// Asks for a checkpoint, unless one above this index has begun already.
    pub fn want(&mut self, above: Index) {
        if self.newest.max(self.running().unwrap_or_default()) <= above {
            (self.is_wanted, self.not_before) = (true, Nanos(0));
        }
    }

    /// Another checkpoint's strip of the same number may have other contents.
    pub fn on_damaged(&mut self, strip: Strip) {
        if self.root.as_ref().is_some_and(|root| root.strip(strip.number) == Some(strip)) {
            self.ledger.on_damaged(strip.number);
        }
    }

    /// Damaged strips are being repaired. A checkpoint has to replace them, once their leaves are found.
    pub fn on_mending(&mut self) {
        self.is_wanted |= !self.ledger.is_searching() && self.running.is_none() && self.ledger.damaged() > 0;
        self.wake();
        self.publish();
    }

    /// A leaf has arrived, or is damaged.
    pub fn wake(&mut self) {
        self.running.iter_mut().for_each(|running| running.waits = false);
    }

    pub fn is_tight(&self) -> bool {
        self.is_tight
    }

    /// Whether a checkpoint is needed to free memory.
    pub fn is_pressed(&self) -> bool {
        self.is_tight && self.changed_bytes >= self.setup.limits.changed_max
    }

    /// Whether batches have to wait for a checkpoint. While one is written, the changed leaves may grow in step with it, up to
    /// twice their limit. Nothing waits for a checkpoint that has failed: deletions must go on when the disk is full.
    pub fn holds_back(&self) -> bool {
        let (most, counters) = (self.setup.limits.changed_max, self.counters());
        let (whole, done) = (counters.running_bytes.read().max(1), counters.running_done_bytes.read());
        let more = || (u128::from(most) * u128::from(done.min(whole)) / u128::from(whole)) as u64;
        self.is_pressed()
            && match self.running {
                Some(_) => self.changed_bytes >= most + more(),
                None => self.ledger.is_merging() && self.changed_bytes >= 2 * most,
            }
    }

    /// A batch of this length was applied.
    pub fn on_batch(&mut self, now: Nanos, length: u64, machine: &Machine) {
        self.log_bytes += length;
        self.setup.volume.log_bytes.add(length);
        if self.is_tight || self.log_bytes - self.weighed_at >= self.setup.limits.allowance / LOOKS {
            self.weighed_at = self.log_bytes;
            self.is_frequent = self.pays_off(now, machine) || self.is_pressed();
        }
    }

    /// Whether the log since the last checkpoint would make a start slow, and a checkpoint now is cheap. It is not cheap if small
    /// records change all over a large table: a checkpoint then writes many times the bytes of the log, however soon it comes.
    fn pays_off(&mut self, now: Nanos, machine: &Machine) -> bool {
        let (changed, (records, bytes)) = (self.weigh(machine), machine.table_size());
        let is_slow =
            changed.leaves >= self.setup.limits.leaves || self.log_bytes >= self.setup.limits.log_bytes;
        let spare = now.since(self.since).as_millis().saturating_mul(SPARE_RATE / 1000);
        let is_cheap = bytes >= records * LARGE_RECORD
            || changed.bytes <= (self.log_bytes / 2 * 3).min(bytes / 4).saturating_add(spare);
        bytes >= self.setup.limits.large && is_slow && is_cheap
    }

    /// Returns the changes of the state, and publishes them.
    pub fn weigh(&mut self, machine: &Machine) -> quorate_state::table::Changed {
        let (changed, limits) = (machine.changed(), self.setup.limits);
        self.is_tight = !limits.fits(machine.size().1) || (limits.used)() > limits.memory / 8 * 7;
        self.changed_bytes = changed.bytes;
        self.counters().changed_leaves.set(changed.leaves);
        self.counters().changed_bytes.set(changed.bytes);
        changed
    }

    /// When a checkpoint at this index may begin; never, if none is due.
    pub fn begins_at(&self, index: Index) -> Nanos {
        let is_due = self.is_wanted || self.is_frequent;
        let is_free = self.running.is_none() && !self.ledger.is_merging() && index > self.newest;
        let is_urgent = self.is_pressed() && !self.has_failed;
        if is_due && is_free { if is_urgent { Nanos(0) } else { self.not_before } } else { Nanos::MAX }
    }

    /// Begins a checkpoint of the state, which is that after the batch at `base`.
    pub fn begin(&mut self, now: Nanos, base: Base, machine: &mut Machine) {
        // The plan has 20/7 times the largest state for the page files. This checkpoint takes a little less than half of that. The
        // rest is for a peer's state, or for writing the whole state again.
        let room = (self.setup.volume.state_max() / 7).saturating_mul(9);
        machine.settle();
        let writing = Writing::begin(&mut self.ledger, machine, base.index.0, room);
        let is_frequent = std::mem::take(&mut self.is_frequent);
        let (stage, [is_planned, hurries, waits]) = (Stage::Writing, [false; 3]);
        self.running =
            Some(Running { base, writing, is_frequent, is_planned, hurries, waits, in_flight: 0, stage });
        (self.is_wanted, self.since, self.log_bytes, self.weighed_at) = (false, now, 0, 0);
        self.phase_at = 0;
        self.weigh(machine);
    }

    /// Whether `step` has something to do.
    pub fn has_work(&self) -> bool {
        self.running.as_ref().map_or(self.ledger.is_merging(), |running| match running.stage {
            _ if self.must_hurry(running) => true,
            Stage::Writing => running.in_flight < IN_FLIGHT && !running.waits,
            Stage::Written { .. } => running.in_flight == 0,
            Stage::Sealing => false,
        })
    }

    /// The store paces a checkpoint by the log. That is too slow if the changed leaves are about to hold batches back.
    fn must_hurry(&self, running: &Running) -> bool {
        running.is_planned && !running.hurries && self.is_pressed()
    }

    /// How many slices a turn should do. Commands that wait come first. But the further the log runs ahead of a phase that the
    /// store does not pace, the more of the core the checkpoint gets. Otherwise each one would take longer than the one before.
    pub fn slices(&self, commands_wait: bool) -> u64 {
        let is_paced = self.running.as_ref().is_some_and(|running| running.is_planned);
        let behind = (self.log_bytes - self.phase_at) / (self.setup.limits.allowance / 32).max(1);
        if self.holds_back() {
            SLICES_MAX
        } else if is_paced {
            3
        } else {
            behind.clamp(u64::from(!commands_wait), SLICES_MAX)
        }
    }

    /// Does a slice of work. Returns a message for the order stage, if there is one.
    pub fn step(&mut self, now: Nanos, machine: &mut Machine, pager: &mut Pager) -> Option<ApplyOut> {
        let must_hurry = self.running.as_ref().is_some_and(|running| self.must_hurry(running));
        let Some(running) = &mut self.running else {
            self.ledger.merge();
            return None;
        };
        let (base, index) = (running.base, running.base.index);
        if must_hurry {
            running.hurries = true;
            return Some(ApplyOut::Store(StoreIn::Hurry { index: Some(index) }));
        }
        if let Stage::Written { strips, manifest } = &mut running.stage {
            let (strips, manifest) = (std::mem::take(strips), std::mem::take(manifest));
            running.stage = Stage::Sealing;
            return Some(ApplyOut::Store(StoreIn::CheckpointRoot { base, strips, manifest }));
        }
        match running.writing.step(&mut self.ledger, machine) {
            Step::More => None,
            Step::Wants(waits, wants) => {
                running.waits = waits;
                pager.expect(&wants);
                None
            }
            Step::Planned(whole) => {
                running.is_planned = true;
                // After a long interval, the allowance shrinks from one checkpoint to the next instead of all at once.
                let allowance = running.is_frequent.then_some(self.setup.limits.allowance.max(whole / 4));
                self.counters().running_bytes.set(whole);
                Some(ApplyOut::Store(StoreIn::CheckpointBegin {
                    index,
                    whole,
                    allowance,
                    on: self.root.clone(),
                }))
            }
            Step::Strip(number, block) => {
                running.in_flight += 1;
                Some(ApplyOut::Store(StoreIn::Strip { index, number, block }))
            }
            Step::Done { manifest, strips } => {
                running.stage = Stage::Written { strips, manifest };
                None
            }
            Step::Overtaken => self.abandon(now),
        }
    }

    pub fn on_written(&mut self, index: Index) {
        if let Some(running) = self.running.as_mut().filter(|running| running.base.index == index) {
            running.in_flight = running.in_flight.saturating_sub(1);
            self.counters().written_bytes.add(self.setup.strip_bytes);
            self.counters().running_done_bytes.add(self.setup.strip_bytes);
        }
    }

    /// The store has sealed the root of the running checkpoint. Returns the result for the order stage.
    pub fn commit(&mut self, now: Nanos, root: Arc<Root>, machine: &mut Machine) -> Option<ApplyOut> {
        let is_sealed = |running: &mut Running| matches!(running.stage, Stage::Sealing);
        let Some(Running { base, writing, .. }) = self.running.take_if(is_sealed) else {
            return self.abandon(now);
        };
        writing.commit(&mut self.ledger);
        self.setup.shelf(&root).inspect(|fetch| self.ledger.shelve(machine, fetch));
        (self.root, self.phase_at, self.newest) =
            (Some(root.clone()), self.log_bytes, self.newest.max(base.index));
        self.has_failed = false;
        self.counters().completed.add(1);
        self.setup.volume.checkpoint_times.record(now.since(self.since));
        if self.ledger.damaged() > 0 && !self.is_wanted {
            (self.is_wanted, self.not_before) = (true, self.retry_at(now));
        }
        self.publish();
        Some(ApplyOut::Snapshot { base, length: root.bytes(), root: Some(root) })
    }

    /// Gives up the running checkpoint, if there is one. Returns the result for the order stage.
    pub fn abandon(&mut self, now: Nanos) -> Option<ApplyOut> {
        let Running { base, writing, .. } = self.running.take()?;
        writing.abandon(&mut self.ledger);
        self.counters().abandoned.add(1);
        (self.is_wanted, self.not_before, self.has_failed) = (true, self.retry_at(now), true);
        self.publish();
        Some(ApplyOut::SnapshotLost { index: base.index })
    }

    /// Waits several times as long as the last attempt may have taken.
    fn retry_at(&self, now: Nanos) -> Nanos {
        let pause = Nanos::for_bytes(8 * self.counters().running_done_bytes.read(), 256 << 20);
        now.plus(pause.clamp(Nanos::from_millis(1_000), Nanos::from_millis(30_000)))
    }

    fn publish(&self) {
        let counters = self.counters();
        counters.used_bytes.set(self.ledger.bytes());
        counters.damaged_strips.set(self.ledger.damaged() as u64);
        if self.running.is_none() {
            counters.running_bytes.set(0);
            counters.running_done_bytes.set(0);
        }
    }
}
