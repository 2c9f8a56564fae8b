//! Graceful shutdown, in which the node transfers leadership and writes a final checkpoint.

use quorate_base::{Index, Nanos};
use quorate_checkpoint::message::CheckpointIn;
use quorate_replica::{ChangeReason, Replica};

use super::channels::Channels;

/// How long a shutdown waits for the leadership transfer.
const TRANSFER_TIMEOUT: Nanos = Nanos(1_000_000_000);
/// How long a shutdown waits for the final checkpoint.
const CHECKPOINT_TIMEOUT: Nanos = Nanos(5_000_000_000);

#[derive(Clone, Copy, Debug)]
pub struct Shutdown {
    started_at: Nanos,
    /// The index that the final checkpoint must cover, if one is needed.
    checkpoint_target: Option<Index>,
}

impl Shutdown {
    /// Starts the leadership transfer, and a checkpoint if there is a target for one.
    pub fn begin(
        now: Nanos,
        checkpoint_target: Option<Index>,
        replica: &mut Replica,
        channels: &mut Channels,
    ) -> Shutdown {
        if let Some(index) = checkpoint_target {
            channels.send_to_checkpoint(CheckpointIn::Unthrottle);
            channels.send_to_checkpoint(CheckpointIn::Checkpoint { newer_than: index.prev() });
        }

        if replica.is_leader()
            && let Some(transferee) = replica.best_transferee()
        {
            let _ = replica.transfer_leadership(now, transferee, ChangeReason::Exit);
        }
        Shutdown { started_at: now, checkpoint_target }
    }

    /// Whether this node is writing its shutdown checkpoint with no peer connected. A leader then
    /// proposes no commands, because the next startup would have to replay them.
    pub fn blocks_proposals(&self, replica: &Replica) -> bool {
        self.checkpoint_target.is_some() && replica.peers_up() == 0
    }

    pub fn is_done(&self, now: Nanos, newest_checkpoint: Index, replica: &Replica) -> bool {
        let is_transfer_done = now >= self.started_at.plus(TRANSFER_TIMEOUT)
            || !replica.is_leader()
            || replica.peers_up() == 0;
        let is_checkpoint_done = now >= self.started_at.plus(CHECKPOINT_TIMEOUT)
            || self.checkpoint_target.is_none_or(|index| newest_checkpoint >= index);

        is_transfer_done && is_checkpoint_done
    }
}
