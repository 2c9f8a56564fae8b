//! Invariants that hold after every step of a replica, for any input. Debug builds assert them, and the simulator and the
//! exhaustive tests check them.

use quorate_base::Index;

use crate::core::{Replica, State};

impl Replica {
    /// Describes the first invariant that does not hold.
    pub fn check_invariants(&self) -> Result<(), String> {
        let (log, base, last) = (self.log(), self.log().base().index, self.log().last_index());
        let check = |condition: bool, message: &str| if condition { Ok(()) } else { Err(message.to_owned()) };

        // The commit index lies within the log, the durable prefix has no gap, and the hard state is not ahead of the disk.
        check(self.commit <= last, "the commit index lies beyond the log")?;
        check(self.commit >= base, "the log's base is not committed")?;
        check(self.durable() <= last, "the durable index lies beyond the log")?;
        let gap = log.first_missing();
        check(gap.is_none_or(|gap| gap > self.durable()), "a lost slot counts as durable")?;
        let hard_state = self.hard_state();
        check(hard_state.commit <= self.durable().max(base), "the superblock's commit index is ahead of this disk")?;
        check(self.follower.verified_index() <= last, "the verified index lies beyond the log")?;

        // The promised epoch is never behind the log, and messages are deferred only until it is durable.
        check(self.promise.durable_epoch() <= self.promised(), "the durable promise is ahead of memory")?;
        let last_epoch = log.epoch(last).unwrap_or_default();
        check(last_epoch <= self.promised(), "the log has a batch of an epoch that was never promised")?;
        let is_durable = self.promise.is_durable();
        check(self.promise.deferred_count() == 0 || !is_durable, "messages are held although the promise is durable")?;

        // Consecutive configurations differ by at most one voter.
        let is_complete = log.first_unknown().is_none(); // A lost slot may hide a change.
        for pair in log.configs().windows(2).filter(|_| is_complete) {
            let (before, after) = (&pair[0].1, &pair[1].1);
            let has_members = !before.members().is_empty(); // A new node starts without members.
            check(!has_members || after.can_follow(before), "two voters changed at once")?;
        }

        match &self.state {
            State::Leader(state) => {
                let has_voted = self.promise.has_durable_vote_for(self.member_id());
                check(
                    has_voted,
                    "the leader's vote for \
                    itself is not durable",
                )?;
                check(log.first_unknown().is_none() && !self.disk.is_truncating(), "the leader's log is incomplete")?;
                check(!self.is_stateless() || self.data_loss.allows_stateless_leader(), "the leader has no state")?;
                check(
                    state.start_index <= last && log.epoch(state.start_index).is_none_or(|e| e == self.promised()),
                    "the leader's epoch has no opening batch",
                )?;
                let is_peer_ahead = self.peers.iter().any(|peer| peer.match_index > last);
                check(!is_peer_ahead, "a follower has more of this epoch than its leader")?;
                let is_pending = |index: &Index| *index > self.commit && log.epoch(*index) == Some(self.promised());
                let pending_changes = log.configs().iter().filter(|(index, _)| is_pending(index)).count();
                check(pending_changes <= 1, "a change was proposed while another was not committed")?;
                let has_early_read = state.reads.iter().any(|read| read.index() < state.start_index);
                check(!has_early_read, "a read index precedes the epoch's first commit")
            }
            State::Candidate(ballot) => {
                let has_voted = self.vote() == Some(self.member_id());
                check(ballot.resolve_only || has_voted, "the candidate has not voted for itself")?;
                check(ballot.epoch == self.promised(), "the candidate has not promised its own epoch")
            }
            State::PreCandidate(_) | State::Follower { .. } => Ok(()),
        }
    }
}
