//! This node's record of another member: its link and, on the leader, its progress.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

use quorate_base::{Incarnation, Index, Member, Membership, Nanos, NodeId};
use quorate_wal::Batch;

use crate::core::{Replica, State};

/// How batches are sent to a follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ReplicationMode {
    /// The leader searches for the last matching index, with one empty append at a time.
    #[default]
    Probing,
    /// The logs match, so the leader sends batches without waiting for each response, up to
    /// `Options::window_bytes` and `Options::window_count`.
    Streaming,
    /// The follower lacks batches that are no longer in the log, and fetches the snapshot at this
    /// index.
    Snapshot(Index),
}

/// A value that changes whenever the set of peers may change. The fields are the index of the
/// committed configuration, the index of the newest one in the log, the number of snapshot
/// installs, and the index of the newest advertised configuration.
pub type ConfigVersion = (Index, Index, u64, Index);

#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    pub id: NodeId,
    /// The current incarnation of the node. The fields below describe this incarnation.
    pub incarnation: Option<Incarnation>,
    pub is_connected: bool,
    /// The time of the peer's last response in this epoch.
    pub last_contact: Nanos,
    pub mode: ReplicationMode,
    /// The index of the next batch to send.
    pub next_index: Index,
    /// The peer has received the log up to this index. The later batches before `next_index` are in
    /// flight.
    pub received: Index,
    /// The peer has the log on disk up to this index.
    pub match_index: Index,
    /// The highest read round that was sent with `needs_response`.
    pub read_round_sent: u64,
    pub read_round_acked: u64,
    /// When the oldest unacknowledged read round was sent.
    round_sent_at: Nanos,
    rtt: Nanos,
    /// The largest state that fits on the peer's disk, in bytes, as last reported.
    pub capacity_bytes: u64,
    /// How long the peer refuses to campaign or vote after a message from the leader, in
    /// milliseconds. Zero if it grants no lease.
    pub lease_ms: u32,
    /// The last commit index sent to the peer.
    pub commit_sent: Index,
    /// The index of the peer's newest verified snapshot, as last reported.
    pub snapshot_index: Index,
    /// Non-zero while the peer needs a snapshot. A snapshot request sets the counter, and each
    /// append response decrements it.
    pub needs_snapshot_countdown: u8,
    /// When the last append or heartbeat was sent.
    pub sent_at: Nanos,
    /// When the peer last made progress, or last had nothing to acknowledge.
    pub progress_at: Nanos,
    /// Whether batches for this peer are being read from disk.
    pub is_fetching: bool,
    /// Batches read from disk for this peer, from `next_index` on. They are kept here because the
    /// log's cache evicts the oldest batches first.
    pub prefetched_batches: VecDeque<Batch>,
}

impl Peer {
    fn new(id: NodeId, now: Nanos) -> Peer {
        Peer {
            id,
            last_contact: now,
            next_index: Index(1),
            capacity_bytes: u64::MAX,
            progress_at: now,
            ..Peer::default()
        }
    }

    /// Resets the replication progress for a new epoch or incarnation.
    pub fn reset(&mut self, next_index: Index, now: Nanos) {
        let Peer { is_connected, incarnation, capacity_bytes, rtt, .. } = *self;
        let received = next_index.prev();
        *self = Peer {
            is_connected,
            incarnation,
            capacity_bytes,
            rtt,
            next_index,
            received,
            ..Peer::new(self.id, now)
        };
    }

    /// Returns to probing at `next_index`, to find where the logs match.
    pub fn probe_from(&mut self, next_index: Index) {
        self.mode = ReplicationMode::Probing;
        self.continue_from(next_index);
        self.received = next_index.prev();
        self.commit_sent = Index(0);
        self.sent_at = Nanos(0); // Makes the next heartbeat due immediately.
    }

    pub fn on_read_round_sent(&mut self, now: Nanos, read_round: u64) {
        if self.read_round_acked >= self.read_round_sent {
            self.round_sent_at = now;
        }
        self.read_round_sent = read_round;
    }

    pub fn on_read_round_acked(&mut self, now: Nanos, read_round: u64) {
        if read_round == self.read_round_sent && read_round > self.read_round_acked {
            self.rtt = now.since(self.round_sent_at);
        }
        self.read_round_acked = self.read_round_acked.max(read_round);
    }

    /// The estimated response time, which grows while a response is overdue.
    pub fn latency(&self, now: Nanos) -> Nanos {
        let is_waiting = self.read_round_acked < self.read_round_sent;
        if is_waiting { self.rtt.max(now.since(self.round_sent_at)) } else { self.rtt }
    }

    /// Records the offer of a snapshot. The follower has one election timeout to begin the fetch.
    pub fn begin_snapshot(&mut self, index: Index, now: Nanos) {
        self.mode = ReplicationMode::Snapshot(index);
        self.progress_at = now;
    }

    /// Sets `next_index` and drops the prefetched batches that no longer line up with it.
    pub fn continue_from(&mut self, next_index: Index) {
        self.next_index = next_index;
        while self.prefetched_batches.front().is_some_and(|batch| batch.index() < next_index) {
            self.prefetched_batches.pop_front();
        }
        if self.prefetched_batches.front().is_some_and(|batch| batch.index() > next_index) {
            self.prefetched_batches.clear();
        }
    }

    /// Stores batches read from disk, if they start at `next_index`.
    pub fn set_prefetched(&mut self, batches: &[Batch]) {
        if batches.first().is_some_and(|batch| batch.index() == self.next_index) {
            self.prefetched_batches = batches.iter().cloned().collect();
        }
    }

