//! `JobContext`: a client pool with helpers for the steps that jobs have in common.

use std::ops::Range;

use hdrhistogram::Histogram;

use super::{CONNECT_TIMEOUT, NODE_EXISTS, local_error};
use crate::clock::{Clock, MILLI};
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, ClientSettings, Event, Request};
use crate::load::record::{code_name, histogram, record};
use crate::plan::Plan;
use crate::types::Protocol;

/// The maximum number of attempts for a request that must succeed.
const ATTEMPTS_MAX: usize = 10;
const RETRY_PAUSE: u64 = 200 * MILLI;

pub(crate) struct BatchResult {
    /// Indices of the failed requests.
    pub failed: Vec<usize>,
    /// The number of watches that fired during the batch.
    pub notifications: u64,
}

pub(crate) struct JobContext<'a, T> {
    pub plan: &'a Plan,
    pub clock: Clock,
    pub pool: ClientPool<T>,
    pub events: Vec<ClientEvent>,
}

impl<'a, T: ClientProtocol> JobContext<'a, T> {
    pub(crate) fn new(plan: &'a Plan, session_ms: u32) -> Result<JobContext<'a, T>, RunError> {
        let clock = Clock::start();
        let settings = ClientSettings { value: vec![b'v'; plan.value_size], session_ms, access: plan.access.clone() };
        let pool = ClientPool::new(clock, settings).map_err(local_error)?;
        Ok(JobContext { plan, clock, pool, events: Vec::new() })
    }

    /// Connects `count` clients, spread evenly over the servers. Returns the index of the first client.
    pub(crate) fn connect_clients(&mut self, count: usize) -> Result<usize, RunError> {
        let servers = &self.plan.servers;
        let first_client = (0..count).map(|index| self.pool.add(servers[index % servers.len()])).min().unwrap_or(0);
        let deadline = self.clock.now() + CONNECT_TIMEOUT;
        let mut pending = count;
        self.run_until(deadline, |_, received| {
            pending -= usize::from(received.event == Event::Ready);
            if received.event == Event::Disconnected { Err(()) } else { Ok(pending == 0) }
        })
        .map_err(|error| RunError::Connect(error.unwrap_or("the handshake timed out for some clients".into())))?;
        Ok(first_client)
    }

    /// Waits until a reconnecting client has finished its handshake.
    pub(crate) fn wait_until_ready(&mut self, client: usize) -> Result<(), RunError> {
        let result = self.run_until(self.clock.now() + self.plan.timeout(), |_, received| match received.event {
            Event::Ready if received.client == client => Ok(true),
            Event::Disconnected if received.client == client => Err(()),
            _ => Ok(false),
        });
        result.map_err(|error| RunError::Connect(error.unwrap_or("the handshake timed out".into())))
    }

    /// Opens a session or lease for each of `count` clients, starting at `first_client`.
    pub(crate) fn open_sessions(&mut self, first_client: usize, count: usize) -> Result<(), RunError> {
        self.open_sessions_with(first_client, count, Request::OpenSession)
    }

    /// Like `open_sessions`, but sends `request` to open each session.
    pub(crate) fn open_sessions_with(
        &mut self,
        first_client: usize,
        count: usize,
        request: Request<'_>,
    ) -> Result<(), RunError> {
        const TAG: u32 = 0x7fff_0002;
        (first_client..first_client + count).for_each(|client| self.pool.send(client, request, TAG));
        let (mut pending, mut error_code) = (count, 0);
        let deadline = self.clock.now() + CONNECT_TIMEOUT;
        let result = self.run_until(deadline, |_, received| match received.event {
            Event::Done { tag: TAG, code, .. } => {
                error_code = code;
                pending -= 1;
                if code == 0 { Ok(pending == 0) } else { Err(()) }
            }
            Event::Disconnected => Err(()),
            _ => Ok(false),
        });
        result.map_err(|error| {
            let error = match error_code {
                0 => error.unwrap_or("timed out".into()),
                code => code_name(self.plan.target, code),
            };
            RunError::Prepare(format!("{pending} sessions or leases could not be opened: {error}"))
        })
    }

    /// Passes events to `on_event` until it returns true. Returns `Err(None)` at the deadline, and `Err(Some(_))` if `on_event`
    /// or polling fails.
    pub(crate) fn run_until(
        &mut self,
        deadline: u64,
        mut on_event: impl FnMut(&mut ClientPool<T>, ClientEvent) -> Result<bool, ()>,
    ) -> Result<(), Option<String>> {
        loop {
            self.pool.turn(deadline, &mut self.events).map_err(|error| Some(error.to_string()))?;
            for received in std::mem::take(&mut self.events) {
                match on_event(&mut self.pool, received) {
                    Ok(false) => {}
                    // Drop the remaining events of this turn, which belong to the finished step.
                    Ok(true) => return Ok(()),
                    Err(()) => return Err(Some(self.pool.take_error())),
                }
            }
            if self.clock.now() >= deadline {
                return Err(None);
            }
        }
    }

    /// Waits for `nanos` while the pool keeps sending heartbeats. Discards all events.
    pub(crate) fn pause(&mut self, nanos: u64) {
        let _ = self.run_until(self.clock.now() + nanos, |_, _| Ok(false));
    }

    /// Sends a request, waits for the response and returns its arrival time. Any error code except `NODE_EXISTS` is a failure.
    pub(crate) fn call(&mut self, client: usize, request: Request<'_>, description: &str) -> Result<u64, RunError> {
        const TAG: u32 = 0x7fff_0001;
        self.pool.send(client, request, TAG);
        let deadline = self.clock.now() + self.plan.timeout();
        let (mut result_code, mut done_at) = (0, 0);
        let result = self.run_until(deadline, |_, received| match received.event {
            Event::Done { tag: TAG, code, .. } if received.client == client => {
                (result_code, done_at) = (code, received.time);
                Ok(true)
            }
            Event::Disconnected if received.client == client => Err(()),
            _ => Ok(false),
        });
        match result {
            Ok(()) if result_code == 0 || result_code == NODE_EXISTS => Ok(done_at),
            Ok(()) => {
                let code = code_name(self.plan.target, result_code);
                Err(RunError::Prepare(format!("cannot {description}: the server responded with {code}")))
            }
            Err(error) => Err(RunError::Prepare(format!("{description}: {}", error.unwrap_or("timed out".into())))),
        }
    }

    /// Sends a request and returns the numeric value of its response.
    pub(crate) fn query_number(&mut self, client: usize, request: Request<'_>) -> Result<i64, RunError> {
        const TAG: u32 = 0x7fff_0003;
        self.pool.send(client, request, TAG);
        let mut number = None;
        let result = self.run_until(self.clock.now() + self.plan.timeout(), |_, received| match received.event {
            Event::Done { tag: TAG, value, .. } if received.client == client => {
                number = Some(value);
                Ok(true)
            }
            Event::Disconnected if received.client == client => Err(()),
            _ => Ok(false),
        });
        let to_error = |error: Option<String>| RunError::Prepare(error.unwrap_or("timed out".into()));
        result.map_err(to_error)?;
        number.ok_or_else(|| to_error(None))
    }

    /// Sends `count` requests from `clients`, with at most `in_flight` outstanding per client. `send` must tag each request with
    /// its index.
    pub(crate) fn run_batch(
        &mut self,
        clients: Range<usize>,
        count: usize,
        in_flight: usize,
        mut send: impl FnMut(&mut ClientPool<T>, usize, usize),
        latency: &mut Histogram<u64>,
    ) -> Result<BatchResult, RunError> {
        let clock = self.clock;
        let (mut sent_at, mut next, mut pending) = (vec![0; count], 0, count);
        let mut result = BatchResult { failed: Vec::new(), notifications: 0 };
        let mut send_next = |pool: &mut ClientPool<T>, client: usize, sent_at: &mut Vec<u64>| {
            if next < count {
                sent_at[next] = clock.now();
                send(pool, client, next);
                next += 1;
            }
        };
        let initial_count = in_flight.saturating_mul(clients.len()).min(count);
        for client in clients.cycle().take(initial_count) {
            send_next(&mut self.pool, client, &mut sent_at);
        }
        let mut deadline = clock.now() + self.plan.timeout();
        while pending > 0 {
            let remaining = pending;
            let to_error = |error: String| RunError::Prepare(format!("{remaining} of {count} requests: {error}"));
            if clock.now() >= deadline {
                return Err(to_error("timed out".into()));
            }
            self.pool.turn(deadline, &mut self.events).map_err(local_error)?;
            // Handle all events of the turn, because a watch may fire after the last response.
            for received in std::mem::take(&mut self.events) {
                match received.event {
                    Event::Done { tag, code, .. } if (tag as usize) < count => {
                        record(latency, received.time - sent_at[tag as usize]);
                        if code != 0 && code != NODE_EXISTS {
                            result.failed.push(tag as usize);
                        }
                        pending -= 1;
                        deadline = received.time + self.plan.timeout();
                        send_next(&mut self.pool, received.client, &mut sent_at);
                    }
                    Event::WatchFired => result.notifications += 1,
                    Event::Disconnected => return Err(to_error(self.pool.take_error())),
                    _ => {}
                }
            }
        }
        Ok(result)
    }

    /// Like `run_batch`, but retries failed requests, because the server may be busy. Fails after `ATTEMPTS_MAX` attempts.
    pub(crate) fn run_batch_with_retries(
        &mut self,
        clients: Range<usize>,
        count: usize,
        in_flight: usize,
        mut send: impl FnMut(&mut ClientPool<T>, usize, usize, u32),
        description: &str,
    ) -> Result<(), RunError> {
        let mut remaining: Vec<usize> = (0..count).collect();
        for _ in 0..ATTEMPTS_MAX {
            let send_one =
                |pool: &mut ClientPool<T>, client, index: usize| send(pool, client, remaining[index], index as u32);
            let failed =
                self.run_batch(clients.clone(), remaining.len(), in_flight, send_one, &mut histogram())?.failed;
            remaining = failed.into_iter().map(|index| remaining[index]).collect();
            if remaining.is_empty() {
                return Ok(());
            }
            self.pause(RETRY_PAUSE);
        }
        let error = format!("{} of {count} {description} in {ATTEMPTS_MAX} attempts", remaining.len());
        Err(RunError::Prepare(error))
    }

    /// Creates `count` keys, using all clients in parallel.
    pub(crate) fn create_keys(
        &mut self,
        first_client: usize,
        count: usize,
        key: impl Fn(usize) -> String,
    ) -> Result<(), RunError> {
        let clients = first_client..first_client + self.plan.conns;
        let create = |pool: &mut ClientPool<T>, client, index, tag| {
            pool.send(client, Request::Create { key: &key(index), ephemeral: false }, tag);
        };
        self.run_batch_with_retries(clients, count, 1, create, "keys could not be created")
    }

    /// Returns the directory of the keys, and creates it if the protocol has directories.
    pub(crate) fn create_root(&mut self, client: usize) -> Result<String, RunError> {
        let prefix = &self.plan.prefix;
        let root = prefix.rsplit_once('/').map_or("loadgen", |(root, _)| root).to_string();
        if self.plan.target == Protocol::Zk {
            self.call(client, Request::Create { key: &root, ephemeral: false }, "create the parent of the keys")?;
        }
        Ok(root)
    }
}
