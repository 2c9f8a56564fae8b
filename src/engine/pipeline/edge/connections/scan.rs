//! Spreads a visit of all connections over several turns.

use std::ops::Range;

/// The number of connections that a scan visits per turn. Also limits the timers that fire per
/// turn.
pub const CONNECTIONS_PER_TURN: usize = 1000;

/// A position in the table of connections.
#[derive(Default)]
pub struct Scan {
    /// `None` unless a scan is running.
    next_slot: Option<usize>,
}

impl Scan {
    /// Starts at the first slot, even if a scan is running.
    pub fn restart(&mut self) {
        self.next_slot = Some(0);
    }

    pub fn is_running(&self) -> bool {
        self.next_slot.is_some()
    }

    /// Returns the slots to visit in this turn. The scan ends with the last of `slot_count` slots.
    pub fn advance(&mut self, slot_count: usize) -> Range<usize> {
        let Some(start) = self.next_slot else { return 0..0 };
        let end = slot_count.min(start + CONNECTIONS_PER_TURN);
        self.next_slot = (end < slot_count).then_some(end);
        start..end
    }
}
