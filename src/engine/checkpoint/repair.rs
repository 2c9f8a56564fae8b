//! Replaces the damaged extents of the newest checkpoint. Their leaves are brought into memory, and
//! the next checkpoint writes them elsewhere. `fetcher` finds intact copies for all readers, and
//! `server` supplies such copies.

mod denial;
mod fetcher;
mod scan;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use fetcher::Fetcher;
use quorate_base::Nanos;
use quorate_tables::checkpoint::{CheckpointIndex, IndexedLeaf};
use quorate_wal::pages::Root;
pub use server::RepairServer;

use crate::checkpointer::Checkpointer;
use crate::message::StateRequest;
use crate::pager::Pager;
use crate::reads::DamagedRange;
use crate::stage::Context;

/// The shortest interval between repeated requests to peers for the same leaf.
const RETRY_INTERVAL: Nanos = Nanos(100_000_000);
/// The maximum number of unanswered requests to the peers. Leaves that block a command or query are
/// exempt.
const PENDING_REQUESTS_MAX: usize = 32;
/// The search for the leaves in damaged extents pauses while this many leaves are under repair.
const SUSPECTS_MAX: usize = 4096;
/// The maximum number of damaged leaves whose locations appear in the node's status.
const REPORTED_LOCATIONS_MAX: usize = 8;
/// The longest pause after a failed repair.
const BACKOFF_MAX: Nanos = Nanos(60_000_000_000);

#[derive(Default)]
pub struct LeafRepairer {
    /// Leaves in damaged extents that are not yet marked for rewriting by the next checkpoint,
    /// keyed by offset.
    suspects: BTreeMap<u64, IndexedLeaf>,
    /// Whether the apply stage has yet to answer a `MarkForRewrite`.
    is_marking: bool,
    /// The suspects that were loaded after the last `MarkForRewrite`.
    loaded_offsets: BTreeSet<u64>,
    /// Leaves that cannot be read from disk, keyed by offset.
    corrupt_leaves: BTreeMap<u64, CorruptLeaf>,
    /// The offset of the leaf of each repair in flight, keyed by the read id.
    in_flight: BTreeMap<u64, u64>,
    /// When to check the leaves in `suspects` again.
    next_check_at: Nanos,
    next_timeout_check_at: Nanos,
    /// The offsets in the last `StateRequest::Lost`.
    reported_offsets: Option<Vec<u64>>,
    /// Whether the state comes from a load of kind `LastResort`, so that a restart would rebuild
    /// nothing.
    pub is_last_resort: bool,
}

struct CorruptLeaf {
    /// When the damage was found, or when a client began to wait for the leaf.
    since: Nanos,
    is_urgent: bool,
    /// When to start the next repair. `Nanos::MAX` while one is in flight.
    retry_at: Nanos,
}

impl LeafRepairer {
    pub fn corrupt_count(&self) -> u64 {
        self.corrupt_leaves.len() as u64
    }

    /// Describes the file and offset of the first few corrupt leaves.
    pub fn corrupt_locations(&self, root: &Root) -> Vec<String> {
        let reads =
            self.corrupt_leaves.keys().filter_map(|offset| root.plan_reads(*offset, 1)?.pop());
        let locations =
            reads.map(|read| format!("{} at offset {}", read.file, read.offset + read.skip as u64));
        locations.take(REPORTED_LOCATIONS_MAX).collect()
    }

    /// Notes that these leaves are on their way to the apply stage, which can then mark them.
    pub fn on_loaded(&mut self, offsets: &[u64]) {
        for offset in offsets.iter().filter(|offset| self.suspects.contains_key(offset)) {
            self.loaded_offsets.insert(*offset);
            self.next_check_at = Nanos(0);
        }
    }

