//! Tells how far the watches of a connection have progressed.

use super::{WatchSet, WatchState, Watches};

impl Watches {
    /// Whether all these watches follow the stream of changes. They have then been sent all events
    /// up to the revision of the read result that the door is handling.
    pub fn are_all_live(&self, watch_set: &WatchSet) -> bool {
        let mut watches =
            watch_set.entries.iter().filter_map(|(_, handle)| self.ranges.get(*handle));
        watches.all(|watch| watch.state == WatchState::Live)
    }
}
