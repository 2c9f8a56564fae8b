//! The replica: its state, the dispatch of messages to their handlers, and `finish_step`, which
//! runs after every input.

use quorate_base::{Epoch, Fingerprint, Index, MemberId, Membership, Nanos, NodeId};
use quorate_wal::message::{Base, HardState, WalIn};
use quorate_wal::{Batch, BatchBuilder};

use crate::admission::Admission;
use crate::deadlock::DataLoss;
use crate::election::Ballot;
use crate::incarnations::Incarnations;
use crate::install::SnapshotInstall;
use crate::leader::LeaderState;
use crate::lease::LeaseContact;
use crate::log::Log;
use crate::parts::{
    BatchRequests, DiskState, ElectionTimer, FollowerState, ForwardedReads, Promise, Retention,
    Snapshots, SpaceState, SuperblockState,
};
use crate::peer::Peers;
use crate::stats::ReplicaStats;
use crate::trace::{Trace, TraceEvent};
use crate::{Msg, Options, RecoveredState};

/// An action that the replica's caller must carry out. The order of effects matters.
#[derive(Clone, Debug)]
pub enum Effect {
    Send {
        to: NodeId,
        msg: Msg,
    },
    Store(WalIn),
    /// Every batch up to this index is committed.
    Committed(Index),
    /// This node has become the leader. From now on it advances the cluster time, the clock that
    /// the log replicates.
    BecameLeader {
        epoch: Epoch,
    },
    /// This node now follows `leader`, which is `None` during an election.
    BecameFollower {
        leader: Option<NodeId>,
    },
    /// The linearizable reads with this id may be served once `index` is applied.
    ReadReady {
        id: u64,
        index: Index,
    },
    /// No leader could confirm these reads. The caller should retry them.
    ReadFailed {
        id: u64,
    },
    /// The apply stage must prepare to build the checkpoint at this base from a peer's delta, which
    /// holds the changed key ranges. The caller then calls `on_ready_for_delta`.
    ReceiveDelta(Base),
    /// The next part of the delta that is being received.
    DeltaPart(Vec<u8>),
    /// The apply stage must load a fetched snapshot from disk. The caller then calls
    /// `on_snapshot_loaded`.
    LoadSnapshot(Base),
    /// The log now starts at `base`. The `obsolete` snapshots may be deleted once the superblock
    /// records the new base.
    Rebased {
        base: Base,
        obsolete: Vec<Index>,
    },
    /// This snapshot is no longer needed.
    RemoveSnapshot(Index),
    /// Discard the fetched copy of this snapshot. An earlier local file for the same index is kept.
    DiscardSnapshot(Index),
    /// Dial these members and the trusted peers, and pass their responses to `on_key_report`.
    LookUpKeys {
        members: Vec<(NodeId, String)>,
    },
    /// Close the connections from this peer. The peer then resends the messages that were ignored
    /// before its key was known.
    Disconnect(NodeId),
    /// A line for the operator's log.
    Log(String),
    /// A problem that the operator must see. The node keeps trying.
    Alarm(String),
    /// A problem that the operator must see. The node must stop.
    Halt(String),
}

#[derive(Clone, Debug)]
pub(super) enum State {
    Follower {
        leader: Option<NodeId>,
    },
    /// The node is collecting pre-votes.
    PreCandidate(Ballot),
    /// The node is requesting votes, or only promises if the local log has unknown slots.
    Candidate(Ballot),
    Leader(LeaderState),
}

/// One node's side of the consensus algorithm. The crate's documentation explains how to drive it.
// The simulator's exhaustive search identifies a state by its `Debug` output, so every part must
// print all its fields.
#[derive(Clone, Debug)]
pub struct Replica {
    pub(super) options: Options,
    /// The fingerprint of the data directory's key, if the directory has a key.
    pub(super) key: Option<Fingerprint>,

    // Elections.
    pub(super) state: State,
    pub(super) promise: Promise,
    pub(super) follower: FollowerState,
    pub(super) timer: ElectionTimer,
    pub(super) lease_contact: LeaseContact,

    // The log and its storage.
    pub(super) log: Log,
    pub(super) commit: Index,
    pub(super) disk: DiskState,
    pub(super) superblock: SuperblockState,
    pub(super) space: SpaceState,
    pub(super) snapshots: Snapshots,
    pub(super) retention: Retention,
    pub(super) install: Option<SnapshotInstall>,
    pub(super) data_loss: DataLoss,

