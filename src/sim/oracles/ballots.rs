//! The invariants of elections: promises, votes and leadership.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::{Epoch, Incarnation, Index, Member, MemberId, NodeId, Role};
use quorate_replica::{LastEntry, Replica};

use crate::disk::VirtualDisk;
use crate::notes::Notes;
use crate::oracles::Oracles;

/// The record of all elections so far.
#[derive(Default)]
pub struct Ballots {
    pub leaders: BTreeMap<Epoch, NodeId>,
    /// Each candidate's last log entry when it began to campaign. The entry does not change during the election.
    stood: BTreeMap<(Epoch, NodeId), LastEntry>,
    /// The incarnations that some configuration has named. `open` has the members whose incarnation is not named yet.
    named: BTreeSet<MemberId>,
    open: BTreeSet<NodeId>,
}

impl Oracles {
    /// Invariant 6: a node's promised epoch and boot count never decrease.
    pub(super) fn look_at_promise(&mut self, replica: &Replica, own: &VirtualDisk) -> Result<(), String> {
        let me = replica.me();
        let view = self.views.entry(me).or_default();
        if replica.promised() < own.notes.promised {
            let (now, was) = (replica.promised(), own.notes.promised);
            return Err(format!("6: node {me} has promised {now}, its disk has said {was}"));
        }
        let life = replica.boot().0;
        if view.fresh && life <= view.life {
            return Err(format!("6: node {me} opened life {life} after life {}", view.life));
        }
        view.life = life;
        view.promised = replica.promised();
        Ok(())
    }

    /// Records the members that this log's configurations name.
    pub(super) fn look_at_names(&mut self, replica: &Replica) {
        let view = self.views.entry(replica.me()).or_default();
        let newest = Some((replica.log().config_at(), replica.log().configs().len()));
        if view.configs == newest {
            return;
        }
        view.configs = newest;
        for member in replica.log().configs().iter().flat_map(|(_, config)| config.members()) {
            let voice = MemberId { id: member.id, incarnation: member.incarnation };
            if member.incarnation != Incarnation::OPEN {
                self.ballots.named.insert(voice);
            } else if !self.ballots.named.iter().any(|voice| voice.id == member.id) {
                self.ballots.open.insert(member.id);
            }
        }
        let named = &self.ballots.named;
        self.ballots.open.retain(|id| !named.iter().any(|voice| voice.id == *id));
    }

    /// Invariant 5: a candidate reports its log truthfully. Invariant 6: a node votes once per epoch, and only if a configuration
    /// names its disk. Invariant 4: a node never votes for a candidate whose log is behind its own durable log. A leader
    /// therefore holds every batch that a majority holds.
    pub(super) fn look_at_votes(&mut self, replica: &Replica, own: &VirtualDisk) -> Result<(), String> {
        let (me, log, promised) = (replica.me(), replica.log(), replica.promised());
        if let Some((epoch, first, second)) = own.notes.voted_twice {
            return Err(format!("6: node {me} voted for {first} and for {second} in epoch {epoch}"));
        }
        let last = log.last();
        let true_claim = LastEntry { history: log.epoch(last).unwrap_or_default(), last };
        if replica.is_campaigning() && log.first_unknown().is_none() && replica.last_entry() != true_claim {
            let said = replica.last_entry();
            return Err(format!("5: node {me} asks for votes with {said:?}, its log says {true_claim:?}"));
        }
        if self.views[&me].fresh {
            // Forget candidacies that were not durable before the restart. No other node has seen them.
            self.ballots.stood.retain(|(epoch, id), _| *id != me || *epoch <= own.notes.promised);
        }
        if let Some(epoch) = replica.stands() {
            self.ballots.stood.entry((epoch, me)).or_insert(true_claim);
        }
        let view = self.views.get_mut(&me).expect("checked before");
        let vote = replica.vote().map(|voice| (promised, voice));
        if std::mem::replace(&mut view.vote, vote) == vote || view.fresh {
            return Ok(());
        }
        let Some((epoch, to)) = vote else { return Ok(()) };
        let (named, open) = (&self.ballots.named, &self.ballots.open);
        // A learner whose incarnation is not named yet may vote. Its vote does not count until the log names its disk as a voter
        // (seed 2352).
        let learns = |member: &Member| {
            member.id == me && member.role == Role::Learner && member.incarnation == Incarnation::OPEN
        };
        let learns = replica.config().members().iter().any(learns);
        if !named.contains(&replica.member_id()) && !open.contains(&me) && !learns {
            return Err(format!(
                "6: node {} votes in epoch {epoch}, and no configuration names it: an earlier disk with its id may \
                 have voted, too",
                replica.member_id()
            ));
        }
        let stood = self.ballots.stood.get(&(epoch, to.id));
        if let Some(&last_entry) = stood.filter(|last_entry| **last_entry < view.head) {
            let head = view.head;
            return Err(format!(
                "4: node {me} votes for {} in epoch {epoch}: {last_entry:?} against {head:?}",
                to.id
            ));
        }
        Ok(())
    }

