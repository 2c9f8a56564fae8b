//! Linearizable reads: answered at the commit point of the time when they arrived, once it is certain that this node was the
//! leader then.

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Index, Member, MemberId, Nanos};

use crate::Msg;
use crate::core::{Effect, Replica, State};
use crate::peer::Peer;

/// How long reads wait for the quickest peers; after that, all peers are asked.
const LATE: Nanos = Nanos(2_000_000);

#[derive(Clone, Copy, Debug)]
pub(super) struct Read {
    pub from: MemberId,
    pub id: u64,
    pub probe: u64,
    index: Index,
    /// When it arrived, by this node's clock.
    since: Nanos,
}

impl Read {
    pub fn since(&self) -> Nanos {
        self.since
    }

    pub fn index(&self) -> Index {
        self.index
    }
}

impl Replica {
    /// Starts a linearizable read of this node; answered by `ReadReady` or `ReadFailed`.
    pub fn read(&mut self, now: Nanos, id: u64) {
        match self.leader() {
            Some(leader) if leader == self.options.me => self.take_read(now, self.member_id(), id),
            Some(leader) => {
                self.forwarded_reads.push(now, id);
                let epoch = self.promised();
                self.send(leader, Msg::ReadIndex { epoch, id });
            }
            None => self.out.push(Effect::ReadFailed { id }),
        }
        self.finish_step(now);
    }

    pub(super) fn on_read_index(&mut self, now: Nanos, from: MemberId, epoch: Epoch, id: u64) {
        if epoch == self.promised() && self.is_leader() {
            self.take_read(now, from, id);
        } // Otherwise the follower will learn of the new epoch by itself.
    }

    pub(super) fn take_read(&mut self, now: Nanos, from: MemberId, id: u64) {
        let commit = self.commit;
        let State::Leader(state) = &mut self.state else { return };
        if commit < state.start && !planted::is(Bug::ReadBeforeOpen) {
            return state.early.push((from, id)); // It is not certain yet what earlier epochs have committed.
        }
        // One probe serves all reads that arrive before it is sent.
        if !planted::is(Bug::CountEarlyProbes) {
            state.renumber_probe();
        }
        state.reads.push_back(Read { from, id, probe: state.probe, index: commit, since: now });
    }

    /// Whether reads need a response from this peer. The leader asks only enough voters for a majority, because each probe costs
    /// both sides work and only the quickest responses count.
    pub(super) fn is_witness(&self, now: Nanos, peer: &Peer) -> bool {
        let State::Leader(state) = &self.state else { return false };
        if state.reads.front().is_some_and(|read| now.since(read.since) >= LATE) {
            return true;
        }
        let votes = |peer: &Peer| self.config().voters().any(|voter| voter.id == peer.id);
        let place = |peer: &Peer| (peer.lag(now), peer.id);
        let is_quicker = |other: &&Peer| other.link && place(other) < place(peer) && votes(other);
        votes(peer) && self.peers.iter().filter(is_quicker).count() + 1 < self.config().majority()
    }

    /// When reads will have waited for too long.
    pub(super) fn reads_deadline(&self) -> Nanos {
        let State::Leader(state) = &self.state else { return Nanos::MAX };
        let (Some(first), Some(last)) = (state.reads.front(), state.reads.back()) else { return Nanos::MAX };
        let all_asked = self.peers.iter().all(|peer| !peer.link || peer.probe_sent >= last.probe);
        if all_asked || self.has_lease(last.since) { Nanos::MAX } else { first.since.plus(LATE) }
    }

    /// The newest probe that a majority of voters has answered; `by` returns the last one that a peer has answered. This node
    /// counts as having answered all. So does `asker`: by its question it confirms that it follows, after its reads arrived.
    pub(super) fn answered(&self, asker: MemberId, by: impl Fn(&Peer) -> u64) -> u64 {
        let newest = |member: &Member| {
            let mut sure = [self.member_id(), asker].into_iter();
            let is_sure = sure.any(|node| node.id == member.id && member.is(node.incarnation));
            Index(if is_sure { u64::MAX } else { self.peer_of(member).map_or(0, &by) })
        };
        self.config().quorum_index(newest).0
    }

    pub(super) fn confirm_reads(&mut self, now: Nanos) {
        let leased = self.has_lease(now);
        let State::Leader(state) = &mut self.state else { return };
        if state.reads.is_empty() {
            return;
        }
        let (mut reads, me) = (std::mem::take(&mut state.reads), self.options.me);
        let confirmed = |asker: MemberId| self.answered(asker, |peer| peer.probe_acked);
        let (mut ready, mut by_clock) = (Vec::new(), 0);
        let mut asker = (self.member_id(), confirmed(self.member_id()));
        reads.retain(|read| {
            if asker.0 != read.from {
                asker = (read.from, confirmed(read.from));
            }
            // By the lease, if the clock was read after the read arrived.
            let leased = leased && now > read.since;
            let sure = read.probe <= asker.1 || leased || planted::is(Bug::ReadWithoutQuorum);
            by_clock += leased as u64;
            if sure {
                ready.push(*read);
            }
            !sure
        });
        self.counts.leased += by_clock;
        for read in ready {
            self.out.push(if read.from.id == me {
                Effect::ReadReady { id: read.id, index: read.index }
            } else {
                let msg = Msg::ReadIndexed { epoch: self.promised(), id: read.id, index: read.index };
                Effect::Send { to: read.from.id, msg }
            });
        }
        if let State::Leader(state) = &mut self.state {
            state.reads = reads;
        }
    }

    pub(super) fn on_read_indexed(&mut self, epoch: Epoch, id: u64, index: Index) {
        // An answer from an earlier epoch proves nothing: a newer leader may have committed more since.
        if epoch == self.promised()
            && let Some(lost) = self.forwarded_reads.confirm(id)
        {
            self.out.extend(lost.map(|id| Effect::ReadFailed { id }));
            self.out.push(Effect::ReadReady { id, index });
        }
    }
}
