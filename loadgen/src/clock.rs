//! A clock that all threads share. It counts nanoseconds since the start of the run.

pub mod periods;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

// loadgen represents all times and durations in nanoseconds, unless a name states another unit.
pub const SECOND: u64 = 1_000_000_000;
pub const MILLI: u64 = 1_000_000;

/// Two clocks are compared in this many round trips, and the shortest one counts.
const ROUND_TRIPS: usize = 10;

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

    /// Compares this clock with those of another process. `read_remote` makes one round trip.
    pub fn compare(
        &self,
        mut read_remote: impl FnMut() -> anyhow::Result<Reading>,
    ) -> anyhow::Result<RemoteClock> {
        let mut estimates = Vec::new();
        for _ in 0..ROUND_TRIPS {
            let (sent_at, own_wall) = (self.now(), wall_time());
            let Reading { monotonic, wall } = read_remote()?;
            let error = (self.now() - sent_at) / 2;
            estimates.push(RemoteClock {
                error,
                epoch: monotonic.wrapping_sub(sent_at + error) as i64,
                wall_offset: wall.wrapping_sub(own_wall + error) as i64,
            });
        }
        Ok(estimates.into_iter().min_by_key(|clock| clock.error).expect("there are round trips"))
    }
}

/// The clocks of a machine at one instant.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Reading {
    monotonic: u64,
    wall: u64,
}

impl Reading {
    pub fn now() -> Reading {
        Reading { monotonic: monotonic_now(), wall: wall_time() }
    }
}

/// How the clocks of another process relate to ours.
pub struct RemoteClock {
    /// Half of the shortest round trip.
    pub error: u64,
    /// Its `monotonic_now` when our clock was zero.
    pub epoch: i64,
    /// How far its wall clock is ahead.
    pub wall_offset: i64,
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
