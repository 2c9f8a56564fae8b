//! Invariants that hold after every step of a replica.
//!
//! All builds assert the cheap invariants, because a node that continues after a violation may lose
//! acknowledged writes. Debug builds, the simulator and the model checker also run the checks that
//! allocate or scan.

use quorate_base::Index;

use super::Replica;
use crate::parts::{Ballot, LeaderState, State};

fn check(condition: bool, violation: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(violation) }
}

impl Replica {
    /// Checks all invariants. The error describes the first one that does not hold.
    pub fn check_invariants(&self) -> Result<(), &'static str> {
        self.check_cheap_invariants()?;
        self.check_costly_invariants()
    }

    pub(super) fn assert_invariants(&self) {
        let result = if cfg!(debug_assertions) {
            self.check_invariants()
        } else {
            self.check_cheap_invariants()
        };

        if let Err(violation) = result {
            panic!(
                "{violation} (node {}, epoch {}, base {}, commit {}, durable {}, last {})",
                self.options.node_id,
                self.promised(),
                self.log.base().index,
                self.commit(),
                self.durable(),
                self.log.last_index()
            );
        }
    }

    fn check_cheap_invariants(&self) -> Result<(), &'static str> {
        self.check_indexes()?;
        self.check_promise()?;

        match self.election.state() {
            State::Leader(leader) => self.check_leader(leader),
            State::Candidate(ballot) => self.check_candidate(ballot),
            State::PreCandidate(_) | State::Follower { .. } => Ok(()),
        }
    }

    /// The commit index lies within the log, and the durable prefix has no gap.
    fn check_indexes(&self) -> Result<(), &'static str> {
        let log = &self.log;
        let last_index = log.last_index();

        check(self.commit() <= last_index, "the commit index is beyond the log")?;
        check(self.commit() >= log.base().index, "the log's base is not committed")?;
        check(self.durable() <= last_index, "the durable index is beyond the log")?;
        check(
            log.first_missing().is_none_or(|gap| gap > self.durable()),
            "a lost slot counts as durable",
        )?;
        check(self.follower.verified_index() <= last_index, "the verified index is beyond the log")
    }

    /// The promised epoch is never behind the log, and messages are deferred only until it is
    /// durable.
    fn check_promise(&self) -> Result<(), &'static str> {
        let promise = self.election.promise();
        let last_epoch = self.log.epoch(self.log.last_index()).unwrap_or_default();
        let has_stuck_messages = promise.deferred_count() > 0 && promise.is_durable();

        check(
            promise.durable_epoch() <= promise.epoch(),
            "the durable promise is ahead of memory",
        )?;
        check(
            last_epoch <= promise.epoch(),
            "the log has a batch of an epoch that was never promised",
        )?;
        check(!has_stuck_messages, "messages are deferred although the promise is durable")
    }

    fn check_leader(&self, leader: &LeaderState) -> Result<(), &'static str> {
        let has_own_vote = self.election.promise().has_durable_vote_for(self.member_id());
        check(has_own_vote, "the leader's own vote is not durable")?;

        let is_complete = self.log.first_unknown().is_none() && !self.disk.is_truncating();
        check(is_complete, "the leader's log is incomplete")?;

        let may_lack_state = self.election.data_loss().allows_stateless_leader();
        check(!self.is_stateless() || may_lack_state, "the leader has no state")?;

        let last_index = self.log.last_index();
        let start_epoch = self.log.epoch(leader.start_index());
        let has_first_batch = leader.start_index() <= last_index
            && start_epoch.is_none_or(|epoch| epoch == self.promised());
        check(has_first_batch, "the leader's epoch has no first batch")?;

        let is_peer_ahead = self.peers.iter().any(|peer| peer.match_index() > last_index);
        check(!is_peer_ahead, "a follower has more of this epoch than its leader")
    }

    fn check_candidate(&self, ballot: &Ballot) -> Result<(), &'static str> {
        let has_voted = self.vote() == Some(self.member_id());
        check(ballot.is_resolve_only() || has_voted, "the candidate has not voted for itself")?;
        check(ballot.epoch() == self.promised(), "the candidate has not promised its own epoch")
    }

    fn check_costly_invariants(&self) -> Result<(), &'static str> {
        let log = &self.log;
        let durable_index = self.durable().max(log.base().index);
        check(
            self.hard_state().commit <= durable_index,
            "the superblock's commit index is ahead of this disk",
        )?;

        // Consecutive configurations differ by at most one voter.
        let is_complete = log.first_unknown().is_none(); // A lost slot may hide a change.
        for pair in log.configs().windows(2).filter(|_| is_complete) {
            let [(_, before), (_, after)] = pair else { continue };
            let has_members = !before.members().is_empty(); // A new node starts without members.
            check(!has_members || after.can_follow(before), "two voters changed at once")?;
        }

        let Some(leader) = self.election.as_leader() else { return Ok(()) };
        let is_pending =
            |index: Index| index > self.commit() && log.epoch(index) == Some(self.promised());
        let pending_change_count =
            log.configs().iter().filter(|(index, _)| is_pending(*index)).count();
        check(pending_change_count <= 1, "a change was proposed while another was not committed")?;

        let has_early_read =
            leader.pending_reads().iter().any(|read| read.index < leader.start_index());
        check(!has_early_read, "a read index precedes the epoch's first commit")
    }
}
