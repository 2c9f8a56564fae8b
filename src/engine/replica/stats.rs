//! Counters of events, for the simulator and the metrics.

use quorate_base::Epoch;

#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaStats {
    pub elections: u64,
    /// The pre-votes that this node has started while it still followed a suspected leader.
    pub suspicions: u64,
    /// The last epoch that this node has led.
    pub last_led_epoch: Epoch,
    pub truncations: u64,
    pub repairs: u64,
    pub lost_slots_truncated: u64,
    /// The number of lost batches with unknown content that were replaced by the copy of the voter
    /// with the most up-to-date log.
    pub lost_slots_replaced: u64,
    /// Local snapshots that were written and verified.
    pub snapshots: u64,
    pub installs: u64,
    /// Damaged snapshots that were replaced by a peer's.
    pub refetches: u64,
    pub config_changes: u64,
    pub reads_rejected: u64,
    /// How often this node learnt from a shutdown message or a refused connection that its leader
    /// had exited.
    pub leader_down_hints: u64,
    pub resends: u64,
    /// Reads served under the leader lease.
    pub lease_reads: u64,
    /// The number of ignored messages from non-members and from unknown incarnations.
    pub outsider_messages: u64,
    /// How often this node has reported that no voter can lead.
    pub alarms: u64,
    /// Copies of the superblock that were damaged when the directory was opened.
    pub bad_superblocks: u64,
}