    // Other nodes.
    pub(super) peers: Peers,
    pub(super) incarnations: Incarnations,
    pub(super) admission: Admission,
    pub(super) forwarded_reads: ForwardedReads,
    pub(super) batch_requests: BatchRequests,

    /// The index of the last applied batch. The caller sets it.
    pub applied: Index,
    /// The feature level that is in force at the index `applied`. The caller sets it.
    pub feature_level: u16,
    pub(super) rejects_old_releases: bool,
    pub stats: ReplicaStats,
    pub(super) effects: Vec<Effect>,
    pub(super) trace: Trace,
}

impl Replica {
    pub fn new(options: Options, recovered: RecoveredState, now: Nanos) -> Replica {
        let hard_state = recovered.hard_state;
        let mut log = Log::new(hard_state.base, hard_state.config_index, hard_state.config);
        for (header, state) in recovered.headers {
            log.restore(header, state);
        }
        for batch in &recovered.configs {
            if batch.index() > hard_state.config_index {
                log.record_config(batch);
            }
        }
        if let Some(base_config) = hard_state.base_config {
            log.restore_earlier_configs(base_config, &recovered.configs);
        }
        let disk = DiskState::recover(hard_state.base.index, log.last_index(), log.first_missing());
        let promise = Promise::recover(
            hard_state.promised,
            hard_state.vote,
            log.epoch(log.last_index()).unwrap_or_default(),
        );
        let mut superblock =
            SuperblockState::new(hard_state.incarnation, hard_state.boot, hard_state.config_index);
        if !promise.is_durable() {
            superblock.set_dirty();
        }
        let mut replica = Replica {
            key: None,
            state: State::Follower { leader: None },
            promise,
            follower: FollowerState::default(),
            timer: ElectionTimer::new(options.seed),
            // A restarted node does not know its last contact with a leader, so it assumes contact
            // just now.
            lease_contact: LeaseContact::new(if options.timing.lease { now } else { Nanos(0) }),
            log,
            commit: hard_state.commit.max(hard_state.base.index).min(disk.durable()),
            disk,
            superblock,
            space: SpaceState::unlimited(),
            snapshots: Snapshots::recover(
                hard_state.base,
                recovered.stateless,
                recovered.leftover_snapshots,
            ),
            retention: Retention::default(),
            install: None,
            data_loss: DataLoss::default(),
            peers: Peers::default(),
            incarnations: Incarnations::default(),
            admission: Admission::default(),
            forwarded_reads: ForwardedReads::default(),
            batch_requests: BatchRequests::default(),
            applied: Index(0),
            feature_level: 1,
            rejects_old_releases: hard_state.rejects_old_releases,
            stats: ReplicaStats::default(),
            effects: Vec::new(),
            trace: Trace::default(),
            options,
        };
        replica.reset_election_timer(now);
        replica.detect_founder();
        replica.update_peers(now);
        if replica.config().is_sole_voter(replica.member_id()) {
            replica.timer.expire_at(now); // A single voter does not wait for a leader.
        }
        replica
    }

    /// Trims the batch cache to its size limit. Only durable batches up to the index `up_to` can be
    /// evicted. The caller must already have passed them to the apply stage.
    pub fn evict(&mut self, up_to: Index) {
        self.log.evict(up_to.min(self.durable()), self.options.cache_bytes);
    }

    /// Evicts one durable batch, regardless of its age. The batch is read back from disk when it is
    /// needed.
    pub fn evict_batch(&mut self, index: Index) {
        if index <= self.durable() {
            self.log.evict_batch(index);
        }
    }

