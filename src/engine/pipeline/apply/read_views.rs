//! Limits the old pages that read views keep in memory and on disk.
//!
//! Read views share these pages, so no single connection can be charged for them. The apply stage
//! first tries to make room by evicting leaves. If eviction frees too little, the edges disconnect
//! the readers of old read views. They also do that if a checkpoint runs out of space, because a
//! view keeps the extents of an older one.

use quorate_api::door::RevokedViews;
use quorate_api::{Machine, View, WeakView};
use quorate_base::Nanos;
use quorate_checkpoint::CheckpointConfig;
use quorate_tables::RealmId;

use super::context::Context;

const CHECK_INTERVAL: Nanos = Nanos(20_000_000);
const REALM_CHECK_INTERVAL: Nanos = Nanos(250_000_000);
/// The threshold for revoking read views is the memory budget divided by this number. A read view
/// is revoked if two amounts exceed the threshold: the node's memory use beyond its budget, and the
/// old pages that the view may keep alive.
const MEMORY_DIVISOR: u64 = 16;

#[derive(Debug)]
struct IssuedView {
    view: WeakView,
    realm: RealmId,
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

/// The read views that the edges have received, oldest first. An entry does not keep its view
/// alive.
#[derive(Debug, Default)]
pub(super) struct IssuedViews {
    views: Vec<IssuedView>,
    next_check_at: Nanos,
}

impl IssuedViews {
    pub fn add(&mut self, machine: &Machine, realm: RealmId, view: &View) {
        // A realm may give the same view to all reads of an unchanged state.
        let last_entry = self.views.iter().rev().find(|entry| entry.realm == realm);
        if last_entry.is_some_and(|entry| view.is(&entry.view)) {
            return;
        }

        if self.views.len() == self.views.capacity() {
            self.remove_ended();
            self.views.reserve(self.views.len());
        }
        self.views.push(IssuedView {
            view: view.downgrade(),
            realm,
            superseded_bytes: Some(machine.superseded_bytes(realm)),
            checkpoint_count: None,
        });
    }

    fn remove_ended(&mut self) {
        self.views.retain(|entry| entry.view.strong_count() > 0);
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

    /// From time to time, tells the edges to end the views whose space the node needs.
    pub fn revoke_old(&mut self, cx: &mut Context) {
        if self.is_empty() || cx.now < self.next_check_at {
            return;
        }
        self.next_check_at = cx.now.plus(CHECK_INTERVAL);

        let needs_memory = needs_memory(&cx.config);
        let needs_disk = needs_disk(&cx.config);
        let threshold_bytes = cx.config.limits.memory_budget / MEMORY_DIVISOR;
        let checkpoint_count = cx.config.volume.checkpoints.completed.read();

        self.remove_ended();
        let mut old_views = Vec::new();
        for entry in &mut self.views {
            let holds_memory =
                entry.retained_bytes(&cx.machine).is_none_or(|bytes| bytes > threshold_bytes);
            let holds_checkpoint =
                *entry.checkpoint_count.get_or_insert(checkpoint_count) < checkpoint_count;
            if needs_memory && holds_memory || needs_disk && holds_checkpoint {
                old_views.push(entry.view.clone());
            }
        }

        if !old_views.is_empty() {
            cx.edges.revoke_views(RevokedViews::new(old_views));
        }
    }
}

/// Releases the views that the realms hold themselves, once they are unused or the node needs the
/// space. Returns the time of the next check.
pub(super) fn release_realm_views(cx: &mut Context) -> Nanos {
    if !cx.machine.holds_views() {
        return Nanos::MAX;
    }

    let is_space_needed = needs_memory(&cx.config) || needs_disk(&cx.config);
    cx.machine.unshared_mut().release_views(cx.now, is_space_needed);
    cx.now.plus(REALM_CHECK_INTERVAL)
}

fn needs_memory(config: &CheckpointConfig) -> bool {
    let threshold_bytes = config.limits.memory_budget / MEMORY_DIVISOR;
    // Simulations set the memory budget to 0 in order to evict all leaves. That must not revoke any
    // views.
    threshold_bytes > 0 && config.limits.excess_bytes() > threshold_bytes
}

fn needs_disk(config: &CheckpointConfig) -> bool {
    config.volume.lacks_page_space.read() > 0
}
