//! Statistics of the data directory, which any thread may read. The drive measures the file system every few seconds, and the
//! apply stage reports on checkpoints.

use quorate_observe::Counter;

use crate::checkpoints::CheckpointCounters;

#[derive(Debug)]
pub struct Volume {
    /// Bytes that the directory may take, and bytes that it takes.
    pub bound: Counter,
    pub taken: Counter,
    /// Bytes that the state may grow to within the bound.
    pub state: Counter,
    pub checkpoints: CheckpointCounters,
}

impl Default for Volume {
    /// Before the first measurement: no bound.
    fn default() -> Volume {
        let [bound, taken, state] = Default::default();
        let volume = Volume { bound, taken, state, checkpoints: CheckpointCounters::default() };
        volume.state.set(u64::MAX);
        volume
    }
}
