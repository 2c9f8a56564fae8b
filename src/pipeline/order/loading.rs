//! Chooses the snapshot that the state is loaded from.

use quorate_base::Nanos;
use quorate_journal::message::Base;

use super::Order;
use crate::checkpoints::LoadError;
use crate::message::ApplyIn;

impl Order {
    /// Loads the newest snapshot that has not been tried yet. The committed batches after it are then replayed. Returns false if
    /// no snapshot is left.
    pub(super) fn load_next_snapshot(&mut self) -> bool {
        let Some((base, root)) = self.snapshots.load_candidates.pop() else { return false };
        self.apply_feed.is_loading = true;
        self.send_to_apply(ApplyIn::Load { base, root, is_local: true });
        true
    }

    /// Falls back to an older local snapshot, to a replay of the whole log, or to a peer's snapshot.
    pub(super) fn on_load_failed(&mut self, now: Nanos, base: Base, error: &LoadError) {
        let error = format!("the checkpoint at {} cannot be loaded: {error}", base.index);
        self.snapshots.remove(base.index);
        if self.replica.is_loading_state() && self.load_next_snapshot() {
            return tracing::error!("{error}; loading an older checkpoint");
        }
        tracing::error!("{error}; the state will be rebuilt from the log or fetched from a peer");
        if self.replica.is_loading_state() && self.replica.log().base().index.0 == 0 {
            self.replica.on_snapshot_loaded(now, Base::default());
        } else {
            self.replica.on_load_failed(now, base.index, &error);
        }
        self.apply_feed.is_loading = self.replica.is_stateless();
    }
}
