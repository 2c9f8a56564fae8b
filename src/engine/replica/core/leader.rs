//! The leader: broadcast, acknowledgements, commit, reads, transfer of leadership.

use std::collections::VecDeque;

use quorate_base::{Epoch, Index, Member, MemberId, Membership, Nanos, NodeId};
use quorate_wal::message::WalIn;
use quorate_wal::{Batch, BatchBuilder, flag};

use crate::Msg;
use crate::core::{Effect, Replica, State};
use crate::lease::Lease;
use crate::member::config_batch;
use crate::msg::{Append, LogPosition};
use crate::peer::{Peer, ReplicationMode};
use crate::reads::PendingRead;

/// The maximum total size of the batches in one message. A larger batch is sent alone.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The state of a leader in its epoch.
#[derive(Clone, Debug)]
pub(super) struct LeaderState {
    /// The index of the epoch's first batch. The commit index does not advance until this batch is
    /// committed.
    pub start_index: Index,
    pub tick_at: Nanos,
    /// The cluster time at the start of the epoch.
    start_cluster_time: Nanos,
    /// The local time at the start of the epoch.
    pub(super) elected_at: Nanos,
    /// The current *read round*, a counter that appends carry and followers echo. A read waits
    /// until a quorum has acknowledged a round that was first sent after the read arrived. The
    /// acknowledgements prove that the node was still the leader when the read arrived.
    pub(super) read_round: u64,
    /// Whether an `Append` has carried the current read round, so that a later read needs a new
    /// round.
    pub(super) is_read_round_sent: bool,
    pub(super) lease: Lease,
    pub reads: VecDeque<PendingRead>,
    /// The requester and id of each read that arrived before the epoch's first batch was committed.
    pub deferred_reads: Vec<(MemberId, u64)>,
    /// The target and deadline of a leadership transfer. The target becomes `NodeId(0)` once
    /// `TimeoutNow` has been sent.
    pub transferee: Option<(NodeId, Nanos)>,
    /// The local durable index, and the time since which the local disk has been stalled or
    /// lagging.
    disk_behind_since: Option<(Index, Nanos)>,
    /// The commit index, and the time since which it has not advanced despite uncommitted batches.
    commit_stalled_since: Option<(Index, Nanos)>,
}

impl LeaderState {
    /// Starts a new read round, if the current round has already been sent.
    pub(super) fn next_read_round(&mut self) {
        if self.is_read_round_sent {
            self.read_round += 1;
            self.is_read_round_sent = false;
        }
    }
}

/// Why a proposal was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this node is not the leader")]
    NotLeader,
    #[error("the leader has not committed anything in its epoch yet; try again shortly")]
    NoCommitInEpoch,
    #[error("another membership change is in progress; wait until it is committed")]
    ChangePending,
    #[error(
        "a plan takes at most {} steps; request fewer changes at once",
        quorate_base::STEPS_MAX
    )]
    TooManySteps,
    #[error("a cluster has at most {} members", quorate_base::MEMBERS_MAX)]
    TooManyMembers,
    #[error("members change one voter at a time, and one must remain")]
    InvalidVoterChange,
    #[error("the log is full; wait for the next checkpoint, and see /status if it is delayed")]
    LogFull,
    #[error("a leadership transfer is in progress")]
    TransferInProgress,
    #[error("no such member, or it is not ready")]
    MemberNotReady,
    #[error(
        "too few of the remaining voters respond; start them first, or remove one that is down"
    )]
    WouldLoseQuorum,
}

