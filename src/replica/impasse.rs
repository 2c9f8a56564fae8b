//! Detects that no voter can lead: according to their answers in elections none of them is fit, and that has not changed
//! for a while. Other members can make up for each single loss (a batch, a snapshot, the end of a log), and no node stops
//! because of it. Several losses together can be permanent, and then an operator must know. The node keeps trying: a disk
//! that comes back may have the lost data.

use quorate_base::{Member, MemberId, Nanos};

use crate::core::{Effect, Replica, State};
use crate::word::Word;

/// The reason why no voter can lead.
#[derive(Clone, Debug)]
pub(super) struct Impasse {
    why: String,
    /// Since when the reason is the same. Most are over in a moment, when the first repair is done.
    since: Nanos,
    told: bool,
}

impl Replica {
    /// Why no voter can lead, once that has lasted for a while.
    pub fn impasse(&self) -> Option<&str> {
        self.impasse.as_ref().filter(|impasse| impasse.told).map(|impasse| &impasse.why[..])
    }

    /// What this node says of its own log.
    pub(super) fn own_word(&self) -> Word {
        let (unsure, torn) = (self.log.first_unknown(), self.log.is_first_torn());
        Word { last_entry: self.last_entry(), unsure, torn, stateless: self.stateless, asked: None }
    }

    /// Records a voter's answer; the last one counts.
    pub(super) fn keep_word(&mut self, now: Nanos, from: MemberId, word: Word) {
        let State::Candidate(ballot) = &mut self.state else { return };
        ballot.of(from).word = Some(word);
        if self.config().voters().all(|member| self.word_of(member).is_some()) {
            self.judge_words(now);
        }
    }

    fn word_of(&self, member: &Member) -> Option<Word> {
        let State::Candidate(ballot) = &self.state else { return None };
        if member.id == self.options.me {
            return Some(self.own_word()).filter(|_| member.is(self.incarnation));
        }
        let its =
            ballot.answers.iter().filter(|one| one.from.id == member.id && member.is(one.from.incarnation));
        its.filter_map(|answer| answer.word).next()
    }

    /// Once a majority has answered, checks whether any of these voters could be elected by them.
    pub(super) fn judge_words(&mut self, now: Nanos) {
        if !matches!(self.state, State::Candidate(_)) {
            return;
        }
        let words: Vec<_> = self.config().voters().map(|member| (member.id, self.word_of(member))).collect();
        let spoken = || words.iter().filter_map(|(_, word)| word.as_ref());
        let majority = self.config().majority();
        if spoken().count() < majority {
            return; // Too few voters for any election: a different problem.
        }
        let wins = |word: &Word| {
            word.is_sound() && spoken().filter(|w| w.last_entry <= word.last_entry).count() >= majority
        };
        if spoken().any(wins) {
            (self.impasse, self.stands_in) = (None, false);
            return;
        }
        // Seed 5100002789: the log of the one node that had its state ended before the logs of two nodes that had lost
        // theirs.
        let base = self.log.base().index;
        self.stands_in =
            self.stateless && spoken().any(|word| word.is_sound() && word.last_entry.last >= base);
        let each: Vec<String> = words
            .iter()
            .map(|(id, word)| match word {
                None => format!("node {id} does not answer"),
                Some(Word { unsure: Some(lost), stateless: true, .. }) => {
                    format!("node {id} has lost batch {lost} and the snapshot under its log")
                }
                Some(Word { unsure: Some(lost), .. }) => format!("node {id} has lost batch {lost}"),
                Some(Word { stateless: true, .. }) => {
                    format!("node {id} has lost the snapshot under its log")
                }
                Some(Word { last_entry, .. }) => {
                    let (last, epoch) = (last_entry.last, last_entry.history);
                    format!(
                        "the log of node {id} ends at batch {last} of epoch {epoch}, behind what others have"
                    )
                }
            })
            .collect();
        let why = format!(
            "nobody can lead: {}. Bring back a member or a disk that has what is lost (a voter with a whole log leads \
             at once), or restore a backup",
            each.join("; ")
        );
        self.meet_impasse(now, why);
    }

    /// Reports the reason once, after it has lasted for twice the patience: by then the nodes have exchanged what they
    /// can.
    fn meet_impasse(&mut self, now: Nanos, why: String) {
        let settled = Nanos(2 * self.options.timing.patience.0);
        match &mut self.impasse {
            Some(impasse) if impasse.why == why => {
                if !impasse.told && now.since(impasse.since) >= settled && !self.pass_over_lost(now) {
                    self.impasse.iter_mut().for_each(|impasse| impasse.told = true);
                    self.counts.alarms += 1;
                    self.out.push(Effect::Alarm(why));
                }
            }
            _ => self.impasse = Some(Impasse { why, since: now, told: false }),
        }
    }

    /// A leader without a state only passes its log to a node with a state, which then takes over. Returns false if no
    /// such node has turned up for a long time.
    pub(super) fn make_way(&mut self, now: Nanos) -> bool {
        let last = self.log.last();
        let State::Leader(state) = &self.state else { return true };
        if now.since(state.since) > Nanos(16 * self.options.timing.patience.0) {
            self.stands_in = false;
            return false;
        }
        if state.heir.is_none()
            && let Some(heir) = self.best_heir()
            && self.peer(heir).is_some_and(|peer| peer.matched == last)
        {
            self.out.push(Effect::Tell(format!(
                "the snapshot under this log is damaged; node {heir} has a state, and now the log, and is asked to lead"
            )));
            let _ = self.transfer(now, heir);
        }
        true
    }
}
