//! Statistics of the file system under the data directory: written by the drive every few seconds, read by the order stage and
//! the admin door.

use quorate_observe::Counter;

#[derive(Debug)]
pub struct Volume {
    /// Bytes that the directory may take, and bytes that it takes.
    pub bound: Counter,
    pub taken: Counter,
    /// Bytes that the state may grow to within the bound.
    pub state: Counter,
}

impl Default for Volume {
    /// Before the first measurement: no bound.
    fn default() -> Volume {
        let volume =
            Volume { bound: Counter::default(), taken: Counter::default(), state: Counter::default() };
        volume.state.set(u64::MAX);
        volume
    }
}