    /// Does a bounded amount of work. Returns the time of the next poll.
    pub fn poll(
        &mut self,
        cx: &mut Context,
        checkpointer: &mut Checkpointer,
        pager: &mut Pager,
    ) -> Nanos {
        self.take_corrupt_leaves(cx.now, checkpointer, pager);
        self.report_losses(cx, checkpointer);

        let index = &mut checkpointer.index;
        if self.suspects.is_empty() && self.corrupt_leaves.is_empty() && !index.is_searching() {
            return Nanos::MAX;
        }

        self.find_suspects(cx.now, index);
        let is_searching = index.is_searching();
        self.mark_suspects(cx);
        self.drop_resolved(pager, is_searching);

        if let Some(root) = &checkpointer.root {
            self.start_repairs(cx, root, pager);
            self.report_overdue(cx, pager);
        }
        if !is_searching {
            checkpointer.request_repair();
        }

        let can_search = is_searching && self.suspects.len() < SUSPECTS_MAX;
        if can_search { cx.now } else { cx.now.plus(RETRY_INTERVAL) }
    }

    fn take_corrupt_leaves(
        &mut self,
        now: Nanos,
        checkpointer: &mut Checkpointer,
        pager: &mut Pager,
    ) {
        for leaf in pager.new_corrupt_leaves.drain(..) {
            if !self.suspects.contains_key(&leaf.offset()) {
                checkpointer.index.on_damaged_leaf(leaf.leaf_ref.location);
            }

            let corrupt = CorruptLeaf { since: now, is_urgent: false, retry_at: now };
            self.corrupt_leaves.entry(leaf.offset()).or_insert(corrupt);
            checkpointer.wake();
        }
    }

    /// Runs one step of the search for the leaves in damaged extents.
    fn find_suspects(&mut self, now: Nanos, index: &mut CheckpointIndex) {
        if !index.is_searching() || !index.has_index() || self.suspects.len() >= SUSPECTS_MAX {
            return;
        }

        let mut found = Vec::new();
        index.search(&mut found);
        if !found.is_empty() {
            self.next_check_at = now;
        }
        self.suspects.extend(found.into_iter().map(|leaf| (leaf.offset(), leaf)));
    }

    /// Asks the apply stage to mark the suspects for rewriting, if that is due.
    fn mark_suspects(&mut self, cx: &mut Context) {
        if self.is_marking || self.suspects.is_empty() || self.next_check_at > cx.now {
            return;
        }

        self.next_check_at = cx.now.plus(RETRY_INTERVAL);
        self.is_marking = true;
        self.loaded_offsets.clear();
        cx.send_to_apply(StateRequest::MarkForRewrite(self.suspects.values().cloned().collect()));
    }

    /// Stops repairing corrupt leaves that are no longer in `suspects`. Such a leaf has since been
    /// replaced, or is in memory after all.
    fn drop_resolved(&mut self, pager: &mut Pager, is_searching: bool) {
        let is_resolved = |offset: &u64, _: &mut CorruptLeaf| {
            !pager.is_corrupt(*offset) || !is_searching && !self.suspects.contains_key(offset)
        };

        let resolved = Vec::from_iter(self.corrupt_leaves.extract_if(.., is_resolved));
        for (offset, _) in resolved {
            pager.complete(offset);
        }
    }

    fn report_losses(&mut self, cx: &mut Context, checkpointer: &mut Checkpointer) {
        let offsets =
            cx.reads.lost_offsets.iter().filter(|offset| self.corrupt_leaves.contains_key(offset));
        let leaves = Vec::from_iter(offsets.filter_map(|offset| self.suspects.get(offset)));
        let offsets = Some(Vec::from_iter(leaves.iter().map(|leaf| leaf.offset())));

        let is_repairing = !self.suspects.is_empty() || checkpointer.index.is_searching();
        if offsets == self.reported_offsets
            || self.reported_offsets.is_none() && leaves.is_empty() && is_repairing
        {
            return;
        }

        let may_rebuild = |leaf: &&IndexedLeaf| {
            let lacks_leaf = |root: Arc<Root>| {
                root.index < checkpointer.schedule.newest_index
                    && root.extent(leaf.offset() / root.extent_bytes).is_none()
            };
            cx.config.volume.log_base.read() == 0 || cx.pages.roots().any(lacks_leaf)
        };

        checkpointer.has_lost_leaves = !leaves.is_empty();
        let request = match !self.is_last_resort && leaves.iter().any(may_rebuild) {
            true => StateRequest::Restart,
            false => StateRequest::Lost(leaves.into_iter().cloned().collect()),
        };
        cx.send_to_apply(request);

        checkpointer.request_repair();
        self.reported_offsets = offsets;
    }

