//! This node's record of another member: its link and, on the leader, its progress.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

use quorate_base::planted::{self, Bug};
use quorate_base::{Incarnation, Index, Member, Nanos, NodeId};
use quorate_journal::Batch;

use crate::core::{Replica, State};

/// How batches are sent to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Finding the point up to which the logs agree, with one empty append at a time.
    Probing,
    /// The logs agree: batches are sent without waiting, within the window.
    Streaming,
    /// The follower lacks batches that are no longer in the log: it fetches the snapshot at this index.
    Snapshot(Index),
}

/// Identifies the configurations in use: the index of the one at the commit point, that of the newest in the log, how often a
/// snapshot has replaced the log, and the index of the newest one that other nodes have shown.
pub type ConfigVersion = (Index, Index, u64, Index);

#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub id: NodeId,
    /// The current incarnation of the node; the fields below refer to it.
    pub incarnation: Option<Incarnation>,
    /// There is a connection.
    pub link: bool,
    /// Time of its last answer in this epoch.
    pub last_contact: Nanos,
    pub mode: Mode,
    /// The next batch to send.
    pub next: Index,
    /// According to its answers in this epoch, it has the log up to `received`, and its disk has it up to `matched`. Batches
    /// between `received` and `next` are in flight.
    pub received: Index,
    pub matched: Index,
    /// The highest probe that it should answer at once, and the highest that it has answered.
    pub probe_sent: u64,
    pub probe_acked: u64,
    /// When the oldest unanswered probe was sent, and how long the last answer took.
    asked_at: Nanos,
    trip: Nanos,
    /// How many bytes of state its disk has room for, as last reported.
    pub capacity: u64,
    /// For how many milliseconds its answers bind it.
    pub binds: u32,
    /// The last commit point sent to it.
    pub commit_sent: Index,
    /// Its newest verified snapshot.
    pub snapshot: Index,
    /// It has lost its state, or a batch that only a snapshot can replace. Each answer without a request for a snapshot
    /// counts down.
    pub lacks: u8,
    /// `sent_at`: when the last append of any kind was sent. `moved_at`: when it last made progress, or had nothing to
    /// acknowledge.
    pub sent_at: Nanos,
    pub moved_at: Nanos,
    /// Batches for it are being read from the disk.
    pub fetching: bool,
    /// The batches that were read, from `next` on. In the log's cache they would be the oldest, and evicted first.
    pub ahead: VecDeque<Batch>,
}

impl Peer {
    fn new(id: NodeId, now: Nanos) -> Peer {
        Peer {
            id,
            incarnation: None,
            link: false,
            last_contact: now,
            mode: Mode::Probing,
            next: Index(1),
            received: Index(0),
            matched: Index(0),
            probe_sent: 0,
            probe_acked: 0,
            asked_at: Nanos(0),
            trip: Nanos(0),
            binds: 0,
            capacity: u64::MAX,
            commit_sent: Index(0),
            snapshot: Index(0),
            lacks: 0,
            sent_at: Nanos(0),
            moved_at: now,
            fetching: false,
            ahead: VecDeque::new(),
        }
    }

    /// Starts a new epoch: earlier answers do not count.
    pub fn begin(&mut self, next: Index, now: Nanos) {
        let matched = if planted::is(Bug::KeepMatches) { self.matched } else { Index(0) };
        let Peer { link, incarnation, capacity, trip, .. } = *self;
        let received = next.prev();
        *self =
            Peer { link, incarnation, capacity, trip, next, received, matched, ..Peer::new(self.id, now) };
    }

    /// Starts over from `next`, to find out what the follower has.
    pub fn probe_from(&mut self, next: Index) {
        self.mode = Mode::Probing;
        self.continue_from(next);
        self.received = next.prev();
        self.commit_sent = Index(0);
        self.sent_at = Nanos(0); // Send at once.
    }

    pub fn ask(&mut self, now: Nanos, probe: u64) {
        if self.probe_acked >= self.probe_sent {
            self.asked_at = now;
        }
        self.probe_sent = probe;
    }

    pub fn answer(&mut self, now: Nanos, probe: u64) {
        if probe == self.probe_sent && probe > self.probe_acked {
            self.trip = now.since(self.asked_at);
        }
        self.probe_acked = self.probe_acked.max(probe);
    }

    /// How long its answers take, as far as is known.
    pub fn lag(&self, now: Nanos) -> Nanos {
        let waits = self.probe_acked < self.probe_sent;
        if waits { self.trip.max(now.since(self.asked_at)) } else { self.trip }
    }

    /// Records the offer of a snapshot. The follower has one election timeout to begin the fetch.
    pub fn fetch(&mut self, index: Index, now: Nanos) {
        self.mode = Mode::Snapshot(index);
        self.moved_at = now;
    }

    /// Continues from `next`: the batches before it were sent, or are not needed.
    pub fn continue_from(&mut self, next: Index) {
        self.next = next;
        while self.ahead.front().is_some_and(|batch| batch.index() < next) {
            self.ahead.pop_front();
        }
        if self.ahead.front().is_some_and(|batch| batch.index() > next) {
            self.ahead.clear();
        }
    }

    /// Takes batches read from the disk, if they start at `next`.
    pub fn take_ahead(&mut self, batches: &[Batch]) {
        if batches.first().is_some_and(|batch| batch.index() == self.next) {
            self.ahead = batches.iter().cloned().collect();
        }
    }

    pub fn read_ahead(&self, index: Index) -> Option<&Batch> {
        self.ahead.get(index.0.checked_sub(self.ahead.front()?.index().0)? as usize)
    }

