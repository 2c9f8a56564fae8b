//! `JobContext`: a client pool with helpers for the steps that jobs have in common.

use std::net::SocketAddr;
use std::ops::Range;

use hdrhistogram::Histogram;

use crate::clock::{Clock, MILLI, SECOND};
use crate::load::error::RunError;
use crate::load::pool::{
    ClientEvent, ClientPool, ClientProtocol, ClientSettings, Event, NODE_EXISTS, Request,
};
use crate::load::record::{code_name, histogram, record};
use crate::plan::Plan;
use crate::types::Protocol;

pub const CONNECT_TIMEOUT: u64 = 120 * SECOND;
pub const SESSION_MS: u32 = 30_000;

/// The maximum number of attempts for a request that must succeed.
const ATTEMPTS_MAX: usize = 10;
const RETRY_PAUSE: u64 = 200 * MILLI;

/// The reason why `JobContext::run_until` ended before its callback returned `Ok(true)`.
#[derive(Debug, thiserror::Error)]
pub enum WaitError {
    #[error("timed out")]
    TimedOut,
    #[error("{0}")]
    Failed(String),
}

/// Converts the result of `JobContext::run_until` to the problems that the job reports. A timeout
/// is not a problem, because the deadline is the end of the measurement window.
pub fn connection_problems(result: Result<(), WaitError>) -> Vec<String> {
    match result {
        Err(WaitError::Failed(error)) => vec![format!("a client lost its connection: {error}")],
        Ok(()) | Err(WaitError::TimedOut) => Vec::new(),
    }
}

pub struct BatchResult {
    pub failed_indexes: Vec<usize>,
    /// The number of watch notifications that arrived while the requests were outstanding.
    pub notifications: u64,
    pub latency: Histogram<u64>,
}

pub struct JobContext<'a, T> {
    pub plan: &'a Plan,
    pub clock: Clock,
    pub pool: ClientPool<T>,
}

