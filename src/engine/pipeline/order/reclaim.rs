//! Decides when to return unused disk space to the file system.
//!
//! That takes several rounds. A checkpoint frees the log and the extents of older checkpoints. The
//! log then moves to its first files, and another checkpoint frees the last ones.

use quorate_base::Nanos;
use quorate_checkpoint::volume::VolumeStats;

use super::limits::OrderLimits;

/// The number of rounds after the last progress. The last two request no checkpoint.
const ROUNDS: u8 = 5;
/// The node is idle if its log has grown by less than `IDLE_LOG_BYTES` in each of this many
/// intervals.
const IDLE_INTERVALS: u64 = 3;
const IDLE_LOG_BYTES: u64 = 1 << 20;
/// Rounds that have freed too little are repeated after this many intervals.
const RETRY_INTERVALS: u64 = 120;
/// The rounds start again if the state and its checkpoint have shrunk by `idle_disk_bytes` divided
/// by this number.
const PROGRESS_DIVISOR: u64 = 64;
/// The rounds that a client has requested run this many times faster.
const REQUESTED_SPEEDUP: u64 = 20;

/// The work that one check has found.
pub struct ReclaimPlan {
    pub needs_checkpoint: bool,
    pub shrinks_log: bool,
    pub shrinks_page_files: bool,
}

/// Counts down the rounds. They start again only after progress, a request, or a long pause.
#[derive(Debug, Default)]
pub struct Reclaimer {
    next_check_at: Nanos,
    check_count: u64,
    idle_intervals: u64,
    remaining_rounds: u8,
    is_requested: bool,
    /// Whether rounds are in progress. The log then keeps old batches only for members that need
    /// them.
    is_active: bool,
    /// Whether the directory was larger than necessary at the last check.
    has_excess: bool,
    /// The applied bytes at the last check.
    log_bytes: u64,
    /// The size of the state and its newest checkpoint at the last check.
    live_bytes: u64,
}

impl Reclaimer {
    /// Starts the rounds even if the node is busy or has little to free.
    pub fn request(&mut self) {
        if !std::mem::replace(&mut self.is_requested, true) {
            self.next_check_at = Nanos(0);
        }
        self.remaining_rounds = ROUNDS;
    }

    pub fn is_active(&self) -> bool {
        self.is_active
    }

    pub fn is_check_due(&self, now: Nanos, volume: &VolumeStats) -> bool {
        now >= self.next_check_at && volume.checkpoints.running_bytes.read() == 0
    }

    /// Measures the directory, and schedules the next check. `has_newest_checkpoint` says whether a
    /// checkpoint covers the whole log.
    pub fn plan(
        &mut self,
        now: Nanos,
        volume: &VolumeStats,
        state_bytes: u64,
        limits: &OrderLimits,
        has_newest_checkpoint: bool,
    ) -> ReclaimPlan {
        let counters = &volume.checkpoints;
        let is_round_due = self.check(
            volume.log_bytes.read(),
            state_bytes,
            counters.used_bytes.read(),
            volume.used_bytes.read(),
            limits.idle_disk_bytes,
        );

        let speedup = if self.is_requested { REQUESTED_SPEEDUP } else { 1 };
        self.next_check_at = now.plus(Nanos(limits.reclaim_interval.0 / speedup));

        // Only a checkpoint at a new index replaces a damaged extent, and an idle cluster adds no
        // batches.
        let can_rewrite = counters.damaged_extents.read() > 0
            && counters.damaged_leaves.read() + counters.lost_ranges.read() == 0;
        let needs_checkpoint = if is_round_due {
            self.remaining_rounds >= 2
        } else {
            can_rewrite && has_newest_checkpoint
        };

        ReclaimPlan {
            needs_checkpoint,
            shrinks_log: is_round_due,
            // A transfer or a backup may release an old checkpoint after the last round.
            shrinks_page_files: is_round_due || self.has_excess,
        }
    }

    /// Returns whether a round is due.
    fn check(
        &mut self,
        log_bytes: u64,
        state_bytes: u64,
        checkpoint_bytes: u64,
        directory_bytes: u64,
        idle_bytes: u64,
    ) -> bool {
        let log_growth = log_bytes - std::mem::replace(&mut self.log_bytes, log_bytes);
        self.idle_intervals = if log_growth < IDLE_LOG_BYTES { self.idle_intervals + 1 } else { 0 };
        self.check_count += 1;

        let live_bytes = state_bytes + checkpoint_bytes;
        let has_shrunk = self.live_bytes >= live_bytes + idle_bytes / PROGRESS_DIVISOR;
        self.live_bytes = live_bytes;

        let has_become_idle = self.idle_intervals == IDLE_INTERVALS && !self.is_requested;
        if has_shrunk && self.idle_intervals > 0
            || has_become_idle
            || self.check_count.is_multiple_of(RETRY_INTERVALS)
        {
            self.remaining_rounds = ROUNDS;
        }

        // A busy node needs its log and the space for several checkpoints.
        let needed_bytes = if self.idle_intervals >= IDLE_INTERVALS {
            2 * state_bytes + idle_bytes
        } else {
            16 * state_bytes + 6 * idle_bytes
        };
        self.has_excess = directory_bytes > needed_bytes;

        self.is_requested &= self.remaining_rounds > 0;
        self.is_active = self.remaining_rounds > 0 && (self.is_requested || self.has_excess);
        self.remaining_rounds -= u8::from(self.is_active);
        self.is_active
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_need_an_idle_node_with_unused_space_and_end_without_progress() {
        for (log_growth, directory_bytes, round_count) in
            [(0, 1 << 30, 5), (1 << 20, 1 << 30, 0), (0, 200 << 20, 0)]
        {
            let mut reclaimer = Reclaimer::default();
            let rounds = (1..100).filter(|step| {
                reclaimer.check(step * log_growth, 1 << 20, 1 << 20, directory_bytes, 256 << 20)
            });
            assert_eq!(rounds.count(), round_count);
        }
    }
}
