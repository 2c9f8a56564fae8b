//! What a realm receives with a command, and what it returns.

use quorate_base::{Index, Nanos};

use crate::work_limits::{Phase, WorkLimits};

/// The log position and time at which a command is applied. Both are the same on all replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct ApplyContext {
    /// The index of the command's batch.
    pub index: Index,
    /// The leader's wall clock. Use it only for display, because it can jump.
    pub wall_ms: u64,
    /// The cluster time, which all deadlines use.
    pub ticks: Nanos,
    /// The cluster's current feature level. A command must behave as it did in the release that
    /// introduced this level, or replicas that run different releases would diverge.
    pub level: u16,
    pub limits: WorkLimits,
}

impl ApplyContext {
    /// Begins to measure a part of the command against the replicated limits.
    #[inline]
    pub fn begin_phase(&self) -> Phase {
        Phase::new(self.level, self.limits)
    }
}

/// A command's output for the edges. The caller owns the buffers and reuses their capacity.
#[derive(Debug, Default)]
pub struct Effects {
    /// The realm appends the reply here, in the door's wire format. The reply is optional unless
    /// `needs_reply` is set.
    pub reply: Vec<u8>,
    /// The realm appends the changes for watchers here, in its own encoding. The changes are
    /// optional if there are no watchers.
    pub changes: Vec<u8>,
    needs_reply: bool,
}

impl Effects {
    /// The capacity up to which a buffer is reused.
    pub const KEPT_BYTES_MAX: usize = 2 << 20;

    /// Creates the effects of one command. `needs_reply` stays fixed even if the command takes
    /// several turns, because a reply may become replicated state.
    pub fn new(needs_reply: bool) -> Effects {
        Effects { needs_reply, ..Effects::default() }
    }

    /// Like `new`, but reuses the buffers of the previous command.
    pub fn reset(&mut self, needs_reply: bool) {
        self.reply.clear();
        self.changes.clear();
        self.needs_reply = needs_reply;
    }

    /// Frees the buffers if a command has made them unusually large. Call this between commands.
    pub fn free_large_buffers(&mut self) {
        for buffer in [&mut self.reply, &mut self.changes] {
            if buffer.capacity() > Effects::KEPT_BYTES_MAX {
                *buffer = Vec::new();
            }
        }
    }

    /// Whether the realm must write the reply.
    pub fn needs_reply(&self) -> bool {
        self.needs_reply
    }
}

/// Whether a command, or another task that can take several turns, has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Progress {
    Done,
    /// The command has used up its slice. Call `apply` again in a later turn,
    /// with the same command and effects, before any other command. Readers never see its partial
    /// result.
    Pending,
}
