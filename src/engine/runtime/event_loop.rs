//! The event loop, which serves the sockets, files and waker of one thread through io_uring or
//! epoll.
//!
//! Each iteration (a *round*) handles completions, runs the stage group's turns, submits new
//! requests, and sleeps if no work remains.

mod disk;
mod ports;
mod sockets;

use std::collections::VecDeque;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use quorate_base::ports::{CloseReason, Datagrams, DiskEvent, Listener, NetEvent};
use quorate_base::{ConnId, Nanos};
use quorate_observe::LoopCounters;
use quorate_pipeline::stage_group::{Ports, StageGroup};
use sockets::{Phase, SocketTable};

use crate::balancer::Balancer;
use crate::clock;
use crate::datagrams::DatagramSockets;
use crate::kernel::{BufferPool, Completion, Kernel, OpenFn, RequestKind};
use crate::link_monitor::LinkMonitor;
use crate::round::{RoundTimer, SHUTDOWN_TIMEOUT};
use crate::setup::LoopSetup;
use crate::waker::LoopWaker;

/// After this many consecutive rounds that handle only clients' keep-alive messages, the loop
/// coalesces events: it sleeps until `COALESCE_EVENTS_MAX` events have arrived or `COALESCE_DELAY`
/// has passed. Thousands of idle clients then cost only a few hundred rounds per second.
const QUIET_ROUNDS: u32 = 16;
const COALESCE_DELAY: Nanos = Nanos(4_000_000);
const COALESCE_EVENTS_MAX: usize = 64;

/// An event that the loop has generated itself, as opposed to a completion from the kernel.
enum LocalEvent {
    Sent(ConnId, Vec<u8>),
    DialFailed(u64),
    Resumed(ConnId),
    Release(u32),
    Disk(DiskEvent),
}

/// The state of one event loop, which implements `Ports` for its stage group.
pub struct EventLoop {
    /// This field must be first, so that it is dropped before the memory that pending kernel
    /// requests use.
    kernel: Box<dyn Kernel>,
    sockets: SocketTable,
    balancer: Balancer,
    /// The open files and pending disk operations, or `None` if this loop does not use the disk.
    files: Option<disk::DiskState>,
    /// The number of disk reads and writes in flight.
    pending_disk_ops: u64,
    listeners: Vec<(Listener, TcpListener)>,
    datagrams: DatagramSockets,
    /// A reusable buffer for received datagrams.
    received_datagrams: Datagrams,
    /// Closing and half-closed connections, with the deadline at which each ends. The delay is
    /// constant, so the queue is sorted.
    close_deadlines: VecDeque<(Nanos, ConnId)>,
    /// The outgoing connections that are still being established, each with its deadline, earliest
    /// first.
    dial_deadlines: VecDeque<(Nanos, ConnId)>,
    /// Detects dead connections to other nodes.
    link_monitor: LinkMonitor,
    /// The retry time and the index of each listener whose accept has failed.
    accept_retries: Vec<(Nanos, usize)>,
    local_events: VecDeque<LocalEvent>,
    /// Whether a connection was closed with a send in flight. The send's completion must wake the
    /// loop, which then shuts the connection down.
    has_closing_send: bool,
    /// Whether this round has accepted a connection. The stage group does not notice one that goes
    /// to another edge.
    has_accepted: bool,
    dial_timeout: Nanos,
    busy_poll: Nanos,
    waker: Arc<LoopWaker>,
    counters: Arc<LoopCounters>,
}

impl Ports for EventLoop {
    fn wall_ms(&self) -> u64 {
        clock::wall_ms()
    }
}

/// Runs a stage group on this thread until it finishes.
pub fn run<S: StageGroup>(
    open_kernel: OpenFn,
    setup: LoopSetup,
    mut stage_group: S,
) -> io::Result<S> {
    // Variables drop in reverse order, so the kernel is dropped before the buffers that it writes
    // to.
    let (mut buffers, mut event_loop) = EventLoop::new(open_kernel, setup)?;
    event_loop.serve(&mut buffers, &mut stage_group);
    event_loop.shut_down(&mut buffers, &mut stage_group);
    Ok(stage_group)
}

