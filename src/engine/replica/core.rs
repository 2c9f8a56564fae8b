//! The replica: its state, the dispatch of messages to their handlers, and `finish_step`, which
//! runs after every input. The submodules hold the handlers, grouped by subject.

mod accessors;
mod admission;
mod capacity;
mod claims;
mod commit;
mod deadlock;
mod durable;
mod election;
mod follower;
mod incarnations;
mod install;
mod invariants;
mod keys;
mod leader;
mod lease;
mod lost_slots;
mod peers;
mod plan;
mod reads;
mod replication;
mod snapshots;
mod suspicion;
#[cfg(test)]
pub(crate) mod tests;
mod transfer;

use quorate_base::{Epoch, Index, MemberId, Nanos, NodeId};
use quorate_wal::message::{HardState, WalIn};
use quorate_wal::{Batch, BatchHeader, SlotState, flag};

pub use self::plan::PlanProgress;
use self::replication::Ack;
use crate::effect::Effect;
use crate::leader_change::{ChangeReason, LeaderChange};
use crate::log::Log;
use crate::msg::Msg;
use crate::options::{Options, RecoveredState};
use crate::parts::{
    Admission, ConfigPosition, Detector, DiskState, Election, FollowerState, Incarnations,
    LeaderState, Output, Peers, Promise, SnapshotInstall, SnapshotOffer, Snapshots, State,
    SuperblockState,
};
use crate::stats::ReplicaStats;
use crate::trace::TraceEvent;

/// One node's side of the consensus algorithm. The crate's documentation explains how to drive it.
// The simulator's exhaustive search identifies a state by its `Debug` output, so every part must
// print all its fields.
#[derive(Clone, Debug)]
pub struct Replica {
    options: Options,
    election: Election,
    follower: FollowerState,
    detector: Detector,

    // The log and its storage.
    log: Log,
    disk: DiskState,
    superblock: SuperblockState,
    snapshots: Snapshots,
    install: Option<SnapshotInstall>,

    // Other nodes.
    peers: Peers,
    incarnations: Incarnations,
    admission: Admission,

    // The exchange with the caller.
    output: Output,
    /// The index of the last applied batch. The caller sets it.
    pub applied: Index,
    pub stats: ReplicaStats,
}

impl Replica {
    pub fn new(options: Options, recovered: RecoveredState, now: Nanos) -> Replica {
        let RecoveredState { hard_state, headers, stateless, leftover_snapshots, configs } =
            recovered;
        let HardState { promised, vote, commit, base, .. } = hard_state;
        let mut superblock = SuperblockState::recover(&hard_state);

        let mut log = recover_log(hard_state, headers, &configs);
        let disk = DiskState::recover(base.index, log.last_index(), log.first_missing());
        log.commit_to(commit.min(disk.durable()));

        let last_epoch = log.epoch(log.last_index()).unwrap_or_default();
        let promise = Promise::recover(promised, vote, last_epoch);
        if !promise.is_durable() {
            superblock.set_dirty();
        }

        // A restarted node does not know its last contact with a leader, so it assumes contact just
        // now.
        let lease_contact = if options.timing.lease { now } else { Nanos(0) };
        let mut replica = Replica {
            election: Election::new(promise, options.seed),
            follower: FollowerState::new(lease_contact),
            detector: Detector::new(options.timing),
            log,
            disk,
            superblock,
            snapshots: Snapshots::recover(base, stateless, leftover_snapshots),
            install: None,
            peers: Peers::default(),
            incarnations: Incarnations::default(),
            admission: Admission::default(),
            output: Output::default(),
            applied: Index(0),
            stats: ReplicaStats::default(),
            options,
        };
        replica.start(now);
        replica
    }

    fn start(&mut self, now: Nanos) {
        self.reset_election_timer(now);
        self.detect_founder();
        self.update_peers(now);
        if self.config().is_sole_voter(self.member_id()) {
            self.election.expire_at(now); // A single voter does not wait for a leader.
        }
    }