    /// Invariant 1: each epoch has at most one leader, and a majority of the disks that the configuration names have durably
    /// promised that epoch.
    pub(super) fn look_at_reign<'a>(
        &mut self,
        replica: &Replica,
        disk: &impl Fn(NodeId) -> Option<&'a VirtualDisk>,
    ) -> Result<(), String> {
        // Include a leader that was elected and deposed in one turn, because its first batch may be committed later.
        let (me, epoch) = (replica.me(), replica.counts.led);
        if epoch == Epoch(0) {
            return Ok(());
        }
        match self.ballots.leaders.get(&epoch) {
            Some(&other) if other != me => {
                return Err(format!("1: nodes {other} and {me} both lead epoch {epoch}"));
            }
            Some(_) => {}
            None => {
                // This is still the configuration of the election. The leader's first batch does not change it.
                let config = replica.config();
                let promised = |m: &&Member| {
                    let notes = disk(m.id).and_then(|disk| disk.notes.of_member(m));
                    notes.is_some_and(|notes| notes.promised >= epoch)
                };
                let count = config.voters().filter(promised).count();
                if count < config.majority() {
                    return Err(format!("1: node {me} leads epoch {epoch} by {count} durable promises"));
                }
                self.ballots.leaders.insert(epoch, me);
            }
        }
        Ok(())
    }

    /// Invariants 4 and 7: a leader counts a follower only for batches of its own log that are on the follower's disk, and only
    /// after the follower has promised its epoch. Acknowledgements from earlier epochs do not count.
    pub(super) fn look_at_words<'a>(
        &mut self,
        replica: &Replica,
        disk: &impl Fn(NodeId) -> Option<&'a VirtualDisk>,
    ) -> Result<(), String> {
        let (me, epoch, log) = (replica.me(), replica.promised(), replica.log());
        for (voice, upto) in replica.counted() {
            let view = self.views.get_mut(&me).expect("checked before");
            let known = view.counted.entry(voice).or_default();
            if upto == Index(0) || std::mem::replace(known, (epoch, upto)) == (epoch, upto) {
                continue;
            }
            let notes = &disk(voice.id).expect("a node has a disk").notes;
            let any = |test: &dyn Fn(&Notes) -> bool| notes.any_of(voice.incarnation, &test);
            if !any(&|notes| notes.promised >= epoch) {
                return Err(format!(
                    "4: node {me} leads epoch {epoch} and counts batch {upto} of node {}, whose disk has not promised \
                     that epoch",
                    voice.id
                ));
            }
            let base = self.views.get(&voice.id).map_or(Index(0), |view| view.base);
            let base = base.max(self.bases.get(&voice.id).copied().unwrap_or_default());
            let Some(chain) = log.chain(upto).filter(|_| upto > base) else { continue };
            if !any(&|notes| notes.holds(upto, chain)) {
                return Err(format!(
                    "7: node {me} counts batch {upto} of node {}, whose disk has not got it",
                    voice.id
                ));
            }
        }
        Ok(())
    }

    /// Invariant 19: a node keeps reporting every batch that was once durable on it, unless a leader truncated it or the voters
    /// settled on another. A damaged batch is never treated as absent, even if it was not committed.
    pub(super) fn look_at_claim(&mut self, replica: &Replica) -> Result<(), String> {
        let (me, log) = (replica.me(), replica.log());
        let view = self.views.get_mut(&me).expect("checked before");
        let counts = &replica.counts;
        let moved = counts.cuts + counts.installs + counts.settled;
        if moved != view.moved || replica.is_starting_over() {
            (view.moved, view.head) = (moved, LastEntry::default());
        }
        let (said, head) = (replica.last_entry(), view.head);
        if said < head && !replica.is_starting_over() {
            return Err(format!("19: node {me} claims {said:?}, its disk has held {head:?}"));
        }
        if let Some(history) = log.epoch(replica.durable()) {
            view.head = head.max(LastEntry { history, last: replica.durable() });
        }
        Ok(())
    }
}
