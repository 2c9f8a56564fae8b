//! Limits the old pages that read views keep in memory and on disk.
//!
//! Read views share these pages, so no single connection can be charged for them. The apply stage
//! first tries to make room by evicting leaves. If eviction frees too little, the edges disconnect
//! the readers of old read views. They also do that if a checkpoint runs out of space, because a
//! view keeps the extents of an older one.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_doors::{RevokedViews, WeakView};
use quorate_realms::Machine;

use super::Apply;
use crate::message::EdgeOut;

const CHECK_INTERVAL: Nanos = Nanos(20_000_000);
const HISTORY_CHECK_INTERVAL: Nanos = Nanos(250_000_000);
/// The threshold for revoking read views is the memory budget divided by this number. A read view
/// is revoked if two amounts exceed the threshold: the node's memory use beyond its budget, and the
/// old pages that the view may keep alive.
const MEMORY_DIVISOR: u64 = 16;

#[derive(Debug)]
struct IssuedView {
    view: WeakView,
    realm: u8,
    /// `Machine::superseded_bytes` when the read view was taken. It is `None` if the state has
    /// since been replaced.
    superseded_bytes: Option<u64>,
    /// The number of checkpoints that were complete at the first check of this view. `None` until
    /// then.
    checkpoint_count: Option<u64>,
}

impl IssuedView {
    /// An upper bound of the old pages that the view keeps in memory.
    fn retained_bytes(&self, machine: &Machine) -> Option<u64> {
        Some(machine.superseded_bytes(self.realm).abs_diff(self.superseded_bytes?))
    }
}

/// The read views that the edges have received.
#[derive(Debug, Default)]
pub(super) struct IssuedViews {
    views: Vec<IssuedView>,
    next_check_at: Nanos,
}

impl IssuedViews {
    pub fn add<T: Send + Sync + 'static>(&mut self, machine: &Machine, realm: u8, view: &Arc<T>) {
        // Reads of an unchanged catalog share one read view.
        let last_view = self.views.iter().rev().find(|entry| entry.realm == realm);
        if last_view
            .is_some_and(|last_view| std::ptr::addr_eq(last_view.view.as_ptr(), Arc::as_ptr(view)))
        {
            return;
        }
        if self.views.len() == self.views.capacity() {
            self.views.retain(|entry| entry.view.strong_count() > 0);
            self.views.reserve(self.views.len());
        }
        let view = Arc::<T>::downgrade(view);
        self.views.push(IssuedView {
            view,
            realm,
            superseded_bytes: Some(machine.superseded_bytes(realm)),
            checkpoint_count: None,
        });
    }

    pub fn is_empty(&self) -> bool {
        self.views.is_empty()
    }

    /// The memory that the end of the oldest view may free.
    pub fn retained_bytes(&self, machine: &Machine) -> u64 {
        self.views.first().and_then(|entry| entry.retained_bytes(machine)).unwrap_or(0)
    }

    pub fn on_state_replaced(&mut self) {
        self.views.iter_mut().for_each(|entry| entry.superseded_bytes = None);
    }
}

impl Apply {
    /// Releases the compacted history that the `kv` realm keeps for watches, once it is unused or
    /// the node needs the space. Returns the time of the next check.
    pub(super) fn release_history(&mut self) -> Nanos {
        if !self.machine.kv().has_retained_history() {
            return Nanos::MAX;
        }
        let is_space_needed = self.needs_memory() || self.needs_disk();
        let kv = self.machine.unshared_mut().kv_mut();
        if is_space_needed {
            kv.release_all_history();
        }
        kv.release_history(self.now);
        self.now.plus(HISTORY_CHECK_INTERVAL)
    }

    fn needs_memory(&self) -> bool {
        let limits = &self.checkpoint_config.limits;
        let threshold_bytes = limits.memory_budget / MEMORY_DIVISOR;
        // Simulations set the memory budget to 0 in order to evict all leaves. That must not revoke
        // any views.
        threshold_bytes > 0 && limits.excess_bytes() > threshold_bytes
    }

    fn needs_disk(&self) -> bool {
        self.checkpoint_config.volume.lacks_page_space.read() > 0
    }

    pub(super) fn revoke_views(&mut self) {
        if self.reads.issued_views.is_empty() || self.now < self.reads.issued_views.next_check_at {
            return;
        }
        let needs_memory = self.needs_memory();
        let needs_disk = self.needs_disk();
        let threshold_bytes = self.checkpoint_config.limits.memory_budget / MEMORY_DIVISOR;
        let checkpoint_count = self.checkpoint_config.volume.checkpoints.completed.read();

        let IssuedViews { views, next_check_at } = &mut self.reads.issued_views;
        *next_check_at = self.now.plus(CHECK_INTERVAL);
        views.retain(|entry| entry.view.strong_count() > 0);
        let old_views = Vec::from_iter(views.iter_mut().filter_map(|entry| {
            let holds_memory =
                entry.retained_bytes(&self.machine).is_none_or(|bytes| bytes > threshold_bytes);
            let holds_checkpoint =
                *entry.checkpoint_count.get_or_insert(checkpoint_count) < checkpoint_count;
            (needs_memory && holds_memory || needs_disk && holds_checkpoint)
                .then(|| entry.view.clone())
        }));
        if !old_views.is_empty() {
            let revoked_views = Arc::new(RevokedViews::new(old_views));
            // Skip edges whose channel is nearly full. The next check sends them the revoked views.
            let edges = self
                .channels
                .edges
                .iter_mut()
                .filter(|(tx, _)| tx.free_slots() > super::RESERVED_SLOTS);
            edges.for_each(|(tx, _)| tx.send(EdgeOut::Revoked(revoked_views.clone())));
        }
    }
}
