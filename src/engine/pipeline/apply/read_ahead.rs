//! Decides for which queued commands the leaves are requested in advance.

use std::collections::VecDeque;

use quorate_base::ports::CommandPosition;
use quorate_tables::Command;

use super::context::Context;

/// The window is a sixteenth of the memory budget, within these bounds.
const WINDOW_BYTES_MIN: u64 = 64 << 10;
const WINDOW_BYTES_MAX: u64 = 64 << 20;

/// A cursor that runs ahead of the command that is being applied. It stops while the leaves for the
/// commands in between fill a window, because a batch of tiny commands can name more leaves than
/// fit into memory.
#[derive(Default)]
pub(super) struct ReadAhead {
    next: CommandPosition,
    /// The commands that have caused requests, with the size of the leaves, oldest first.
    loads: VecDeque<(CommandPosition, u64)>,
    /// The total size in `loads`.
    bytes: u64,
}

impl ReadAhead {
    /// Returns the next command, unless the window is full or no command is left.
    pub fn next_command<'a>(&mut self, cx: &'a Context) -> Option<(CommandPosition, Command<'a>)> {
        let applied = cx.batches.position();
        self.advance_to(applied);

        let window_bytes = cx.config.limits.memory_budget / 16;
        if self.bytes >= window_bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX) {
            return None;
        }

        let skipped_batches = (self.next.index.0 - applied.index.0) as usize;
        for batch in cx.batches.iter().skip(skipped_batches) {
            let position = self.next;
            let mut rest = &batch.body()[position.offset as usize..];
            if let Some(command) = Command::decode(&mut rest) {
                self.next.offset = (batch.body().len() - rest.len()) as u64;
                return Some((position, command));
            }
            self.next = CommandPosition { index: position.index.next(), offset: 0 };
        }
        None
    }

    /// Records that `bytes` of leaves were requested for the command at `position`.
    pub fn add_load(&mut self, position: CommandPosition, bytes: u64) {
        self.loads.push_back((position, bytes));
        self.bytes += bytes;
    }

    /// Forgets the commands before `position`, which are applied.
    fn advance_to(&mut self, position: CommandPosition) {
        self.next = self.next.max(position);
        while let Some(&(_, bytes)) = self.loads.front().filter(|(load, _)| *load < position) {
            self.loads.pop_front();
            self.bytes -= bytes;
        }
    }
}
