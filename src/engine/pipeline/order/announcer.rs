//! Tells the other stages about changes of the cluster.

use std::mem::replace;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use quorate_api::door::CONTENTION_TIME;
use quorate_base::{Epoch, Index, Membership, Nanos, NodeId, Role, Step};
use quorate_replica::{ConfigVersion, Msg, Replica};
use quorate_wal::message::WalIn;

use super::channels::Channels;
use crate::message::{ApplyIn, ClusterView, EdgeOut, Member, Outage};
use crate::peer::{MemberList, PeerIn};

/// The minimum interval between commit index updates to the WAL stage.
const COMMIT_PERSIST_INTERVAL: Nanos = Nanos(100_000_000);
/// A node still counts as having clients for this long after its last request or connection.
const CLIENT_TIMEOUT: Nanos = Nanos(1_000_000_000);

/// Remembers the values that it has last sent, so that each change is announced once.
#[derive(Debug, Default)]
pub struct Announcer {
    /// The view last sent to the doors.
    cluster_view: Arc<ClusterView>,
    view_inputs: Option<ViewInputs>,
    /// The value last sent to the edges in `EdgeOut::Serving`.
    is_serving: bool,
    /// The configuration version last sent to the peer stage.
    config: Option<ConfigVersion>,
    /// The commit index last sent to the WAL stage.
    commit: Index,
    commit_sent_at: Nanos,
    /// Whether the apply stage knows the minimum index for local reads.
    are_local_reads_enabled: bool,
    has_clients_until: Nanos,
    /// The earliest contention of which the other members need to hear again.
    unannounced_contention_at: Nanos,
}

/// The values that a cluster view was built from.
#[derive(Clone, Copy, Debug, PartialEq)]
struct ViewInputs {
    leader: Option<NodeId>,
    epoch: Epoch,
    level: u16,
    outage: Option<Outage>,
    config: Option<ConfigVersion>,
}

impl Announcer {
    /// Creates the initial state. `commit` is the commit index that was recovered from disk.
    pub fn new(commit: Index) -> Announcer {
        Announcer { commit, are_local_reads_enabled: commit > Index(0), ..Announcer::default() }
    }

    pub fn cluster_view(&self) -> &ClusterView {
        &self.cluster_view
    }

    pub fn is_serving(&self) -> bool {
        self.is_serving
    }

    /// Delays local reads until this node has applied the commit index that it first learned from a
    /// leader. Otherwise clients could mistake a new member's empty state for the cluster's state.
    pub fn enable_local_reads(&mut self, replica: &Replica, channels: &mut Channels) {
        if !replace(&mut self.are_local_reads_enabled, true) {
            let index = replica.leader_commit().max(Index(1));
            channels.send_to_apply(ApplyIn::MinReadIndex(index));
        }
    }

    /// Sends the commit index to the WAL stage, at most every 100 ms. The next write to the log
    /// persists the index, so that this node knows it after a restart even without a leader.
    pub fn announce_commit(&mut self, now: Nanos, replica: &Replica, channels: &mut Channels) {
        let Some(commit) = replica.persistable_commit() else { return };
        if commit <= self.commit || now.since(self.commit_sent_at) < COMMIT_PERSIST_INTERVAL {
            return;
        }

        self.commit = commit;
        self.commit_sent_at = now;
        channels.send_to_wal(WalIn::Committed(commit));
    }

    /// Tells the replica whether this node has clients. Any connection may have a watch.
    /// `has_requests` covers the requests without a connection, such as DNS queries.
    pub fn announce_clients(
        &mut self,
        now: Nanos,
        has_requests: bool,
        replica: &mut Replica,
        channels: &Channels,
    ) {
        let live_status = &self.cluster_view.live;
        if has_requests || channels.edge_ids().any(|edge_id| live_status.has_clients(edge_id)) {
            self.has_clients_until = now.plus(CLIENT_TIMEOUT);
        }
        replica.set_has_clients(now < self.has_clients_until);
    }

    /// Tells the other members that an edge has found contention, often enough that they stay
    /// contended while it lasts.
    pub fn announce_contention(&mut self, replica: &Replica, channels: &mut Channels) {
        let contention_at = Nanos(self.cluster_view.live.contention_at.read());
        if contention_at > self.unannounced_contention_at {
            self.unannounced_contention_at = contention_at.plus(Nanos(CONTENTION_TIME.0 / 2));
            channels.broadcast(replica, &Msg::Contention);
        }
    }

    pub fn long_command_at(&self) -> Nanos {
        Nanos(self.cluster_view.live.long_command_at.read())
    }

    pub fn on_peer_contention(&self, now: Nanos) {
        self.cluster_view.live.peer_contention_at.set(now.0);
    }

    pub fn announce_serving(&mut self, now: Nanos, replica: &Replica, channels: &mut Channels) {
        let is_serving = replica.is_serving(now);
        if replace(&mut self.is_serving, is_serving) != is_serving {
            channels.notify_edges(|| EdgeOut::Serving(is_serving));
        }
    }

    /// Updates the gauges in `ClusterView::live` in place. Sends a new cluster view if the leader,
    /// epoch, feature level, outage or configuration has changed.
    pub fn announce_cluster_view(
        &mut self,
        level: u16,
        outage: Option<Outage>,
        replica: &Replica,
        channels: &mut Channels,
    ) {
        let live_gauges = &self.cluster_view.live;
        live_gauges.leader_contact_at.set(replica.last_contact().0);
        live_gauges.followers.set(replica.peers_up() as u64);

        let leader = replica.leader();
        let epoch = replica.promised();
        let inputs = ViewInputs { leader, epoch, level, outage, config: self.config };
        if self.view_inputs == Some(inputs) {
            return;
        }

        self.view_inputs = Some(inputs);
        self.cluster_view = Arc::new(ClusterView {
            cluster: replica.cluster(),
            node_id: replica.node_id(),
            leader,
            epoch,
            level,
            members: member_infos(replica.config()),
            outage,
            live: live_gauges.clone(),
        });

        channels.notify_edges(|| EdgeOut::ClusterView(self.cluster_view.clone()));
        channels.send_to_apply(ApplyIn::ClusterView(self.cluster_view.clone()));
    }

    /// Sends the members to the peer stage if the configuration has changed, and returns whether it
    /// has.
    pub fn announce_members(&mut self, replica: &Replica, channels: &mut Channels) -> bool {
        let config = replica.config_version();
        if replace(&mut self.config, config) == config {
            return false;
        }

        channels.send_to_peer(PeerIn::Members {
            peers: peer_addresses(replica),
            local_addr: local_address(replica),
            member_list: MemberList::from_replica(replica),
            keys: replica.keys(),
        });
        true
    }
}

/// The nodes to keep links to.
fn peer_addresses(replica: &Replica) -> Vec<(NodeId, String)> {
    let mut peers = Vec::new();
    for member in replica.connect_targets() {
        let address = &member.address;
        if address.contains(':') {
            peers.push((member.id, address.clone()));
        } else {
            tracing::error!(
                node = %member.id,
                address,
                "this member's address is not of the form host:port"
            );
        }
    }
    peers
}

/// This node's address in the configuration.
fn local_address(replica: &Replica) -> Option<SocketAddr> {
    let address = &replica.config().member(replica.node_id())?.address;
    if let Ok(address) = address.parse() {
        return Some(address);
    }

    // If the address has a host name, announce only its port. The accepting peer sees this node's
    // IP address on the connection.
    let (_, port) = address.rsplit_once(':')?;
    Some(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port.parse().ok()?))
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
