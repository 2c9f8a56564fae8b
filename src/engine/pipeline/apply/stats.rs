//! Diagnostics of the apply stage. Nothing here affects what the stage does.

use quorate_base::{Nanos, work};
use quorate_tables::{Command, Envelope};

#[derive(Default)]
pub(super) struct Stats {
    /// The total work so far, in the unit of `quorate_base::work`.
    work: usize,
    longest_command_turns: usize,
    /// The time of this round of the event loop.
    round_at: Nanos,
    /// The largest command of this round, and its size with its effects.
    largest_command: Envelope,
    largest_command_bytes: usize,
}

impl Stats {
    /// Forgets the largest command, unless this turn belongs to the same round as the last one.
    pub fn begin_round(&mut self, now: Nanos) {
        if self.round_at != now {
            self.round_at = now;
            self.largest_command = Envelope::default();
            self.largest_command_bytes = 0;
        }
    }

    pub fn add_work(&mut self, work: usize) {
        self.work += work;
    }

    #[inline]
    pub fn on_command(&mut self, command: &Command<'_>, effect_bytes: usize) {
        let bytes = command.payload.len() + effect_bytes;
        if bytes > self.largest_command_bytes {
            self.largest_command = command.envelope;
            self.largest_command_bytes = bytes;
        }
    }

    /// Records that a command takes at least this many turns.
    pub fn on_long_command(&mut self, turn_count: usize) {
        self.longest_command_turns = self.longest_command_turns.max(turn_count);
    }

    pub fn total_work(&self) -> usize {
        self.work
    }

    pub fn longest_command_work(&self) -> usize {
        self.longest_command_turns * work::TURN_BUDGET
    }

    pub fn describe_largest_command(&self) -> String {
        let Envelope { realm, kind, origin, session, .. } = self.largest_command;
        format!(
            "the largest command was of {} KiB with its effects, of realm {realm}, kind {kind}, \
             session {session:x}, from node {}",
            self.largest_command_bytes >> 10,
            origin.node()
        )
    }
}
