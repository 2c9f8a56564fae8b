//! Paces checkpoint writes and log appends against each other.
//!
//! While a checkpoint is written, the log has a *budget*, which is its free space or a smaller allowance. The checkpoint is
//! written just fast enough to finish within three fifths of that budget, which spreads its writes nearly as evenly as the
//! clients' writes. If the disk cannot keep up, the log is throttled gradually instead of stalling when the budget runs out.

use quorate_base::Nanos;

/// The minimum write rates in bytes per second, for checkpoints with and without a log allowance.
const FREQUENT_BYTES_PER_SEC: u64 = 16 << 20;
const RARE_BYTES_PER_SEC: u64 = 128 << 20;

#[derive(Debug, Default)]
pub(super) struct Pacer {
    started_at: Nanos,
    /// The expected size of the checkpoint.
    total_bytes: u64,
    pub written_bytes: u64,
    /// The limit on `appended_bytes`. Padding does not count, because it takes no time to replay.
    allowance: Option<u64>,
    pub appended_bytes: u64,
    /// The log's size when the checkpoint began. The log may grow by `log_free_bytes` from there.
    log_used_at_start: u64,
    pub log_free_bytes: u64,
}

impl Pacer {
    pub fn new(
        now: Nanos,
        total_bytes: u64,
        allowance: Option<u64>,
        log_used_at_start: u64,
        log_free_bytes: u64,
    ) -> Pacer {
        let total_bytes = total_bytes.max(1);
        Pacer { started_at: now, total_bytes, allowance, log_used_at_start, log_free_bytes, ..Pacer::default() }
    }

    /// Returns (size, used bytes) for each budget.
    fn budgets(&self, log_used: u64) -> impl Iterator<Item = (u128, u128)> {
        let budgets = [
            Some((self.log_free_bytes, log_used.saturating_sub(self.log_used_at_start))),
            self.allowance.map(|limit| (limit, self.appended_bytes)),
        ];
        budgets.into_iter().flatten().map(|(budget, used)| (budget.into(), used.into()))
    }

    /// How many more bytes the log may append now. The usable share of each budget grows from 1/8 to 7/8 with the checkpoint's
    /// progress. The last eighth covers the time until a majority has a checkpoint.
    pub fn log_allowance(&self, log_used: u64) -> u64 {
        let (written_bytes, total_bytes) = (u128::from(self.written_bytes), u128::from(self.total_bytes));
        // Skip a budget of zero, which would block all appends. A full log has a reserve, and its own rules for using it.
        let active_budgets = self.budgets(log_used).filter(|(budget, _)| *budget > 0 && written_bytes < total_bytes);
        let remaining = active_budgets.map(|(budget, used)| {
            (budget * (total_bytes + 6 * written_bytes) / (8 * total_bytes)).saturating_sub(used)
        });
        remaining.min().map_or(u64::MAX, |remaining| remaining as u64)
    }

    /// When the next extent is due, given that `submitted_bytes` have been submitted.
    pub fn next_write_at(&self, submitted_bytes: u64, log_used: u64) -> Nanos {
        let is_behind =
            |(budget, used)| 3 * budget * u128::from(submitted_bytes) <= 5 * used * u128::from(self.total_bytes);
        let rate = if self.allowance.is_some() { FREQUENT_BYTES_PER_SEC } else { RARE_BYTES_PER_SEC };
        if self.budgets(log_used).any(is_behind) {
            Nanos(0)
        } else {
            self.started_at.plus(Nanos::for_bytes(submitted_bytes, rate))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Writes a 128 MiB checkpoint with a 64 MiB allowance. Each millisecond, clients offer `bytes_per_ms` and the disk writes
    /// one extent. Returns (duration in ms, MiB of log, longest gap between appends in ms).
    fn run(bytes_per_ms: u64) -> (u64, u64, u64) {
        let mut pacer = Pacer::new(Nanos(0), 128 * MIB, Some(64 * MIB), 0, 4096 * MIB);
        let (mut ms, mut last_append_ms, mut longest_stall_ms) = (0, 0, 0);
        while pacer.written_bytes < 128 * MIB {
            ms += 1;
            if pacer.log_allowance(pacer.appended_bytes) > 0 {
                pacer.appended_bytes += bytes_per_ms;
                longest_stall_ms = longest_stall_ms.max(ms - std::mem::replace(&mut last_append_ms, ms));
            }
            if pacer.next_write_at(pacer.written_bytes, pacer.appended_bytes) <= Nanos::from_millis(ms) {
                pacer.written_bytes += MIB / 4;
            }
        }
        (ms, pacer.appended_bytes / MIB, longest_stall_ms)
    }

    #[test]
    fn a_checkpoint_follows_a_moderate_load_and_slows_down_a_heavy_one() {
        assert_eq!(run(0).0 / 100, 79, "an idle node writes at the minimum rate");
        let (ms, log_mib, longest_stall_ms) = run(24 << 10);
        assert!((1600..1700).contains(&ms), "{ms} ms");
        assert_eq!((log_mib, longest_stall_ms), (38, 1));
        let (ms, log_mib, longest_stall_ms) = run(MIB / 2);
        assert!(ms == 512 && log_mib == 56 && longest_stall_ms <= 6, "{ms} {log_mib} {longest_stall_ms}");
    }
}
