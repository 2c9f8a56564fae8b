//! Statistics of the data directory, which any thread may read. The runtime measures the file system every few seconds, and the
//! apply stage reports on checkpoints.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_observe::{Buckets, Counter};
use quorate_state::table::LeafRequest;

use crate::checkpoints::CheckpointCounters;

#[derive(Debug)]
pub struct VolumeStats {
    /// The size limit of the data directory, in bytes.
    pub disk_limit: Counter,
    pub used_bytes: Counter,
    /// The maximum size of the state under `disk_limit`.
    pub state_limit: Counter,
    /// The state limit that applies while `is_sole_voter` is 1, which means that this node is the only member and uses
    /// checkpoints.
    pub sole_voter_state_limit: Counter,
    pub is_sole_voter: Counter,
    pub checkpoints: CheckpointCounters,
    pub checkpoint_times: Arc<Buckets>,
    /// The bytes of all batches that this process has applied.
    pub log_bytes: Counter,
    /// 1 while the state of a peer is being received.
    pub is_receiving: Counter,
    /// The number of blocking reads. It is an atomic instead of a `Counter`, because several threads write it.
    pub blocking_reads: AtomicU64,
    /// `DamagedLeaves::reported` is not empty.
    pub has_damage_reports: AtomicBool,
    damage: Mutex<DamagedLeaves>,
}

/// Information about damaged leaves, shared between the apply stage and other threads.
#[derive(Debug, Default)]
pub struct DamagedLeaves {
    /// The locations of the first few leaves that await repair.
    pub locations: Vec<String>,
    /// Leaves that blocking reads have found damaged.
    pub reported: Vec<LeafRequest>,
    /// The leaves that peers supplied most recently. Read views need these copies, because they still refer to the damaged
    /// locations.
    pub repaired: VecDeque<(LeafRequest, Vec<u8>)>,
}

impl VolumeStats {
    /// Bytes that the state may grow to.
    pub fn state_max(&self) -> u64 {
        self.state_limit.read().max(self.sole_voter_state_limit.read() * self.is_sole_voter.read())
    }

    pub fn damage(&self) -> MutexGuard<'_, DamagedLeaves> {
        self.damage.lock().expect("no holder of this lock can panic")
    }
}

impl Default for VolumeStats {
    /// The state is unlimited until the first measurement.
    fn default() -> VolumeStats {
        let [disk_limit, used_bytes, state_limit, sole_voter_state_limit, is_sole_voter, log_bytes, is_receiving] =
            Default::default();
        let (checkpoints, checkpoint_times, blocking_reads, has_damage_reports, damage) = Default::default();
        let volume = VolumeStats {
            disk_limit,
            used_bytes,
            state_limit,
            sole_voter_state_limit,
            is_sole_voter,
            checkpoints,
            checkpoint_times,
            log_bytes,
            is_receiving,
            blocking_reads,
            has_damage_reports,
            damage,
        };
        volume.state_limit.set(u64::MAX);
        volume
    }
}
