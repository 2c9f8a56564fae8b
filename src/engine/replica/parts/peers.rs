//! This node's records of the other members: their links, their reports and, on the leader, their
//! progress.

use std::ops::{Deref, DerefMut};

use quorate_base::{Incarnation, Index, Member, MemberId, Membership, Nanos, NodeId};

use super::progress::Progress;
use super::requests::BatchRequests;

/// A value that changes whenever the set of peers may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfigVersion {
    /// The index of the committed configuration.
    pub(crate) committed: Index,
    /// The index of the newest configuration in the log.
    pub(crate) newest: Index,
    /// The index of the newest configuration that another node has advertised.
    pub(crate) advertised: Index,
    /// The number of snapshots that this node has installed.
    pub(crate) installs: u64,
}

/// Another member of the cluster.
///
/// The acknowledgements that are recorded here all come from one incarnation of the node. A new
/// incarnation resets them, and so does this node's election as leader.
#[derive(Clone, Debug)]
pub struct Peer {
    id: NodeId,
    incarnation: Option<Incarnation>,
    is_connected: bool,
    /// The time of the peer's last response in this epoch.
    last_contact: Nanos,
    progress: Progress,
    read_rounds: ReadRounds,
    capacity_bytes: u64,
    lease_ms: u32,
    snapshot_index: Index,
    /// Non-zero while the peer needs a snapshot. A snapshot request sets the counter, and each
    /// append response decrements it.
    needs_snapshot_countdown: u8,
}

impl Peer {
    fn new(id: NodeId, is_connected: bool, next_index: Index, now: Nanos) -> Peer {
        Peer {
            id,
            incarnation: None,
            is_connected,
            last_contact: now,
            progress: Progress::new(next_index, now),
            read_rounds: ReadRounds::default(),
            capacity_bytes: u64::MAX,
            lease_ms: 0,
            snapshot_index: Index(0),
            needs_snapshot_countdown: 0,
        }
    }

    /// Forgets what the peer has acknowledged, for a new epoch or incarnation.
    pub fn reset(&mut self, next_index: Index, now: Nanos) {
        self.last_contact = now;
        self.progress.reset(next_index, now);
        self.read_rounds = ReadRounds { rtt: self.read_rounds.rtt, ..ReadRounds::default() };
        self.lease_ms = 0;
        self.snapshot_index = Index(0);
        self.needs_snapshot_countdown = 0;
    }

    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The peer's id with the incarnation in its last message.
    pub fn member_id(&self) -> Option<MemberId> {
        Some(MemberId { id: self.id, incarnation: self.incarnation? })
    }

    pub fn set_incarnation(&mut self, incarnation: Incarnation) {
        if self.incarnation != Some(incarnation) {
            self.reset(self.progress.next_index(), self.last_contact);
            self.incarnation = Some(incarnation);
        }
    }

    pub fn is_connected(&self) -> bool {
        self.is_connected
    }

    pub fn last_contact(&self) -> Nanos {
        self.last_contact
    }

    /// Whether the peer has responded within `timeout`.
    pub fn is_active(&self, now: Nanos, timeout: Nanos) -> bool {
        now.since(self.last_contact) < timeout
    }

    /// Whether leadership may be transferred to this peer. A transfer to a node that first needs a
    /// snapshot would only delay writes.
    pub fn can_lead(&self) -> bool {
        self.is_connected
            && self.needs_snapshot_countdown == 0
            && !self.progress.is_fetching_snapshot()
    }

    // Replication.

    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    pub fn progress_mut(&mut self) -> &mut Progress {
        &mut self.progress
    }

    pub fn match_index(&self) -> Index {
        self.progress.match_index()
    }

    /// Records a response of any kind, which echoes `read_round`.
    pub fn on_response(&mut self, now: Nanos, read_round: u64) {
        self.last_contact = now;
        self.read_rounds.on_acked(now, read_round);
    }

    // Read rounds.

    /// The highest read round that was sent with `needs_response`.
    pub fn read_round_sent(&self) -> u64 {
        self.read_rounds.sent
    }

    pub fn read_round_acked(&self) -> u64 {
        self.read_rounds.acked
    }

    pub fn on_read_round_sent(&mut self, now: Nanos, read_round: u64) {
        self.read_rounds.on_sent(now, read_round);
    }

    /// The estimated response time, which grows while a response is overdue.
    pub fn latency(&self, now: Nanos) -> Nanos {
        self.read_rounds.latency(now)
    }

    // The peer's reports.

    /// The largest state that fits on the peer's disk, in bytes.
    pub fn capacity(&self) -> u64 {
        self.capacity_bytes
    }

    pub fn set_capacity(&mut self, bytes: u64) {
        self.capacity_bytes = bytes;
    }

    /// How long the peer refuses to campaign or vote after a message from the leader, in
    /// milliseconds. Zero if it grants no lease.
    pub fn lease_ms(&self) -> u32 {
        self.lease_ms
    }

    pub fn set_lease_ms(&mut self, lease_ms: u32) {
        self.lease_ms = lease_ms;
    }

    /// The index of the peer's newest verified snapshot.
    pub fn snapshot_index(&self) -> Index {
        self.snapshot_index
    }

