//! Limits the old pages that read views keep in memory.
//!
//! Read views share these pages, so no single connection can be charged for them. The apply stage first tries to make room by
//! evicting leaves. If eviction frees too little, the edges disconnect the readers of old read views.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_doors::{RevokedViews, WeakView};
use quorate_realms::Machine;

use super::Apply;
use crate::message::EdgeOut;

const CHECK_INTERVAL: Nanos = Nanos(20_000_000);
/// The threshold for revoking read views is the memory budget divided by this number. A read view is revoked if two amounts
/// exceed the threshold: the node's memory use beyond its budget, and the old pages that the view may keep alive.
const MEMORY_DIVISOR: u64 = 16;

#[derive(Debug)]
struct IssuedView {
    view: WeakView,
    realm: u8,
    /// `Machine::superseded_bytes` when the read view was taken. It is `None` if the state has since been replaced.
    superseded_bytes: Option<u64>,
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
        if last_view.is_some_and(|last_view| std::ptr::addr_eq(last_view.view.as_ptr(), Arc::as_ptr(view))) {
            return;
        }
        if self.views.len() == self.views.capacity() {
            self.views.retain(|entry| entry.view.strong_count() > 0);
            self.views.reserve(self.views.len());
        }
        let view = Arc::<T>::downgrade(view);
        self.views.push(IssuedView { view, realm, superseded_bytes: Some(machine.superseded_bytes(realm)) });
    }

    pub fn is_empty(&self) -> bool {
        self.views.is_empty()
    }

    pub fn on_state_replaced(&mut self) {
        self.views.iter_mut().for_each(|entry| entry.superseded_bytes = None);
    }
}

impl Apply {
    pub(super) fn revoke_views(&mut self) {
        let IssuedViews { views, next_check_at } = &mut self.reads.issued_views;
        let limits = &self.checkpoint_config.limits;
        if views.is_empty() || self.now < *next_check_at {
            return;
        }
        *next_check_at = self.now.plus(CHECK_INTERVAL);
        views.retain(|entry| entry.view.strong_count() > 0);
        let threshold_bytes = limits.memory_budget / MEMORY_DIVISOR;
        // Simulations set the memory budget to 0 in order to evict all leaves. That must not revoke any views.
        if threshold_bytes == 0 || limits.excess_bytes() <= threshold_bytes {
            return;
        }
        let is_old = |entry: &&IssuedView| {
            let growth_since = |baseline| self.machine.superseded_bytes(entry.realm).abs_diff(baseline);
            entry.superseded_bytes.is_none_or(|baseline| growth_since(baseline) > threshold_bytes)
        };
        let old_views = Vec::from_iter(views.iter().filter(is_old).map(|entry| entry.view.clone()));
        if !old_views.is_empty() {
            let revoked_views = Arc::new(RevokedViews::new(old_views));
            // Skip edges whose channel is nearly full. The next check sends them the revoked views.
            let edges = self.channels.edges.iter_mut().filter(|(tx, _)| tx.free_slots() > super::RESERVED_SLOTS);
            edges.for_each(|(tx, _)| tx.send(EdgeOut::Revoked(revoked_views.clone())));
        }
    }
}
