//! Compacts the history, and decides when the leader proposes that.

use quorate_base::Nanos;

use super::Kv;
use super::maintenance::{Retention, alarm};
use crate::Effects;
use crate::level::STORAGE_LEVEL;
use crate::reply::Status;

/// Even when disk space is short, the history may grow to this size.
const HISTORY_BYTES_MIN: u64 = 2 << 20;
/// Automatic compaction keeps the history below this size, unless the keys themselves are larger. The checkpoints and the log grow
/// with the history, and together take up to ten times this size.
const SMALL_STATE_HISTORY_BYTES: u64 = 128 << 20;
/// The last revision counts as large from this size on, even if there is enough space.
const LARGE_REVISION_BYTES: u64 = 32 << 20;
/// The time that watchers get to read a large last revision after its compaction.
const LARGE_REVISION_RETENTION: Nanos = Nanos(10_000_000_000);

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

    /// Frees some compacted history (see `Store::free_history`). Returns the number of freed changes.
    pub(super) fn free_history(&mut self, deletions: usize, weight: u64) -> usize {
        if !self.is_freeing_history {
            return 0;
        }
        let (below_revision, freed_before) = (self.freeable_revision(), self.store.first_unfreed_change);
        self.is_freeing_history = !self.store.free_history(deletions, weight, below_revision);
        let freed_count = self.store.first_unfreed_change - freed_before;
        self.store.activity.freed_versions += freed_count;
        freed_count as usize
    }

    /// Leader only: sets the disk space that is available for the history. When space is short, the leader compacts earlier.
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
        (revision > self.store.compact_revision && can_compact && self.move_state.is_primary()).then_some(revision)
    }

    /// Once the history has reached three quarters of its allowed size, returns the revision in the middle of the retained
    /// revisions. Compacting to it drops the older half. A history far above that size loses more.
    fn budget_compaction_target(&self) -> Option<u64> {
        let allowed_bytes = self
            .history_bytes_max
            .min((self.leader.history_space_bytes / 4 * 3).max(HISTORY_BYTES_MIN))
            .min(self.store.live_bytes.max(SMALL_STATE_HISTORY_BYTES))
            .min(self.leader.auto_compact_limit?);
        if self.is_freeing_history || self.store.history_bytes() < allowed_bytes / 4 * 3 {
            return None;
        }
        let retained_revisions = self.store.revision - self.store.compact_revision;
        let divisor = 2 * (self.store.history_bytes() / allowed_bytes.max(1)).max(1);
        Some(self.store.revision - retained_revisions / divisor)
    }

    /// Whether the history holds only the changes of the current revision. No compaction can free them.
    fn is_fully_compacted(&self) -> bool {
        self.store.compact_revision == self.store.revision
            && self.level >= STORAGE_LEVEL
            && self.move_state.is_primary()
            && !self.move_state.is_reverse_replicating()
    }

    /// When the leader should call `poll_large_revision`.
    pub(super) fn large_revision_deadline(&self) -> Nanos {
        let quota = Some(self.maintenance.policy.quota).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
        let bytes_max = (self.leader.history_space_bytes.min(quota) / 4).min(LARGE_REVISION_BYTES);
        match self.leader.large_revision {
            _ if !self.is_fully_compacted() || self.is_freeing_history => Nanos::MAX,
            _ if self.store.history_bytes() <= bytes_max => Nanos::MAX,
            Some((revision, deadline)) if revision == self.store.revision => deadline,
            _ => Nanos(0),
        }
    }

    /// Returns the argument of a `skip_revision` that the leader should propose now.
    pub(super) fn poll_large_revision(&mut self, now: Nanos) -> Option<u64> {
        if now < self.large_revision_deadline() {
            return None;
        }
        let previous = self.leader.large_revision.replace((self.store.revision, now.plus(LARGE_REVISION_RETENTION)));
        previous.map(|(revision, _)| revision).filter(|revision| *revision == self.store.revision)
    }

    /// Frees the changes of `revision`, if it is still the last one. A full cluster accepts no write that would allow that.
    pub(super) fn skip_revision(&mut self, revision: u64, effects: &mut Effects) {
        if revision == self.store.revision && self.is_fully_compacted() {
            self.force_watch_resync(effects);
            self.store.revision += 1;
            self.compact(self.store.revision).expect("the revision is new");
        }
    }
}
