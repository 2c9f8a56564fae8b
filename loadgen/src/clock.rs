//! A clock that all threads share. It counts nanoseconds since the start of the run.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

// loadgen represents all times and durations in nanoseconds, unless a name states another unit.
pub const SECOND: u64 = 1_000_000_000;
pub const MILLI: u64 = 1_000_000;

fn monotonic_now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    now.tv_sec as u64 * SECOND + now.tv_nsec as u64
}

#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    /// Recreates the clock of another process. `epoch` is the result of `Clock::epoch` in that process.
    pub fn from_epoch(epoch: u64) -> Clock {
        let age = monotonic_now().saturating_sub(epoch);
        Clock(Instant::now() - Duration::from_nanos(age))
    }

    /// Returns the reading of the machine's monotonic clock at which this clock was zero.
    pub fn epoch(&self) -> u64 {
        monotonic_now() - self.now()
    }

    pub fn now(&self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }

    pub fn sleep_until(&self, deadline: u64) {
        std::thread::sleep(Duration::from_nanos(deadline.saturating_sub(self.now())));
    }
}

/// Returns an id for this run, which is the Unix time in microseconds. Workloads put it into their key names, because the
/// sessions of an earlier run may still own that run's keys.
pub fn unique_run_id() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |now| now.as_micros() as u64)
}
