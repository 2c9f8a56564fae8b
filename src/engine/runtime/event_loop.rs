//! The event loop, which serves the sockets, files and waker of one thread through io_uring or
//! epoll.
//!
//! Each iteration (a *round*) handles completions, runs the stage group's turns, submits new
//! requests, and sleeps if no work remains. This module decides when the loop does each of these.
//! The module `ports` translates between the stage group and the kernel.

mod disk;
mod input;
mod listeners;
mod output;
mod ports;
mod sockets;

use std::io;
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::ports::Turn;
use quorate_observe::LoopCounters;
use quorate_pipeline::stage_group::StageGroup;

use self::ports::LoopPorts;
use crate::clock;
use crate::kernel::{BufferPool, Completion, OpenFn};
use crate::round::{RoundTimer, SHUTDOWN_TIMEOUT};
use crate::setup::LoopSetup;
use crate::waker::LoopWaker;

/// After this many consecutive rounds that handle only clients' keep-alive messages, the loop
/// coalesces events: it sleeps until `COALESCE_EVENTS_MAX` events have arrived or `COALESCE_DELAY`
/// has passed. Thousands of idle clients then cost only a few hundred rounds per second.
const QUIET_ROUNDS: u32 = 16;
const COALESCE_DELAY: Nanos = Nanos(4_000_000);
const COALESCE_EVENTS_MAX: usize = 64;

/// Runs a stage group on this thread until it finishes.
pub fn run<S: StageGroup>(
    open_kernel: OpenFn,
    setup: LoopSetup,
    mut stage_group: S,
) -> io::Result<S> {
    let mut event_loop = EventLoop::new(open_kernel, setup)?;
    event_loop.serve(&mut stage_group);
    event_loop.shut_down(&mut stage_group);
    Ok(stage_group)
}

struct EventLoop {
    /// This field must precede `buffers`, so that the kernel is dropped before the buffers that it
    /// writes to.
    ports: LoopPorts,
    buffers: BufferPool,
    /// The completions that have been reaped but not handled.
    completions: Vec<Completion>,
    round: RoundTimer,
    quiet_streak: QuietStreak,
    /// Whether the stage group has been told to stop.
    is_stopping: bool,
    busy_poll: Nanos,
    waker: Arc<LoopWaker>,
    counters: Arc<LoopCounters>,
}

impl EventLoop {
    fn new(open_kernel: OpenFn, setup: LoopSetup) -> io::Result<EventLoop> {
        let busy_poll = setup.busy_poll;
        let waker = setup.waker.clone();
        let counters = setup.counters.clone();

        // If `LoopPorts::new` fails, it drops the kernel while the buffers still exist.
        let (buffers, kernel) = open_kernel(&setup)?;
        let ports = LoopPorts::new(kernel, setup)?;

        Ok(EventLoop {
            ports,
            buffers,
            completions: Vec::new(),
            round: RoundTimer::default(),
            quiet_streak: QuietStreak::default(),
            is_stopping: false,
            busy_poll,
            waker,
            counters,
        })
    }

    fn serve<S: StageGroup>(&mut self, stage_group: &mut S) {
        loop {
            if self.waker.mark_awake() {
                stage_group.on_wake();
            }
            let now = self.process_events(stage_group);
            let turn = self.run_turns(now, stage_group);
            if stage_group.is_done() {
                return;
            }

            self.counters.iterations.add(1);
            self.counters.connections.set(self.ports.connection_count() as u64);
            self.counters.disk_pending.set(self.ports.pending_disk_ops() as u64);

            let has_accepted = self.ports.take_has_accepted();
            self.quiet_streak.on_round(now, stage_group.is_quiet() && !has_accepted);

            if turn.has_more_work || self.ports.has_local_events() {
                self.ports.kernel().submit();
            } else {
                let deadline = turn.deadline.min(self.ports.next_deadline());
                self.wait(now, deadline, stage_group);
            }
        }
    }

