//! The leader: the start of its epoch, proposals, and the checks that make it step down.

use quorate_base::{Index, Member, Membership, Nanos};
use quorate_wal::{Batch, BatchBuilder, flag};

use super::Replica;
use crate::error::ProposeError;
use crate::member::config_batch;
use crate::parts::LeaderState;

/// A leader steps down if nothing commits for this many election timeouts.
const COMMIT_STALL_TIMEOUTS: u64 = 8;

impl Replica {
    pub(super) fn become_leader(&mut self, now: Nanos) {
        assert_eq!(self.log.first_unknown(), None, "a node leads although it has lost a batch");
        assert!(!self.disk.is_truncating(), "a node leads during a truncation");
        assert!(
            self.log.epoch(self.log.last_index()) < Some(self.promised()),
            "the log already has a batch of the new leader's epoch"
        );

        let start_index = self.log.last_index().next();
        let leader = LeaderState::new(now, start_index, self.log.ticks());
        self.election.become_leader(self.member_id(), leader);
        self.follower.set_leader(self.options.node_id);
        self.peers.iter_mut().for_each(|peer| peer.reset(start_index, now));
        self.stats.last_led_epoch = self.promised();

        // Keep a fetched snapshot that is being loaded, because the previous snapshot may be
        // damaged.
        if !self.is_finishing_install() {
            self.abandon_install();
        }

        let batch = self.seal(now, 0, BatchBuilder::default(), flag::EPOCH_START);
        self.append(batch);
    }

    /// The cluster time, which is the clock that the log replicates. Each leader continues it from
    /// the timestamp of the last batch, using its own monotonic clock.
    pub fn cluster_time(&self, now: Nanos) -> Nanos {
        match self.election.as_leader() {
            Some(leader) => leader.cluster_time(now),
            None => self.log.ticks(),
        }
    }

    // Proposals.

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
        self.log.last_index().0 - self.commit().0
    }

    /// The memory size of the uncommitted batches.
    pub fn uncommitted_bytes(&self) -> usize {
        self.log.bytes_between(self.commit(), self.log.last_index())
    }

    pub fn can_propose(&self) -> bool {
        self.election.as_leader().is_some_and(|leader| !leader.is_transferring())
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
        if !self.is_leader() {
            return Err(ProposeError::NotLeader);
        }
        if !self.can_propose() {
            return Err(ProposeError::TransferInProgress);
        }

        let batch = self.seal(now, wall_ms, body, flags);
        let index = batch.index();
        if batch.has_flag(flag::SNAPSHOT) {
            self.snapshots.on_proposed();
        }
        self.append(batch);
        self.shorten_heartbeats(now);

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
        if !self.is_leader() {
            return Err(ProposeError::NotLeader);
        }
        if self.leader_epoch().is_none() {
            return Err(ProposeError::NoCommitInEpoch);
        }
        if self.log.config_index() > self.commit() {
            return Err(ProposeError::ChangePending);
        }
        if !config.can_follow(self.config()) {
            return Err(ProposeError::InvalidVoterChange);
        }
        if self.disk.is_full() {
            // The remaining space is reserved for the batch that triggers a snapshot.
            return Err(ProposeError::LogFull);
        }

        let index = self.propose(now, wall_ms, config_batch(config), flag::CONFIG)?;
        if let Some(leader) = self.election.as_leader_mut() {
            leader.on_config_proposed();
        }
        Ok(index)
    }

    /// Seals the commands in `body` as the next batch of this leader's epoch.
    fn seal(&self, now: Nanos, wall_ms: u64, body: BatchBuilder, flags: u16) -> Batch {
        assert!(self.is_leader(), "a node that does not lead creates a batch");

        let last_index = self.log.last_index();
        let prev = self.log.chain(last_index).expect("a leader's log has no unknown slots");
        let ticks = self.cluster_time(now).max(self.log.ticks());
        body.seal(self.cluster(), self.promised(), last_index.next(), prev, flags, wall_ms, ticks)
    }

    // The leader's timer.

    pub(super) fn tick_leader(&mut self, now: Nanos) {
        if !self.has_active_quorum(now, self.config()) {
            // Without a quorum, another node may already have been elected.
            return self.become_follower(now, None);
        }
        if self.is_stateless() && !self.transfer_to_stateful_node(now) {
            return self.become_follower(now, None);
        }
        if self.detect_commit_stall(now) {
            return self.become_follower(now, None);
        }

        let timing = self.options.timing;
        let Some(leader) = self.election.as_leader_mut() else { return };
        leader.schedule_tick(now, timing.tick_interval());
        if timing.lease {
            leader.next_read_round(); // The responses to the new round renew the lease.
        }
        leader.expire_transfer(now);

        self.transfer_if_disk_stalls(now);
    }

    pub(super) fn has_active_quorum(&self, now: Nanos, config: &Membership) -> bool {
        let timeout = self.options.timing.election_timeout;
        let is_active = |member: &&Member| match member.id == self.options.node_id {
            true => member.has_incarnation(self.incarnation()),
            false => {
                self.peers.find_member(member).is_some_and(|peer| peer.is_active(now, timeout))
            }
        };
        config.voters().filter(is_active).count() >= config.majority()
    }

    /// Whether nothing commits although the followers respond. For example, their logs may be too
    /// full for the batches that precede the next snapshot. A new leader might not have those
    /// batches, and could then make progress.
    fn detect_commit_stall(&mut self, now: Nanos) -> bool {
        let commit = self.commit();
        let is_sending_snapshot =
            self.peers.iter().any(|peer| peer.progress().is_fetching_snapshot());
        let should_advance = commit != self.log.last_index() && !is_sending_snapshot;

        let Some(leader) = self.election.as_leader_mut() else { return false };
        let stalled_for = leader.track_commit(now, commit, should_advance);
        stalled_for > self.options.timing.election_timeouts(COMMIT_STALL_TIMEOUTS)
    }
}
