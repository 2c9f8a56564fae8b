//! The node's view of its cluster. The order stage publishes it to all doors.

use std::sync::Arc;

use quorate_base::{ClusterId, Epoch, Nanos, NodeId};
use quorate_observe::Counter;
use quorate_realms::{Machine, Member};

/// Sent to every edge whenever a field changes.
#[derive(Clone, Debug, Default)]
pub struct Standing {
    pub cluster: ClusterId,
    pub me: NodeId,
    /// `None` during an election, or if this node has no contact with a leader.
    pub leader: Option<NodeId>,
    pub epoch: Epoch,
    /// The feature level in force.
    pub level: u16,
    pub members: Vec<Member>,
    pub pulse: Arc<Pulse>,
}

/// Values that change too often to be sent, and are shared instead.
#[derive(Debug, Default)]
pub struct Pulse {
    /// When this node last received a message from a leader.
    pub heard: Counter,
    /// On the leader: the number of members that are in contact with it.
    pub followers: Counter,
    /// The revision of users and roles in the applied state, or 0 if authentication of the `kv` realm is off.
    pub auth_revision: Counter,
    /// The value of `Tree::has_acls` in the applied state.
    pub has_acls: Counter,
}

impl Pulse {
    /// Publishes which access control is in use. It writes only changes, because the doors read these values for every request.
    pub fn publish_access_control(&self, machine: &Machine) {
        let revision = if machine.kv().has_users() { machine.kv().auth_revision() } else { 0 };
        for (shared, value) in
            [(&self.auth_revision, revision), (&self.has_acls, machine.tree().has_acls().into())]
        {
            if shared.read() != value {
                shared.set(value);
            }
        }
    }
}

impl Standing {
    /// Whether the `kv` realm requires a user, as far as this node has applied the log.
    pub fn has_users(&self) -> bool {
        self.pulse.auth_revision.read() != 0
    }

    /// The time since the last contact with a leader, which indicates how stale this node's state may be.
    pub fn silence(&self, now: Nanos) -> Nanos {
        if self.leader == Some(self.me) { Nanos(0) } else { now.since(Nanos(self.pulse.heard.read())) }
    }
}
