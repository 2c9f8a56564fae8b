//! The inputs of `Replica::new`: size limits, timeouts, and the state that was recovered from disk.

use quorate_base::{ClusterId, Index, Nanos, NodeId};
use quorate_wal::message::HardState;
use quorate_wal::{Batch, BatchHeader, SlotState};

/// The replica's timers. The actual election timeout is randomised between one and two times
/// `election_timeout`.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub heartbeat: Nanos,
    pub election_timeout: Nanos,
    /// The smallest margin of the failure detector, or `None` to turn the detector off. See the
    /// `detector` module.
    pub margin_min: Option<Nanos>,
    /// Whether the leader may serve reads under its lease. See the `lease` module.
    pub lease: bool,
}

impl Timing {
    /// The time between two runs of the leader's timer.
    pub(crate) fn tick_interval(&self) -> Nanos {
        Nanos(self.heartbeat.0 / 2)
    }

    /// The duration of `count` election timeouts.
    pub(crate) fn election_timeouts(&self, count: u64) -> Nanos {
        Nanos(count * self.election_timeout.0)
    }
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat: Nanos::from_millis(100),
            election_timeout: Nanos::from_millis(900),
            margin_min: Some(Nanos::from_millis(60)),
            lease: false,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Options {
    pub node_id: NodeId,
    pub cluster: ClusterId,
    pub timing: Timing,
    /// The limits on the batches that were sent to one follower but whose receipt it has not
    /// acknowledged: their size, and their number.
    pub window_bytes: usize,
    pub window_count: usize,
    /// The maximum total size of the batches that wait in a node's memory to be written to its
    /// disk.
    pub unwritten_bytes_max: usize,
    /// The maximum total size of the batches that are cached in memory for lagging followers.
    pub cache_bytes: usize,
    pub seed: u64,
    /// The newest feature level that this build knows.
    pub max_level: u16,
}

/// The results of recovery that the replica needs.
#[derive(Clone, Debug, Default)]
pub struct RecoveredState {
    pub hard_state: HardState,
    /// The header, if known, and the state of each slot from `hard_state.base.index + 1` on.
    pub headers: Vec<(Option<BatchHeader>, SlotState)>,
    /// Whether the snapshot at the log's base is damaged on this disk. The log is then usable, but
    /// the state must come from a peer.
    pub stateless: bool,
    /// The snapshots on this disk other than the base. They are kept until the state machine has
    /// been loaded.
    pub leftover_snapshots: Vec<Index>,
    /// The batches in the log that hold a configuration.
    pub configs: Vec<Batch>,
}
