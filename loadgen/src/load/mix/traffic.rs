//! The event loop that sends and measures the operations of a mix.

use std::collections::VecDeque;
use std::ops::Range;

use super::Worker;
use super::connections::TIMEOUT_CHECK_INTERVAL;
use super::requests::Started;
use super::tag::Tag;
use crate::clock::SECOND;
use crate::drivers::{FinishedOp, Op, OpKind, Verdict};
use crate::load::engine::STOP_TIMEOUT;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event};
use crate::load::record::{CODE_CONNECTION_LOST, CODE_TIMEOUT, CODE_UNANSWERED};
use crate::load::recorder::Recorder;
use crate::load::source::{Arrival, Arrivals};
use crate::load::worker::{RunContext, UNSENT_GRACE_PERIOD, start_recording};
use crate::plan::mix::{Action, Operation};

struct PendingOp<'a> {
    started: Started<'a>,
    intended_at: u64,
    sent_at: u64,
    retries: u64,
}

#[derive(Default)]
struct ClientState<'a> {
    pending_op: Option<PendingOp<'a>>,
    is_in_idle_queue: bool,
}

/// Renews the leases of a group that has no operation for that, each three times per TTL.
struct Renewals {
    interval: u64,
    next_at: u64,
    count: usize,
}

struct GroupState {
    /// The clients that wait for an operation, each with the time since when. Some of them may
    /// have lost their connection.
    idle_clients: VecDeque<(usize, u64)>,
    /// `None` in a closed loop.
    arrivals: Option<Arrivals>,
    renewals: Option<Renewals>,
    has_more_ops: bool,
}

pub struct Traffic<'a, 'b, T> {
    worker: &'b mut Worker<'a, T>,
    recorder: Recorder,
    window: Range<u64>,
    groups: Vec<GroupState>,
    clients: Vec<ClientState<'a>>,
    pending_count: usize,
    next_timeout_check_at: u64,
}

/// The recorder takes the stamp of a compare-and-swap for its number of retries.
fn recorded_op(operation: &Operation) -> Op {
    let kind = if operation.is_read() { OpKind::Read } else { OpKind::CompareAndSwap };
    Op { kind, key: 0, stamp: 0 }
}

impl<T> Worker<'_, T> {
    fn group_state(&mut self, index: usize, warmup_start: u64) -> GroupState {
        let groups = &self.requests.clients.groups;
        let group = &groups[index];
        let has_more_ops = !group.spec.operations.is_empty();

        let schedule = self.run.plan.schedule();
        let arrivals = (schedule.is_open_loop() && has_more_ops).then(|| {
            let own_part = group.clients.len() as f64 / group.spec.clients as f64;
            let share = self.mix.share_of(group.spec) * own_part;
            // The threads and the groups take turns, instead of sending at the same moment.
            let group_turn = (index as f64 + 0.5) / groups.len() as f64;
            let turn = (group.shard.index as f64 + group_turn) / group.shard.count as f64;
            Arrivals::of_share(schedule, warmup_start, share, turn, self.pacing_rng.fork())
        });

        let lease = group.spec.lease.filter(|lease| lease.max_keys.is_none());
        let renewals = lease.filter(|_| !group.spec.has(Action::Renew)).map(|lease| {
            let interval = u64::from(lease.ttl_secs) * SECOND / 3 / group.clients.len() as u64;
            Renewals { interval, next_at: warmup_start, count: 0 }
        });
        GroupState { idle_clients: VecDeque::new(), arrivals, renewals, has_more_ops }
    }
}

impl<'a, 'b, T: ClientProtocol> Traffic<'a, 'b, T> {
    pub fn new(worker: &'b mut Worker<'a, T>, recorder: Recorder) -> Traffic<'a, 'b, T> {
        let warmup_start = worker.run.shared.warmup_start();
        let group_count = worker.requests.clients.groups.len();
        Traffic {
            recorder,
            window: worker.run.plan.schedule().window(warmup_start),
            groups: (0..group_count).map(|index| worker.group_state(index, warmup_start)).collect(),
            clients: worker.requests.clients.all.iter().map(|_| ClientState::default()).collect(),
            pending_count: 0,
            next_timeout_check_at: 0,
            worker,
        }
    }

