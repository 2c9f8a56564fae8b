//! Decides when an idle log writes a state frame, which records the durable index (the watermark)
//! and the commit index.
//!
//! The frame of the next batch would record the same indexes, so the WAL stage first waits briefly
//! for another batch. Otherwise a sequential writer would cause three writes per batch instead of
//! two.

use quorate_base::{Index, Nanos};

/// How long an idle WAL stage waits for another batch before it writes a state frame.
const STATE_FRAME_DELAY: Nanos = Nanos(3_000_000);

#[derive(Debug)]
pub struct Watermark {
    /// The highest durable index that a state frame on disk records.
    durable: Index,
    /// The commit index in the last frame whose write has begun.
    commit: Index,
    /// The durable index and the commit index for the next state frame, which is due at `due_at`.
    pending_indexes: (Index, Index),
    due_at: Nanos,
}

impl Watermark {
    /// Creates the tracker with the durable index and the commit index that the disk already
    /// records.
    pub fn new(durable: Index, commit: Index) -> Watermark {
        Watermark { durable, commit, pending_indexes: (Index(0), Index(0)), due_at: Nanos(0) }
    }

    /// Restarts from the indexes that the superblock records after a truncation or reset.
    pub fn reset(&mut self, durable: Index, commit: Index) {
        self.durable = durable;
        self.commit = commit;
    }

    /// Whether the disk records that the log is durable up to `index`.
    pub fn covers(&self, index: Index) -> bool {
        index <= self.durable
    }

    /// When a state frame with these indexes is due, or `None` if the disk records them already.
    /// Each change restarts the delay.
    pub fn due_at(&mut self, now: Nanos, durable: Index, commit: Index) -> Option<Nanos> {
        if self.covers(durable) && commit <= self.commit {
            return None;
        }

        if self.pending_indexes != (durable, commit) {
            self.pending_indexes = (durable, commit);
            self.due_at = now.plus(STATE_FRAME_DELAY);
        }
        Some(self.due_at)
    }

    /// Records that the write of a frame with this commit index has begun.
    pub fn on_frame_started(&mut self, commit: Index) {
        self.commit = commit;
    }

    pub fn on_state_frame_written(&mut self, durable: Index) {
        self.durable = self.durable.max(durable);
    }
}
