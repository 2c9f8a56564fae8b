//! Compacts the history, and decides when the leader proposes that.

use quorate_api::{Effects, Meter};
use quorate_base::Nanos;
use quorate_frames::reply::Status;
use quorate_tables::access::AlwaysOk;

use super::deleted_keys::remove_deleted_key;
use super::maintenance::{Retention, alarm};
use super::store::{DELETED_KEYS, KEYS, Store};
use super::tombstones::TOMBSTONES_MAX;
use super::version::{Change, entry_revision, split_record};
use super::{FREES_PER_STEP, Kv};

/// Even when disk space is short, the history may grow to this size.
const HISTORY_BYTES_MIN: u64 = 2 << 20;
/// Automatic compaction keeps the history below this size, unless the keys themselves are larger.
/// The checkpoints and the log grow with the history, and together take up to ten times this size.
const SMALL_STATE_HISTORY_BYTES: u64 = 128 << 20;
/// The last revision counts as large from this size on, even if there is enough space.
const LARGE_REVISION_BYTES: u64 = 32 << 20;
/// The time that watchers get to read a range tombstone, or a large last revision after its
/// compaction.
const LARGE_REVISION_RETENTION: Nanos = Nanos(10_000_000_000);

/// The changes that the current command has yet to free.
pub(super) struct Freeing {
    remaining: u64,
    /// What one deletion subtracts from `remaining`.
    weight: u64,
    below_revision: u64,
}

impl Store {
    /// Frees the oldest changes, and returns whether none is left below the revision. Returns
    /// `None` if it must continue in the next turn, because it must yield, or waits for a repair.
    ///
    /// A block of the history that is known to hold no deletions is freed without being read. Its
    /// changes must still count, or replicas would diverge, because a replica that has loaded the
    /// history from a snapshot has to read that block.
    fn free_history(
        &mut self,
        Freeing { remaining, weight, below_revision }: &mut Freeing,
        meter: &Meter,
    ) -> Option<bool> {
        let access = self.required(meter);
        let mut is_done = false;
        let is_paged = self.is_paged();
        let first_number = self.first_unfreed_change;

        while *remaining > 0 && !is_done {
            let number = self.first_unfreed_change;
            if let Some((count, bytes)) = self
                .history
                .skip_entries(number, *remaining, |body| entry_revision(body) < *below_revision)
            {
                *remaining -= count;
                self.first_unfreed_change += count;
                self.change_bytes -= bytes;
                continue;
            }

            let must_yield = number > first_number && meter.should_yield();
            if must_yield
                || is_paged && (self.should_pause() || !self.history.cache_entry(number, meter))
            {
                return None;
            }

            let Some(entry) = self.history.entry(number, access).always_ok() else { break };
            let change = Change::parse(entry);
            is_done = change.revision >= *below_revision;
            if !is_done {
                if change.is_deletion
                    && is_paged
                    && !self.tables[DELETED_KEYS].cache_key(change.key, meter)
                {
                    return None;
                }

                let is_deleted =
                    change.is_deletion && self.is_deleted(change.key, access).always_ok();
                if is_deleted && is_paged && !self.tables[KEYS].cache_key(change.key, meter) {
                    return None;
                }
                if is_deleted
                    && self.tables[KEYS]
                        .get(change.key, access)
                        .always_ok()
                        .is_some_and(|record| split_record(record).0 == number)
                {
                    self.tables[KEYS].remove(change.key, meter);
                    remove_deleted_key(
                        &mut self.old_deleted_keys,
                        &mut self.tables,
                        change.key,
                        meter,
                    );
                }

                *remaining = remaining.saturating_sub(if change.is_deletion { *weight } else { 1 });
                self.first_unfreed_change += 1;
                self.change_bytes -= entry.bytes as u64;
            }
        }

        self.history.truncate_front(self.first_unfreed_change);
        Some(is_done || self.first_unfreed_change == self.history.end())
    }
}

