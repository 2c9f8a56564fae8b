//! Linearizable reads, as in Raft's ReadIndex. A read's index is the commit index at its arrival.
//! The read is released once a quorum or the lease confirms that this node was still the leader at
//! that time.

use quorate_base::{Epoch, Index, MemberId, Nanos};

use super::Replica;
use crate::effect::Effect;
use crate::msg::Msg;
use crate::parts::{LeaderState, Peer, PendingRead, ReadId};
use crate::trace::TraceEvent;

/// How long reads wait for confirmation by the fastest peers before the leader asks all peers.
const BROADCAST_DELAY: Nanos = Nanos(2_000_000);

impl Replica {
    /// Starts a linearizable read. It completes with `Effect::ReadReady` or `Effect::ReadFailed`.
    pub fn read(&mut self, now: Nanos, id: u64) {
        if self.leader().is_some() {
            self.output.trace(|| TraceEvent::ReadBegan(id));
        }

        match self.leader() {
            Some(leader) if leader == self.options.node_id => {
                self.enqueue_read(now, self.member_id(), id)
            }
            Some(leader) => {
                self.follower.on_read_forwarded(now, id);
                self.send(leader, Msg::ReadIndex { epoch: self.promised(), id });
            }
            None => self.output.push(Effect::ReadFailed { id }),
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

    fn enqueue_read(&mut self, now: Nanos, requester: MemberId, number: u64) {
        if let Some(leader) = self.election.as_leader_mut() {
            leader.enqueue_read(now, ReadId { requester, number }, self.log.commit());
        }
    }

    /// Whether pending reads need a response from `peer`. The leader first contacts only the
    /// fastest majority, because every message costs work on both sides.
    pub(super) fn is_in_read_quorum(&self, now: Nanos, leader: &LeaderState, peer: &Peer) -> bool {
        let oldest_read = leader.pending_reads().front();
        if oldest_read.is_some_and(|read| now.since(read.received_at) >= BROADCAST_DELAY) {
            return true;
        }

        let is_voter = |peer: &Peer| self.config().voters().any(|voter| voter.id == peer.id());
        let rank = |peer: &Peer| (peer.latency(now), peer.id());
        let is_faster = |other: &&Peer| rank(other) < rank(peer) && is_voter(other);
        is_voter(peer)
            && self.peers.connected().filter(is_faster).count() + 1 < self.config().majority()
    }

    /// The time at which pending reads fall back to contacting all peers.
    pub(super) fn reads_deadline(&self, leader: &LeaderState) -> Nanos {
        let reads = leader.pending_reads();
        let Some((first, last)) = reads.front().zip(reads.back()) else { return Nanos::MAX };

        let is_sent_to_all =
            self.peers.connected().all(|peer| peer.read_round_sent() >= last.read_round);
        if is_sent_to_all || self.has_lease(last.received_at) {
            Nanos::MAX
        } else {
            first.received_at.plus(BROADCAST_DELAY)
        }
    }

    /// Releases the pending reads that a quorum or the lease has confirmed.
    pub(super) fn confirm_reads(&mut self, now: Nanos) {
        let self_id = self.member_id();
        let has_lease = self.has_lease(now);
        let Some(leader) = self.election.as_leader_mut() else { return };
        if leader.pending_reads().is_empty() {
            return;
        }

        // The leader counts as having acknowledged every round. So does the member that asked for
        // the reads, because its request proves that it still followed this leader after those
        // reads had arrived.
        let config = self.log.config();
        let quorum_round = |requester: MemberId| {
            self.peers.quorum_read_round(config, &[self_id, requester], Peer::read_round_acked)
        };
        // The lease applies only if `now` was taken after the read arrived.
        let is_under_lease = |read: &PendingRead| has_lease && now > read.received_at;

        // Consecutive reads of one requester share the computation of the round.
        let mut requester = self_id;
        let mut confirmed_round = quorum_round(requester);
        let confirmed_reads = leader.take_confirmed_reads(|read| {
            if read.id.requester != requester {
                requester = read.id.requester;
                confirmed_round = quorum_round(requester);
            }
            read.read_round <= confirmed_round || is_under_lease(read)
        });

        for read in confirmed_reads {
            self.stats.lease_reads += u64::from(is_under_lease(&read));
            self.release_read(read, has_lease);
        }
    }

    /// Passes the index of a confirmed read to its requester.
    fn release_read(&mut self, read: PendingRead, has_lease: bool) {
        let ReadId { requester, number: id } = read.id;
        let index = read.index;
        self.output.trace(|| TraceEvent::ReadConfirmed { reader: requester, id, index, has_lease });

        if requester.id == self.options.node_id {
            self.serve_read(id, index);
        } else {
            let msg = Msg::ReadIndexResponse { epoch: self.promised(), id, index };
            self.output.push(Effect::Send { to: requester.id, msg });
        }
    }

    fn serve_read(&mut self, id: u64, index: Index) {
        self.output.trace(|| TraceEvent::ReadServed { id, index });
        self.output.push(Effect::ReadReady { id, index });
    }

    pub(super) fn on_read_index_response(&mut self, epoch: Epoch, id: u64, index: Index) {
        // Ignore a response from an earlier epoch, because a newer leader may have committed more
        // since.
        if epoch != self.promised() {
            return;
        }

        let Some(lost_reads) = self.follower.confirm_read(id) else { return };
        self.output.extend(lost_reads.map(|id| Effect::ReadFailed { id }));
        self.serve_read(id, index);
    }

    /// Fails the reads that are waiting for a response from the leader.
    pub(super) fn fail_forwarded_reads(&mut self) {
        self.output
            .extend(self.follower.take_forwarded_reads().map(|id| Effect::ReadFailed { id }));
    }
}