    pub fn run(mut self) -> Result<(), RunError> {
        let RunContext { plan, clock, shared, .. } = self.worker.run;
        (0..self.clients.len()).for_each(|client| self.mark_idle(client, 0));
        self.worker.connections.pool.take_byte_counts();
        start_recording(plan, shared, &mut self.recorder);
        clock.sleep_until(shared.warmup_start());

        self.send_and_receive()?;

        let now = clock.now();
        self.abort_connections(now, u64::MAX, CODE_UNANSWERED);
        self.record_unsent_ops(now);
        self.record_bytes();
        self.recorder.end();
        if let Some(error) = self.worker.connections.last_error.take() {
            shared.incidents().on_connection_error(error);
        }
        Ok(())
    }

    fn send_and_receive(&mut self) -> Result<(), RunError> {
        let RunContext { plan, clock, shared, .. } = self.worker.run;
        let timeout = plan.clients().timeout_ns();
        let mut end = self.window.end;
        let mut give_up_at = end + timeout;
        let mut issue_until = end;
        if plan.schedule().is_open_loop() {
            issue_until += UNSENT_GRACE_PERIOD.min(timeout);
        }

        let mut events = Vec::new();
        loop {
            let now = clock.now();
            if shared.is_stopped() {
                end = end.min(now);
                issue_until = end;
                give_up_at = give_up_at.min(now + STOP_TIMEOUT);
            }

            let mut wake_at = self.run_timers(now).min(give_up_at);
            let mut has_more_ops = false;
            if now < issue_until {
                for group in 0..self.groups.len() {
                    wake_at = wake_at.min(self.issue(group));
                    has_more_ops |= self.groups[group].has_more_ops;
                }
            }
            if now >= give_up_at || (now >= end && !has_more_ops && self.pending_count == 0) {
                return Ok(());
            }

            self.worker.connections.turn(wake_at, &mut events)?;
            events.drain(..).for_each(|event| self.on_event(event));
        }
    }

    /// Returns the time of the next timer.
    fn run_timers(&mut self, now: u64) -> u64 {
        if now >= self.recorder.next_tick() {
            self.record_bytes();
            self.recorder.tick(now);
        }
        if now >= self.next_timeout_check_at {
            self.next_timeout_check_at = now + TIMEOUT_CHECK_INTERVAL;
            let timeout = self.worker.run.plan.clients().timeout_ns();
            self.abort_connections(now, now.saturating_sub(timeout), CODE_TIMEOUT);
        }

        let mut next_at = self.recorder.next_tick().min(self.next_timeout_check_at);
        let Worker { connections, requests, .. } = &mut *self.worker;
        for (state, group) in self.groups.iter_mut().zip(&requests.clients.groups) {
            let Some(renewals) = &mut state.renewals else { continue };
            while renewals.next_at <= now {
                let index = group.clients.start + renewals.count % group.clients.len();
                let client = requests.clients.all[index];
                requests.renew(&mut connections.pool, client, Tag::Renewal(index));
                renewals.count += 1;
                renewals.next_at += renewals.interval;
            }
            next_at = next_at.min(renewals.next_at);
        }
        next_at
    }

    /// Starts operations for as long as one is due and a client is idle. Returns the time at which
    /// the next is due, if a client is still idle.
    fn issue(&mut self, group: usize) -> u64 {
        while self.groups[group].has_more_ops
            && let Some((client, idle_since)) = self.first_idle_client(group)
        {
            let now = self.worker.run.clock.now();
            let state = &mut self.groups[group];
            let arrival = match &mut state.arrivals {
                Some(arrivals) => arrivals.next(now),
                None if now < self.window.end => Arrival::Due(now),
                None => Arrival::Exhausted,
            };

            match arrival {
                Arrival::Due(intended_at) => {
                    // If no client was idle when the operation became due, the delay is the
                    // server's fault. Otherwise it is loadgen's.
                    let due_at = state.arrivals.as_ref().map_or(now, |all| all.due_at(intended_at));
                    self.recorder.on_send(
                        intended_at,
                        idle_since > due_at,
                        due_at.max(idle_since)..now,
                    );
                    state.idle_clients.pop_front();
                    self.start(client, intended_at, now);
                }
                Arrival::WaitUntil(time) => return time,
                Arrival::Exhausted => state.has_more_ops = false,
            }
        }
        u64::MAX
    }

    /// Skips the clients without a connection. They become idle again when they have one.
    fn first_idle_client(&mut self, group: usize) -> Option<(usize, u64)> {
        let Worker { connections, requests, .. } = &*self.worker;
        let idle_clients = &mut self.groups[group].idle_clients;
        while let Some(&(client, _)) = idle_clients.front()
            && !connections.pool.is_ready(requests.clients.all[client].connection)
        {
            self.clients[client].is_in_idle_queue = false;
            idle_clients.pop_front();
        }
        idle_clients.front().copied()
    }