impl Kv {
    pub(super) fn compact(&mut self, revision: u64) -> Result<(), Status> {
        if revision <= self.store.compact_revision {
            return Err(Status::Compacted);
        }
        if revision > self.store.revision {
            return Err(Status::FutureRevision);
        }
        self.store.compact_revision = revision;
        self.is_freeing_history = true;
        Ok(())
    }

    /// Executes a `COMPACT_STEP` without an argument.
    pub(super) fn compact_step(&mut self, meter: &Meter) {
        self.leader.pending_compact_steps = self.leader.pending_compact_steps.saturating_sub(1);
        if self.store.needs_cleanup(meter) {
            self.store.clean_up(self.cleanup_records(), meter);
        } else {
            self.free_history(FREES_PER_STEP, 32, meter);
        }
    }

    /// The number of covered records that one step removes.
    pub(super) fn cleanup_records(&self) -> usize {
        self.limits
            .tombstone_threshold()
            .max(self.store.tables[KEYS].len() / 16)
            .clamp(1, 2 * FREES_PER_STEP as u64) as usize
    }

    /// Frees compacted history at the end of a command, at most `deletions` deletions. Other
    /// changes need no key lookup, so `weight` of them count as one deletion.
    #[inline]
    pub(super) fn free_history(&mut self, deletions: usize, weight: u64, meter: &Meter) {
        if self.is_freeing_history {
            let below_revision = self.freeable_revision(meter);
            let remaining = deletions as u64 * weight;
            self.continue_freeing(Freeing { remaining, weight, below_revision }, meter);
        }
    }

    pub(super) fn continue_freeing(&mut self, mut freeing: Freeing, meter: &Meter) {
        let freed_before = self.store.first_unfreed_change;
        match self.store.free_history(&mut freeing, meter) {
            Some(is_done) => self.is_freeing_history = !is_done || self.store.needs_cleanup(meter),
            None => self.paused_freeing = Some(freeing),
        }
        self.store.activity.freed_versions += self.store.first_unfreed_change - freed_before;
    }

    /// Leader only: sets the disk space that is available for the history. When space is short, the
    /// leader compacts earlier.
    pub fn set_history_space(&mut self, bytes: u64) {
        self.leader.history_space_bytes = bytes;
    }

    /// The revision to which the leader should compact now, if any.
    pub(super) fn compaction_target(&self) -> Option<u64> {
        let revision = match self.maintenance.policy.retention {
            Retention::Budget => self.budget_compaction_target()?,
            _ => self.auto_compactor.due_revision()?,
        };
        let can_compact = self.leader.proposed_compaction <= self.store.compact_revision
            && !self.maintenance.has_alarm(alarm::CORRUPT);
        (revision > self.store.compact_revision && can_compact && self.move_state.is_primary())
            .then_some(revision)
    }

    /// Once the history has reached three quarters of its allowed size, returns the revision in the
    /// middle of the retained revisions. Compacting to it drops the older half. A history far above
    /// that size loses more.
    fn budget_compaction_target(&self) -> Option<u64> {
        let allowed_bytes = self
            .history_bytes_max
            .min((self.leader.history_space_bytes / 4 * 3).max(HISTORY_BYTES_MIN))
            .min(
                (self.store.live_bytes - self.store.covered_bytes()).max(SMALL_STATE_HISTORY_BYTES),
            )
            .min(self.leader.auto_compact_limit?);
        if self.is_freeing_history {
            return None;
        }
        let is_large = self.freeable_bytes() >= allowed_bytes / 4 * 3;
        let is_urgent = self.store.history_bytes() >= allowed_bytes / 4 * 3
            || self.freeable_bytes() > self.leader.history_space_bytes / 2;
        if !(is_large && is_urgent || self.has_large_deleted_keys()) {
            let tombstone = self
                .store
                .tombstones
                .first()
                .filter(|_| self.tombstone_deadline() == Nanos::MAX)?;
            return (is_large || self.store.tombstones.len() > TOMBSTONES_MAX / 2)
                .then_some(self.store.revision.min(tombstone.revision + 1));
        }
        let retained_revisions = self.store.revision - self.store.compact_revision;
        let divisor = 2 * (self.freeable_bytes() / allowed_bytes.max(1)).max(1);
        Some(self.store.revision - retained_revisions / divisor)
    }

