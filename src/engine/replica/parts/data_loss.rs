//! The data losses that elections have revealed.

use quorate_base::{Index, Nanos};

/// Tracks data losses that no voter could repair so far. Most are resolved quickly, so a loss is
/// reported only after it has persisted, and a deadlock only once for each reason.
#[derive(Clone, Debug, Default)]
pub struct DataLoss {
    deadlock: Option<Deadlock>,
    lost_batch: Option<LostBatch>,
    allows_stateless_leader: bool,
}

/// A situation in which no voter can be elected.
#[derive(Clone, Debug)]
struct Deadlock {
    reason: String,
    /// When this reason first appeared.
    since: Nanos,
    is_reported: bool,
}

/// A batch of which no voter has an intact copy.
#[derive(Clone, Copy, Debug)]
struct LostBatch {
    index: Index,
    since: Nanos,
}

impl DataLoss {
    /// Whether this node may lead although it has lost its snapshot, because no voter is electable.
    /// Such a node leads only until it has replicated its log to a node with an intact snapshot.
    pub fn allows_stateless_leader(&self) -> bool {
        self.allows_stateless_leader
    }

    pub fn allow_stateless_leader(&mut self, is_allowed: bool) {
        self.allows_stateless_leader = is_allowed;
    }

    /// Clears the deadlock, because a leader is known.
    pub fn on_leader(&mut self, is_this_node: bool) {
        self.deadlock = None;
        self.allows_stateless_leader &= is_this_node;
    }

    /// Clears the deadlock, because a voter can be elected.
    pub fn on_electable_voter(&mut self) {
        self.deadlock = None;
        self.allows_stateless_leader = false;
    }

    /// Records that no voter can be elected. Returns whether the alarm is due, because the same
    /// reason has persisted for `duration` and has not been reported.
    pub fn track_deadlock(&mut self, now: Nanos, reason: &str, duration: Nanos) -> bool {
        match &self.deadlock {
            Some(deadlock) if deadlock.reason == reason => {
                !deadlock.is_reported && now.since(deadlock.since) >= duration
            }
            _ => {
                let reason = reason.to_owned();
                self.deadlock = Some(Deadlock { reason, since: now, is_reported: false });
                false
            }
        }
    }

    pub fn on_deadlock_reported(&mut self) {
        if let Some(deadlock) = &mut self.deadlock {
            deadlock.is_reported = true;
        }
    }

    /// The reason for the deadlock, once it has been reported.
    pub fn reported_deadlock(&self) -> Option<&str> {
        let deadlock = self.deadlock.as_ref()?;
        deadlock.is_reported.then_some(deadlock.reason.as_str())
    }

    /// Records that no voter has the batch at `index`. Returns whether that batch has been missing
    /// for at least `duration`.
    pub fn track_lost_batch(&mut self, now: Nanos, index: Index, duration: Nanos) -> bool {
        let lost_batch = self.lost_batch.get_or_insert(LostBatch { index, since: now });
        if lost_batch.index != index {
            *lost_batch = LostBatch { index, since: now };
            return false;
        }
        now.since(lost_batch.since) >= duration
    }
}
