//! The node's view of its cluster. The order stage publishes it to all doors.

use std::sync::Arc;

use quorate_base::{ClusterId, Epoch, Nanos, NodeId};
use quorate_observe::Counter;
use quorate_realms::{Machine, Member};

/// The cluster's leader, epoch and members as this node sees them. A copy is sent to every edge
/// whenever a field changes.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    pub cluster: ClusterId,
    pub node_id: NodeId,
    /// `None` during an election, or if this node has no contact with a leader.
    pub leader: Option<NodeId>,
    pub epoch: Epoch,
    /// The cluster's current feature level.
    pub level: u16,
    pub members: Vec<Member>,
    pub live: Arc<LiveStatus>,
}

/// Status values that change too often to send in each `ClusterView`. The edges read them from
/// shared memory instead.
#[derive(Debug, Default)]
pub struct LiveStatus {
    /// When this node last received a message from a leader.
    pub leader_contact_at: Counter,
    /// On the leader, the number of members that are in contact with it.
    pub followers: Counter,
    /// The revision of users and roles in the applied state, or 0 if authentication of the `kv`
    /// realm is off.
    pub auth_revision: Counter,
    /// 1 if `Tree::has_acls` is true for the applied state, and 0 otherwise.
    pub has_acls: Counter,
    /// The revision of the `kv` realm in the applied state.
    pub kv_revision: Counter,
}

impl LiveStatus {
    /// Makes the doors check the permission for each write before it is logged. This applies while
    /// the node has not yet recovered its users and roles.
    pub fn assume_authentication(&self) {
        self.auth_revision.set(u64::MAX);
    }

    /// Updates the values that describe the applied state. Unchanged values are not written again,
    /// because the doors read them for every request.
    pub fn publish(&self, machine: &Machine) {
        let revision =
            if machine.kv().is_auth_enabled() { machine.kv().auth_revision() } else { 0 };
        for (counter, value) in [
            (&self.auth_revision, revision),
            (&self.has_acls, machine.tree().has_acls().into()),
            (&self.kv_revision, machine.kv().revision()),
        ] {
            if counter.read() != value {
                counter.set(value);
            }
        }
    }
}

impl ClusterView {
    pub fn is_leader(&self) -> bool {
        self.leader == Some(self.node_id)
    }

    /// This node's entry in `members`, if it is a member.
    pub fn local_member(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.node == self.node_id)
    }

    /// Whether the `kv` realm requires authentication, according to this node's applied state.
    pub fn is_auth_enabled(&self) -> bool {
        self.live.auth_revision.read() != 0
    }

    /// The time since the last contact with a leader, which indicates how stale this node's state
    /// may be.
    pub fn time_since_leader_contact(&self, now: Nanos) -> Nanos {
        if self.is_leader() {
            Nanos(0)
        } else {
            now.since(Nanos(self.live.leader_contact_at.read()))
        }
    }
}
