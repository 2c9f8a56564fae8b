//! The leader's tasks: cluster time, keep-alives, lease requests and expiry.

use quorate_api::loss::Loss;
use quorate_base::meter::Meter;
use quorate_base::{Epoch, Nanos, work};
use quorate_tables::Command;

use super::context::Context;
use super::keep_alives::DeferredKeepAlives;
use super::lease_requests::LeaseQueue;
use super::links::RESERVED_SLOTS;
use crate::message::{ApplyOut, KeepAlives, LeaseRequest};

/// The maximum number of commands from timers that are proposed but not yet applied. Client
/// commands wait behind these commands, and each lease expiry must delete the lease's keys. A realm
/// with expensive commands uses a lower limit.
const TIMER_COMMANDS_MAX: usize = 128;
/// How often the leader checks for expired timers. The expiries of one interval are proposed
/// together.
const TIMER_INTERVAL: Nanos = Nanos(10_000_000);

/// Drives the timers of the realms. They run only while this node leads, and has applied all
/// batches of earlier epochs.
pub(super) struct Leader {
    role: Role,
    /// The cluster time. It never decreases within an epoch.
    ticks: Nanos,
    /// On the leader, `ticks` is next computed from this reading at `next_tick_at`.
    clock: Option<ClockReading>,
    next_tick_at: Nanos,
    /// The number of timer commands that are proposed but not yet applied.
    pending_commands: usize,
    keep_alives: DeferredKeepAlives,
    lease_requests: LeaseQueue,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Follower,
    /// The node is about to lead this epoch. Once its first batch is applied, all earlier commits
    /// are applied too.
    Elected(Epoch),
    Leading,
}

/// A local time, and the cluster time at that moment.
#[derive(Clone, Copy)]
struct ClockReading {
    local_time: Nanos,
    ticks: Nanos,
}

impl Leader {
    pub fn new(ticks: Nanos) -> Leader {
        Leader {
            role: Role::Follower,
            ticks,
            clock: None,
            next_tick_at: Nanos(0),
            pending_commands: 0,
            keep_alives: DeferredKeepAlives::default(),
            lease_requests: LeaseQueue::default(),
        }
    }

    /// Handles the start or, with `None`, the end of this node's leadership.
    pub fn on_leading(&mut self, epoch: Option<Epoch>) {
        *self = match epoch {
            // Reset the cluster time. The value that this node kept from an earlier epoch may be
            // ahead of the log's.
            Some(epoch) => Leader { role: Role::Elected(epoch), ..Leader::new(Nanos(0)) },
            None => Leader::new(self.ticks),
        };
    }

    /// Starts the timers if the first batch of this node's epoch has been applied.
    pub fn on_epoch_start(&mut self, cx: &mut Context, epoch: Epoch) {
        if self.role == Role::Elected(epoch) {
            self.role = Role::Leading;
            cx.machine.on_become_leader(self.ticks);
        }
    }

    // The cluster time.

    pub fn ticks(&self) -> Nanos {
        self.ticks
    }

    pub fn advance_to(&mut self, ticks: Nanos) {
        self.ticks = self.ticks.max(ticks);
    }

    /// See `ApplyIn::Clock`.
    pub fn set_clock(&mut self, local_time: Nanos, ticks: Nanos) {
        self.clock = Some(ClockReading { local_time, ticks });
        self.next_tick_at = local_time;
    }

    /// On the leader, advances the cluster time with the local clock.
    pub fn tick(&mut self, now: Nanos) {
        if let Some(clock) = self.clock
            && now >= self.next_tick_at
        {
            self.next_tick_at = now.plus(TIMER_INTERVAL);
            self.advance_to(clock.ticks.plus(now.since(clock.local_time)));
        }
    }

    // Requests of other nodes.

    pub fn on_keep_alives(&mut self, cx: &mut Context, keep_alives: KeepAlives) {
        self.advance_to(keep_alives.time);
        self.keep_alives.renew_or_defer(keep_alives, cx.machine.unshared_mut(), self.ticks);
    }

    /// Tells the senders of keep-alives which of their sessions and leases no longer exist.
    pub fn report_expired(&mut self, cx: &mut Context) {
        let applied = cx.batches.applied();
        let machine = cx.machine.unshared_mut();
        while let Some(expired) = self.keep_alives.pop_expired(applied, machine, self.ticks) {
            cx.order.notify(ApplyOut::Expired { to: expired.from, ids: expired.ids });
        }
    }

    pub fn on_lease_request(&mut self, request: LeaseRequest) {
        self.lease_requests.push(request);
    }

    /// Answers this turn's share of the lease requests. Returns the work that this has taken.
    pub fn serve_lease_requests(&mut self, cx: &mut Context) -> usize {
        let slice = Meter::for_turn(work::TURN_BUDGET);
        while self.role == Role::Leading
            && !slice.should_yield()
            && let Some(request) = self.lease_requests.pop_ready(cx.batches.applied())
        {
            let machine = cx.machine.unshared_mut();
            let meter = Meter::for_turn(work::TURN_BUDGET);
            let reply = machine.serve_lease_request(&request.bytes, request.time, &meter);
            meter.charge(work::RECORD_COST + reply.len());
            slice.charge(meter.work());

            let work = meter.work() as u64;
            cx.order.notify(ApplyOut::LeaseReply { to: request.from, id: request.id, reply, work });
        }
        slice.work()
    }

    // Timers.

    /// Called for each applied command that no edge has issued.
    pub fn on_own_command_applied(&mut self) {
        self.pending_commands = self.pending_commands.saturating_sub(1);
    }

    /// On the leader, proposes the commands of expired timers. Returns the time of the next check.
    pub fn propose_timer_commands(
        &mut self,
        cx: &mut Context,
        losses: &[Loss],
        meter: &Meter,
    ) -> Nanos {
        let Some(clock) = self.clock.filter(|_| self.role == Role::Leading) else {
            return Nanos::MAX;
        };

        let deadline = cx.machine.unshared_mut().next_deadline();
        if deadline > self.ticks {
            return self.local_time_of(deadline, clock);
        }

        let limit = TIMER_COMMANDS_MAX.saturating_sub(self.pending_commands);
        if limit > 0 && cx.order.free_slots() >= RESERVED_SLOTS {
            self.propose_due_commands(cx, limit, losses, meter);
        }
        self.next_tick_at
    }

    /// The local time at which a tick can first reach this cluster time.
    fn local_time_of(&self, ticks: Nanos, clock: ClockReading) -> Nanos {
        if ticks == Nanos::MAX {
            return Nanos::MAX;
        }
        clock.local_time.plus(ticks.since(clock.ticks)).max(self.next_tick_at)
    }

    fn propose_due_commands(
        &mut self,
        cx: &mut Context,
        limit: usize,
        losses: &[Loss],
        meter: &Meter,
    ) {
        // A timer starts at the time of its batch. If that batch was applied late, the timer is due
        // although a keep-alive waits.
        let machine = cx.machine.unshared_mut();
        self.keep_alives.retry(machine, self.ticks);

        let time = self.ticks.min(self.lease_requests.oldest_time());
        let mut commands = Vec::new();
        let count = machine.poll_due_commands(time, limit, &mut commands, meter);
        if count == 0 {
            return;
        }

        // The order stage delays the commands that need lost ranges. They must not keep other
        // timers from firing.
        let is_blocked = |command: &Command<'_>| machine.specs().is_blocked(command, losses);
        let blocked_count = Command::decode_all(&commands).filter(is_blocked).count();
        self.pending_commands += count - blocked_count;
        cx.order.notify(ApplyOut::TimerCommands { count: count as u32, commands });
    }
}
