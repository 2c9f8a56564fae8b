//! Keeps compacted history readable for the watches that were up to date before the compaction.
//!
//! A large revision does not fit into the stream of changes, so each watch reads it from the
//! history, page by page. A compaction that follows at once would cancel these watches, although
//! their clients did nothing wrong. Each node therefore takes a read view before such a compaction,
//! and serves the watches from it. These views are not replicated.

use std::cell::Cell;
use std::collections::VecDeque;

use quorate_base::Nanos;
use quorate_tables::access::ReadError;

use super::Kv;
use super::store::Store;
use super::version::entry_revision;

/// A node assumes that watches read the history for this long after they had to start. It also
/// keeps an unused view for this long.
const RETENTION: Nanos = Nanos(5_000_000_000);
const VIEWS_MAX: usize = 16;

struct RetainedView {
    view: Store,
    /// The oldest revision whose events the view can serve.
    first_revision: u64,
    /// The local time at which to release the view. A read resets it to `None`, and
    /// `release_history` then sets it again.
    release_at: Cell<Option<Nanos>>,
    /// Set once a read has met a damaged page. The view then serves no more watches.
    has_failed: Cell<bool>,
}

#[derive(Default)]
pub(super) struct RetainedHistory {
    /// Oldest first.
    views: VecDeque<RetainedView>,
    /// Until this cluster time, a compaction takes a view.
    needed_until: Cell<Nanos>,
    /// The oldest revision that such a view needs.
    needed_revision: Cell<u64>,
}

impl RetainedHistory {
    /// Reads the newest view whose history includes this revision, if there is one.
    pub fn read(
        &self,
        revision: u64,
        read: impl FnOnce(&Store) -> Result<(), ReadError>,
    ) -> Option<Result<(), ReadError>> {
        let includes_revision = |retained: &&RetainedView| {
            (retained.first_revision..=retained.view.revision).contains(&revision)
        };
        let retained = self.views.iter().rfind(includes_revision)?;

        retained.release_at.set(None);
        if retained.has_failed.get() {
            return None;
        }

        let result = retained.view.run_step(read);
        retained.has_failed.set(matches!(result, Err(ReadError::Repairing | ReadError::Lost(_))));
        Some(result)
    }
}

impl Kv {
    /// Records that watches which were up to date now read the history from this revision on.
    pub(super) fn expect_history_reads(&self, revision: u64) {
        let RetainedHistory { needed_until, needed_revision, .. } = &self.retained;
        if self.latest_time >= needed_until.get() || revision < needed_revision.get() {
            needed_revision.set(revision);
        }
        needed_until.set(self.latest_time.plus(RETENTION));
    }

    /// Takes a view if watches may still need the history that a compaction to `revision` is about
    /// to drop.
    pub(super) fn retain_history(&mut self, revision: u64) {
        let is_valid = revision > self.store.compact_revision && revision <= self.store.revision;
        let first_revision = self.retained.needed_revision.get().max(self.store.compact_revision);
        let is_needed =
            self.latest_time < self.retained.needed_until.get() && first_revision < revision;
        let is_retained =
            self.retained.views.back().is_some_and(|newest| newest.view.revision + 1 >= revision);
        if !is_valid || !is_needed || is_retained {
            return;
        }

        if self.retained.views.len() == VIEWS_MAX {
            self.retained.views.pop_front();
        }
        let mut view = self.store.view_of_keys();
        view.history =
            self.store.history.view_with_links(|body| entry_revision(body) < first_revision);
        self.retained.views.push_back(RetainedView {
            view,
            first_revision,
            release_at: Cell::new(None),
            has_failed: Cell::new(false),
        });
    }

    /// Whether the node holds compacted history. It must then call `release_history` from time to
    /// time.
    #[inline]
    pub(super) fn has_retained_history(&self) -> bool {
        !self.retained.views.is_empty()
    }

    /// Releases the compacted history that no watch has read lately. `now` is the node's local
    /// time.
    pub(super) fn release_history(&mut self, now: Nanos) {
        self.retained.views.retain(|retained| {
            let release_at = retained.release_at.get().unwrap_or(now.plus(RETENTION));
            retained.release_at.set(Some(release_at));
            now < release_at
        });
    }

    /// Releases all compacted history. The watches that still need it are cancelled.
    pub(super) fn release_all_history(&mut self) {
        self.retained.views.clear();
    }
}