    // Output.

    /// Returns the effects produced since the last call. The caller must carry them out in order.
    pub fn poll_effects(&mut self) -> std::vec::Drain<'_, Effect> {
        self.output.drain()
    }

    /// If this node leads, sends each follower the batches that it lacks. Call this once per turn,
    /// after all input, so that one message carries the new batches, the commit index and the
    /// request to confirm reads.
    pub fn flush(&mut self, now: Nanos) {
        if self.is_leader() {
            self.broadcast(now);
        }
    }

    /// Returns the steps since the previous call. The first call starts the recording.
    pub fn take_trace(&mut self) -> Vec<TraceEvent> {
        let is_promise_saved = self.election.promise().is_durable();
        let initial_events =
            || Vec::from_iter(is_promise_saved.then_some(TraceEvent::PromiseSaved));
        self.output.take_trace().unwrap_or_else(initial_events)
    }

    // Input.

    /// Handles a message. If the message is admitted but the order stage must handle it, returns it
    /// to the caller.
    pub fn on_message(&mut self, now: Nanos, sender: MemberId, msg: Msg) -> Option<Msg> {
        if !self.admit(now, sender, &msg) {
            return None;
        }
        let is_fetch = matches!(msg, Msg::FetchDelta { .. } | Msg::FetchSnapshot { .. });
        if msg.is_for_clients() || is_fetch {
            return Some(msg);
        }

        self.timestamp_lease_contact(now);
        let is_member = self.register_sender(sender, &msg);
        if msg.is_quorum_response() && !is_member {
            // Ignore responses from an incarnation that is in no active configuration.
            self.stats.outsider_messages += 1;
        } else {
            self.dispatch(now, sender, msg);
        }

        self.finish_step(now);
        None
    }

    fn dispatch(&mut self, now: Nanos, sender: MemberId, msg: Msg) {
        let from = sender.id;
        match msg {
            // Elections.
            Msg::PreVote { epoch, last_entry } => self.on_pre_vote(now, from, epoch, last_entry),
            Msg::PreVoteResponse { epoch, granted } => {
                self.on_pre_vote_response(now, sender, epoch, granted)
            }
            Msg::Vote(vote) => self.on_vote(now, sender, vote),
            Msg::VoteResponse { epoch, granted, report } => {
                self.on_vote_response(now, sender, epoch, granted, report)
            }
            Msg::TimeoutNow { epoch, reason } => self.on_timeout_now(now, from, epoch, reason),
            Msg::ShuttingDown => self.on_peer_exited(now, from),

            // Replication.
            Msg::Append(append) => self.on_append(now, from, append),
            Msg::AppendResponse {
                epoch,
                read_round,
                received,
                durable,
                snapshot,
                lease_ms,
                capacity,
                has_clients,
            } => {
                self.set_peer_lease(from, epoch, lease_ms);
                self.set_peer_capacity(from, epoch, capacity);
                let ack = Ack { read_round, received, durable, snapshot, has_clients };
                self.on_append_response(now, sender, epoch, ack);
            }
            Msg::AppendRejected { epoch, read_round, hint, hint_epoch } => {
                self.on_append_rejected(now, from, epoch, read_round, hint, hint_epoch);
            }
            Msg::HeartbeatResponse { epoch, read_round, lease_ms } => {
                self.set_peer_lease(from, epoch, lease_ms);
                self.on_heartbeat_response(now, from, epoch, read_round);
            }

            // Reads.
            Msg::ReadIndex { epoch, id } => self.on_read_index(now, sender, epoch, id),
            Msg::ReadIndexResponse { epoch, id, index } => {
                self.on_read_index_response(epoch, id, index)
            }

            // Snapshots and repair.
            Msg::SnapshotOffer { epoch, is_leader, base, config, config_index, .. } => {
                let offer = SnapshotOffer { from, base, config, config_index };
                self.on_snapshot_offer(now, epoch, is_leader, offer);
            }
            Msg::SnapshotRequest { epoch, newer_than } => {
                self.on_snapshot_request(now, from, epoch, newer_than)
            }
            Msg::SnapshotPart { epoch, index, offset, bytes } => {
                self.on_snapshot_part(now, from, epoch, index, offset, bytes)
            }
            Msg::BatchRequest { index } => self.on_batch_request(from, index),
            Msg::BatchResponse { batch } => self.on_batch_response(now, sender, batch),

            // Membership.
            Msg::MembershipRequest => self.send_membership(from),
            Msg::Membership { epoch, index, config } => {
                self.on_membership(now, sender, ConfigPosition { epoch, index }, &config)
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
            | Msg::Contention
            | Msg::Ping(_)
            | Msg::Pong { .. }
            | Msg::FetchDelta { .. }
            | Msg::FetchSnapshot { .. } => unreachable!("`on_message` returns it to the caller"),
        }
    }

    /// Handles expired timers. Must be called no later than the time that `deadline` returns.
    pub fn on_tick(&mut self, now: Nanos) {
        self.timestamp_lease_contact(now);
        match self.election.as_leader() {
            Some(leader) if now >= leader.tick_at() => self.tick_leader(now),
            None if now >= self.election.deadline() => self.on_election_timeout(now),
            None if now >= self.detector.deadline() => self.on_leader_late(now),
            _ => {}
        }
        self.finish_step(now);
    }

    pub fn deadline(&self) -> Nanos {
        match self.election.as_leader() {
            Some(leader) => {
                let request_deadline =
                    self.reads_deadline(leader).min(self.commit_notice_deadline());
                let timer_deadline = leader.tick_at().min(self.heartbeat_deadline());
                timer_deadline.min(self.lease_deadline(leader)).min(request_deadline)
            }
            None => {
                let leader_deadline = self.election.deadline().min(self.detector.deadline());
                leader_deadline.min(self.lease_contact_deadline())
            }
        }
    }

    /// Runs after every input. On the leader, advances the commit index and confirms reads. Saves
    /// the hard state if it has changed.
    fn finish_step(&mut self, now: Nanos) {
        self.update_peers(now);

        let is_leader = self.is_leader();
        if self.leader().is_some() {
            self.election.data_loss_mut().on_leader(is_leader);
        }
        if is_leader {
            self.try_commit(now);
            self.renew_lease(now);
            self.confirm_reads(now);
        }

        self.save_hard_state();
        self.assert_invariants();
    }

    // Sending.

    /// Sends a message. A message that depends on the promised epoch or the vote is deferred until
    /// both are durable. Otherwise a crash could make this node break a promise that a peer has
    /// already counted.
    fn send(&mut self, to: NodeId, msg: Msg) {
        self.output.trace(|| TraceEvent::Queued(to, msg.clone()));
        if msg.needs_promise() && !self.election.promise().is_durable() {
            self.election.defer_message(to, msg);
        } else {
            self.output.trace(|| TraceEvent::Sent);
            self.output.push(Effect::Send { to, msg });
        }
    }

    /// Sends the messages that have waited for the promise, which is now durable.
    fn on_promise_saved(&mut self, now: Nanos) {
        self.output.trace(|| TraceEvent::PromiseSaved);
        self.output.trace(|| TraceEvent::Released);
        let (messages, pending_since) = self.election.take_deferred();
        self.output.extend(messages.into_iter().map(|(to, msg)| Effect::Send { to, msg }));

        if let Some(since) = pending_since
            && self.leader().is_none()
        {
            // Extend the timeout by this disk's latency, because the other voters' disks may be
            // just as slow.
            self.reset_election_timer(now);
            self.election.extend_timer(now.since(since));
        }

        self.count_own_vote(now);
    }

    // Epochs and roles.

    /// Promises a higher epoch, and becomes a follower without a leader.
    fn advance_epoch(&mut self, now: Nanos, epoch: Epoch) {
        if self.leader().is_some() {
            self.detector.back_off(now);
        }

        self.election.advance_epoch(now, epoch);
        self.output.trace(|| TraceEvent::Promised(epoch));
        self.superblock.set_dirty();
        self.follower.begin_epoch();
        self.become_follower(now, None);
    }

    fn become_follower(&mut self, now: Nanos, leader: Option<NodeId>) {
        match self.election.state() {
            State::Follower { leader: current } if *current == leader => return,
            State::Follower { .. } => {}
            _ => self.reset_election_timer(now),
        }

        if let Some(previous_leader) = self.leader() {
            let has_exited = self.follower.dead_leader().is_some();
            let reason = if has_exited { ChangeReason::Exit } else { ChangeReason::Silence };
            self.election.leader_change = Some(LeaderChange { previous_leader, reason });
        }

        self.detector.stop();
        if let State::Leader(former_state) = self.election.become_follower(leader) {
            self.fail_leader_reads(&former_state);
        }
        self.fail_forwarded_reads();

        self.output.trace(|| TraceEvent::Followed);
        self.output.push(Effect::BecameFollower { leader });
    }

    /// Fails this node's own reads after it has stepped down. The reads of other nodes fail there.
    fn fail_leader_reads(&mut self, former_state: &LeaderState) {
        for read in former_state.open_reads() {
            self.stats.reads_rejected += 1;
            if read.requester.id == self.options.node_id {
                self.output.push(Effect::ReadFailed { id: read.number });
            }
        }
    }

    /// Restarts the election timer. After a refused vote the election has probably failed, so the
    /// timer is short at first, and doubles with each such election.
    fn reset_election_timer(&mut self, now: Nanos) {
        let timeout_max = self.options.timing.election_timeout;
        let timeout = match self.election.retry_count() {
            Some(count) => Nanos(self.detector.retry_delay().0 << count.min(10)).min(timeout_max),
            None => timeout_max,
        };
        self.election.reset_timer(now, timeout);
    }

    // Changes to the log.

    fn append(&mut self, batch: Batch) {
        assert!(
            !self.disk.is_truncating(),
            "batch {} is appended during a truncation",
            batch.index()
        );

        let is_config = batch.has_flag(flag::CONFIG);
        self.stats.config_changes += is_config as u64;
        self.log.push(batch.clone());
        self.output.trace(|| {
            TraceEvent::Appended(*batch.header(), is_config.then(|| self.log.config().clone()))
        });

        self.output.push(Effect::Wal(WalIn::Append { epoch: self.promised(), batch }));
    }

    fn truncate(&mut self, after: Index) {
        assert!(
            after < self.log.last_index(),
            "the log is truncated after {after}, but has no later batch"
        );
        assert!(!self.is_leader(), "a leader truncates its own log");

        self.stats.truncations += 1;
        self.log.truncate(after);
        self.output.trace(|| TraceEvent::Truncated(after));

        self.disk.begin_truncate(after);
        self.update_durable();
        self.output.push(Effect::Wal(WalIn::Truncate { epoch: self.promised(), after }));
    }
}

/// Builds the log from the recovered slots. `configs` are the batches that hold a configuration.
fn recover_log(
    hard_state: HardState,
    headers: Vec<(Option<BatchHeader>, SlotState)>,
    configs: &[Batch],
) -> Log {
    let mut log = Log::new(hard_state.base, hard_state.config_index, hard_state.config);
    for (header, state) in headers {
        log.restore(header, state);
    }

    for batch in configs.iter().filter(|batch| batch.index() > hard_state.config_index) {
        log.record_config(batch);
    }
    if let Some(base_config) = hard_state.base_config {
        log.restore_earlier_configs(base_config, configs);
    }
    log
}