impl Replica {
    pub(super) fn become_leader(&mut self, now: Nanos) {
        assert!(matches!(self.state, State::Candidate(_)), "a node leads without an election");
        assert_eq!(self.log.first_unknown(), None, "a node leads although it has lost a batch");
        assert!(!self.disk.is_truncating(), "a node leads during a truncation");
        assert!(
            self.promise.has_durable_vote_for(self.member_id()),
            "a node leads before its own vote is durable"
        );
        let last_epoch = self.log.epoch(self.log.last_index());
        assert!(
            last_epoch < Some(self.promised()),
            "the log already has a batch of the new leader's epoch"
        );
        self.stats.last_led_epoch = self.promised();
        let next_index = self.log.last_index().next();
        self.peers.iter_mut().for_each(|peer| peer.reset(next_index, now));
        // Keep a fetched snapshot that is being loaded, because the previous snapshot may be
        // damaged.
        if !self.is_finishing_install() {
            self.abandon_install();
        }
        self.follower.set_leader(self.options.node_id);
        self.state = State::Leader(LeaderState {
            start_index: next_index,
            tick_at: now,
            start_cluster_time: self.log.ticks(),
            elected_at: now,
            read_round: 1,
            is_read_round_sent: false,
            lease: Lease::default(),
            reads: VecDeque::new(),
            deferred_reads: Vec::new(),
            transferee: None,
            disk_behind_since: None,
            commit_stalled_since: None,
        });
        let batch =
            self.seal(BatchBuilder::default(), flag::EPOCH_START, 0, self.cluster_time(now));
        self.append(batch);
    }

    /// The cluster time, which is the clock that the log replicates. Each leader continues it from
    /// the timestamp of the last batch, using its own monotonic clock.
    pub fn cluster_time(&self, now: Nanos) -> Nanos {
        match &self.state {
            State::Leader(state) => state.start_cluster_time.plus(now.since(state.elected_at)),
            _ => self.log.ticks(),
        }
    }

    /// The memory size of the batches that are not yet durable on the local disk.
    pub fn unwritten_bytes(&self) -> usize {
        self.log.bytes_between(self.durable(), self.log.last_index())
    }

    /// Whether too many bytes are waiting to be written to the local disk. The followers can commit
    /// batches without the leader's disk, so this backlog needs its own limit.
    pub fn is_disk_backlogged(&self) -> bool {
        self.unwritten_bytes() > self.options.unwritten_bytes_max
    }

    /// The number of batches in the log that are not committed.
    pub fn uncommitted_count(&self) -> u64 {
        self.log.last_index().0 - self.commit.0
    }

    /// The memory size of the uncommitted batches.
    pub fn uncommitted_bytes(&self) -> usize {
        self.log.bytes_between(self.commit, self.log.last_index())
    }

    pub fn can_propose(&self) -> bool {
        matches!(&self.state, State::Leader(state) if state.transferee.is_none())
            && !self.is_stateless()
    }

    /// Appends the commands in `body` as the next batch, and returns its index.
    pub fn propose(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        body: BatchBuilder,
        flags: u16,
    ) -> Result<Index, ProposeError> {
        match &self.state {
            State::Leader(_) if self.can_propose() => {}
            State::Leader(_) => return Err(ProposeError::TransferInProgress),
            _ => return Err(ProposeError::NotLeader),
        }
        let batch = self.seal(body, flags, wall_ms, self.cluster_time(now));
        let index = batch.index();
        if flags & flag::SNAPSHOT != 0 {
            self.snapshots.on_proposed();
        }
        self.append(batch);
        self.finish_step(now);
        Ok(index)
    }

    /// Proposes a configuration, which takes effect as soon as it is appended. As in Raft's
    /// single-server changes, the leader must have committed a batch of its epoch, and only one
    /// change may be pending.
    pub fn propose_config(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        config: &Membership,
    ) -> Result<Index, ProposeError> {
        if self.leader_epoch().is_none() {
            return Err(if self.is_leader() {
                ProposeError::NoCommitInEpoch
            } else {
                ProposeError::NotLeader
            });
        }
        if self.log.config_index() > self.commit {
            return Err(ProposeError::ChangePending);
        }
        if !config.can_follow(self.config()) {
            return Err(ProposeError::InvalidVoterChange);
        }
        if self.space.is_full() {
            // The remaining space is reserved for the batch that triggers a snapshot.
            return Err(ProposeError::LogFull);
        }
        let index = self.propose(now, wall_ms, config_batch(config), flag::CONFIG)?;
        self.end_lease(false); // The voters that granted the lease may no longer form a quorum.
        Ok(index)
    }