    /// Returns the effects produced since the last call. The caller must carry them out in order.
    pub fn poll_effects(&mut self) -> std::vec::Drain<'_, Effect> {
        self.effects.drain(..)
    }

    /// If this node leads, sends each follower the batches that it lacks. Call this once per turn,
    /// after all input, so that one message carries the new batches, the commit index and the
    /// request to confirm reads.
    pub fn flush(&mut self, now: Nanos) {
        if self.is_leader() {
            self.broadcast(now);
        }
    }

    // Handlers for input.

    /// Handles a message. If the message is admitted but the order stage must handle it, returns it
    /// to the caller.
    pub fn on_message(&mut self, now: Nanos, sender: MemberId, msg: Msg) -> Option<Msg> {
        if !self.admit(now, sender, &msg) {
            return None;
        }
        if msg.is_for_clients() || matches!(msg, Msg::FetchDelta { .. } | Msg::FetchSnapshot { .. })
        {
            return Some(msg);
        }
        self.timestamp_lease_contact(now);
        let from = sender.id;
        let is_member = self.register_sender(sender, &msg);
        match msg {
            Msg::PreVote { epoch, last_entry } => self.on_pre_vote(now, from, epoch, last_entry),
            Msg::Vote(vote) => self.on_vote(now, sender, vote),
            Msg::PreVoteResponse { .. }
            | Msg::VoteResponse { .. }
            | Msg::AppendResponse { .. }
            | Msg::AppendRejected { .. }
            | Msg::HeartbeatResponse { .. }
                if !is_member =>
            {
                // Ignore responses from an incarnation that is in no active configuration.
                self.stats.outsider_messages += 1;
            }
            Msg::PreVoteResponse { epoch, granted } => {
                self.on_pre_vote_response(now, sender, epoch, granted)
            }
            Msg::VoteResponse { epoch, granted, report } => {
                self.on_vote_response(now, sender, epoch, granted, report)
            }
            Msg::Append(append) => self.on_append(now, from, append),
            Msg::AppendResponse {
                epoch,
                read_round,
                received,
                durable,
                snapshot,
                lease_ms,
                capacity,
            } => {
                self.set_peer_lease(from, epoch, lease_ms);
                self.set_peer_capacity(from, epoch, capacity);
                self.on_append_response(
                    now, sender, epoch, read_round, received, durable, snapshot,
                );
            }
            Msg::AppendRejected { epoch, read_round, hint, hint_epoch } => {
                self.on_append_rejected(now, from, epoch, read_round, hint, hint_epoch);
            }
            Msg::SnapshotOffer { epoch, is_leader, base, length, config, config_index } => {
                let offer = SnapshotInstall::new(from, base, config, config_index);
                self.on_snapshot_offer(now, epoch, is_leader, length, offer);
            }
            Msg::SnapshotRequest { epoch, newer_than } => {
                self.on_snapshot_request(now, from, epoch, newer_than)
            }
            Msg::SnapshotPart { epoch, index, offset, bytes } => {
                self.on_snapshot_part(now, from, epoch, index, offset, bytes)
            }
            Msg::BatchRequest { index } => self.on_batch_request(from, index),
            Msg::BatchResponse { batch } => self.on_batch_response(now, sender, batch),
            Msg::ReadIndex { epoch, id } => self.on_read_index(now, sender, epoch, id),
            Msg::ReadIndexResponse { epoch, id, index } => {
                self.on_read_index_response(epoch, id, index)
            }
            Msg::HeartbeatResponse { epoch, read_round, lease_ms } => {
                self.set_peer_lease(from, epoch, lease_ms);
                self.on_heartbeat_response(now, from, epoch, read_round);
            }
            Msg::ShuttingDown => self.on_peer_exited(now, from),
            Msg::TimeoutNow { epoch } => self.on_timeout_now(now, from, epoch),
            Msg::MembershipRequest => self.send_membership(from),
            Msg::Membership { epoch, index, config } => {
                self.on_membership(now, sender, (epoch, index), &config)
            }
            Msg::Forward { .. }
            | Msg::KeepAlives { .. }
            | Msg::Expired { .. }
            | Msg::Digest { .. }
            | Msg::MemberChange { .. }
            | Msg::MemberChangeResult { .. }
            | Msg::LeafRequest { .. }
            | Msg::LeafResponse { .. }
            | Msg::LeaseRequest { .. }
            | Msg::LeaseReply { .. }
            | Msg::FetchDelta { .. }
            | Msg::FetchSnapshot { .. } => {
                unreachable!("returned to the caller above")
            }
        }
        self.finish_step(now);
        None
    }

    /// Handles expired timers. Must be called no later than the time that `deadline` returns.
    pub fn on_tick(&mut self, now: Nanos) {
        self.timestamp_lease_contact(now);
        match &self.state {
            State::Leader(state) if now < state.tick_at => {}
            State::Leader(_) => self.tick_leader(now),
            _ if now >= self.timer.deadline() => self.on_election_timeout(now),
            _ => {}
        }
        self.finish_step(now);
    }

    pub fn deadline(&self) -> Nanos {
        match &self.state {
            State::Leader(state) => {
                state.tick_at.min(self.lease_deadline()).min(self.reads_deadline())
            }
            _ => self.timer.deadline().min(self.lease_contact_deadline()),
        }
    }

    /// Called when the store has written `hard_state` to the superblock.
    pub fn on_hard_state_saved(&mut self, now: Nanos, hard_state: &HardState) {
        self.promise.on_hard_state_saved(hard_state);
        self.superblock.saved_config_index = hard_state.config_index;
        if self.disk.on_base_saved(hard_state.base.index) {
            self.update_durable();
        }
        if self.promise.is_durable() {
            self.trace.record(|| TraceEvent::PromiseSaved);
            self.trace.record(|| TraceEvent::Released);
            let (messages, pending_since) = self.promise.take_deferred();
            self.effects.extend(messages.into_iter().map(|(to, msg)| Effect::Send { to, msg }));
            if let Some(since) = pending_since
                && self.leader().is_none()
            {
                // Extend the timeout by this disk's latency, because the other voters' disks may be
                // just as slow.
                self.reset_election_timer(now);
                self.timer.extend(now.since(since));
            }
            self.count_own_vote(now);
        }
        self.finish_step(now);
    }

    pub fn on_truncated(&mut self, now: Nanos, after: Index) {
        self.disk.end_truncate(after);
        self.report_log_end();
        self.finish_step(now);
    }

    // Helpers for the handlers.

    /// The configurations in effect, newest first: all uncommitted ones and the last committed one.
    pub(super) fn active_configs(&self) -> impl Iterator<Item = &Membership> {
        self.log.configs_since(self.commit).rev()
    }

    /// Sends a message. A message that depends on the promised epoch or the vote is deferred until
    /// both are durable. Otherwise a crash could make this node break a promise that a peer has
    /// already counted.
    pub(super) fn send(&mut self, to: NodeId, msg: Msg) {
        let needs_promise = !matches!(
            msg,
            Msg::PreVote { .. }
                | Msg::PreVoteResponse { .. }
                | Msg::BatchRequest { .. }
                | Msg::BatchResponse { .. }
                | Msg::Membership { .. }
                | Msg::MembershipRequest
        );
        self.trace.record(|| TraceEvent::Queued(to, msg.clone()));
        if needs_promise && !self.promise.is_durable() {
            self.promise.defer_message(to, msg);
        } else {
            self.trace.record(|| TraceEvent::Sent);
            self.effects.push(Effect::Send { to, msg });
        }
    }

    /// Promises a higher epoch, and becomes a follower without a leader.
    pub(super) fn advance_epoch(&mut self, now: Nanos, epoch: Epoch) {
        self.promise.advance_epoch(now, epoch);
        self.trace.record(|| TraceEvent::Promised(epoch));
        self.superblock.set_dirty();
        self.follower.begin_epoch();
        self.become_follower(now, None);
    }

    pub(super) fn become_follower(&mut self, now: Nanos, leader: Option<NodeId>) {
        if matches!(&self.state, State::Follower { leader: current } if *current == leader) {
            return;
        }
        if !matches!(self.state, State::Follower { .. }) {
            self.reset_election_timer(now);
        }
        if let State::Leader(state) = &mut self.state {
            let reads =
                std::mem::take(&mut state.reads).into_iter().map(|read| (read.from, read.id));
            let pending_reads: Vec<(MemberId, u64)> =
                reads.chain(std::mem::take(&mut state.deferred_reads)).collect();
            self.stats.reads_rejected += pending_reads.len() as u64;
            for (_, id) in
                pending_reads.into_iter().filter(|(from, _)| from.id == self.options.node_id)
            {
                self.effects.push(Effect::ReadFailed { id });
            }
        }
        self.fail_forwarded_reads();
        self.state = State::Follower { leader };
        self.trace.record(|| TraceEvent::Followed);
        self.effects.push(Effect::BecameFollower { leader });
    }

    /// Fails the reads that are waiting for a response from the leader.
    pub(super) fn fail_forwarded_reads(&mut self) {
        self.effects.extend(self.forwarded_reads.take_all().map(|id| Effect::ReadFailed { id }));
    }

    pub(super) fn reset_election_timer(&mut self, now: Nanos) {
        self.timer.reset(now, self.options.timing.election_timeout);
    }

    /// Records a message from the leader and resets the election timer.
    pub(super) fn on_leader_contact(&mut self, now: Nanos) {
        self.follower.on_contact(now);
        self.record_lease_contact(now);
        self.reset_election_timer(now);
        // A forwarded read or its response can be lost when a connection breaks, even though the
        // leader stays the same. Only this timeout detects such a loss.
        if self.forwarded_reads.has_timed_out(now, self.options.timing.election_timeout) {
            self.fail_forwarded_reads();
        }
    }

    /// Whether this node believes that a leader is alive. A node with a live leader rejects
    /// candidates.
    pub(super) fn is_leader_alive(&self, now: Nanos) -> bool {
        match &self.state {
            // A leader steps down by itself when it loses contact with its quorum.
            State::Leader(_) => true,
            State::Follower { leader: Some(_) } => {
                self.follower.is_leader_alive(now, self.options.timing.election_timeout)
            }
            _ => false,
        }
    }

    pub(super) fn append(&mut self, batch: Batch) {
        assert!(
            !self.disk.is_truncating(),
            "batch {} is appended during a truncation",
            batch.index()
        );
        let is_config = batch.has_flag(quorate_wal::flag::CONFIG);
        self.log.push(batch.clone());
        self.trace.record(|| {
            TraceEvent::Appended(*batch.header(), is_config.then(|| self.log.config().clone()))
        });
        self.effects.push(Effect::Store(WalIn::Append { epoch: self.promised(), batch }));
        self.stats.config_changes += is_config as u64;
    }

    /// Seals the commands in `builder` as the next batch of this leader's epoch.
    pub(super) fn seal(
        &self,
        builder: BatchBuilder,
        flags: u16,
        wall_ms: u64,
        ticks: Nanos,
    ) -> Batch {
        assert!(self.is_leader(), "a node that does not lead creates a batch");
        let last_index = self.log.last_index();
        let prev = self.log.chain(last_index).expect("a leader's log has no unknown slots");
        let ticks = ticks.max(self.log.ticks());
        builder.seal(
            self.options.cluster,
            self.promised(),
            last_index.next(),
            prev,
            flags,
            wall_ms,
            ticks,
        )
    }

    pub(super) fn truncate(&mut self, after: Index) {
        assert!(
            after >= self.commit,
            "the log is truncated after {after}, below the commit index {}",
            self.commit
        );
        assert!(
            after < self.log.last_index(),
            "the log is truncated after {after}, but has no later batch"
        );
        assert!(!self.is_leader(), "a leader truncates its own log");
        self.stats.truncations += 1;
        self.log.truncate(after);
        self.trace.record(|| TraceEvent::Truncated(after));
        self.disk.begin_truncate(after);
        self.update_durable();
        self.effects.push(Effect::Store(WalIn::Truncate { epoch: self.promised(), after }));
    }

    pub(super) fn advance_commit(&mut self, commit: Index) {
        if commit > self.commit {
            assert!(commit <= self.log.last_index(), "the commit index {commit} is beyond the log");
            self.commit = commit;
            self.trace.record(|| TraceEvent::Committed(commit));
            self.abandon_obsolete_install();
            self.effects.push(Effect::Committed(commit));
        }
    }

    /// Runs after every input. On the leader, advances the commit index and confirms reads. Saves
    /// the hard state if it has changed.
    pub(super) fn finish_step(&mut self, now: Nanos) {
        self.update_peers(now);
        if self.leader().is_some() {
            self.data_loss.on_leader(self.is_leader());
        }
        if self.is_leader() {
            self.try_commit(now);
            self.renew_lease(now);
            self.confirm_reads(now);
        }
        // Persist a committed membership change once it is locally durable. After a restart,
        // proving the commit again would need a majority of the previous members, some of which may
        // be gone.
        self.superblock.require_config(self.log.config_for(self.commit.min(self.durable())).0);
        if self.superblock.is_dirty() && !self.is_resetting_log() {
            let hard_state = self.hard_state();
            self.superblock.begin_write(hard_state.config_index);
            self.effects.push(Effect::Store(WalIn::SaveHardState(hard_state)));
        }
        self.assert_invariants();
    }
}
