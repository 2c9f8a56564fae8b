//! Keeps the writes of a checkpoint and the appends to the log in step, so that the checkpoint
//! finishes before the log is full.
//!
//! While a checkpoint is written, the log may grow only by a *budget* of bytes: its free space or,
//! if the checkpoint has one, a smaller allowance. The checkpoint is written just fast enough to
//! finish within three fifths of that budget, which spreads its writes nearly as evenly as the
//! clients' writes. If the disk cannot keep up, the log is throttled gradually instead of stalling
//! when the budget runs out.

use quorate_wal::message::WalOut;

/// The progress of one checkpoint, and the growth of the log since it began.
#[derive(Debug, Default)]
pub struct Pacer {
    attempt_id: u32,
    /// The last result of `due_bytes` that was sent to the checkpoint stage.
    reported_due_bytes: u64,
    /// The expected size of the checkpoint.
    total_bytes: u64,
    written_bytes: u64,
    /// The checkpoint's log allowance, which limits `appended_bytes`. The padding of batches does
    /// not count, because it takes no time to replay.
    log_allowance_bytes: Option<u64>,
    appended_bytes: u64,
    /// The log's size when the checkpoint began. The log may grow by `log_free_bytes` from there.
    log_used_at_start: u64,
    log_free_bytes: u64,
}

impl Pacer {
    pub fn new(
        attempt_id: u32,
        total_bytes: u64,
        log_allowance_bytes: Option<u64>,
        log_used_at_start: u64,
        log_free_bytes: u64,
    ) -> Pacer {
        let total_bytes = total_bytes.max(1);
        Pacer {
            attempt_id,
            total_bytes,
            log_allowance_bytes,
            log_used_at_start,
            log_free_bytes,
            ..Pacer::default()
        }
    }

    pub fn set_written(&mut self, checkpoint_bytes: u64) {
        self.written_bytes = checkpoint_bytes;
    }

    pub fn on_appended(&mut self, batch_bytes: u64) {
        self.appended_bytes += batch_bytes;
    }

    pub fn on_recycled(&mut self, freed_bytes: u64) {
        self.log_free_bytes += freed_bytes;
    }

    /// Returns a message for the checkpoint stage if another extent has become due.
    pub fn poll_due(&mut self, log_used_bytes: u64, extent_bytes: u64) -> Option<WalOut> {
        let bytes = self.due_bytes(log_used_bytes);
        if bytes / extent_bytes <= self.reported_due_bytes / extent_bytes {
            return None;
        }

        self.reported_due_bytes = bytes;
        Some(WalOut::CheckpointDue { attempt_id: self.attempt_id, bytes })
    }

    /// Returns (limit, used bytes) for each limit on the growth of the log: its free space, and the
    /// allowance if there is one.
    fn budgets(&self, log_used_bytes: u64) -> impl Iterator<Item = (u128, u128)> {
        let budgets = [
            Some((self.log_free_bytes, log_used_bytes.saturating_sub(self.log_used_at_start))),
            self.log_allowance_bytes.map(|limit| (limit, self.appended_bytes)),
        ];
        budgets.into_iter().flatten().map(|(budget, used)| (budget.into(), used.into()))
    }

    /// How many more bytes the log may append now. As the checkpoint progresses, the log may use
    /// from 1/8 up to 7/8 of each limit that `budgets` returns. The last eighth is kept for the
    /// time until a majority has a checkpoint.
    pub fn log_allowance(&self, log_used_bytes: u64) -> u64 {
        let written_bytes = u128::from(self.written_bytes);
        let total_bytes = u128::from(self.total_bytes);

        // Ignore a limit of zero, which would block all appends. A full log still has reserved
        // segments, and `SegmentFiles` governs their use.
        let active_budgets = self
            .budgets(log_used_bytes)
            .filter(|(budget, _)| *budget > 0 && written_bytes < total_bytes);
        let remaining = active_budgets.map(|(budget, used)| {
            (budget * (total_bytes + 6 * written_bytes) / (8 * total_bytes)).saturating_sub(used)
        });
        remaining.min().map_or(u64::MAX, |remaining| remaining as u64)
    }

    /// How many bytes of the checkpoint should be written by now.
    fn due_bytes(&self, log_used_bytes: u64) -> u64 {
        let due_bytes = |(budget, used): (u128, u128)| {
            let bytes = (5 * used * u128::from(self.total_bytes)).checked_div(3 * budget);
            bytes.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(u64::MAX)
        };

        // A checkpoint may always write twice as many bytes as the log. A slower checkpoint would
        // lengthen the replay, and enlarge the directory.
        self.budgets(log_used_bytes).map(due_bytes).fold(2 * self.appended_bytes, u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Writes a 128 MiB checkpoint with a 64 MiB allowance. Each millisecond, clients try to append
    /// `bytes_per_ms` to the log, and the disk can write one extent. Returns (duration in ms, MiB
    /// of log, longest gap between appends in ms).
    fn simulate_checkpoint(bytes_per_ms: u64) -> (u64, u64, u64) {
        let mut pacer = Pacer::new(1, 128 * MIB, Some(64 * MIB), 0, 4096 * MIB);
        let mut ms = 0;
        let mut last_append_ms = 0;
        let mut longest_stall_ms = 0;
        while pacer.written_bytes < 128 * MIB {
            ms += 1;
            if pacer.log_allowance(pacer.appended_bytes) > 0 {
                pacer.appended_bytes += bytes_per_ms;
                longest_stall_ms =
                    longest_stall_ms.max(ms - std::mem::replace(&mut last_append_ms, ms));
            }
            if pacer.written_bytes <= pacer.due_bytes(pacer.appended_bytes) {
                pacer.written_bytes += MIB / 4;
            }
        }
        (ms, pacer.appended_bytes / MIB, longest_stall_ms)
    }

    #[test]
    fn a_checkpoint_follows_a_moderate_load_and_slows_down_a_heavy_one() {
        let (ms, log_mib, longest_stall_ms) = simulate_checkpoint(24 << 10);
        assert!((1600..1700).contains(&ms), "{ms} ms");
        assert_eq!((log_mib, longest_stall_ms), (38, 1));
        let (ms, log_mib, longest_stall_ms) = simulate_checkpoint(MIB / 2);
        assert!(
            ms == 512 && log_mib == 56 && longest_stall_ms <= 6,
            "{ms} {log_mib} {longest_stall_ms}"
        );
    }
}
