//! Parameters of a replica at its start: sizes, times, and the state found on the disk.

use quorate_base::{ClusterId, Index, Nanos, NodeId};
use quorate_journal::parcel::Marks;
use quorate_journal::{Batch, BatchHead, SlotState};

/// Timeouts. `patience` is the election timeout: each wait for a leader takes a random time from `patience..2 * patience`.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub heartbeat: Nanos,
    pub patience: Nanos,
    /// Whether the leader answers reads by its lease: see `lease`.
    pub lease: bool,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing { heartbeat: Nanos::from_millis(100), patience: Nanos::from_millis(900), lease: false }
    }
}

#[derive(Clone, Debug)]
pub struct Options {
    pub me: NodeId,
    pub cluster: ClusterId,
    pub timing: Timing,
    /// The most batches in flight to a follower, in bytes and in number.
    pub window_bytes: usize,
    pub window_count: usize,
    /// The maximum number of bytes of batches that wait in a node's memory for its disk.
    pub owed_bytes: usize,
    /// The maximum number of bytes of batches kept in memory for lagging followers.
    pub cache_bytes: usize,
    pub seed: u64,
    /// The newest feature level that this build knows.
    pub newest: u16,
}

/// The results of recovery that the replica needs.
#[derive(Clone, Debug)]
pub struct Found {
    pub marks: Marks,
    /// From `marks.base.index + 1` on: the head of each batch, if known, and whether its content is intact.
    pub heads: Vec<(Option<BatchHead>, SlotState)>,
    /// The snapshot under the log is damaged on this disk: the log is usable, but the state must come from a
    /// peer.
    pub stateless: bool,
    /// Snapshots on this disk other than the base. They are not deleted before a state has been loaded.
    pub debris: Vec<Index>,
    /// The batches in the log that hold a configuration.
    pub configs: Vec<Batch>,
}