    /// Handles the response to `MarkForRewrite`. The leaves that remain are evicted, and must be
    /// read first.
    pub fn on_marked(&mut self, offsets: &[u64], pager: &mut Pager) {
        self.is_marking = false;
        offsets.iter().for_each(|offset| _ = self.suspects.remove(offset));

        let unread_suspects = self
            .suspects
            .values()
            .filter(|suspect| !self.loaded_offsets.contains(&suspect.offset()));
        unread_suspects.for_each(|suspect| pager.request(&[suspect.leaf_request()], &[]));
    }

    fn start_repairs(&mut self, cx: &mut Context, root: &Arc<Root>, pager: &Pager) {
        let now = cx.now;
        for (offset, corrupt) in &mut self.corrupt_leaves {
            if !corrupt.is_urgent && pager.is_urgent(*offset) {
                *corrupt = CorruptLeaf { since: now, is_urgent: true, retry_at: now };
            }
        }

        // The leaves that have waited longest go first, so that leaves which no peer has cannot
        // block the others.
        let mut due_leaves = Vec::from_iter(
            self.corrupt_leaves.iter_mut().filter(|(_, corrupt)| corrupt.retry_at <= now),
        );
        due_leaves.sort_by_key(|(_, corrupt)| (!corrupt.is_urgent, corrupt.retry_at));

        for (&offset, corrupt) in due_leaves {
            if !corrupt.is_urgent && self.in_flight.len() >= PENDING_REQUESTS_MAX {
                break;
            }

            let Some(leaf) = self.suspects.get(&offset).cloned() else { continue };
            let bytes = vec![0; leaf.leaf_request().leaf_ref.location.len as usize];
            let range = DamagedRange { root: root.clone(), offset, bytes, leaf: Some(leaf) };
            self.in_flight.insert(cx.reads.repair(range), offset);
            corrupt.retry_at = Nanos::MAX;
        }
    }

    /// Tells the apply stage about the leaves for which clients have waited too long.
    fn report_overdue(&mut self, cx: &mut Context, pager: &Pager) {
        let mut urgent_leaves =
            self.corrupt_leaves.iter().filter(|(offset, _)| pager.is_urgent(**offset)).peekable();
        if urgent_leaves.peek().is_none() || self.next_timeout_check_at > cx.now {
            return;
        }

        self.next_timeout_check_at = cx.now.plus(RETRY_INTERVAL);
        for (offset, corrupt) in urgent_leaves {
            if cx.now > corrupt.since.plus(cx.config.limits.repair_timeout) {
                cx.send_to_apply(StateRequest::RepairOverdue(*offset));
            }
        }
    }

    pub fn on_read(&mut self, now: Nanos, pager: &mut Pager, read_id: u64, bytes: &[u8]) {
        let Some(offset) = self.in_flight.remove(&read_id) else { return };
        let Some(corrupt) = self.corrupt_leaves.get_mut(&offset) else { return };

        let backoff = Nanos(now.since(corrupt.since).0 / 2);
        corrupt.retry_at = now.plus(backoff.clamp(RETRY_INTERVAL, BACKOFF_MAX));

        let Some(leaf) = self.suspects.get(&offset) else { return };
        if pager.loader.repair(leaf.leaf_request(), bytes) {
            self.corrupt_leaves.remove(&offset);
            pager.complete(offset);
        }
    }
}