    /// Records the snapshot index in an append response. It may decrease, because a replaced disk
    /// has no snapshot.
    pub fn on_snapshot_report(&mut self, index: Index) {
        self.snapshot_index = index;
        self.needs_snapshot_countdown = self.needs_snapshot_countdown.saturating_sub(1);
    }

    pub fn on_snapshot_request(&mut self) {
        self.needs_snapshot_countdown = 2;
    }
}

/// The read rounds that one peer was sent and has acknowledged, and the time that this took.
#[derive(Clone, Debug, Default)]
struct ReadRounds {
    sent: u64,
    acked: u64,
    /// When the oldest unacknowledged round was sent.
    sent_at: Nanos,
    rtt: Nanos,
}

impl ReadRounds {
    fn on_sent(&mut self, now: Nanos, round: u64) {
        if self.acked >= self.sent {
            self.sent_at = now;
        }
        self.sent = round;
    }

    fn on_acked(&mut self, now: Nanos, round: u64) {
        if round == self.sent && round > self.acked {
            self.rtt = now.since(self.sent_at);
        }
        self.acked = self.acked.max(round);
    }

    fn latency(&self, now: Nanos) -> Nanos {
        let is_waiting = self.acked < self.sent;
        if is_waiting { self.rtt.max(now.since(self.sent_at)) } else { self.rtt }
    }
}

/// One `Peer` for each other member of the configurations in force, sorted by id. Handlers access
/// them as a slice, so they can update a peer's progress, but cannot add or remove one.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    list: Vec<Peer>,
    /// The configurations from which `list` was built.
    config_version: Option<ConfigVersion>,
    /// All connected nodes. This includes non-members, because a later configuration may add them.
    connected_nodes: Vec<NodeId>,
    batch_requests: BatchRequests,
}

impl Peers {
    pub fn find(&self, id: NodeId) -> Option<&Peer> {
        self.list.iter().find(|peer| peer.id == id)
    }

    pub fn find_mut(&mut self, id: NodeId) -> Option<&mut Peer> {
        self.list.iter_mut().find(|peer| peer.id == id)
    }

    /// The peer for `member`, if its incarnation matches.
    pub fn find_member(&self, member: &Member) -> Option<&Peer> {
        let peer = self.find(member.id)?;
        member.has_incarnation(peer.incarnation?).then_some(peer)
    }

    /// The newest read round that a majority of the voters has acknowledged, given each peer's
    /// `acked_round`. The nodes in `implicit` count as having acknowledged every round.
    pub fn quorum_read_round(
        &self,
        config: &Membership,
        implicit: &[MemberId],
        acked_round: impl Fn(&Peer) -> u64,
    ) -> u64 {
        let member_round = |member: &Member| {
            if implicit.iter().any(|node| member.matches(*node)) {
                return u64::MAX;
            }
            self.find_member(member).map_or(0, &acked_round)
        };
        config.quorum_index(|member| Index(member_round(member))).0
    }

    // Membership.

    pub fn config_version(&self) -> Option<ConfigVersion> {
        self.config_version
    }

    /// Returns whether the version has changed. The caller must then call `set_members`.
    pub fn update_version(&mut self, version: ConfigVersion) -> bool {
        self.config_version.replace(version) != Some(version)
    }

    /// Adds and removes peers so that the list matches `ids`. Probing of a new peer starts at
    /// `last_index`, the end of this node's log.
    pub fn set_members(&mut self, now: Nanos, ids: &[NodeId], last_index: Index) {
        self.list.retain(|peer| ids.contains(&peer.id));
        for &id in ids {
            if self.find(id).is_none() {
                let is_connected = self.connected_nodes.contains(&id);
                self.list.push(Peer::new(id, is_connected, last_index.next(), now));
            }
        }
        self.list.sort_unstable_by_key(|peer| peer.id);
    }

    // Connections.

    /// The members that are connected.
    pub fn connected(&self) -> impl Iterator<Item = &Peer> {
        self.list.iter().filter(|peer| peer.is_connected)
    }

    /// All connected nodes, including non-members.
    pub fn connected_nodes(&self) -> Vec<NodeId> {
        self.connected_nodes.clone()
    }

    pub fn on_link_up(&mut self, id: NodeId) {
        let Some(peer) = self.set_link(id, true) else { return };
        peer.read_rounds.sent = 0;
        peer.progress.on_link_up();
    }

    pub fn on_link_down(&mut self, id: NodeId) {
        let Some(peer) = self.set_link(id, false) else { return };
        peer.progress.on_link_down();
    }

    /// Records whether `id` is connected. Returns its peer, if it is a member.
    fn set_link(&mut self, id: NodeId, is_up: bool) -> Option<&mut Peer> {
        self.connected_nodes.retain(|&other| other != id);
        self.connected_nodes.extend(is_up.then_some(id));

        let peer = self.find_mut(id)?;
        peer.is_connected = is_up;
        Some(peer)
    }

    // Requests for lost batches.

    /// Records that `from` waits for a batch that is being read from the local disk.
    pub fn add_batch_request(&mut self, from: NodeId, index: Index) {
        self.batch_requests.push(from, index);
    }

    /// Removes the requests for this batch, and returns their senders.
    pub fn take_batch_requests(&mut self, index: Index) -> Vec<NodeId> {
        self.batch_requests.take(index)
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