    fn mark_idle(&mut self, client: usize, now: u64) {
        let state = &mut self.clients[client];
        if state.pending_op.is_none() && !std::mem::replace(&mut state.is_in_idle_queue, true) {
            let group = self.worker.requests.clients.all[client].group;
            self.groups[group].idle_clients.push_back((client, now));
        }
    }

    fn start(&mut self, client: usize, intended_at: u64, now: u64) {
        let Worker { connections, requests, .. } = &mut *self.worker;
        let started = requests.start(&mut connections.pool, requests.clients.all[client]);

        let pending_op = Some(PendingOp { started, intended_at, sent_at: now, retries: 0 });
        self.clients[client] = ClientState { pending_op, is_in_idle_queue: false };
        self.pending_count += 1;
    }

    fn on_event(&mut self, ClientEvent { client: connection, event, time }: ClientEvent) {
        let Worker { connections, requests, .. } = &mut *self.worker;
        let pool = &mut connections.pool;
        match event {
            Event::Done { tag, code, value } => match tag.into() {
                Tag::Operation(client) => self.on_response(client, code, value as u64, time),
                Tag::Renewal(client) if let Some(&client) = requests.clients.all.get(client) => {
                    requests.on_renewal(pool, client, code)
                }
                Tag::SharedLease(index) if code == 0 => {
                    requests.leases.on_shared_lease_granted(index)
                }
                _ => {}
            },
            Event::WatchFired | Event::KeyChanged { .. } => {
                self.recorder.on_events(time, 1);
                requests.on_watch_event(pool, connection);
            }
            Event::Ready => {
                requests.restore_watches(pool, connection);
                self.clients_of(connection).for_each(|client| self.mark_idle(client, time));
            }
            Event::Disconnected => self.on_disconnect(connection, CODE_CONNECTION_LOST, time),
        }
    }

    fn clients_of(&self, connection: usize) -> std::vec::IntoIter<usize> {
        self.worker.requests.clients.connections[connection].clients.clone().into_iter()
    }

    fn on_response(&mut self, client: usize, code: i32, revision: u64, now: u64) {
        let Worker { connections, requests, .. } = &mut *self.worker;
        let state = self.clients.get_mut(client);
        let Some(pending_op) = state.and_then(|state| state.pending_op.as_mut()) else { return };

        let sender = requests.clients.all[client];
        let started = &mut pending_op.started;
        match requests.on_response(&mut connections.pool, sender, started, code, revision) {
            None => pending_op.retries += 1,
            Some(verdict) => {
                self.finish(client, verdict, now);
                self.mark_idle(client, now);
            }
        }
    }

    /// Records the client's operation, if it has one.
    fn finish(&mut self, client: usize, verdict: Verdict, now: u64) {
        let Some(pending_op) = self.clients[client].pending_op.take() else { return };
        let PendingOp { started, intended_at, sent_at, retries } = pending_op;
        self.pending_count -= 1;

        let finished_op = FinishedOp {
            client: client as u32,
            op: recorded_op(started.operation),
            intended_at,
            sent_at,
            finished_at: now,
            verdict,
            revision: 0,
            stamp: retries,
        };
        self.recorder.on_named_end(started.name, &finished_op);
        self.worker.requests.finish(started, verdict);
    }

    fn on_disconnect(&mut self, connection: usize, code: i32, now: u64) {
        self.recorder.on_disconnect();
        let verdict = Verdict::Unknown(code);
        self.clients_of(connection).for_each(|client| self.finish(client, verdict, now));
    }

    /// Closes the connections on which an operation has been pending since before `sent_before`.
    fn abort_connections(&mut self, now: u64, sent_before: u64, code: i32) {
        for client in 0..self.clients.len() {
            if self.clients[client].pending_op.as_ref().is_some_and(|op| op.sent_at < sent_before) {
                let connection = self.worker.requests.clients.all[client].connection;
                self.worker.connections.abort(connection, now);
                self.on_disconnect(connection, code, now);
            }
        }
    }

    fn record_unsent_ops(&mut self, now: u64) {
        for (group, state) in self.groups.iter_mut().enumerate() {
            while let Some(arrivals) = &mut state.arrivals
                && let Arrival::Due(intended_at) = arrivals.next(now)
            {
                let operation = self.worker.requests.choose_operation(group);
                self.recorder.on_unsent(&recorded_op(operation), intended_at, now);
            }
        }
    }

    fn record_bytes(&mut self) {
        let (bytes_in, bytes_out) = self.worker.connections.pool.take_byte_counts();
        self.recorder.on_bytes(bytes_in, bytes_out);
    }
}
