//! Decides when to return unused disk space to the file system.
//!
//! That takes several rounds. A checkpoint frees the log and the extents of older checkpoints. The
//! log then moves to its first files, and another checkpoint frees the last ones.

use quorate_base::Nanos;
use quorate_checkpoint::message::CheckpointIn;
use quorate_wal::message::WalIn;

use super::Order;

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

#[derive(Debug, Default)]
pub(super) struct Reclaimer {
    next_check_at: Nanos,
    check_count: u64,
    idle_intervals: u64,
    remaining_rounds: u8,
    is_requested: bool,
    /// Whether rounds are in progress. The log then keeps old batches only for members that need
    /// them.
    pub is_active: bool,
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
        let has_shrunk = std::mem::replace(&mut self.live_bytes, live_bytes)
            >= live_bytes + idle_bytes / PROGRESS_DIVISOR;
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

impl Order {
    pub(super) fn reclaim_space(&mut self, now: Nanos) {
        let reclaimer = &mut self.reclaimer;
        let volume = &self.disk_space.volume;
        let is_catching_up = self.apply_feed.is_loading || self.apply_feed.is_at_limit;
        if now < reclaimer.next_check_at
            || volume.checkpoints.running_bytes.read() > 0
            || is_catching_up
        {
            return;
        }
        let state_bytes = self.disk_space.state_size;
        let checkpoint_bytes = volume.checkpoints.used_bytes.read();
        let is_due = reclaimer.check(
            volume.log_bytes.read(),
            state_bytes,
            checkpoint_bytes,
            volume.used_bytes.read(),
            self.limits.idle_disk_bytes,
        );
        let speedup = if reclaimer.is_requested { REQUESTED_SPEEDUP } else { 1 };
        reclaimer.next_check_at = now.plus(Nanos(self.limits.reclaim_interval.0 / speedup));
        // Only a checkpoint at a new index replaces a damaged extent, and an idle cluster adds no
        // batches.
        let counters = &volume.checkpoints;
        let can_rewrite = counters.damaged_extents.read() > 0
            && counters.damaged_leaves.read() + counters.lost_ranges.read() == 0;
        if !is_due && can_rewrite && self.snapshots.newest() == self.replica.last_index() {
            self.replica.request_new_snapshot();
            self.execute_effects(now);
        } else if is_due {
            if reclaimer.remaining_rounds >= 2 {
                self.replica.request_new_snapshot();
            }
            self.send_to_wal(WalIn::Reclaim);
            self.execute_effects(now);
        }
        // A transfer or a backup may release an old checkpoint after the last round.
        if is_due || self.reclaimer.has_excess || self.disk_space.do_pages_crowd_log() {
            self.send_to_checkpoint(CheckpointIn::Reclaim);
        }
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
