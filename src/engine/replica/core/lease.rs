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
use std::collections::VecDeque;

use quorate_base::{Epoch, Nanos, NodeId};

use crate::core::{Replica, State};

/// The lease of one epoch.
#[derive(Clone, Debug, Default)]
pub(super) struct Lease {
    /// The read rounds in flight, oldest first, each with the time at which it was first sent.
    read_rounds: VecDeque<(u64, Nanos)>,
    expires_at: Nanos,
    /// Set for the rest of the epoch once `TimeoutNow` has been sent.
    is_revoked: bool,
}

/// The time of this node's last contact with a leader, from which that leader's lease binds this
/// node.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseContact {
    time: Nanos,
    /// Whether `time` is provisional. The clock was read at the start of the turn, possibly before
    /// the contact, so the first later reading replaces `time`.
    needs_timestamp: bool,
}

impl LeaseContact {
    pub fn new(now: Nanos) -> LeaseContact {
        LeaseContact { time: now, needs_timestamp: true }
    }
}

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

    /// Replaces the provisional time of the last contact with a leader by `now`. A message that was
    /// handled in an earlier turn certainly arrived before `now`.
    pub(super) fn timestamp_lease_contact(&mut self, now: Nanos) {
        if self.options.timing.lease
            && self.lease_contact.needs_timestamp
            && now > self.lease_contact.time
        {
            self.lease_contact = LeaseContact { time: now, needs_timestamp: false };
        }
    }

    pub(super) fn record_lease_contact(&mut self, now: Nanos) {
        if self.options.timing.lease {
            self.lease_contact = LeaseContact::new(now);
        }
    }

    /// The time until which this node must neither campaign nor vote, except in a leadership
    /// transfer. `None` if it is not bound.
    pub(super) fn lease_bound_until(&self, now: Nanos) -> Option<Nanos> {
        if !self.is_lease_enabled() {
            return None;
        }
        let expires_at = self.lease_contact.time.plus(self.options.timing.election_timeout);
        (self.lease_contact.needs_timestamp || now < expires_at).then_some(expires_at)
    }

    /// Whether the lease is valid at `now`. The result applies only to reads that arrived before
    /// the clock was read.
    pub fn has_lease(&self, now: Nanos) -> bool {
        let State::Leader(state) = &self.state else { return false };
        self.options.timing.lease && !state.lease.is_revoked && now < state.lease.expires_at
    }

    /// Records the time at which the current read round was first sent.
    pub(super) fn record_read_round_sent(&mut self, now: Nanos) {
        if let State::Leader(state) = &mut self.state
            && self.options.timing.lease
            && state
                .lease
                .read_rounds
                .back()
                .is_none_or(|&(read_round, _)| read_round < state.read_round)
        {
            state.lease.read_rounds.push_back((state.read_round, now));
        }
    }

    /// Extends the lease from the send time of the newest read round that a majority has
    /// acknowledged.
    pub(super) fn renew_lease(&mut self, now: Nanos) {
        if !self.options.timing.lease {
            return;
        }
        let min_lease_ms = Cell::new(self.options.timing.election_timeout.as_millis() as u32);
        let acked_round = self.quorum_read_round(self.member_id(), |peer| match peer.lease_ms {
            0 => 0,
            lease_ms => {
                min_lease_ms.set(min_lease_ms.get().min(lease_ms));
                peer.read_round_acked
            }
        });
        let State::Leader(state) = &mut self.state else { return };
        while let Some(&(read_round, sent_at)) =
            state.lease.read_rounds.front().filter(|(read_round, _)| *read_round <= acked_round)
        {
            let duration = Nanos::from_millis(u64::from(min_lease_ms.get()) * 3 / 4);
            state.lease.expires_at = state.lease.expires_at.max(sent_at.plus(duration));
            if read_round == state.read_round {
                break; // Keep the current round, so that resending it cannot record a later time.
            }
            state.lease.read_rounds.pop_front();
        }
        if state.lease.expires_at <= now {
            // The lease has expired, so pending reads need a read round instead.
            state.lease.expires_at = Nanos(0);
        }
    }

    /// A deadline that forces an immediate turn if the time of the last contact with a leader is
    /// still provisional.
    pub(super) fn lease_contact_deadline(&self) -> Nanos {
        let needs_timestamp = self.options.timing.lease && self.lease_contact.needs_timestamp;
        if needs_timestamp { self.lease_contact.time.plus(Nanos(1)) } else { Nanos::MAX }
    }

    /// A deadline that forces an immediate turn if reads are waiting to be confirmed by the lease.
    /// They need a clock reading that was taken after their arrival.
    pub(super) fn lease_deadline(&self) -> Nanos {
        let State::Leader(state) = &self.state else { return Nanos::MAX };
        match state.reads.back() {
            Some(read) if self.has_lease(read.received_at) => read.received_at.plus(Nanos(1)),
            _ => Nanos::MAX,
        }
    }

    /// Ends the lease after a membership change or a leadership transfer. With `is_permanent`, the
    /// lease is never renewed in this epoch.
    pub(super) fn end_lease(&mut self, is_permanent: bool) {
        if let State::Leader(state) = &mut self.state {
            let is_revoked = state.lease.is_revoked || is_permanent;
            state.lease = Lease { is_revoked, ..Lease::default() };
            // Responses of former voters to the old round must not renew the lease.
            state.next_read_round();
        }
    }

    pub(super) fn set_peer_lease(&mut self, from: NodeId, epoch: Epoch, lease_ms: u32) {
        if epoch == self.promised()
            && let Some(peer) = self.peer_mut(from)
        {
            peer.lease_ms = lease_ms;
        }
    }
}
