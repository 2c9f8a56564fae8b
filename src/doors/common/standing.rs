//! How this node stands in its cluster: one view for all doors, made by the order stage.

use std::sync::Arc;

use quorate_base::{ClusterId, Epoch, Nanos, NodeId};
use quorate_observe::Counter;
use quorate_realms::Member;

/// Told to every edge whenever any of it changes.
#[derive(Clone, Debug, Default)]
pub struct Standing {
    pub cluster: ClusterId,
    pub me: NodeId,
    /// `None`: an election is under way, or this node hears nobody.
    pub leader: Option<NodeId>,
    pub epoch: Epoch,
    /// The feature level in force.
    pub level: u16,
    pub members: Vec<Member>,
    pub pulse: Arc<Pulse>,
}

/// What changes all the time, so that nobody is told.
#[derive(Debug, Default)]
pub struct Pulse {
    /// When this node last heard from a leader.
    pub heard: Counter,
    /// Leader only: members that hear from it.
    pub followers: Counter,
}

impl Standing {
    /// So old may be what this node has applied.
    pub fn silence(&self, now: Nanos) -> Nanos {
        if self.leader == Some(self.me) { Nanos(0) } else { now.since(Nanos(self.pulse.heard.read())) }
    }
}
