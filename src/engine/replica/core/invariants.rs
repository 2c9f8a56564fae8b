//! Invariants that hold after every step of a replica.
//!
//! All builds assert the cheap invariants, because a node that continues after a violation may lose
//! acknowledged writes. Debug builds, the simulator and the model checker also run the checks that
//! allocate or scan.

use quorate_base::Index;

use crate::core::{Replica, State};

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
                self.commit,
                self.durable(),
                self.log.last_index()
            );
        }
    }

    fn check_cheap_invariants(&self) -> Result<(), &'static str> {
        let log = &self.log;
        let last_index = self.log.last_index();

        // The commit index lies within the log, and the durable prefix has no gap.
        check(self.commit <= last_index, "the commit index is beyond the log")?;
        check(self.commit >= log.base().index, "the log's base is not committed")?;
        check(self.durable() <= last_index, "the durable index is beyond the log")?;
        check(
            log.first_missing().is_none_or(|gap| gap > self.durable()),
            "a lost slot counts as durable",
        )?;
        check(
            self.follower.verified_index() <= last_index,
            "the verified index is beyond the log",
        )?;

        // The promised epoch is never behind the log, and messages are deferred only until it is
        // durable.
        check(
            self.promise.durable_epoch() <= self.promised(),
            "the durable promise is ahead of memory",
        )?;
        let last_epoch = log.epoch(last_index).unwrap_or_default();
        check(
            last_epoch <= self.promised(),
            "the log has a batch of an epoch that was never promised",
        )?;
        let has_stuck_messages = self.promise.deferred_count() > 0 && self.promise.is_durable();
        check(!has_stuck_messages, "messages are deferred although the promise is durable")?;

        match &self.state {
            State::Leader(state) => {
                check(
                    self.promise.has_durable_vote_for(self.member_id()),
                    "the leader's own vote is not durable",
                )?;
                check(
                    log.first_unknown().is_none() && !self.disk.is_truncating(),
                    "the leader's log is incomplete",
                )?;
                check(
                    !self.is_stateless() || self.data_loss.allows_stateless_leader(),
                    "the leader has no state",
                )?;
                let has_first_batch =
                    log.epoch(state.start_index).is_none_or(|epoch| epoch == self.promised());
                check(
                    state.start_index <= last_index && has_first_batch,
                    "the leader's epoch has no first batch",
                )?;
                let is_peer_ahead = self.peers.iter().any(|peer| peer.match_index > last_index);
                check(!is_peer_ahead, "a follower has more of this epoch than its leader")
            }
            State::Candidate(ballot) => {
                let has_voted = self.vote() == Some(self.member_id());
                check(
                    ballot.is_resolve_only || has_voted,
                    "the candidate has not voted for itself",
                )?;
                check(
                    ballot.epoch == self.promised(),
                    "the candidate has not promised its own epoch",
                )
            }
            State::PreCandidate(_) | State::Follower { .. } => Ok(()),
        }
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
            let before = &pair[0].1;
            let after = &pair[1].1;
            let has_members = !before.members().is_empty(); // A new node starts without members.
            check(!has_members || after.can_follow(before), "two voters changed at once")?;
        }

        let State::Leader(state) = &self.state else { return Ok(()) };
        let is_pending =
            |index: Index| index > self.commit && log.epoch(index) == Some(self.promised());
        let pending_change_count =
            log.configs().iter().filter(|(index, _)| is_pending(*index)).count();
        check(pending_change_count <= 1, "a change was proposed while another was not committed")?;
        let has_early_read = state.reads.iter().any(|read| read.index < state.start_index);
        check(!has_early_read, "a read index precedes the epoch's first commit")
    }
}