    /// Until this time, only an urgent compaction passes the oldest tombstone. Returns `Nanos::MAX`
    /// afterwards.
    pub(super) fn tombstone_deadline(&self) -> Nanos {
        let deadline = self
            .store
            .tombstones
            .first()
            .map(|tombstone| tombstone.added_at.plus(LARGE_REVISION_RETENTION));
        deadline.filter(|deadline| *deadline > self.latest_time).unwrap_or(Nanos::MAX)
    }

    /// The bytes that a compaction may free. The estimate for tombstones can be far too low, so it
    /// is ignored when space is short.
    fn freeable_bytes(&self) -> u64 {
        let is_unknown = !self.store.tombstones.is_empty()
            && self.leader.history_space_bytes < self.store.live_bytes / 8;
        self.store.history_bytes()
            + if is_unknown { self.store.live_bytes } else { self.store.covered_bytes() }
    }

    /// The memory that old deleted keys take until their compaction. The checkpoint's index has the
    /// same keys as summaries.
    pub(super) fn old_deleted_key_bytes(&self) -> u64 {
        2 * self.store.old_deleted_keys.unevictable_bytes()
    }

    /// Long deleted keys take several times more memory than history, and count towards the memory
    /// quota of the client that has deleted them. Their records also keep a leaf each.
    fn has_large_deleted_keys(&self) -> bool {
        let limit = self.leader.auto_compact_limit.unwrap_or(u64::MAX);
        let leaf_key_bytes = self.store.old_deleted_keys.checkpoint_key_bytes()
            + self.store.tables[DELETED_KEYS.position()].checkpoint_key_bytes();
        self.old_deleted_key_bytes() + leaf_key_bytes > limit.saturating_mul(2)
    }

    /// Whether the history holds only the changes of the current revision. No compaction can free
    /// them.
    fn is_fully_compacted(&self) -> bool {
        self.store.compact_revision == self.store.revision
            && self.move_state.is_primary()
            && !self.move_state.is_reverse_replicating()
    }

    /// When the leader should call `poll_large_revision`.
    pub(super) fn large_revision_deadline(&self) -> Nanos {
        let quota =
            Some(self.maintenance.policy.quota).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
        let bytes_max = (self.leader.history_space_bytes.min(quota) / 4).min(LARGE_REVISION_BYTES);
        let is_large = self.freeable_bytes() > bytes_max || self.has_large_deleted_keys();
        let may_fill_a_lease =
            self.limits.atomic_records_max > 0 && !self.store.tombstones.is_empty();
        match self.leader.large_revision {
            _ if !self.is_fully_compacted() || self.is_freeing_history => Nanos::MAX,
            _ if !is_large && !may_fill_a_lease => Nanos::MAX,
            Some((revision, deadline)) if revision == self.store.revision => deadline,
            _ => Nanos(0),
        }
    }

    /// Returns the argument of a `skip_revision` that the leader should propose now.
    pub(super) fn poll_large_revision(&mut self, now: Nanos) -> Option<u64> {
        if now < self.large_revision_deadline() {
            return None;
        }
        let previous = self
            .leader
            .large_revision
            .replace((self.store.revision, now.plus(LARGE_REVISION_RETENTION)));
        previous.map(|(revision, _)| revision).filter(|revision| *revision == self.store.revision)
    }

    /// Frees the changes of `revision`, if it is still the last one. A full cluster accepts no
    /// write that would allow that.
    pub(super) fn skip_revision(&mut self, revision: u64, effects: &mut Effects) {
        if revision == self.store.revision && self.is_fully_compacted() {
            self.force_watch_resync(effects);
            self.store.revision += 1;
            self.compact(self.store.revision).expect("the revision is new");
        }
    }
}