    /// Whether it can have the whole log soon. A node that first needs a snapshot would only delay writes.
    pub fn may_lead(&self) -> bool {
        self.link && self.lacks == 0 && !matches!(self.mode, Mode::Snapshot(_))
    }

    /// Its log equals this one up to `received`: continues from there.
    pub fn stream_after(&mut self, received: Index) {
        self.mode = Mode::Streaming;
        self.received = received;
        self.continue_from(received.next());
    }

    /// Whether everything that was sent has arrived.
    pub fn has_all_sent(&self) -> bool {
        self.received.next() >= self.next
    }
}

/// One `Peer` for each other member of the configurations in force, sorted by id. Handlers access them as a slice, so they
/// can update a peer's progress, but cannot add or remove one.
#[derive(Clone, Debug, Default)]
pub(super) struct Peers {
    list: Vec<Peer>,
    /// The configurations for which `list` was made.
    config_version: Option<ConfigVersion>,
    /// The nodes with a connection, members or not: a later configuration may name them again.
    links: Vec<NodeId>,
}

impl Peers {
    /// The nodes with a connection, members or not.
    pub fn connected(&self) -> Vec<NodeId> {
        self.links.clone()
    }

    /// Keeps exactly these peers. Probing of a new peer starts at `last`, the end of this node's log.
    fn set_members(&mut self, now: Nanos, ids: &[NodeId], last: Index) {
        self.list.retain(|peer| ids.contains(&peer.id));
        for &id in ids {
            if !self.list.iter().any(|peer| peer.id == id) {
                let link = self.links.contains(&id);
                self.list.push(Peer { link, received: last, next: last.next(), ..Peer::new(id, now) });
            }
        }
        self.list.sort_by_key(|peer| peer.id);
    }

    /// Records the state of a connection. Returns the peer, if the node is one.
    fn set_link(&mut self, id: NodeId, is_up: bool) -> Option<&mut Peer> {
        self.links.retain(|&other| other != id);
        self.links.extend(is_up.then_some(id));
        let peer = self.list.iter_mut().find(|peer| peer.id == id)?;
        peer.link = is_up;
        Some(peer)
    }

    fn on_link_up(&mut self, id: NodeId) {
        let Some(peer) = self.set_link(id, true) else { return };
        peer.probe_sent = 0;
        peer.probe_from(if peer.matched.0 == 0 { peer.next } else { peer.matched.next() });
    }

    fn on_link_down(&mut self, id: NodeId) {
        let Some(peer) = self.set_link(id, false) else { return };
        peer.fetching = false;
        if let Mode::Snapshot(_) = peer.mode {
            peer.mode = Mode::Probing;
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
    /// All nodes that this node communicates with: the members, and those whose removal is not committed yet, since they must
    /// learn of it and their answers still count.
    pub fn other_members(&self) -> Vec<&Member> {
        let before = self.log.config_of(self.commit).0;
        let in_force = self.log.configs().iter().rev().filter(|(at, _)| *at >= before);
        let mut other_members: Vec<&Member> = Vec::new();
        for member in in_force.flat_map(|(_, config)| config.members()) {
            if member.id != self.options.me && !other_members.iter().any(|other| other.id == member.id) {
                other_members.push(member);
            }
        }
        other_members.sort_by_key(|member| member.id);
        other_members
    }

    /// The configurations for which `other_members` was computed last.
    pub fn config_version(&self) -> Option<ConfigVersion> {
        self.peers.config_version
    }

    /// Updates the list of peers when the configurations in force change.
    pub(super) fn update_peers(&mut self, now: Nanos) {
        let (decided, newest) = (self.log.config_of(self.commit).0, self.log.config_at());
        let in_force = Some((decided, newest, self.counts.installs, self.admission.newest_shown_at()));
        if self.peers.config_version == in_force {
            return;
        }
        self.peers.config_version = in_force;
        self.update_claims();
        self.notice_removal();
        let ids: Vec<NodeId> = self.other_members().iter().map(|member| member.id).collect();
        // The leader's last message to a removed node tells it that the removal is committed.
        for place in 0..self.peers.len() {
            if self.peers[place].link && !ids.contains(&self.peers[place].id) {
                self.send_append(now, place, Vec::new(), false);
            }
        }
        self.peers.set_members(now, &ids, self.log.last());
    }

    pub(super) fn peer(&self, id: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    pub(super) fn peer_mut(&mut self, id: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.id == id)
    }

    /// A connection to this peer was established. Messages sent on an earlier one may be lost.
    pub fn on_link_up(&mut self, now: Nanos, id: NodeId) {
        self.peers.on_link_up(id);
        self.following.on_link_up(id);
        self.request_vote(id); // A request may have been lost with the old connection.
        self.repeat_inquiry(now, id);
        self.finish_step(now);
    }

    /// The connection has ended. `refused`: the node's machine answers, but its process has ended.
    pub fn on_link_down(&mut self, now: Nanos, id: NodeId, refused: bool) {
        self.settle_lease_contact(now);
        self.peers.on_link_down(id);
        if refused {
            self.on_leader_gone(now, id);
        }
        self.finish_step(now);
    }

    /// The process of node `id` has ended. If that node was the leader, this one starts an election.
    pub(super) fn on_leader_gone(&mut self, now: Nanos, id: NodeId) {
        let mine = matches!(self.state, State::Follower { leader } if leader == Some(id));
        if mine && self.following.on_gone(id) {
            self.counts.hints += 1;
            if !self.is_starting() {
                self.on_election_timeout(now); // While loading its state, a node campaigns only after its election timeout.
            }
        }
    }
}
