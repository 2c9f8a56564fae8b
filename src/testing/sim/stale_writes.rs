//! Invariant 14: a write that has waited too long for a leader is never applied. Its client has
//! probably timed out, and may have written a newer value through another member.
//!
//! The check covers only writes that cannot have left their node, because it knew no leader from
//! their arrival until their timeout.

use std::collections::VecDeque;
use std::ops::Range;

use quorate_base::Nanos;

/// Finds the stale writes of one virtual edge.
#[derive(Debug, Default)]
pub struct StaleWrites {
    /// The sequence number of the first write that has arrived without a leader. It is `None` while
    /// the node knows a leader.
    first_unsent: Option<u64>,
    /// Times since the leader was lost, each with the sequence number below which all writes had
    /// arrived by then.
    arrivals: VecDeque<(Nanos, u64)>,
    stale_sequences: Vec<Range<u64>>,
}

impl StaleWrites {
    pub fn on_leader_known(&mut self) {
        self.first_unsent = None;
        self.arrivals.clear();
    }

    /// Records that the node knows no leader at its local time `now`, and has received all writes
    /// below `next_sequence`.
    pub fn on_idle_without_leader(&mut self, now: Nanos, next_sequence: u64, timeout: Nanos) {
        let first_unsent = *self.first_unsent.get_or_insert(next_sequence);
        if self.arrivals.back().is_none_or(|(_, end)| *end < next_sequence) {
            self.arrivals.push_back((now, next_sequence));
        }

        while let Some(&(arrived_at, end)) = self.arrivals.front()
            && now.since(arrived_at) > timeout
        {
            self.arrivals.pop_front();
            self.stale_sequences.pop_if(|sequences| sequences.start == first_unsent);
            self.stale_sequences.push(first_unsent..end);
        }
    }

    pub fn contains(&self, sequence: u64) -> bool {
        self.stale_sequences.iter().any(|sequences| sequences.contains(&sequence))
    }
}