impl<'a, T: ClientProtocol> JobContext<'a, T> {
    pub fn new(plan: &'a Plan, session_ms: u32) -> Result<JobContext<'a, T>, RunError> {
        let clock = Clock::start();
        let settings = ClientSettings {
            value: vec![b'v'; plan.keys().value_size()],
            session_ms,
            security: plan.servers().security().clone(),
        };
        let pool = ClientPool::new(clock, settings).map_err(RunError::epoll)?;
        Ok(JobContext { plan, clock, pool })
    }

    /// Like `new`, but also connects the plan's clients. Their indexes are `own_clients`.
    pub fn connect(plan: &'a Plan, session_ms: u32) -> Result<JobContext<'a, T>, RunError> {
        let mut ctx = JobContext::new(plan, session_ms)?;
        ctx.connect_clients(plan.clients().conns())?;
        Ok(ctx)
    }

    /// The indexes of the clients that `connect` has connected.
    pub fn own_clients(&self) -> Range<usize> {
        0..self.plan.clients().conns()
    }

    /// Connects one more client, and returns its index.
    pub fn connect_client(&mut self) -> Result<usize, RunError> {
        Ok(self.connect_clients(1)?.start)
    }

    /// Connects `count` more clients, spread evenly over the servers. Returns their indexes.
    pub fn connect_clients(&mut self, count: usize) -> Result<Range<usize>, RunError> {
        let servers = self.plan.servers();
        self.connect_to((0..count).map(|index| servers.address_for(index)))
    }

    /// Connects one more client to each of `servers`. Returns their indexes.
    pub fn connect_to(
        &mut self,
        servers: impl Iterator<Item = SocketAddr>,
    ) -> Result<Range<usize>, RunError> {
        let indexes = Vec::from_iter(servers.map(|server| self.pool.add(server)));
        let first_client = indexes.first().copied().unwrap_or(0);
        let count = indexes.len();

        let mut remaining_handshakes = count;
        let deadline = self.clock.now() + CONNECT_TIMEOUT;
        let result = self.run_until(deadline, |_, ClientEvent { event, .. }| {
            remaining_handshakes -= usize::from(event == Event::Ready);
            if event == Event::Disconnected { Err(()) } else { Ok(remaining_handshakes == 0) }
        });
        result.map(|()| first_client..first_client + count).map_err(handshake_error)
    }

    /// Waits until a reconnecting client has finished its handshake.
    pub fn wait_until_ready(&mut self, client: usize) -> Result<(), RunError> {
        let deadline = self.clock.now() + self.plan.clients().timeout_ns();
        let result = self.run_until(deadline, |_, client_event| match client_event.event {
            Event::Ready if client_event.client == client => Ok(true),
            Event::Disconnected if client_event.client == client => Err(()),
            _ => Ok(false),
        });
        result.map_err(handshake_error)
    }

    /// Opens a session or lease for each of `clients`.
    pub fn open_sessions(&mut self, clients: Range<usize>) -> Result<(), RunError> {
        self.send_all(
            clients,
            Request::OpenSession,
            CONNECT_TIMEOUT,
            "sessions or leases could not be opened",
        )
    }

    /// Sends `request` from each of `clients`, and waits until all requests have succeeded. An
    /// error message consists of the number of unanswered requests, followed by `description`.
    pub fn send_all(
        &mut self,
        clients: impl Iterator<Item = usize>,
        request: Request<'_>,
        timeout: u64,
        description: &str,
    ) -> Result<(), RunError> {
        const TAG: u32 = 0x7fff_0002;
        let mut remaining_responses = 0;
        for client in clients {
            self.pool.send(client, request, TAG);
            remaining_responses += 1;
        }

        let mut error_code = 0;
        let deadline = self.clock.now() + timeout;
        let result = self.run_until(deadline, |_, client_event| match client_event.event {
            Event::Done { tag: TAG, code, .. } => {
                error_code = code;
                remaining_responses -= 1;
                if code == 0 { Ok(remaining_responses == 0) } else { Err(()) }
            }
            Event::Disconnected => Err(()),
            _ => Ok(false),
        });

        result.map_err(|error| {
            let reason = if error_code == 0 {
                error.to_string()
            } else {
                code_name(self.plan.protocol(), error_code)
            };
            RunError::Prepare(format!("{remaining_responses} {description}: {reason}"))
        })
    }

    /// Waits for events, at most until `deadline`, and returns them.
    pub fn poll(&mut self, deadline: u64) -> Result<Vec<ClientEvent>, RunError> {
        let mut events = Vec::new();
        self.pool.turn(deadline, &mut events).map_err(RunError::epoll)?;
        Ok(events)
    }

    /// Passes events to `on_event` until it returns `Ok(true)` or the deadline passes. If
    /// `on_event` fails, the returned error contains the pool's last connection error.
    pub fn run_until(
        &mut self,
        deadline: u64,
        mut on_event: impl FnMut(&mut ClientPool<T>, ClientEvent) -> Result<bool, ()>,
    ) -> Result<(), WaitError> {
        loop {
            let events =
                self.poll(deadline).map_err(|error| WaitError::Failed(error.to_string()))?;
            for client_event in events {
                match on_event(&mut self.pool, client_event) {
                    Ok(false) => {}
                    // Drop the other events of this poll. They belong to the step of the job that
                    // has just finished.
                    Ok(true) => return Ok(()),
                    Err(()) => return Err(WaitError::Failed(self.pool.take_error())),
                }
            }

            if self.clock.now() >= deadline {
                return Err(WaitError::TimedOut);
            }
        }
    }

    /// Describes the connection that was lost last, as a problem of the job.
    pub fn lost_connection(&mut self) -> String {
        format!("a client lost its connection: {}", self.pool.take_error())
    }

    /// Waits for `nanos` nanoseconds while the pool keeps sending heartbeats. Discards all events.
    pub fn pause(&mut self, nanos: u64) {
        let _ = self.run_until(self.clock.now() + nanos, |_, _| Ok(false));
    }

    /// Sends a request, and returns the code and the numeric value of its response.
    fn exchange(&mut self, client: usize, request: Request<'_>) -> Result<(i32, i64), WaitError> {
        const TAG: u32 = 0x7fff_0001;
        self.pool.send(client, request, TAG);

        let mut response = (0, 0);
        self.run_until(self.clock.now() + self.plan.clients().timeout_ns(), |_, client_event| {
            match client_event.event {
                Event::Done { tag: TAG, code, value } if client_event.client == client => {
                    response = (code, value);
                    Ok(true)
                }
                Event::Disconnected if client_event.client == client => Err(()),
                _ => Ok(false),
            }
        })?;
        Ok(response)
    }

    /// Sends a request and waits for the response. Any error code except `NODE_EXISTS` is a
    /// failure. `description` names the action in error messages.
    pub fn call(
        &mut self,
        client: usize,
        request: Request<'_>,
        description: &str,
    ) -> Result<(), RunError> {
        match self.exchange(client, request) {
            Ok((0 | NODE_EXISTS, _)) => Ok(()),
            Ok((code, _)) => {
                let code = code_name(self.plan.protocol(), code);
                Err(RunError::Prepare(format!(
                    "cannot {description}: the server responded with {code}"
                )))
            }
            Err(error) => Err(RunError::Prepare(format!("{description}: {error}"))),
        }
    }

    /// Sends a request and returns the numeric value of its response.
    pub fn query_number(&mut self, client: usize, request: Request<'_>) -> Result<i64, RunError> {
        self.exchange(client, request)
            .map(|(_, value)| value)
            .map_err(|error| RunError::Prepare(error.to_string()))
    }

    /// Sends `count` requests from `clients`, with at most `in_flight_max` outstanding per client.
    /// `send` is called with the pool, a client and the index of a request. It must send that
    /// request with the index as its tag.
    pub fn run_batch(
        &mut self,
        clients: Range<usize>,
        count: usize,
        in_flight_max: usize,
        mut send: impl FnMut(&mut ClientPool<T>, usize, usize),
    ) -> Result<BatchResult, RunError> {
        let clock = self.clock;
        let mut sent_at = Vec::with_capacity(count);
        let mut send_next = |pool: &mut ClientPool<T>, client: usize, sent_at: &mut Vec<u64>| {
            if sent_at.len() < count {
                sent_at.push(clock.now());
                send(pool, client, sent_at.len() - 1);
            }
        };

        let initial_count = in_flight_max.saturating_mul(clients.len()).min(count);
        for client in clients.cycle().take(initial_count) {
            send_next(&mut self.pool, client, &mut sent_at);
        }

        let mut result =
            BatchResult { failed_indexes: Vec::new(), notifications: 0, latency: histogram() };
        let mut remaining_responses = count;
        let mut deadline = clock.now() + self.plan.clients().timeout_ns();
        while remaining_responses > 0 {
            let to_run_error = move |error: String| {
                RunError::Prepare(format!("{remaining_responses} of {count} requests: {error}"))
            };
            if clock.now() >= deadline {
                return Err(to_run_error("timed out".into()));
            }

            // Handle all polled events, because a watch notification may follow the last response.
            for client_event in self.poll(deadline)? {
                match client_event.event {
                    Event::Done { tag, code, .. } if (tag as usize) < sent_at.len() => {
                        record(&mut result.latency, client_event.time - sent_at[tag as usize]);
                        if code != 0 && code != NODE_EXISTS {
                            result.failed_indexes.push(tag as usize);
                        }
                        remaining_responses -= 1;
                        deadline = client_event.time + self.plan.clients().timeout_ns();
                        send_next(&mut self.pool, client_event.client, &mut sent_at);
                    }
                    Event::WatchFired => result.notifications += 1,
                    Event::Disconnected => return Err(to_run_error(self.pool.take_error())),
                    _ => {}
                }
            }
        }
        Ok(result)
    }

    /// Like `run_batch`, but tries each request up to `ATTEMPTS_MAX` times, because the server may
    /// be busy. `send` gets an additional argument, the tag that it must use.
    pub fn run_batch_with_retries(
        &mut self,
        clients: Range<usize>,
        count: usize,
        in_flight_max: usize,
        mut send: impl FnMut(&mut ClientPool<T>, usize, usize, u32),
        description: &str,
    ) -> Result<(), RunError> {
        let mut pending_indexes: Vec<usize> = (0..count).collect();
        for _ in 0..ATTEMPTS_MAX {
            let send_one = |pool: &mut ClientPool<T>, client, index: usize| {
                send(pool, client, pending_indexes[index], index as u32)
            };
            let result =
                self.run_batch(clients.clone(), pending_indexes.len(), in_flight_max, send_one)?;

            pending_indexes =
                result.failed_indexes.into_iter().map(|index| pending_indexes[index]).collect();
            if pending_indexes.is_empty() {
                return Ok(());
            }
            self.pause(RETRY_PAUSE);
        }

        Err(RunError::Prepare(format!(
            "{} of {count} {description} in {ATTEMPTS_MAX} attempts",
            pending_indexes.len()
        )))
    }

    /// Creates `count` keys through `own_clients`, with at most `in_flight_max`
    /// outstanding requests per client. `key_at` maps an index to the name of a key.
    pub fn create_keys(
        &mut self,
        count: usize,
        in_flight_max: usize,
        key_at: impl Fn(usize) -> String,
    ) -> Result<(), RunError> {
        let create = |pool: &mut ClientPool<T>, client, index, tag| {
            pool.send(client, Request::create(&key_at(index)), tag);
        };
        self.run_batch_with_retries(
            self.own_clients(),
            count,
            in_flight_max,
            create,
            "keys could not be created",
        )
    }

    /// Returns the parent path of the job's keys. With ZooKeeper, client 0 also creates the znode
    /// at that path.
    pub fn create_root(&mut self) -> Result<String, RunError> {
        let root = self.plan.keys().root().to_string();
        if self.plan.protocol() == Protocol::Zk {
            self.call(0, Request::create(&root), "create the parent of the keys")?;
        }
        Ok(root)
    }
}

fn handshake_error(error: WaitError) -> RunError {
    match error {
        WaitError::TimedOut => RunError::Connect("the handshake timed out".into()),
        WaitError::Failed(reason) => RunError::Connect(reason),
    }
}