    /// Transfers leadership to `transferee` once that node has the whole log. The leader rejects
    /// proposals during the transfer.
    pub fn transfer_leadership(
        &mut self,
        now: Nanos,
        transferee: NodeId,
    ) -> Result<(), ProposeError> {
        let can_lead = |voter| self.peer_of(voter).is_some_and(Peer::can_lead);
        let is_ready =
            self.config().voters().any(|voter| voter.id == transferee && can_lead(voter));
        let deadline = now.plus(self.options.timing.election_timeout);
        let State::Leader(state) = &mut self.state else { return Err(ProposeError::NotLeader) };
        if !is_ready {
            return Err(ProposeError::MemberNotReady);
        }
        state.transferee = Some((transferee, deadline));
        self.finish_step(now);
        Ok(())
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_append_response(
        &mut self,
        now: Nanos,
        from: MemberId,
        epoch: Epoch,
        read_round: u64,
        received: Index,
        durable: Index,
        snapshot: Index,
    ) {
        if epoch > self.promised() {
            return self.advance_epoch(now, epoch);
        }
        let State::Leader(_) = self.state else { return };
        let last_index = self.log.last_index();
        if epoch != self.promised() {
            return; // Ignore responses from earlier epochs.
        }
        let election_timeout = self.options.timing.election_timeout;
        self.record_ack(from, durable);
        let Some(peer) = self.peer_mut(from.id) else { return };
        peer.last_contact = now;
        peer.needs_snapshot_countdown = peer.needs_snapshot_countdown.saturating_sub(1);
        peer.on_read_round_acked(now, read_round);
        // This may decrease, because a replaced disk has no snapshot.
        peer.snapshot_index = snapshot;
        if durable > peer.match_index
            || peer.mode == ReplicationMode::Streaming && received > peer.received
        {
            peer.progress_at = now;
        }
        if durable > peer.match_index {
            assert!(
                durable <= last_index,
                "node {from} acknowledges batch {durable}, the log ends at {last_index}"
            );
            peer.match_index = durable;
        }
        // If the follower responds but makes no progress for an election timeout, a message was
        // lost, so probe again. A follower that fetches a snapshot sends only heartbeat responses.
        // Received batches are not resent, even if they are not durable yet.
        let is_behind = match peer.mode {
            ReplicationMode::Streaming => received.next() < peer.next_index,
            _ => peer.match_index < last_index,
        };
        match peer.mode {
            ReplicationMode::Probing => peer.stream_after(received),
            ReplicationMode::Snapshot(index) if received >= index => peer.stream_after(received),
            _ if is_behind && now.since(peer.progress_at) > election_timeout => {
                peer.progress_at = now;
                peer.probe_from(received.next());
                self.stats.resends += 1;
            }
            ReplicationMode::Streaming => {
                peer.received = received.min(peer.next_index.prev()).max(peer.received)
            }
            ReplicationMode::Snapshot(_) => {}
        }
    }

    /// A heartbeat response carries no log position. It counts only for the leader's quorum check
    /// and for reads.
    pub(super) fn on_heartbeat_response(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        read_round: u64,
    ) {
        if self.is_leader()
            && epoch == self.promised()
            && let Some(peer) = self.peer_mut(from)
        {
            peer.last_contact = now;
            peer.on_read_round_acked(now, read_round);
        }
    }

    pub(super) fn on_append_rejected(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        read_round: u64,
        hint: Index,
        hint_epoch: Epoch,
    ) {
        if epoch > self.promised() {
            return self.advance_epoch(now, epoch);
        }
        if !self.is_leader() || epoch != self.promised() {
            return;
        }
        let common_index = self.log.find_conflict_by_epoch(hint, hint_epoch);
        let Some(peer) = self.peer_mut(from) else { return };
        peer.last_contact = now;
        peer.on_read_round_acked(now, read_round);
        peer.progress_at = now;
        peer.probe_from(common_index.next());
    }

    /// Advances the commit index to the highest index that is durable on a majority of the
    /// configuration in effect there. Batches of earlier epochs commit only together with this
    /// epoch's first batch (Raft, section 5.4.2).
    pub(super) fn try_commit(&mut self, now: Nanos) {
        let State::Leader(state) = &self.state else { return };
        let start_index = state.start_index;
        // A configuration is proposed only after its predecessor is committed, so only the last two
        // configurations matter. A node that joined later does not even know the founding
        // configuration, which is in no log.
        let configs = self.log.configs();
        let newest_position = configs.len() - 1;
        let first_position = newest_position.saturating_sub(1);
        let mut new_commit = configs[first_position].0.min(self.log.last_index()).max(self.commit);
        for (position, (index, config)) in configs.iter().enumerate().skip(first_position) {
            let next_config_index =
                configs.get(position + 1).map(|next_config_index| next_config_index.0);
            if next_config_index.is_some_and(|next_config_index| next_config_index <= self.commit) {
                continue; // All batches of this configuration are already committed.
            }
            let quorum_index = config.quorum_index(|member| self.match_index(member));
            if position > first_position && quorum_index < *index {
                break;
            }
            // Stop before the next configuration's entry, which needs a majority of both
            // configurations. A member whose disk was replaced still counts as a voter in the older
            // configuration, although it cannot respond.
            new_commit =
                new_commit.max(next_config_index.map_or(quorum_index, |next_config_index| {
                    quorum_index.min(next_config_index.prev())
                }));
            if next_config_index.is_some_and(|next_config_index| quorum_index < next_config_index) {
                break;
            }
        }
        // A later leader may still replace a batch of an older epoch, even if a majority has it.
        // Such a batch therefore commits only together with a batch of this epoch (Raft, section
        // 5.4.2).
        if new_commit >= start_index && new_commit > self.commit {
            assert_eq!(
                self.log.epoch(new_commit),
                Some(self.promised()),
                "batch {new_commit} is of an older epoch"
            );
            self.advance_commit(new_commit);
            let State::Leader(state) = &mut self.state else { return };
            for (from, id) in std::mem::take(&mut state.deferred_reads) {
                self.enqueue_read(now, from, id);
            }
            if self.log.config_index() <= self.commit && !self.config().is_voter(self.member_id()) {
                // This node's removal is committed. Broadcast the commit index and step down.
                self.broadcast(now);
                self.become_follower(now, None);
            }
        }
    }

    // Timers and sending.

    pub(super) fn has_active_quorum(&self, now: Nanos, config: &Membership) -> bool {
        let is_active = |member: &&Member| match member.id == self.options.node_id {
            true => member.has_incarnation(self.incarnation()),
            false => self.peer_of(member).is_some_and(|peer| {
                now.since(peer.last_contact) < self.options.timing.election_timeout
            }),
        };
        config.voters().filter(is_active).count() >= config.majority()
    }

    pub(super) fn tick_leader(&mut self, now: Nanos) {
        let timing = self.options.timing;
        if !self.has_active_quorum(now, self.config()) {
            // Without a quorum, another node may already have been elected.
            return self.become_follower(now, None);
        }
        if self.is_stateless() && !self.transfer_to_stateful_node(now) {
            return self.become_follower(now, None);
        }
        let durable = self.durable();
        let commit = self.commit;
        let last_index = self.log.last_index();
        let is_sending_snapshot =
            self.peers.iter().any(|peer| matches!(peer.mode, ReplicationMode::Snapshot(_)));
        let State::Leader(state) = &mut self.state else { return };
        // Step down if the followers respond but nothing commits. For example, their logs may be
        // too full for the batches that precede the next snapshot. A new leader might not have
        // those batches, and could then make progress.
        state.commit_stalled_since = match state.commit_stalled_since {
            _ if commit == last_index || is_sending_snapshot => None,
            Some((index, since)) if index == commit => Some((index, since)),
            _ => Some((commit, now)),
        };
        if state
            .commit_stalled_since
            .is_some_and(|(_, since)| now.since(since) > Nanos(8 * timing.election_timeout.0))
        {
            return self.become_follower(now, None);
        }
        state.tick_at = now.plus(Nanos(timing.heartbeat.0 / 2));
        if timing.lease {
            state.next_read_round(); // The responses to the new round renew the lease.
        }
        if state.transferee.is_some_and(|(_, deadline)| now >= deadline) {
            state.transferee = None;
        }
        // Transfer leadership if the local disk stalls, or keeps lagging, for longer than an
        // election timeout.
        let is_lagging =
            self.log.bytes_between(durable, last_index) > self.options.unwritten_bytes_max / 2;
        state.disk_behind_since = match state.disk_behind_since {
            _ if durable == last_index => None,
            Some((index, since)) if index == durable || is_lagging => Some((durable, since)),
            _ => Some((durable, now)),
        };
        let disk_stall = state
            .disk_behind_since
            .filter(|(_, since)| now.since(*since) > timing.election_timeout);
        // Transfer only to a node whose disk is ahead. If all disks are slow, a transfer does not
        // help.
        if let Some((index, since)) = disk_stall
            && state.transferee.is_none()
            && let Some(transferee) = self.best_transferee()
            && self.peer(transferee).is_some_and(|peer| peer.match_index > index)
        {
            let first_unwritten = index.next();
            let waited_ms = now.since(since).as_millis();
            self.effects.push(Effect::Log(format!(
                "batch {first_unwritten} has waited {waited_ms} ms for this disk, the election \
                 timeout is {} ms; transferring leadership to node {transferee}. Check the device \
                 under the data directory",
                timing.election_timeout.as_millis()
            )));
            let _ = self.transfer_leadership(now, transferee);
        }
    }

    /// Sends every follower the batches that it lacks, as far as the limits on unacknowledged
    /// batches allow.
    pub(super) fn broadcast(&mut self, now: Nanos) {
        let heartbeat = self.options.timing.heartbeat;
        let last_index = self.log.last_index();
        let has_lease = self.has_lease(now);
        self.track_fetches(now);
        for peer_index in 0..self.peers.len() {
            if !self.peers[peer_index].is_connected {
                continue;
            }
            if self.peers[peer_index].next_index <= self.log.base().index
                && !matches!(self.peers[peer_index].mode, ReplicationMode::Snapshot(_))
            {
                self.offer_snapshot(now, peer_index);
            }
            let State::Leader(state) = &self.state else { return };
            let needed_round = state.reads.back().map_or(0, |read| read.read_round);
            let peer = &self.peers[peer_index];
            let is_heartbeat_due = now.since(peer.sent_at) >= heartbeat || peer.sent_at == Nanos(0);
            let needs_read_ack = peer.read_round_sent < needed_round
                && !has_lease
                && self.is_in_read_quorum(now, peer);
            match peer.mode {
                ReplicationMode::Streaming => {
                    while self.peers[peer_index].next_index <= last_index
                        && self.send_batches(now, peer_index, is_heartbeat_due || needs_read_ack)
                    {
                    }
                    let peer = &self.peers[peer_index];
                    let has_new_commit = peer.commit_sent < self.commit;
                    if is_heartbeat_due && peer.sent_at != now
                        || needs_read_ack && peer.read_round_sent < needed_round
                        || has_new_commit
                    {
                        self.send_append(
                            now,
                            peer_index,
                            Vec::new(),
                            is_heartbeat_due || needs_read_ack,
                        );
                    }
                }
                ReplicationMode::Probing | ReplicationMode::Snapshot(_) => {
                    if is_heartbeat_due || needs_read_ack {
                        self.send_membership(self.peers[peer_index].id);
                        self.send_append(now, peer_index, Vec::new(), true);
                    }
                }
            }
        }
        self.maybe_send_timeout_now(now);
    }

    /// Sends one message with batches. Returns false if nothing more can be sent now.
    ///
    /// A follower receives new batches even if its disk is slow, so that its clients see a write as
    /// soon as it commits. Its unwritten bytes are still limited, because they occupy memory.
    fn send_batches(&mut self, now: Nanos, peer_index: usize, needs_response: bool) -> bool {
        let bytes_max = self.options.window_bytes;
        let count_max = self.options.window_count;
        let peer = &self.peers[peer_index];
        let mut bytes = 0;
        let mut batches = Vec::new();
        let mut next_index = peer.next_index;
        while let Some(batch) =
            self.log.batch(next_index).or_else(|| peer.prefetched_batch(next_index))
        {
            let length = batch.block().len();
            let in_flight_bytes = self.log.bytes_between(peer.received, next_index);
            let in_flight_count = (next_index.0 - peer.received.0) as usize;
            let is_window_full =
                (in_flight_bytes > bytes_max || in_flight_count > count_max) && in_flight_count > 1;
            let is_backlogged = self.log.bytes_between(peer.match_index, next_index)
                > self.options.unwritten_bytes_max
                && peer.match_index < next_index.prev();
            if is_window_full
                || is_backlogged
                || (!batches.is_empty() && bytes + length > MESSAGE_BYTES_MAX)
            {
                break;
            }
            bytes += length;
            batches.push(batch.clone());
            next_index = next_index.next();
        }
        if batches.is_empty() {
            let is_cached =
                self.log.batch(next_index).is_some() || peer.prefetched_batch(next_index).is_some();
            if next_index <= self.log.last_index() && !is_cached && !peer.is_fetching {
                let request_id = u64::from(peer.id.0);
                self.peers[peer_index].is_fetching = true;
                self.effects.push(Effect::Store(WalIn::Fetch {
                    request_id,
                    from: next_index,
                    bytes: MESSAGE_BYTES_MAX,
                }));
            }
            return false;
        }
        let peer = &mut self.peers[peer_index];
        if peer.has_received_all() {
            peer.progress_at = now; // The follower was idle, so its progress timeout starts now.
        }
        // Request an immediate response once half of the allowed bytes or batches are
        // unacknowledged. Otherwise a slow disk on the follower would delay the response and stall
        // replication.
        let is_half_full = 2 * self.log.bytes_between(peer.received, next_index.prev()) > bytes_max
            || 2 * (next_index.0 - peer.received.next().0) as usize > count_max;
        self.send_append(now, peer_index, batches, needs_response || is_half_full);
        self.peers[peer_index].continue_from(next_index);
        true
    }

    pub(super) fn send_append(
        &mut self,
        now: Nanos,
        peer_index: usize,
        batches: Vec<Batch>,
        needs_response: bool,
    ) {
        let State::Leader(state) = &mut self.state else { return };
        let read_round = state.read_round;
        state.is_read_round_sent = true;
        self.record_read_round_sent(now);
        let to = self.peers[peer_index].id;
        let index = self.peers[peer_index].next_index.prev().max(self.log.base().index);
        let prev = LogPosition {
            index,
            epoch: self.log.epoch(index).expect("a leader's log has no unknown slots"),
            chain: self.log.chain(index).expect("a leader's log has no unknown slots"),
        };
        let epoch = self.promised();
        let commit = self.commit;
        let recyclable = self.recyclable();
        let min_match = self.min_match();
        let append = Append {
            epoch,
            read_round,
            commit,
            prev,
            recyclable,
            min_match,
            needs_response,
            batches,
        };
        self.send(to, Msg::Append(append));
        let peer = &mut self.peers[peer_index];
        peer.sent_at = now;
        if needs_response {
            peer.on_read_round_sent(now, read_round);
        }
        peer.commit_sent = commit;
    }

    fn maybe_send_timeout_now(&mut self, now: Nanos) {
        let last_index = self.log.last_index();
        let epoch = self.promised();
        let State::Leader(state) = &mut self.state else { return };
        let Some((transferee, deadline)) = state.transferee else { return };
        if self.peers.iter().any(|peer| {
            peer.id == transferee && peer.match_index == last_index && peer.is_connected
        }) {
            // Clear the target so that `TimeoutNow` is sent only once. If the transfer fails, the
            // leader resumes at `deadline`.
            state.transferee =
                Some((NodeId(0), deadline.min(now.plus(self.options.timing.election_timeout))));
            self.end_lease(true); // Followers ignore the lease when they vote for the transferee.
            self.send(transferee, Msg::TimeoutNow { epoch });
        }
    }
}