    pub fn prefetched_batch(&self, index: Index) -> Option<&Batch> {
        self.prefetched_batches
            .get(index.0.checked_sub(self.prefetched_batches.front()?.index().0)? as usize)
    }

    /// Whether leadership may be transferred to this peer. A transfer to a node that first needs a
    /// snapshot would only delay writes.
    pub fn can_lead(&self) -> bool {
        self.is_connected
            && self.needs_snapshot_countdown == 0
            && !matches!(self.mode, ReplicationMode::Snapshot(_))
    }

    /// Switches to streaming, because the peer's log matches up to `received`.
    pub fn stream_after(&mut self, received: Index) {
        self.mode = ReplicationMode::Streaming;
        self.received = received;
        self.continue_from(received.next());
    }

    /// Whether the peer has acknowledged the receipt of all batches sent to it.
    pub fn has_received_all(&self) -> bool {
        self.received.next() >= self.next_index
    }
}

/// One `Peer` for each other member of the configurations in force, sorted by id. Handlers access
/// them as a slice, so they can update a peer's progress, but cannot add or remove one.
#[derive(Clone, Debug, Default)]
pub(super) struct Peers {
    list: Vec<Peer>,
    /// The configurations from which `list` was built.
    config_version: Option<ConfigVersion>,
    /// All connected nodes. This includes non-members, because a later configuration may add them.
    connected_nodes: Vec<NodeId>,
}

impl Peers {
    /// All connected nodes, including non-members.
    pub fn connected(&self) -> Vec<NodeId> {
        self.connected_nodes.clone()
    }

    /// Adds and removes peers so that the list matches `ids`. Probing of a new peer starts at
    /// `last_index`, the end of this node's log.
    fn set_members(&mut self, now: Nanos, ids: &[NodeId], last_index: Index) {
        self.list.retain(|peer| ids.contains(&peer.id));
        for &id in ids {
            if !self.list.iter().any(|peer| peer.id == id) {
                let is_connected = self.connected_nodes.contains(&id);
                self.list.push(Peer {
                    is_connected,
                    received: last_index,
                    next_index: last_index.next(),
                    ..Peer::new(id, now)
                });
            }
        }
        self.list.sort_by_key(|peer| peer.id);
    }

    /// Records whether `id` is connected. Returns its peer, if it is a member.
    fn set_link(&mut self, id: NodeId, is_up: bool) -> Option<&mut Peer> {
        self.connected_nodes.retain(|&other| other != id);
        self.connected_nodes.extend(is_up.then_some(id));
        let peer = self.list.iter_mut().find(|peer| peer.id == id)?;
        peer.is_connected = is_up;
        Some(peer)
    }

    fn on_link_up(&mut self, id: NodeId) {
        let Some(peer) = self.set_link(id, true) else { return };
        peer.read_round_sent = 0;
        peer.probe_from(if peer.match_index.0 == 0 {
            peer.next_index
        } else {
            peer.match_index.next()
        });
    }

    fn on_link_down(&mut self, id: NodeId) {
        let Some(peer) = self.set_link(id, false) else { return };
        peer.is_fetching = false;
        if let ReplicationMode::Snapshot(_) = peer.mode {
            peer.mode = ReplicationMode::Probing;
        }
    }
}

impl Deref for Peers {
    type Target = [Peer];

    fn deref(&self) -> &[Peer] {
        &self.list
    }
}

impl DerefMut for Peers {
    fn deref_mut(&mut self) -> &mut [Peer] {
        &mut self.list
    }
}

impl Replica {
    /// The other members, including those whose removal is not committed yet. Such members must
    /// learn of their removal, and their responses still count.
    pub fn other_members(&self) -> Vec<&Member> {
        let mut other_members: Vec<&Member> = Vec::new();
        for member in self.active_configs().flat_map(Membership::members) {
            if member.id != self.options.node_id
                && !other_members.iter().any(|other| other.id == member.id)
            {
                other_members.push(member);
            }
        }
        other_members.sort_by_key(|member| member.id);
        other_members
    }

    /// The version of the configurations from which the list of peers was built.
    pub fn config_version(&self) -> Option<ConfigVersion> {
        self.peers.config_version
    }

    /// Updates the list of peers when the configurations in force change.
    pub(super) fn update_peers(&mut self, now: Nanos) {
        let committed_index = self.log.config_for(self.commit).0;
        let newest_index = self.log.config_index();
        let version = Some((
            committed_index,
            newest_index,
            self.stats.installs,
            self.admission.newest_advertised_index(),
        ));
        if self.peers.config_version == version {
            return;
        }
        self.peers.config_version = version;
        self.update_claims();
        self.detect_removal();
        let member_ids: Vec<NodeId> = self.other_members().iter().map(|member| member.id).collect();
        // If this node leads, send a final append to each removed node, so that it learns that its
        // removal is committed.
        for peer_index in 0..self.peers.len() {
            if self.peers[peer_index].is_connected
                && !member_ids.contains(&self.peers[peer_index].id)
            {
                self.send_append(now, peer_index, Vec::new(), false);
            }
        }
        self.peers.set_members(now, &member_ids, self.log.last_index());
    }

    pub(super) fn peer(&self, id: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    pub(super) fn peer_mut(&mut self, id: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.id == id)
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
        let was_leader = matches!(self.state, State::Follower { leader } if leader == Some(id));
        if was_leader && self.follower.mark_leader_dead(id) {
            self.stats.leader_down_hints += 1;
            if !self.is_loading_state() {
                // A node that is still loading its state waits for its election timeout instead.
                self.on_election_timeout(now);
            }
        }
    }
}
