//! Decides for which queued commands the leaves are requested in advance.

use std::collections::VecDeque;

use quorate_base::ports::CommandPosition;
use quorate_tables::Command;

use super::context::Context;

/// The window is at most a sixteenth of the memory budget, within these bounds.
const WINDOW_BYTES_MIN: u64 = 64 << 10;
const WINDOW_BYTES_MAX: u64 = 64 << 20;
/// A reduced window grows by the size of the used leaves, divided by this constant.
const REGROWTH_DIVISOR: u64 = 8;

/// The leaves that were requested for one command.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub position: CommandPosition,
    /// The offset of one of these leaves.
    pub leaf_offset: u64,
    pub bytes: u64,
}

/// A cursor that runs ahead of the command that is being applied. It stops while the leaves for the
/// commands in between fill a window, because a batch of tiny commands can name more leaves than
/// fit into memory.
#[derive(Default)]
pub(super) struct ReadAhead {
    next: CommandPosition,
    /// Oldest first.
    loads: VecDeque<Load>,
    /// The total size in `loads`.
    bytes: u64,
    /// A smaller limit for `bytes`, once leaves were evicted before their use.
    reduced_window_bytes: Option<u64>,
}

impl ReadAhead {
    /// Returns the next command, unless the window is full or no command is left.
    pub fn next_command<'a>(&mut self, cx: &'a Context) -> Option<(CommandPosition, Command<'a>)> {
        let applied = cx.batches.position();
        self.advance_to(applied);
        if self.is_full(cx.config.limits.memory_budget) {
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

    pub fn add_load(&mut self, load: Load) {
        self.loads.push_back(load);
        self.bytes += load.bytes;
    }

    /// Records that the command at `position` must wait. `is_absent` tells whether it needs the leaf
    /// at an offset, and that leaf is neither in memory nor requested.
    ///
    /// If the leaf was loaded for this command, eviction has probably taken the later leaves too. Each
    /// command would wait for its own read, and at that pace new leaves would also be evicted before
    /// their use. The cursor therefore returns to this command, with half the window.
    pub fn on_miss(&mut self, position: CommandPosition, is_absent: impl Fn(u64) -> bool) {
        self.advance_to(position);

        let load = self.loads.front().filter(|load| load.position == position);
        if load.is_some_and(|load| is_absent(load.leaf_offset)) {
            let reduced_window_bytes = Some(self.bytes / 2);
            *self = ReadAhead { next: position, reduced_window_bytes, ..ReadAhead::default() };
        }
    }

    fn is_full(&self, memory_budget: u64) -> bool {
        let window_bytes = (memory_budget / 16).min(self.reduced_window_bytes.unwrap_or(u64::MAX));
        self.bytes >= window_bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
    }

    /// Forgets the commands before `position`, which are applied.
    fn advance_to(&mut self, position: CommandPosition) {
        self.next = self.next.max(position);
        while let Some(&load) = self.loads.front().filter(|load| load.position < position) {
            self.loads.pop_front();
            self.bytes -= load.bytes;
            if let Some(window_bytes) = &mut self.reduced_window_bytes {
                *window_bytes += load.bytes / REGROWTH_DIVISOR;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Index;

    use super::*;

    const LEAF_BYTES: u64 = 4096;
    const BUDGET: u64 = 16 * 1000 * LEAF_BYTES;

    fn position(number: u64) -> CommandPosition {
        CommandPosition { index: Index(number), offset: 0 }
    }

    /// Fills the window, with one command in each batch and a leaf for each command. Returns the
    /// number of requested leaves.
    fn fill(read_ahead: &mut ReadAhead) -> u64 {
        let first = read_ahead.next.index.0;
        while !read_ahead.is_full(BUDGET) {
            let number = read_ahead.next.index.0;
            let load = Load { position: position(number), leaf_offset: number, bytes: LEAF_BYTES };
            read_ahead.add_load(load);
            read_ahead.next = position(number + 1);
        }
        read_ahead.next.index.0 - first
    }

    #[test]
    fn leaves_that_were_evicted_before_their_use_are_requested_again() {
        let mut read_ahead = ReadAhead::default();
        assert_eq!(fill(&mut read_ahead), 1000);

        read_ahead.on_miss(position(200), |offset| offset == 200);
        assert_eq!(read_ahead.next, position(200));
        assert_eq!(fill(&mut read_ahead), 400);

        read_ahead.advance_to(position(600));
        assert_eq!(fill(&mut read_ahead), 450);
    }

    #[test]
    fn a_wait_for_another_leaf_keeps_the_window() {
        let mut read_ahead = ReadAhead::default();
        fill(&mut read_ahead);

        read_ahead.on_miss(position(200), |offset| offset != 200);
        assert_eq!(read_ahead.next, position(1000));
        assert_eq!(fill(&mut read_ahead), 200);
    }
}
