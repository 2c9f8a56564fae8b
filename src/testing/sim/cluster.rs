//! The hosts of a world, and what is known about them as a group.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

use quorate_base::{Incarnation, MemberId, Nanos, NodeId, Role};
use quorate_replica::Replica;

use crate::host::{Host, Process};
use crate::net::address;

/// A node and its new role, or `None` to remove the node.
pub type PlannedChange = (NodeId, Option<Role>);

/// The hosts are indexed by node id, from 1 on. The feature level never falls, and each incarnation
/// that a host has had is either its current one or that of a former member.
pub struct Cluster {
    hosts: Vec<Host>,
    pending_changes: VecDeque<PlannedChange>,
    former_members: Vec<MemberId>,
    feature_level: u16,
    power_lost_at: Nanos,
    loss_report: Option<String>,
}

impl Cluster {
    pub fn new(hosts: Vec<Host>) -> Cluster {
        Cluster {
            hosts,
            pending_changes: VecDeque::new(),
            former_members: Vec::new(),
            feature_level: 1,
            power_lost_at: Nanos(0),
            loss_report: None,
        }
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Host> {
        self.hosts.iter()
    }

    pub fn iter_mut(&mut self) -> std::slice::IterMut<'_, Host> {
        self.hosts.iter_mut()
    }

    pub fn ids_where(&self, predicate: impl Fn(&Host) -> bool) -> Vec<NodeId> {
        self.iter().filter(|host| predicate(host)).map(|host| host.id).collect()
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.ids_where(|_| true)
    }

    /// The nodes that are members or are about to join. Clients connect to these nodes.
    pub fn members(&self) -> Vec<NodeId> {
        self.ids_where(|host| host.should_run)
    }

    pub fn running_nodes(&self) -> Vec<NodeId> {
        self.ids_where(Host::is_running)
    }

    /// The running processes.
    pub fn processes(&self) -> impl Iterator<Item = (NodeId, &Process)> {
        self.iter().filter_map(|host| Some((host.id, host.process.as_ref()?)))
    }

    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.iter().filter_map(Host::replica)
    }

    /// The peer addresses of all hosts, which a node uses as its `members` setting.
    pub fn peer_addresses(&self) -> Vec<String> {
        self.iter().map(|host| address(host.id).to_string()).collect()
    }

    /// The node with the highest epoch among those that consider themselves the leader.
    pub fn leader(&self) -> Option<NodeId> {
        let leaders = self.replicas().filter(|replica| replica.is_leader());
        leaders.max_by_key(|replica| replica.promised()).map(|replica| replica.node_id())
    }

    /// Whether all other members are running and have lost no data.
    pub fn are_others_healthy(&self, node: NodeId) -> bool {
        // Bootstrap needs all initial members. Until it completes, a membership change cannot
        // replace a lost member.
        let is_healthy = |replica: &Replica| {
            let is_bootstrapped = !replica.config().has_unknown_incarnations();
            let is_config_committed = replica.log().config_index() <= replica.commit();
            is_bootstrapped
                && is_config_committed
                && replica.log().first_missing().is_none()
                && !replica.is_stateless()
        };

        let mut other_members = self.iter().filter(|host| host.should_run && host.id != node);
        other_members.all(|host| host.replica().is_some_and(is_healthy))
    }

    /// Gives a host the incarnation of its new disk.
    pub fn set_incarnation(&mut self, node: NodeId, incarnation: Incarnation) {
        let previous = std::mem::replace(&mut self[node].incarnation, incarnation);
        if previous != Incarnation::UNKNOWN {
            self.former_members.push(MemberId { id: node, incarnation: previous });
        }
    }

    /// The ids of the members whose disks were replaced.
    pub fn former_members(&self) -> &[MemberId] {
        &self.former_members
    }

    /// The membership changes that are planned but not committed, in order.
    pub fn pending_changes(&self) -> &VecDeque<PlannedChange> {
        &self.pending_changes
    }

    pub fn is_changing_members(&self) -> bool {
        !self.pending_changes.is_empty()
    }

    /// Plans to add a node as a learner, and then to promote it.
    pub fn plan_join(&mut self, node: NodeId) {
        self.pending_changes.push_back((node, Some(Role::Learner)));
        self.pending_changes.push_back((node, Some(Role::Voter)));
    }

    pub fn plan_removal(&mut self, node: NodeId) {
        self.pending_changes.push_back((node, None));
    }

    /// Forgets the first `count` pending changes.
    pub fn on_changes_committed(&mut self, count: usize) {
        self.pending_changes.drain(..count);
    }

    /// The highest feature level that any node has reached.
    pub fn feature_level(&self) -> u16 {
        self.feature_level
    }

    pub fn on_feature_level(&mut self, level: u16) {
        self.feature_level = self.feature_level.max(level);
    }

    /// When a running node last lost power.
    pub fn power_lost_at(&self) -> Nanos {
        self.power_lost_at
    }

    pub fn on_power_loss(&mut self, now: Nanos) {
        self.power_lost_at = now;
    }

    /// The message with which a node reported that data is lost.
    pub fn loss_report(&self) -> Option<&str> {
        self.loss_report.as_deref()
    }

    pub fn on_loss_report(&mut self, message: String) {
        self.loss_report = Some(message);
    }
}

impl Index<NodeId> for Cluster {
    type Output = Host;

    fn index(&self, node: NodeId) -> &Host {
        &self.hosts[usize::from(node.0) - 1]
    }
}

impl IndexMut<NodeId> for Cluster {
    fn index_mut(&mut self, node: NodeId) -> &mut Host {
        &mut self.hosts[usize::from(node.0) - 1]
    }
}
