//! Keeps a checkpoint and the log in step.
//!
//! While a checkpoint is written, the log may use a *budget*: its free space, or a smaller allowance. The checkpoint is written
//! just fast enough to finish within three fifths of that budget, so its writes are spread nearly as evenly as the clients'.
//! If the disk cannot keep up, the log waits for the checkpoint in small steps, instead of stopping when the budget is spent.

use quorate_base::Nanos;

/// The least speed of a checkpoint in bytes a second: of one with an allowance, and of one without.
const RATE_FREQUENT: u64 = 16 << 20;
const RATE_RARE: u64 = 128 << 20;

#[derive(Debug)]
pub(super) struct Pace {
    began: Nanos,
    /// The expected size of the checkpoint, and how much of it is on the disk.
    whole: u64,
    pub done: u64,
    /// The bytes of batches that may be appended, and those that were. Padding does not count, since it costs a start no time.
    allowance: Option<u64>,
    pub appended: u64,
    /// What the log had taken at the start. It may take `room` more.
    taken: u64,
    pub room: u64,
}

impl Pace {
    pub fn new(now: Nanos, whole: u64, allowance: Option<u64>, taken: u64, room: u64) -> Pace {
        Pace { began: now, whole: whole.max(1), done: 0, allowance, appended: 0, taken, room }
    }

    /// Each budget with the part of it that is used.
    fn budgets(&self, taken: u64) -> impl Iterator<Item = (u128, u128)> {
        let all = [
            Some((self.room, taken.saturating_sub(self.taken))),
            self.allowance.map(|most| (most, self.appended)),
        ];
        all.into_iter().flatten().map(|(budget, used)| (budget.into(), used.into()))
    }

    /// The log may be an eighth of its budget ahead. Another eighth is for the time until a majority has such a checkpoint.
    pub fn log_may_take(&self, taken: u64) -> u64 {
        let (done, whole) = (u128::from(self.done), u128::from(self.whole));
        // A full log has a reserve, and its own rules for using it.
        let limited = self.budgets(taken).filter(|(budget, _)| *budget > 0 && done < whole);
        let left =
            limited.map(|(budget, used)| (budget * (whole + 6 * done) / (8 * whole)).saturating_sub(used));
        left.min().map_or(u64::MAX, |left| left as u64)
    }

    /// When the next strip is due, after `started` bytes.
    pub fn due(&self, started: u64, taken: u64) -> Nanos {
        let is_behind =
            |(budget, used)| 3 * budget * u128::from(started) <= 5 * used * u128::from(self.whole);
        let rate = if self.allowance.is_some() { RATE_FREQUENT } else { RATE_RARE };
        if self.budgets(taken).any(is_behind) {
            Nanos(0)
        } else {
            self.began.plus(Nanos::for_bytes(started, rate))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Writes a checkpoint of 128 MiB with an allowance of 64 MiB. Each millisecond, clients offer `offered` bytes and the disk
    /// takes one strip. Returns the milliseconds, the bytes of log, and the longest time without an append.
    fn run(offered: u64) -> (u64, u64, u64) {
        let mut pace = Pace::new(Nanos(0), 128 * MIB, Some(64 * MIB), 0, 4096 * MIB);
        let (mut ms, mut last, mut longest) = (0, 0, 0);
        while pace.done < 128 * MIB {
            ms += 1;
            if pace.log_may_take(pace.appended) > 0 {
                pace.appended += offered;
                longest = longest.max(ms - std::mem::replace(&mut last, ms));
            }
            if pace.due(pace.done, pace.appended) <= Nanos::from_millis(ms) {
                pace.done += MIB / 4;
            }
        }
        (ms, pace.appended / MIB, longest)
    }

    #[test]
    fn a_checkpoint_follows_a_moderate_load_and_slows_down_a_heavy_one() {
        assert_eq!(run(0).0 / 100, 79, "idle: at the least rate");
        let (ms, log, longest) = run(24 << 10);
        assert!((1600..1700).contains(&ms) && log == 38 && longest == 1, "{ms} {log} {longest}");
        let (ms, log, longest) = run(MIB / 2);
        assert!(ms == 512 && log == 56 && longest <= 6, "{ms} {log} {longest}");
    }
}
