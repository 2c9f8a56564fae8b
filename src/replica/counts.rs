//! Counters of events, for the simulator and the metrics.

use quorate_base::Epoch;

#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub elections: u64,
    /// The last epoch that this node has led.
    pub led: Epoch,
    pub cuts: u64,
    pub repairs: u64,
    pub absences: u64,
    /// Lost batches of uncertain content that were replaced by the batch of the voter with the best log.
    pub settled: u64,
    /// Own snapshots that were verified.
    pub snapshots: u64,
    pub installs: u64,
    /// Damaged snapshots that were replaced by a peer's.
    pub refetches: u64,
    pub configs: u64,
    pub reads_refused: u64,
    pub hints: u64,
    pub resends: u64,
    /// Reads answered by the lease.
    pub leased: u64,
    /// Messages of nodes that are not members, and answers of incarnations that no configuration names.
    pub strangers: u64,
    /// How often this node has reported that no voter can lead.
    pub alarms: u64,
    /// Copies of the superblock that were damaged when the directory was opened.
    pub bad_supers: u64,
}
