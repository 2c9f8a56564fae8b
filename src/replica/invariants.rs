//! Invariants that hold after every step of a replica, for any input. Debug builds assert them, and the simulator and the
//! exhaustive tests check them.

use quorate_base::Index;

use crate::core::{Replica, State};

impl Replica {
    /// Describes the first invariant that does not hold.
    pub fn invariants(&self) -> Result<(), String> {
        let (log, base, last) = (self.log(), self.log().base().index, self.log().last());
        let check = |yes: bool, what: &str| if yes { Ok(()) } else { Err(what.to_owned()) };

        // Positions: the log contains the commit point, what is durable has no gap, and the superblock is
        // behind both.
        check(self.commit <= last, "the commit point lies beyond the log")?;
        check(self.commit >= base, "the log's base is not committed")?;
        check(self.durable() <= last, "the durable index lies beyond the log")?;
        let gap = log.first_missing();
        check(gap.is_none_or(|gap| gap > self.durable()), "a lost slot counts as durable")?;
        let marks = self.marks();
        check(
            marks.commit <= self.durable().max(base),
            "the superblock's commit point is ahead of this disk",
        )?;
        check(self.following.verified() <= last, "the verified index lies beyond the log")?;

        // Promises: never behind the log, and never announced before they are on the disk.
        check(self.promise.durable_epoch() <= self.promised(), "the durable promise is ahead of memory")?;
        let history = log.epoch(last).unwrap_or_default();
        check(history <= self.promised(), "the log has a batch of an epoch that was never promised")?;
        let is_durable = self.promise.is_durable();
        check(
            self.promise.held_count() == 0 || !is_durable,
            "messages are held although the promise is durable",
        )?;

        // Configurations: one voter at a time.
        let whole = log.first_unknown().is_none(); // A lost slot may hide a change.
        for pair in log.configs().windows(2).filter(|_| whole) {
            let (before, after) = (&pair[0].1, &pair[1].1);
            let known = !before.members().is_empty(); // A new node starts without members.
            check(!known || after.follows(before), "two voters changed at once")?;
        }

        match &self.state {
            State::Leader(state) => {
                let voted = self.promise.has_durable_vote_for(self.member_id());
                check(
                    voted,
                    "the leader's vote for \
                    itself is not durable",
                )?;
                check(
                    log.first_unknown().is_none() && !self.disk.is_cutting(),
                    "the leader's log is incomplete",
                )?;
                check(!self.is_stateless() || self.losses.stands_in(), "the leader has no state")?;
                check(
                    state.start <= last && log.epoch(state.start).is_none_or(|e| e == self.promised()),
                    "the leader's epoch has no opening batch",
                )?;
                let ahead = self.peers.iter().any(|peer| peer.matched > last);
                check(!ahead, "a follower has more of this epoch than its leader")?;
                let own = |at: &Index| *at > self.commit && log.epoch(*at) == Some(self.promised());
                let open = log.configs().iter().filter(|(at, _)| own(at)).count();
                check(open <= 1, "a change was proposed while another was not committed")?;
                let early = state.reads.iter().any(|read| read.index() < state.start);
                check(!early, "a read index precedes the epoch's first commit")
            }
            State::Candidate(ballot) => {
                let voted = self.vote() == Some(self.member_id());
                check(ballot.resolve || voted, "the candidate has not voted for itself")?;
                check(ballot.epoch == self.promised(), "the candidate has not promised its own epoch")
            }
            State::PreCandidate(_) | State::Follower { .. } => Ok(()),
        }
    }
}
