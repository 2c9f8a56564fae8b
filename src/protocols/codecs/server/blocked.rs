//! Tracks the streams that have buffered output, so that a flush visits only those that can send.

use std::collections::BTreeSet;

/// Each stream with buffered output is either *ready* or *stalled*.
#[derive(Default)]
pub(super) struct BlockedStreams {
    /// The ids of the streams that wait for the connection's window or for buffer space.
    ready: BTreeSet<u32>,
    /// The `window_delta` and the id of each stream whose own window is closed.
    stalled: BTreeSet<(i64, u32)>,
    last_served_id: u32,
}

impl BlockedStreams {
    pub fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.stalled.is_empty()
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub fn add(&mut self, id: u32) {
        self.ready.insert(id);
    }

    pub fn remove(&mut self, id: u32, window_delta: i64) {
        self.ready.remove(&id);
        self.stalled.remove(&(window_delta, id));
    }

    pub fn stall(&mut self, id: u32, window_delta: i64) {
        self.ready.remove(&id);
        self.stalled.insert((window_delta, id));
    }

    pub fn on_window_update(&mut self, id: u32, old_window_delta: i64) {
        if self.stalled.remove(&(old_window_delta, id)) {
            self.ready.insert(id);
        }
    }

    /// Wakes the streams whose windows a new initial size has opened. Returns their number.
    pub fn wake(&mut self, initial_window: i64) -> usize {
        let ready_count = self.ready.len();
        while let Some(&(window_delta, id)) = self.stalled.last()
            && initial_window + window_delta > 0
        {
            self.on_window_update(id, window_delta);
        }
        self.ready.len() - ready_count
    }

    /// Returns the ready streams in turn.
    pub fn next_ready(&mut self) -> Option<u32> {
        let mut later_ids = self.ready.range(self.last_served_id + 1..);
        self.last_served_id = *later_ids.next().or(self.ready.first())?;
        Some(self.last_served_id)
    }
}