impl EventLoop {
    fn new(open_kernel: OpenFn, setup: LoopSetup) -> io::Result<(BufferPool, EventLoop)> {
        let (buffers, kernel) = open_kernel(&setup)?;
        let files =
            setup.dir.map(|dir| disk::DiskState::new(dir, setup.waker.clone())).transpose()?;
        setup.counters.connections_max.set(setup.balancer.connections_max() as u64);
        let mut event_loop = EventLoop {
            kernel,
            sockets: SocketTable::new(setup.balancer.connections_max()),
            balancer: setup.balancer,
            files,
            pending_disk_ops: 0,
            listeners: setup.listeners,
            datagrams: DatagramSockets::new(setup.datagrams),
            received_datagrams: Datagrams::default(),
            close_deadlines: VecDeque::new(),
            dial_deadlines: VecDeque::new(),
            link_monitor: LinkMonitor::default(),
            accept_retries: Vec::new(),
            local_events: VecDeque::new(),
            has_closing_send: false,
            has_accepted: false,
            dial_timeout: setup.dial_timeout,
            busy_poll: setup.busy_poll,
            waker: setup.waker,
            counters: setup.counters,
        };
        (0..event_loop.listeners.len()).for_each(|listener| event_loop.start_accept(listener));
        (0..event_loop.datagrams.len()).for_each(|socket| event_loop.await_datagrams(socket));
        Ok((buffers, event_loop))
    }

    fn serve<S: StageGroup>(&mut self, buffers: &mut BufferPool, stage_group: &mut S) {
        let mut completions = Vec::new();
        let mut is_stopping = false;
        let mut quiet_rounds = 0;
        let mut last_round_at = Nanos(0);
        let mut round = RoundTimer::default();
        loop {
            if self.waker.mark_awake() {
                stage_group.on_wake();
            }
            let mut now = self.process_events(&mut completions, buffers, stage_group);
            // Coalesce keep-alives only if they are frequent. Delaying rare ones would save
            // nothing.
            let is_frequent = now.since(last_round_at) < COALESCE_DELAY;
            last_round_at = now;
            round.begin(now);
            if !is_stopping && self.waker.is_stopping() {
                is_stopping = true;
                stage_group.on_stop(now);
            }
            let turn = round.run_turns(stage_group, self);
            self.start_writes();
            round.end(&self.counters, stage_group);
            if stage_group.is_done() {
                return;
            }
            self.counters.iterations.add(1);
            self.counters.connections.set(self.sockets.in_use() as u64);
            self.counters.disk_pending.set(self.pending_disk_ops);
            let deadline = turn.deadline.min(self.next_deadline());
            let is_idle = !turn.has_more_work && self.local_events.is_empty();
            let has_accepted = std::mem::take(&mut self.has_accepted);
            quiet_rounds = if stage_group.is_quiet()
                && !has_accepted
                && (is_frequent || quiet_rounds >= QUIET_ROUNDS)
            {
                quiet_rounds + 1
            } else {
                0
            };
            if is_idle && self.busy_poll > Nanos(0) {
                let Some(time) = self.spin(deadline, buffers, &mut completions) else { continue };
                now = time;
                quiet_rounds = 0;
            }
            if is_idle && self.waker.try_sleep() {
                let timeout = if deadline == Nanos::MAX { deadline } else { deadline.since(now) };
                if quiet_rounds >= QUIET_ROUNDS
                    && self.sockets.in_use() > COALESCE_EVENTS_MAX
                    && timeout > Nanos(0)
                {
                    self.kernel.park_for_count(COALESCE_EVENTS_MAX, COALESCE_DELAY);
                } else if std::mem::take(&mut self.has_closing_send)
                    || stage_group.is_blocked_on_send()
                {
                    self.kernel.park(timeout);
                } else {
                    self.kernel.park_ignoring_small_sends(timeout);
                }
            } else {
                self.kernel.submit();
            }
        }
    }

