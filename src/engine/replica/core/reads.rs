//! Linearizable reads, as in Raft's ReadIndex. A read's index is the commit index at its arrival.
//! The read is released once a quorum or the lease confirms that this node was still the leader at
//! that time.

use quorate_base::{Epoch, Index, Member, MemberId, Nanos};

use crate::Msg;
use crate::core::{Effect, Replica, State};
use crate::peer::Peer;
use crate::trace::TraceEvent;

/// How long reads wait for confirmation by the fastest peers before the leader asks all peers.
const BROADCAST_DELAY: Nanos = Nanos(2_000_000);

#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRead {
    pub from: MemberId,
    pub id: u64,
    pub read_round: u64,
    pub index: Index,
    pub received_at: Nanos,
}

impl Replica {
    /// Starts a linearizable read. It completes with `Effect::ReadReady` or `Effect::ReadFailed`.
    pub fn read(&mut self, now: Nanos, id: u64) {
        if self.leader().is_some() {
            self.trace.record(|| TraceEvent::ReadBegan(id));
        }
        match self.leader() {
            Some(leader) if leader == self.options.node_id => {
                self.enqueue_read(now, self.member_id(), id)
            }
            Some(leader) => {
                self.forwarded_reads.push(now, id);
                let epoch = self.promised();
                self.send(leader, Msg::ReadIndex { epoch, id });
            }
            None => self.effects.push(Effect::ReadFailed { id }),
        }
        self.finish_step(now);
    }

    /// Handles a follower's read. A request from another epoch gets no response, and fails when the
    /// follower changes leaders.
    pub(super) fn on_read_index(&mut self, now: Nanos, from: MemberId, epoch: Epoch, id: u64) {
        if epoch == self.promised() && self.is_leader() {
            self.enqueue_read(now, from, id);
        }
    }

    pub(super) fn enqueue_read(&mut self, now: Nanos, from: MemberId, id: u64) {
        let commit = self.commit;
        let State::Leader(state) = &mut self.state else { return };
        if commit < state.start_index {
            // The commit index may still miss commits of earlier epochs.
            return state.deferred_reads.push((from, id));
        }
        // One read round serves all reads that arrive before it is sent.
        state.next_read_round();
        state.reads.push_back(PendingRead {
            from,
            id,
            read_round: state.read_round,
            index: commit,
            received_at: now,
        });
    }

    /// Whether pending reads need a response from `peer`. The leader first contacts only the
    /// fastest majority, because every message costs work on both sides.
    pub(super) fn is_in_read_quorum(&self, now: Nanos, peer: &Peer) -> bool {
        let State::Leader(state) = &self.state else { return false };
        if state.reads.front().is_some_and(|read| now.since(read.received_at) >= BROADCAST_DELAY) {
            return true;
        }
        let is_voter = |peer: &Peer| self.config().voters().any(|voter| voter.id == peer.id);
        let rank = |peer: &Peer| (peer.latency(now), peer.id);
        let is_faster =
            |other: &&Peer| other.is_connected && rank(other) < rank(peer) && is_voter(other);
        is_voter(peer) && self.peers.iter().filter(is_faster).count() + 1 < self.config().majority()
    }

    /// The time at which pending reads fall back to contacting all peers.
    pub(super) fn reads_deadline(&self) -> Nanos {
        let State::Leader(state) = &self.state else { return Nanos::MAX };
        let (Some(first), Some(last)) = (state.reads.front(), state.reads.back()) else {
            return Nanos::MAX;
        };
        let is_sent_to_all = self
            .peers
            .iter()
            .all(|peer| !peer.is_connected || peer.read_round_sent >= last.read_round);
        if is_sent_to_all || self.has_lease(last.received_at) {
            Nanos::MAX
        } else {
            first.received_at.plus(BROADCAST_DELAY)
        }
    }

    /// The newest read round that a majority of voters has acknowledged, given each peer's
    /// `acked_round`. The leader counts as having acknowledged every round. So does `requester`,
    /// the member that asked for the reads, because its request proves that it still followed this
    /// leader after those reads had arrived.
    pub(super) fn quorum_read_round(
        &self,
        requester: MemberId,
        acked_round: impl Fn(&Peer) -> u64,
    ) -> u64 {
        let member_round = |member: &Member| {
            let is_implicit = member.matches(self.member_id()) || member.matches(requester);
            Index(if is_implicit { u64::MAX } else { self.peer_of(member).map_or(0, &acked_round) })
        };
        self.config().quorum_index(member_round).0
    }

    /// Releases the pending reads that a quorum or the lease has confirmed.
    pub(super) fn confirm_reads(&mut self, now: Nanos) {
        let has_lease = self.has_lease(now);
        let State::Leader(state) = &mut self.state else { return };
        if state.reads.is_empty() {
            return;
        }
        let mut reads = std::mem::take(&mut state.reads);
        let node_id = self.options.node_id;
        let confirmed_round =
            |requester: MemberId| self.quorum_read_round(requester, |peer| peer.read_round_acked);
        let mut confirmed_reads = Vec::new();
        let mut lease_read_count = 0;
        let mut last_requester_round = (self.member_id(), confirmed_round(self.member_id()));
        reads.retain(|read| {
            if last_requester_round.0 != read.from {
                last_requester_round = (read.from, confirmed_round(read.from));
            }
            // The lease applies only if `now` was taken after the read arrived.
            let has_lease = has_lease && now > read.received_at;
            let is_confirmed = read.read_round <= last_requester_round.1 || has_lease;
            lease_read_count += has_lease as u64;
            if is_confirmed {
                confirmed_reads.push(*read);
            }
            !is_confirmed
        });
        self.stats.lease_reads += lease_read_count;
        for read in confirmed_reads {
            self.trace.record(|| TraceEvent::ReadConfirmed {
                reader: read.from,
                id: read.id,
                index: read.index,
                has_lease,
            });
            self.effects.push(if read.from.id == node_id {
                self.trace.record(|| TraceEvent::ReadServed { id: read.id, index: read.index });
                Effect::ReadReady { id: read.id, index: read.index }
            } else {
                let msg = Msg::ReadIndexResponse {
                    epoch: self.promised(),
                    id: read.id,
                    index: read.index,
                };
                Effect::Send { to: read.from.id, msg }
            });
        }
        if let State::Leader(state) = &mut self.state {
            state.reads = reads;
        }
    }

    pub(super) fn on_read_index_response(&mut self, epoch: Epoch, id: u64, index: Index) {
        // Ignore a response from an earlier epoch, because a newer leader may have committed more
        // since.
        if epoch == self.promised()
            && let Some(lost_reads) = self.forwarded_reads.confirm(id)
        {
            self.effects.extend(lost_reads.map(|id| Effect::ReadFailed { id }));
            self.trace.record(|| TraceEvent::ReadServed { id, index });
            self.effects.push(Effect::ReadReady { id, index });
        }
    }
}
