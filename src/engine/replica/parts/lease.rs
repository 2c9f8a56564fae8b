//! The two sides of the leader's lease. The module `core::lease` explains the protocol.

use std::collections::VecDeque;

use quorate_base::Nanos;

/// The leader's lease in one epoch.
///
/// The lease counts from the time at which an acknowledged read round was *first* sent, because the
/// acknowledgement may respond to the earliest message of that round.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    /// The read rounds in flight, oldest first.
    rounds: VecDeque<SentRound>,
    expires_at: Nanos,
    /// Set for the rest of the epoch once `TimeoutNow` has been sent.
    is_revoked: bool,
}

#[derive(Clone, Copy, Debug)]
struct SentRound {
    round: u64,
    first_sent_at: Nanos,
}

impl Lease {
    pub fn is_valid(&self, now: Nanos) -> bool {
        !self.is_revoked && now < self.expires_at
    }

    pub fn on_round_sent(&mut self, now: Nanos, round: u64) {
        if self.rounds.back().is_none_or(|last| last.round < round) {
            self.rounds.push_back(SentRound { round, first_sent_at: now });
        }
    }

    /// Extends the lease to `duration` after the sending of `acked_round`.
    pub fn renew(&mut self, now: Nanos, acked_round: u64, current_round: u64, duration: Nanos) {
        while let Some(&sent) = self.rounds.front().filter(|sent| sent.round <= acked_round) {
            self.expires_at = self.expires_at.max(sent.first_sent_at.plus(duration));
            if sent.round == current_round {
                break; // Keep the current round, so that resending it cannot record a later time.
            }
            self.rounds.pop_front();
        }

        if self.expires_at <= now {
            // The lease has expired, so pending reads need a read round instead.
            self.expires_at = Nanos(0);
        }
    }

    /// Ends the lease. With `is_permanent`, it is never renewed.
    pub fn end(&mut self, is_permanent: bool) {
        let is_revoked = self.is_revoked || is_permanent;
        *self = Lease { is_revoked, ..Lease::default() };
    }
}

/// The time of this node's last contact with a leader, from which that leader's lease binds this
/// node. The node stays bound at least until it has read the clock *after* that contact.
#[derive(Clone, Copy, Debug)]
pub struct LeaseContact {
    time: Nanos,
    /// Whether `time` is provisional. The clock was read at the start of the turn, possibly before
    /// the contact, so the first later reading replaces `time`.
    needs_timestamp: bool,
}

impl LeaseContact {
    pub fn new(now: Nanos) -> LeaseContact {
        LeaseContact { time: now, needs_timestamp: true }
    }

    /// Replaces a provisional time by `now`. A message that was handled in an earlier turn
    /// certainly arrived before `now`.
    pub fn timestamp(&mut self, now: Nanos) {
        if self.needs_timestamp && now > self.time {
            *self = LeaseContact { time: now, needs_timestamp: false };
        }
    }

    /// The earliest time that can replace a provisional one.
    pub fn timestamp_deadline(&self) -> Nanos {
        if self.needs_timestamp { self.time.plus(Nanos(1)) } else { Nanos::MAX }
    }

    /// The end of a lease of this `duration`, or `None` if it is over.
    pub fn bound_until(&self, now: Nanos, duration: Nanos) -> Option<Nanos> {
        let expires_at = self.time.plus(duration);
        (self.needs_timestamp || now < expires_at).then_some(expires_at)
    }
}