    /// Polls for up to `busy_poll`. Returns the current time if the loop should sleep, because
    /// nothing has happened.
    fn spin(
        &mut self,
        deadline: Nanos,
        buffers: &mut BufferPool,
        completions: &mut Vec<Completion>,
    ) -> Option<Nanos> {
        let end = clock::now().plus(self.busy_poll);
        loop {
            self.kernel.poll();
            self.kernel.reap(buffers, completions);
            match clock::now() {
                now if !completions.is_empty() || self.waker.is_notified() || now >= deadline => {
                    return None;
                }
                now if now >= end => return Some(now),
                _ => std::hint::spin_loop(),
            }
        }
    }

    /// Handles all events since the last round. Returns the time of this round.
    fn process_events<S: StageGroup>(
        &mut self,
        completions: &mut Vec<Completion>,
        buffers: &mut BufferPool,
        stage_group: &mut S,
    ) -> Nanos {
        let now = clock::now();
        self.kernel.reap(buffers, completions);
        for completion in completions.drain(..) {
            match completion.kind {
                RequestKind::Ignored | RequestKind::Wake => {}
                RequestKind::Accept => self.on_accept(now, completion, stage_group),
                RequestKind::Receive => self.on_receive(now, completion, buffers, stage_group),
                RequestKind::Send => self.on_send(now, completion, stage_group),
                RequestKind::Connect => self.on_connect(now, completion, stage_group),
                RequestKind::Disk => self.on_disk(now, completion, stage_group),
                RequestKind::Datagrams => self.on_datagrams(now, completion, stage_group),
            }
        }
        for _ in 0..self.balancer.queued_count() {
            let Some(client) = self.balancer.receive() else { break };
            self.add_client(now, client, stage_group);
        }
        for _ in 0..self.local_events.len() {
            match self.local_events.pop_front().expect("the queue has this many events") {
                LocalEvent::Sent(conn, buffer) => {
                    stage_group.on_net(now, NetEvent::Sent { conn, buffer }, self)
                }
                LocalEvent::DialFailed(token) => {
                    stage_group.on_net(
                        now,
                        NetEvent::DialFailed { token, reason: CloseReason::Broken },
                        self,
                    );
                }
                LocalEvent::Resumed(conn) => self.on_resumed(now, conn, stage_group),
                LocalEvent::Release(slot) => self.release_if_done(slot),
                LocalEvent::Disk(event) => stage_group.on_disk(now, event, self),
            }
        }
        while let Some(event) = self.files.as_mut().and_then(|files| files.file_worker.poll()) {
            stage_group.on_disk(now, event, self);
        }
        self.run_timers(now);
        now
    }

    /// Waits up to `SHUTDOWN_TIMEOUT` for pending sends and disk operations. Then waits until the
    /// kernel no longer uses any of the loop's buffers.
    fn shut_down<S: StageGroup>(&mut self, buffers: &mut BufferPool, stage_group: &mut S) {
        let deadline = clock::now().plus(SHUTDOWN_TIMEOUT);
        let mut completions = Vec::new();
        loop {
            self.waker.mark_awake();
            self.process_events(&mut completions, buffers, stage_group);
            let is_sending =
                self.sockets.iter().any(|socket| socket.is_sending && socket.phase != Phase::Dead);
            let remaining = deadline.since(clock::now());
            if remaining.0 == 0 || !is_sending && self.pending_disk_ops == 0 {
                break;
            }
            self.start_writes();
            if self.waker.try_sleep() { self.kernel.park(remaining) } else { self.kernel.submit() }
        }
        self.kernel.drain();
    }
}
