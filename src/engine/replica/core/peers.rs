//! Keeps the list of peers in step with the configuration, and handles changes of their
//! connections.

use quorate_base::{Member, Nanos, NodeId};

use super::Replica;
use crate::parts::ConfigVersion;

impl Replica {
    /// The other members, including those whose removal is not committed yet. Such members must
    /// learn of their removal, and their responses still count.
    pub fn other_members(&self) -> Vec<&Member> {
        let mut other_members: Vec<&Member> = Vec::new();
        for member in self.log.active_members() {
            let is_listed = other_members.iter().any(|other| other.id == member.id);
            if member.id != self.options.node_id && !is_listed {
                other_members.push(member);
            }
        }

        other_members.sort_unstable_by_key(|member| member.id);
        other_members
    }

    /// The version of the configurations from which the list of peers was built.
    pub fn config_version(&self) -> Option<ConfigVersion> {
        self.peers.config_version()
    }

    /// Updates the list of peers when the configurations in force change.
    pub(super) fn update_peers(&mut self, now: Nanos) {
        let version = ConfigVersion {
            committed: self.log.config_index_for(self.commit()),
            newest: self.log.config_index(),
            advertised: self.admission.advertised_position().index,
            installs: self.stats.installs,
        };
        if !self.peers.update_version(version) {
            return;
        }

        self.update_claims();
        self.detect_removal();

        let member_ids: Vec<NodeId> = self.other_members().iter().map(|member| member.id).collect();
        // If this node leads, send a final append to each removed node, so that it learns that its
        // removal is committed.
        for peer_index in 0..self.peers.len() {
            let peer = &self.peers[peer_index];
            if peer.is_connected() && !member_ids.contains(&peer.id()) {
                self.send_append(now, peer_index, Vec::new(), false);
            }
        }
        self.peers.set_members(now, &member_ids, self.log.last_index());
    }

    /// Handles a new connection to a peer. Messages sent on an earlier connection may have been
    /// lost.
    pub fn on_link_up(&mut self, now: Nanos, id: NodeId) {
        self.peers.on_link_up(id);
        self.follower.on_link_up(id);
        self.request_vote(id); // A vote request may have been lost with the old connection.
        self.resend_membership_query(now, id);
        self.finish_step(now);
    }

    /// Handles a lost connection. `conn_refused` means that the host is up but the process has
    /// exited.
    pub fn on_link_down(&mut self, now: Nanos, id: NodeId, conn_refused: bool) {
        self.timestamp_lease_contact(now);
        self.peers.on_link_down(id);
        if conn_refused {
            self.on_peer_exited(now, id);
        }
        self.finish_step(now);
    }

    /// Handles the exit of a peer's process. If the peer was the leader, starts an election without
    /// waiting for the timeout.
    pub(super) fn on_peer_exited(&mut self, now: Nanos, id: NodeId) {
        let was_leader = self.election.followed_leader() == Some(id);
        if !was_leader || !self.follower.mark_leader_dead(id) {
            return;
        }

        self.stats.leader_down_hints += 1;
        // A node that is still loading its state waits for its election timeout instead.
        if !self.is_loading_state() {
            self.on_election_timeout(now);
        }
    }
}
