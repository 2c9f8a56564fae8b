//! The leader's timers: cluster time, keep-alives and expiry.

use quorate_base::Nanos;
use quorate_realms::loss::{self, OnDamage};

use super::Apply;
use crate::message::{ApplyOut, KeepAlives};

/// The maximum number of commands from timers that are proposed but not yet applied. Client
/// commands wait behind these commands, and each lease expiry must delete the lease's keys. A realm
/// with expensive commands uses a lower limit.
const TIMER_COMMANDS_MAX: usize = 128;
/// How often the leader checks for expired timers. The expiries of one interval are proposed
/// together.
const TIMER_INTERVAL: Nanos = Nanos(10_000_000);

impl Apply {
    /// On the leader, advances the cluster time with the local clock.
    pub(super) fn tick(&mut self, now: Nanos) {
        if let Some((local_time, ticks)) = self.clock
            && now >= self.tick_at
        {
            self.tick_at = now.plus(TIMER_INTERVAL);
            self.ticks = self.ticks.max(ticks.plus(now.since(local_time)));
        }
    }

    pub(super) fn on_keep_alives(&mut self, keep_alives: KeepAlives) {
        self.ticks = self.ticks.max(keep_alives.time);
        self.deferred_keep_alives.renew_or_defer(
            keep_alives,
            self.machine.unshared_mut(),
            self.ticks,
        );
    }

    /// Tells the senders of keep-alives which of their sessions and leases no longer exist.
    pub(super) fn report_expired(&mut self) {
        while let Some(expired) = self.deferred_keep_alives.pop_expired(
            self.applied,
            self.machine.unshared_mut(),
            self.ticks,
        ) {
            self.notify_order(ApplyOut::Expired { to: expired.from, ids: expired.ids });
        }
    }

    /// On the leader, proposes the commands of expired timers. Returns the time of the next check.
    pub(super) fn propose_timer_commands(&mut self) -> Nanos {
        let Some((local_time, ticks)) = self.clock.filter(|_| self.is_leader) else {
            return Nanos::MAX;
        };
        let next = self.machine.next_deadline();
        if next > self.ticks {
            return if next == Nanos::MAX {
                next
            } else {
                local_time.plus(next.since(ticks)).max(self.tick_at)
            };
        }
        let limit = TIMER_COMMANDS_MAX - self.pending_timer_commands.min(TIMER_COMMANDS_MAX);
        if limit == 0 || self.channels.order.0.free_slots() < super::RESERVED_SLOTS {
            return self.tick_at;
        }
        // A timer starts at the time of its batch. If that batch was applied late, the timer is due
        // although a keep-alive waits.
        self.deferred_keep_alives.retry(self.machine.unshared_mut(), self.ticks);
        let mut commands = Vec::new();
        let mut count = 0;
        let machine = self.machine.unshared_mut();
        let time = self.ticks.min(self.lease_requests.oldest_time());
        // An unreadable znode does no harm here, because each of these commands checks its
        // condition again.
        _ = loss::catch(OnDamage::Retry, || {
            count = machine.poll_due_commands(time, limit, &mut commands)
        });
        if count > 0 {
            self.pending_timer_commands += count - self.losses.blocked_count(&commands);
            self.notify_order(ApplyOut::TimerCommands { count: count as u32, commands });
        }
        self.tick_at
    }
}
