//! Makes background work yield to the log. Each task pauses between its operations, and longer
//! while the log is slower than usual.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorate_base::Nanos;

use crate::Counter;

/// The log counts as idle this long after its last write.
const IDLE_AFTER: Nanos = Nanos(50_000_000);
/// A pause is at most this multiple of the work before it.
const PAUSE_FACTOR_MAX: u64 = 8;

/// The kinds of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    Fill,
    Reclaim,
    Checkpoint,
    Transfer,
    Scan,
    Scrub,
}

const TASK_NAMES: [&str; 6] =
    ["zero-filling", "freeing space", "checkpoint", "transfer", "hash or export", "scrubbing"];

/// A set of `Task`s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tasks(u8);

impl Tasks {
    pub fn names(self) -> Vec<&'static str> {
        (0..)
            .zip(TASK_NAMES)
            .filter(|(bit, _)| self.0 >> bit & 1 == 1)
            .map(|(_, name)| name)
            .collect()
    }
}

/// The order stage reports the log's writes. Any thread may use the other methods.
#[derive(Debug, Default)]
pub struct IoPacer {
    pub is_disabled: AtomicBool,
    /// The average latency of the last few writes, in nanoseconds.
    recent_latency: Counter,
    /// Follows `recent_latency` down quickly, and up within some thousand writes.
    usual_latency: Counter,
    busy_until: Counter,
    /// The total growth of the log.
    pub log_bytes: Counter,
    /// The total size of the files that this process has begun to fill.
    pub created_bytes: AtomicU64,
    last_active_at: [AtomicU64; TASK_NAMES.len()],
}

fn moving_average(average: u64, sample: u64, weight: u64) -> u64 {
    if average == 0 { sample } else { average - average / weight + sample / weight }
}

impl IoPacer {
    pub fn on_log_write(&self, now: Nanos, latency: Nanos, log_bytes: u64) {
        let recent = moving_average(self.recent_latency.read(), latency.0, 8);
        let usual = self.usual_latency.read();
        let usual_weight = if recent < usual { 64 } else { 2048 };

        self.recent_latency.set(recent);
        self.usual_latency.set(moving_average(usual, recent, usual_weight));
        self.busy_until.set(now.plus(IDLE_AFTER).0);
        self.log_bytes.set(log_bytes);
    }

    /// Whether background work should yield to the log at this time.
    pub fn is_log_active(&self, now: Nanos) -> bool {
        now.0 < self.busy_until.read() && !self.is_disabled.load(Ordering::Relaxed)
    }

    /// How long to pause after `work`. The pause equals the work while the log has its usual
    /// latency, and is 0 while the log is idle.
    pub fn pause_after(&self, now: Nanos, work: Nanos) -> Nanos {
        if !self.is_log_active(now) {
            return Nanos(0);
        }

        let percent =
            (100 * self.recent_latency.read() / self.usual_latency.read().max(1)).min(1000);
        Nanos(work.0 * (percent * percent / 10_000).clamp(1, PAUSE_FACTOR_MAX))
    }

    /// Records for the traces that a task is at work.
    pub fn mark(&self, task: Task, now: Nanos) {
        self.last_active_at[task as usize].store(now.0, Ordering::Relaxed);
    }

    pub fn tasks_since(&self, time: Nanos) -> Tasks {
        let mut bits = 0;
        for (bit, active_at) in self.last_active_at.iter().enumerate() {
            bits |= u8::from(active_at.load(Ordering::Relaxed) > time.0) << bit;
        }
        Tasks(bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_follow_the_latency_of_the_log() {
        let pacer = IoPacer::default();
        let factors = [(500, 100), (1100, 30), (9000, 30), (500, 50), (9000, 10_000)].map(
            |(micros, count)| {
                (0..count).for_each(|_| pacer.on_log_write(Nanos(0), Nanos(micros * 1000), 0));
                pacer.pause_after(Nanos(0), Nanos(1)).0
            },
        );
        assert_eq!(factors, [1, 4, 8, 1, 1]);
        assert_eq!(pacer.pause_after(IDLE_AFTER, Nanos(1)), Nanos(0));
    }
}
