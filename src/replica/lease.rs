//! The leader's lease: linearizable reads without a round of messages, for as long as no other node can become leader.
//!
//! Off by default, because it relies on clock rates: no clock may run a third faster than another. A follower that answers a
//! probe binds itself. For one election timeout after the leader's message it neither campaigns nor votes, even if it learns that
//! the leader has gone. A restarted node does not know its last contact, so it waits equally long. Each response states how long
//! its sender is bound. A node with the lease switched off does not bind itself, so nodes may have different settings. When a
//! majority has answered a probe, no other leader can be elected for three quarters of their shortest election timeout, counted
//! from when the probe was *sent*.
//!
//! Two dangers. A process may be paused between reading the clock and reading its sockets. So a read is answered only
//! by a clock reading from after its arrival, and a follower counts from a clock reading after the leader's message.
//! And a node that was asked to take over may campaign at once, because followers release it from the lease: from then
//! on the old leader has no lease.

use std::cell::Cell;
use std::collections::VecDeque;

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Nanos, NodeId};

use crate::core::{Replica, State};

/// The lease of one epoch.
#[derive(Clone, Debug, Default)]
pub(super) struct Lease {
    /// Probes in flight, oldest first, and when each was first sent.
    probes: VecDeque<(u64, Nanos)>,
    until: Nanos,
    /// A node was asked to take over.
    over: bool,
}

/// The time of this node's last contact with a leader, for the lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseContact {
    at: Nanos,
    /// The contact was in the round that started at `at`. The next round's clock reading will replace `at`.
    fresh: bool,
}

impl LeaseContact {
    pub fn new(now: Nanos) -> LeaseContact {
        LeaseContact { at: now, fresh: true }
    }

    /// A restarted node does not know its last contact with a leader, so it assumes contact just now.
    pub fn at_start(now: Nanos) -> LeaseContact {
        match planted::is(Bug::LeaseForgottenByRestart) {
            false => LeaseContact::new(now),
            true => LeaseContact { at: Nanos(0), fresh: false },
        }
    }
}

impl Replica {
    /// Whether this node's answers bind it. A single voter needs no lease.
    fn is_bindable(&self) -> bool {
        self.options.timing.lease && self.config().majority() > 1
    }

    /// For how long an answer to a leader binds this node, in milliseconds.
    pub(super) fn binds(&self) -> u32 {
        if self.is_bindable() { self.options.timing.patience.as_millis() as u32 } else { 0 }
    }

    /// Starts a new round. A message of an earlier round has certainly arrived before `now`.
    pub(super) fn settle_lease_contact(&mut self, now: Nanos) {
        if self.options.timing.lease && self.lease_contact.fresh && now > self.lease_contact.at {
            self.lease_contact = LeaseContact { at: now, fresh: false };
        }
    }

    pub(super) fn note_lease_contact(&mut self, now: Nanos) {
        if self.options.timing.lease {
            self.lease_contact = LeaseContact::new(now);
        }
    }

    /// Until when this node must neither campaign nor vote, except for a candidate that its leader has asked to take
    /// over.
    pub(super) fn bound_until(&self, now: Nanos) -> Option<Nanos> {
        if !self.is_bindable() {
            return None;
        }
        if self.following.gone().is_some() && planted::is(Bug::LeaseIgnoresHint) {
            return None;
        }
        let until = self.lease_contact.at.plus(self.options.timing.patience);
        (self.lease_contact.fresh || now < until).then_some(until)
    }

    /// Whether the lease allows this node to answer reads that arrived before `now` was read.
    pub fn has_lease(&self, now: Nanos) -> bool {
        let State::Leader(state) = &self.state else { return false };
        self.options.timing.lease && !state.lease.over && now < state.lease.until
    }

    /// Notes that a probe is sent. It may be sent repeatedly; the first time counts.
    pub(super) fn note_probe(&mut self, now: Nanos) {
        if let State::Leader(state) = &mut self.state
            && self.options.timing.lease
            && state.lease.probes.back().is_none_or(|&(probe, _)| probe < state.probe)
        {
            state.lease.probes.push_back((state.probe, now));
        }
    }

    /// Extends the lease, starting from when the newest probe was sent that a majority has answered.
    pub(super) fn renew_lease(&mut self, now: Nanos) {
        if !self.options.timing.lease {
            return;
        }
        let shortest = Cell::new(self.options.timing.patience.as_millis() as u32);
        let newest = self.answered(self.member_id(), |peer| match peer.binds {
            0 => 0,
            binds => {
                shortest.set(shortest.get().min(binds));
                peer.probe_acked
            }
        });
        let State::Leader(state) = &mut self.state else { return };
        while let Some(&(probe, at)) = state.lease.probes.front().filter(|(probe, _)| *probe <= newest) {
            let length = Nanos::from_millis(u64::from(shortest.get()) * 3 / 4);
            state.lease.until = state.lease.until.max(at.plus(length));
            if probe == state.probe {
                break; // It may be sent again; its first time still counts.
            }
            state.lease.probes.pop_front();
        }
        if state.lease.until <= now {
            state.lease.until = Nanos(0); // The lease has expired: reads that wait for it need a probe instead.
        }
    }

    /// Requests another round if the last contact with the leader still needs its timestamp.
    pub(super) fn lease_contact_deadline(&self) -> Nanos {
        let settle = self.options.timing.lease && self.lease_contact.fresh;
        if settle { self.lease_contact.at.plus(Nanos(1)) } else { Nanos::MAX }
    }

    /// When reads of this round may be answered: in the next round, which has a later clock reading.
    pub(super) fn lease_deadline(&self) -> Nanos {
        let State::Leader(state) = &self.state else { return Nanos::MAX };
        match state.reads.back() {
            Some(read) if self.has_lease(read.since()) => read.since().plus(Nanos(1)),
            _ => Nanos::MAX,
        }
    }

    /// Ends the lease: the voters have changed, or (`for_good`) a node is asked to take over.
    pub(super) fn end_lease(&mut self, for_good: bool) {
        if let State::Leader(state) = &mut self.state {
            if for_good && planted::is(Bug::LeaseOutlivesTransfer) {
                return;
            }
            let over = state.lease.over || for_good;
            state.lease = Lease { over, ..Lease::default() };
            state.renumber_probe(); // Voters that no longer count may still answer the probe that was sent.
        }
    }

    pub(super) fn bound_by(&mut self, from: NodeId, epoch: Epoch, binds: u32) {
        if epoch == self.promised()
            && let Some(peer) = self.peer_mut(from)
        {
            peer.binds = binds;
        }
    }
}
