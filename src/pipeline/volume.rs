//! Statistics of the data directory, which any thread may read. The drive measures the file system every few seconds, and the
//! apply stage reports on checkpoints.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_observe::{Buckets, Counter};
use quorate_state::table::Want;

use crate::checkpoints::CheckpointCounters;

#[derive(Debug)]
pub struct Volume {
    /// Bytes that the directory may take, and bytes that it takes.
    pub bound: Counter,
    pub taken: Counter,
    /// Bytes that the state may grow to within the bound.
    pub state: Counter,
    /// The same while this node is the only voter and has checkpoints; and 1 if that is so.
    pub state_alone: Counter,
    pub is_alone: Counter,
    pub checkpoints: CheckpointCounters,
    pub checkpoint_times: Arc<Buckets>,
    /// The bytes of all batches that this process has applied.
    pub log_bytes: Counter,
    /// 1 while the state of a peer is being received.
    pub is_receiving: Counter,
    /// Unlike a `Counter`, this has several writers.
    pub blocking_reads: AtomicU64,
    /// `Damage::reported` is not empty.
    pub has_reports: AtomicBool,
    damage: Mutex<Damage>,
}

/// What the apply stage and other threads tell each other about damaged leaves.
#[derive(Debug, Default)]
pub struct Damage {
    /// The places of some leaves that wait for their repair.
    pub places: Vec<String>,
    /// Leaves that blocking reads have found damaged.
    pub reported: Vec<Want>,
    /// The last leaves that peers have supplied. A picture still refers to their damaged homes.
    pub repaired: VecDeque<(Want, Vec<u8>)>,
}

impl Volume {
    /// Bytes that the state may grow to.
    pub fn state_max(&self) -> u64 {
        self.state.read().max(self.state_alone.read() * self.is_alone.read())
    }

    pub fn damage(&self) -> MutexGuard<'_, Damage> {
        self.damage.lock().expect("no holder of this lock can panic")
    }
}

impl Default for Volume {
    /// Before the first measurement: no bound.
    fn default() -> Volume {
        let [bound, taken, state, state_alone, is_alone, log_bytes, is_receiving] = Default::default();
        let (checkpoints, checkpoint_times, blocking_reads, has_reports, damage) = Default::default();
        let volume = Volume {
            bound,
            taken,
            state,
            state_alone,
            is_alone,
            checkpoints,
            checkpoint_times,
            log_bytes,
            is_receiving,
            blocking_reads,
            has_reports,
            damage,
        };
        volume.state.set(u64::MAX);
        volume
    }
}
