//! An orderly stop: the node hands leadership over, and makes a last checkpoint.

use quorate_base::{Index, Nanos};
use quorate_journal::parcel::StoreIn;

use super::Order;
use crate::parcel::ApplyIn;

/// How long a stop waits for the successor, and for the checkpoint.
const HAND_OVER: Nanos = Nanos(1_000_000_000);
const SAVE: Nanos = Nanos(5_000_000_000);

#[derive(Clone, Copy, Debug)]
pub(super) struct Stopping {
    since: Nanos,
    /// A checkpoint should reach this index.
    saves: Option<Index>,
}

impl Order {
    pub fn stop(&mut self, now: Nanos) {
        let is_large = self.has_checkpoints() && self.space.state_size() > self.limits.save_at_stop;
        let saves = Some(self.applied()).filter(|applied| is_large && *applied > self.snapshots.newest());
        self.stopping = Some(Stopping { since: now, saves });
        if let Some(index) = saves {
            self.lanes.store.0.post(StoreIn::Hurry { index: None });
            self.lanes.apply.0.post(ApplyIn::Checkpoint { above: index.prev() });
        }
        if self.replica.is_leader()
            && let Some(heir) = self.replica.best_heir()
        {
            let _ = self.replica.transfer(now, heir);
        }
    }

    /// A leader without peers takes no more commands during its last checkpoint: the next start would have to replay them.
    pub(super) fn is_saving_to_stop(&self) -> bool {
        self.stopping.is_some_and(|stopping| stopping.saves.is_some()) && self.replica.peers_up() == 0
    }

    pub fn is_stopped(&self, now: Nanos) -> bool {
        self.stopping.is_some_and(|Stopping { since, saves }| {
            let is_relieved =
                now >= since.plus(HAND_OVER) || !self.replica.is_leader() || self.replica.peers_up() == 0;
            is_relieved
                && saves.is_none_or(|index| self.snapshots.newest() >= index || now >= since.plus(SAVE))
        })
    }
}
