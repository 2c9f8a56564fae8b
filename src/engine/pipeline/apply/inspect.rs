//! Diagnostics of the apply stage.

use quorate_tables::Envelope;

use super::Apply;

impl Apply {
    /// Describes the largest command of this round, to help diagnose a slow round.
    pub fn describe_largest_command(&self) -> String {
        let (_, bytes, Envelope { realm, kind, origin, session, .. }) = self.largest_command;
        format!(
            "the largest command was of {} KiB with its effects, of realm {realm}, kind {kind}, \
             session {session:x}, from node {}",
            bytes >> 10,
            origin.node()
        )
    }

    /// Describes the work in progress.
    pub fn describe_progress(&self) -> String {
        format!(
            "applied {}, {} batches queued, stateless {}, paused {}, stalled {}, halted {}",
            self.applied,
            self.queue.len(),
            self.is_stateless,
            self.is_paused,
            self.is_write_stalled(),
            self.is_halted
        )
    }
}
