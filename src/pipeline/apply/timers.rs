//! The leader's timers: cluster time, keep-alives and expiry.

use quorate_base::{Nanos, NodeId};

use super::Apply;
use crate::message::ApplyOut;

/// The maximum number of commands from timers that are proposed but not yet applied. Client commands wait behind these commands,
/// and each lease expiry must delete the lease's keys. A realm with expensive commands uses a lower limit.
const TIMER_COMMANDS_MAX: usize = 128;
/// How often the leader checks for expired timers. The expiries of one interval are proposed together.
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

    /// Renews sessions and leases, and reports the unknown ones as expired. While batches are queued, the unknown ids are kept
    /// for a retry instead, because one of those batches may create them.
    pub(super) fn keep_alive(&mut self, from: NodeId, mut ids: Vec<(u8, u64)>) {
        let (machine, now) = (&mut self.machine, self.ticks);
        ids.retain(|&(realm, id)| !machine.keep_alive(realm, id, now));
        if ids.is_empty() {
            return;
        }
        match self.queue.is_empty() {
            true => self.notify_order(ApplyOut::Expired { to: from, ids }),
            false => self.unknown_keep_alives.push((from, ids)),
        }
    }

    /// On the leader, proposes the commands of expired timers. Returns the time of the next check.
    pub(super) fn propose_timer_commands(&mut self) -> Nanos {
        let Some((local_time, ticks)) = self.clock.filter(|_| self.is_leader) else { return Nanos::MAX };
        let next = self.machine.next_deadline();
        if next > self.ticks {
            return if next == Nanos::MAX { next } else { local_time.plus(next.since(ticks)).max(self.tick_at) };
        }
        let limit = TIMER_COMMANDS_MAX - self.pending_timer_commands.min(TIMER_COMMANDS_MAX);
        if limit == 0 || self.channels.order.0.free_slots() < super::RESERVED_SLOTS {
            return self.tick_at;
        }
        let mut commands = Vec::new();
        let count = self.machine.poll_due_commands(self.ticks, limit, &mut commands);
        if count > 0 {
            self.pending_timer_commands += count;
            self.notify_order(ApplyOut::TimerCommands { count: count as u32, commands });
        }
        self.tick_at
    }
}
