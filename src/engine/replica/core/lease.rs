//! The leader's lease: linearizable reads without a round of messages, for as long as no other node
//! can become leader.
//!
//! The lease is off by default, because it assumes that no clock runs more than a third faster than
//! another.
//!
//! A follower that acknowledges a read round is *bound*: it neither campaigns nor votes for one
//! election timeout after the leader's message, even if it learns that the leader has died. A
//! restarted node does not know when it last heard from a leader, so it waits one election timeout
//! after its start. Each response states how long its sender is bound (zero if the lease is off
//! there), so settings may differ between nodes. Once a majority has acknowledged a round, the
//! lease lasts for three quarters of their shortest election timeout, counted from when the leader
//! sent the round.
//!
//! There are two hazards. First, a process may pause between reading the clock and reading its
//! sockets. The leader therefore checks the lease with a timestamp taken after the read arrived,
//! and a follower counts from a timestamp taken after the leader's message arrived. Second,
//! followers ignore the lease during a leadership transfer, so the old leader must give it up when
//! it sends `TimeoutNow`.

use std::cell::Cell;

use quorate_base::{Epoch, Nanos, NodeId};

use super::Replica;
use crate::parts::{LeaderState, Peer};

impl Replica {
    /// Whether this node grants leases. A sole voter needs none.
    fn is_lease_enabled(&self) -> bool {
        self.options.timing.lease && self.config().majority() > 1
    }

    /// How long this node refuses to campaign or vote after a message from the leader, in
    /// milliseconds. Zero if leases are off.
    pub(super) fn lease_ms(&self) -> u32 {
        if self.is_lease_enabled() {
            self.options.timing.election_timeout.as_millis() as u32
        } else {
            0
        }
    }

    /// Replaces the provisional time of the last contact with a leader by `now`.
    pub(super) fn timestamp_lease_contact(&mut self, now: Nanos) {
        if self.options.timing.lease {
            self.follower.timestamp_lease_contact(now);
        }
    }

    pub(super) fn record_lease_contact(&mut self, now: Nanos) {
        if self.options.timing.lease {
            self.follower.on_lease_contact(now);
        }
    }

    /// The time until which this node must neither campaign nor vote, except in a leadership
    /// transfer. `None` if it is not bound.
    pub(super) fn lease_bound_until(&self, now: Nanos) -> Option<Nanos> {
        if !self.is_lease_enabled() {
            return None;
        }
        self.follower.lease_contact().bound_until(now, self.options.timing.election_timeout)
    }

    /// Whether the lease is valid at `now`. The result applies only to reads that arrived before
    /// the clock was read.
    pub fn has_lease(&self, now: Nanos) -> bool {
        self.options.timing.lease
            && self.election.as_leader().is_some_and(|leader| leader.has_lease(now))
    }

    /// Extends the lease from the send time of the newest read round that a majority has
    /// acknowledged.
    pub(super) fn renew_lease(&mut self, now: Nanos) {
        if !self.options.timing.lease {
            return;
        }

        // Only the peers that grant a lease count, and the shortest of their leases applies.
        let min_lease_ms = Cell::new(self.options.timing.election_timeout.as_millis() as u32);
        let binding_round = |peer: &Peer| match peer.lease_ms() {
            0 => 0,
            lease_ms => {
                min_lease_ms.set(min_lease_ms.get().min(lease_ms));
                peer.read_round_acked()
            }
        };
        let acked_round =
            self.peers.quorum_read_round(self.config(), &[self.member_id()], binding_round);

        let duration = Nanos::from_millis(u64::from(min_lease_ms.get()) * 3 / 4);
        if let Some(leader) = self.election.as_leader_mut() {
            leader.renew_lease(now, acked_round, duration);
        }
    }

    /// A deadline that forces an immediate turn if the time of the last contact with a leader is
    /// still provisional.
    pub(super) fn lease_contact_deadline(&self) -> Nanos {
        if !self.options.timing.lease {
            return Nanos::MAX;
        }
        self.follower.lease_contact().timestamp_deadline()
    }

    /// A deadline that forces an immediate turn if reads are waiting to be confirmed by the lease.
    /// They need a clock reading that was taken after their arrival.
    pub(super) fn lease_deadline(&self, leader: &LeaderState) -> Nanos {
        match leader.pending_reads().back() {
            Some(read) if self.has_lease(read.received_at) => read.received_at.plus(Nanos(1)),
            _ => Nanos::MAX,
        }
    }

    pub(super) fn set_peer_lease(&mut self, from: NodeId, epoch: Epoch, lease_ms: u32) {
        if epoch == self.promised()
            && let Some(peer) = self.peers.find_mut(from)
        {
            peer.set_lease_ms(lease_ms);
        }
    }
}
