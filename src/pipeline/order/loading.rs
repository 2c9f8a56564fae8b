//! Chooses the snapshot that the state is loaded from.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_journal::parcel::{Base, StoreIn};

use super::Order;
use crate::parcel::ApplyIn;

impl Order {
    /// Loads the newest snapshot that has not failed to load; the decided batches above it are applied after that. Returns false
    /// if there is none left.
    pub(super) fn load_next(&mut self) -> bool {
        let Some((base, length, root)) = self.snapshots.next_to_load() else { return false };
        self.feed.set_loading(true);
        self.lanes.apply.0.post(ApplyIn::Load { base, length, root, is_local: true });
        true
    }

    /// Falls back to another snapshot of this disk, to the log from its first batch on, or to a peer's snapshot.
    pub(super) fn on_load_failed(&mut self, now: Nanos, base: Base, why: &str) {
        self.snapshots.remove(base.index);
        if planted::is(Bug::DropBeforeLoaded) {
            self.lanes.store.0.post(StoreIn::SnapshotRemove { index: base.index });
        }
        if self.replica.is_starting() && self.load_next() {
            return tracing::error!("{why}; loading an older snapshot");
        }
        tracing::error!("{why}; the state will be rebuilt from the log or fetched from a peer");
        if self.replica.is_starting() && self.replica.log().base().index.0 == 0 {
            self.replica.on_loaded(now, Base::default());
        } else {
            self.replica.on_load_failed(now, base.index, why);
        }
        self.feed.set_loading(self.replica.is_stateless());
    }
}