    /// Handles all events since the last round. Returns the time of this round.
    fn process_events<S: StageGroup>(&mut self, stage_group: &mut S) -> Nanos {
        let now = clock::now();

        self.ports.kernel().reap(&mut self.buffers, &mut self.completions);
        for completion in self.completions.drain(..) {
            self.ports.on_completion(now, completion, &mut self.buffers, stage_group);
        }

        self.ports.deliver_queued_events(now, stage_group);
        self.ports.run_timers(now);
        now
    }

    /// Lets the stage group work, and starts its writes. Returns the result of the last turn.
    fn run_turns<S: StageGroup>(&mut self, now: Nanos, stage_group: &mut S) -> Turn {
        self.round.begin(now);
        if !self.is_stopping && self.waker.is_stopping() {
            self.is_stopping = true;
            stage_group.on_stop(now);
        }

        let turn = self.round.run_turns(stage_group, &mut self.ports);
        self.ports.start_writes();
        self.round.end(&self.counters, stage_group);
        turn
    }

    /// Submits the queued requests, and waits for an event, a wake-up or `deadline`.
    fn wait<S: StageGroup>(&mut self, mut now: Nanos, deadline: Nanos, stage_group: &S) {
        if self.busy_poll > Nanos(0) {
            let Some(time) = self.spin(deadline) else { return };
            now = time;
            self.quiet_streak.reset();
        }

        if !self.waker.try_sleep() {
            return self.ports.kernel().submit();
        }

        let timeout = if deadline == Nanos::MAX { deadline } else { deadline.since(now) };
        let has_many_connections = self.ports.connection_count() > COALESCE_EVENTS_MAX;
        if self.quiet_streak.is_long() && has_many_connections && timeout > Nanos(0) {
            self.ports.kernel().park_for_count(COALESCE_EVENTS_MAX, COALESCE_DELAY);
        } else if self.ports.take_has_closing_send() || stage_group.is_blocked_on_send() {
            self.ports.kernel().park(timeout);
        } else {
            self.ports.kernel().park_ignoring_small_sends(timeout);
        }
    }

    /// Polls for up to `busy_poll`. Returns the current time if the loop should sleep, because
    /// nothing has happened.
    fn spin(&mut self, deadline: Nanos) -> Option<Nanos> {
        let kernel = self.ports.kernel();
        let end = clock::now().plus(self.busy_poll);
        loop {
            kernel.poll();
            kernel.reap(&mut self.buffers, &mut self.completions);

            let now = clock::now();
            if !self.completions.is_empty() || self.waker.is_notified() || now >= deadline {
                return None;
            }
            if now >= end {
                return Some(now);
            }
            std::hint::spin_loop();
        }
    }

    /// Waits up to `SHUTDOWN_TIMEOUT` for pending sends and disk operations. Then waits until the
    /// kernel no longer uses any of the loop's buffers.
    fn shut_down<S: StageGroup>(&mut self, stage_group: &mut S) {
        let deadline = clock::now().plus(SHUTDOWN_TIMEOUT);
        loop {
            self.waker.mark_awake();
            self.process_events(stage_group);

            let is_busy = self.ports.is_sending() || self.ports.pending_disk_ops() > 0;
            let remaining = deadline.since(clock::now());
            if !is_busy || remaining == Nanos(0) {
                break;
            }

            self.ports.start_writes();
            if self.waker.try_sleep() {
                self.ports.kernel().park(remaining);
            } else {
                self.ports.kernel().submit();
            }
        }

        self.ports.kernel().drain();
    }
}

/// Counts the consecutive rounds that have handled only keep-alive messages.
#[derive(Default)]
struct QuietStreak {
    rounds: u32,
    last_round_at: Nanos,
}

impl QuietStreak {
    /// Records a round that began at `now`. A streak grows long only if its rounds are frequent,
    /// because delaying rare keep-alives would save nothing.
    fn on_round(&mut self, now: Nanos, is_quiet: bool) {
        let is_frequent = now.since(self.last_round_at) < COALESCE_DELAY;
        self.last_round_at = now;

        let continues = is_quiet && (is_frequent || self.is_long());
        self.rounds = if continues { self.rounds.saturating_add(1) } else { 0 };
    }

    fn reset(&mut self) {
        self.rounds = 0;
    }

    fn is_long(&self) -> bool {
        self.rounds >= QUIET_ROUNDS
    }
}
