//! The values that the order stage has last sent to the other stages.

use std::mem::replace;
use std::sync::Arc;

use quorate_base::{Epoch, Index, Membership, Nanos, NodeId, Role, Step};
use quorate_replica::{ConfigVersion, Replica};

use crate::message::{ClusterView, Member};

/// The minimum interval between commit index updates to the WAL stage.
const COMMIT_PERSIST_INTERVAL: Nanos = Nanos(100_000_000);

/// Ensures that each change is announced once. The `update_*` methods record a value and return
/// whether to announce it.
#[derive(Debug, Default)]
pub struct AnnouncedState {
    /// The view last sent to the doors.
    cluster_view: Arc<ClusterView>,
    /// The leader, epoch, feature level and configuration version that `cluster_view` was built
    /// from.
    view_inputs: Option<(Option<NodeId>, Epoch, u16, Option<ConfigVersion>)>,
    /// The value last sent to the edges in `EdgeOut::Serving`.
    is_serving: bool,
    /// The configuration version last sent to the peer stage.
    config: Option<ConfigVersion>,
    /// Whether the newest configuration includes this node's incarnation.
    is_member: bool,
    /// The commit index last sent to the WAL stage, and when it was sent.
    commit: (Index, Nanos),
    /// Whether the apply stage knows the minimum index for local reads.
    are_local_reads_enabled: bool,
}

impl AnnouncedState {
    /// Creates the initial state. `commit` is the commit index that was recovered from disk.
    pub fn new(commit: Index) -> AnnouncedState {
        AnnouncedState {
            commit: (commit, Nanos(0)),
            are_local_reads_enabled: commit.0 > 0,
            ..AnnouncedState::default()
        }
    }

    pub fn cluster_view(&self) -> &ClusterView {
        &self.cluster_view
    }

    pub fn is_serving(&self) -> bool {
        self.is_serving
    }

    pub fn is_member(&self) -> bool {
        self.is_member
    }

    /// Records that local reads are enabled. Returns true if they were not, in which case the
    /// caller must send `ApplyIn::MinReadIndex`.
    pub fn enable_local_reads(&mut self) -> bool {
        !replace(&mut self.are_local_reads_enabled, true)
    }

    pub fn update_serving(&mut self, is_serving: bool) -> bool {
        replace(&mut self.is_serving, is_serving) != is_serving
    }

    pub fn update_config(&mut self, config: Option<ConfigVersion>) -> bool {
        replace(&mut self.config, config) != config
    }

    /// Returns true if this node has just become a member.
    pub fn update_membership(&mut self, is_member: bool) -> bool {
        !replace(&mut self.is_member, is_member) && is_member
    }

    pub fn update_commit(&mut self, now: Nanos, commit: Index) -> bool {
        let is_due = commit > self.commit.0 && now.since(self.commit.1) >= COMMIT_PERSIST_INTERVAL;
        if is_due {
            self.commit = (commit, now);
        }
        is_due
    }

    /// Updates the gauges in `ClusterView::live` in place. Returns a new cluster view if the
    /// leader, epoch, feature level or configuration has changed.
    pub fn update_cluster_view(
        &mut self,
        replica: &Replica,
        level: u16,
    ) -> Option<Arc<ClusterView>> {
        let live_gauges = &self.cluster_view.live;
        live_gauges.leader_contact_at.set(replica.last_contact().0);
        live_gauges.followers.set(replica.peers_up() as u64);
        let leader = replica.leader();
        let epoch = replica.promised();
        let view_inputs = Some((leader, epoch, level, self.config));
        if self.view_inputs == view_inputs {
            return None;
        }
        self.view_inputs = view_inputs;
        self.cluster_view = Arc::new(ClusterView {
            cluster: replica.cluster(),
            node_id: replica.node_id(),
            leader,
            epoch,
            level,
            members: member_infos(replica.config()),
            live: live_gauges.clone(),
        });
        Some(self.cluster_view.clone())
    }
}

/// Returns the member list for clients. A learner that will vote as soon as it has caught up is
/// shown as a voter.
pub fn member_infos(config: &Membership) -> Vec<Member> {
    let planned_steps = &config.plan.steps;
    let member = |member: &quorate_base::Member| Member {
        node: member.id,
        is_voter: member.role == Role::Voter
            || planned_steps.contains(&Step::Promote { id: member.id }),
        address: member.address.clone(),
    };
    config.members().iter().map(member).collect()
}
