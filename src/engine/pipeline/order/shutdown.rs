//! Graceful shutdown, in which the node transfers leadership and writes a final checkpoint.

use quorate_base::{Index, Nanos};
use quorate_checkpoint::message::CheckpointIn;

use super::Order;

/// How long a shutdown waits for the leadership transfer.
const TRANSFER_TIMEOUT: Nanos = Nanos(1_000_000_000);
/// How long a shutdown waits for the final checkpoint.
const CHECKPOINT_TIMEOUT: Nanos = Nanos(5_000_000_000);

#[derive(Clone, Copy, Debug)]
pub(super) struct Shutdown {
    started_at: Nanos,
    /// The index that the final checkpoint must cover, if one is needed.
    checkpoint_target: Option<Index>,
}

impl Order {
    pub fn stop(&mut self, now: Nanos) {
        let is_large = self.disk_space.state_size > self.limits.shutdown_checkpoint_bytes;
        let checkpoint_target =
            Some(self.applied()).filter(|applied| is_large && *applied > self.snapshots.newest());
        self.shutdown = Some(Shutdown { started_at: now, checkpoint_target });
        if let Some(index) = checkpoint_target {
            self.send_to_checkpoint(CheckpointIn::Unthrottle);
            self.send_to_checkpoint(CheckpointIn::Checkpoint { newer_than: index.prev() });
        }
        if self.replica.is_leader()
            && let Some(transferee) = self.replica.best_transferee()
        {
            let _ = self.replica.transfer_leadership(now, transferee);
        }
    }

    /// Whether this node is writing its shutdown checkpoint with no peer connected. A leader then
    /// proposes no commands, because the next startup would have to replay them.
    pub(super) fn is_writing_final_checkpoint(&self) -> bool {
        self.shutdown.is_some_and(|shutdown| shutdown.checkpoint_target.is_some())
            && self.replica.peers_up() == 0
    }

    pub fn is_stopped(&self, now: Nanos) -> bool {
        self.shutdown.is_some_and(|Shutdown { started_at, checkpoint_target }| {
            let is_transfer_done = now >= started_at.plus(TRANSFER_TIMEOUT)
                || !self.replica.is_leader()
                || self.replica.peers_up() == 0;
            is_transfer_done
                && checkpoint_target.is_none_or(|index| {
                    self.snapshots.newest() >= index || now >= started_at.plus(CHECKPOINT_TIMEOUT)
                })
        })
    }
}
