//! Decides when a host's process runs.

use std::collections::VecDeque;

use quorate_base::Nanos;
use quorate_base::ports::DiskEvent;

use crate::net::OwnedNetEvent;

/// A node that runs more than this many turns without sleeping counts as being in a busy loop.
const BUSY_TURNS_MAX: u32 = 20_000;

/// An I/O event for a process.
#[derive(Debug)]
pub enum IoEvent {
    Net(OwnedNetEvent),
    Disk(DiskEvent),
}

/// Only the earliest of the requested turns is valid, and no turn is granted within a pause.
pub struct Scheduler {
    /// When the next turn is due.
    wake_at: Nanos,
    paused_until: Nanos,
    /// The events that arrived while the process was paused.
    backlog: VecDeque<IoEvent>,
    slowdown_factor: u64,
    /// The number of consecutive turns that requested another turn immediately.
    busy_turn_count: u32,
}

impl Default for Scheduler {
    fn default() -> Scheduler {
        Scheduler {
            wake_at: Nanos::MAX,
            paused_until: Nanos(0),
            backlog: VecDeque::new(),
            slowdown_factor: 1,
            busy_turn_count: 0,
        }
    }
}

impl Scheduler {
    /// Requests a turn after `delay`. Returns its time, or `None` if an earlier turn is pending.
    pub fn request_turn(&mut self, now: Nanos, delay: Nanos) -> Option<Nanos> {
        let due_at = now.plus(delay).max(self.paused_until);
        if (now..=due_at).contains(&self.wake_at) {
            return None;
        }

        self.wake_at = due_at;
        Some(due_at)
    }

    /// Consumes the turn that was requested for `due_at`. Returns false if another has replaced it.
    pub fn take_turn(&mut self, due_at: Nanos) -> bool {
        let is_valid = self.wake_at == due_at;
        if is_valid {
            self.wake_at = Nanos::MAX;
        }
        is_valid
    }

    /// Counts a turn. A busy turn is one that requests another turn immediately.
    pub fn count_turn(&mut self, is_busy: bool) {
        self.busy_turn_count = if is_busy { self.busy_turn_count + 1 } else { 0 };
    }

    pub fn is_in_busy_loop(&self) -> bool {
        self.busy_turn_count > BUSY_TURNS_MAX
    }

    pub fn pause_until(&mut self, time: Nanos) {
        self.paused_until = time;
    }

    pub fn paused_until(&self) -> Nanos {
        self.paused_until
    }

    pub fn is_paused(&self, now: Nanos) -> bool {
        self.paused_until > now
    }

    /// Keeps an event until the pause ends.
    pub fn defer(&mut self, event: IoEvent) {
        self.backlog.push_back(event);
    }

    pub fn take_backlog(&mut self) -> VecDeque<IoEvent> {
        std::mem::take(&mut self.backlog)
    }

    /// The factor by which each turn takes longer than normal.
    pub fn slowdown_factor(&self) -> u64 {
        self.slowdown_factor
    }

    pub fn set_slowdown_factor(&mut self, factor: u64) {
        self.slowdown_factor = factor;
    }

    /// Forgets the turn, the pause and the events of a dead process. A slow host stays slow.
    pub fn on_kill(&mut self) {
        self.backlog.clear();
        self.wake_at = Nanos::MAX;
        self.paused_until = Nanos(0);
    }
}
