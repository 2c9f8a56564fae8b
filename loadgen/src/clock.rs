//! A clock that all threads share. It counts nanoseconds since the start of the run.

pub mod periods;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

// loadgen represents all times and durations in nanoseconds, unless a name states another unit.
pub const SECOND: u64 = 1_000_000_000;
pub const MILLI: u64 = 1_000_000;

pub fn monotonic_now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    now.tv_sec as u64 * SECOND + now.tv_nsec as u64
}

#[derive(Clone, Copy, Debug)]
pub struct Clock(u64);

impl Clock {
    pub fn start() -> Clock {
        Clock(monotonic_now())
    }

    /// Returns the clock that was zero at this reading of `monotonic_now`.
    pub fn from_epoch(epoch: u64) -> Clock {
        Clock(epoch)
    }

    pub fn now(&self) -> u64 {
        monotonic_now().saturating_sub(self.0)
    }

    pub fn sleep_until(&self, deadline: u64) {
        std::thread::sleep(Duration::from_nanos(deadline.saturating_sub(self.now())));
    }
}

/// Returns an id for this run, which is the Unix time in microseconds. Workloads put it into their
/// key names, because the sessions of an earlier run may still own that run's keys.
pub fn unique_run_id() -> u64 {
    wall_time() / 1_000
}

/// The Unix time in nanoseconds.
pub fn wall_time() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(SECOND, |now| now.as_nanos() as u64)
}
