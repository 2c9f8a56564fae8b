//! A client that sends as much as the servers accept.

use std::net::{IpAddr, SocketAddr};

use super::RAMP_TIME;
use crate::jobs::context::JobContext;
use crate::jobs::result::median;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event, MultiOp, Request};
use crate::plan::Plan;
use crate::types::{HeavyLoad, Protocol};

/// A session that a reconnecting client leaves behind expires after this time.
const SESSION_MS: u32 = 10_000;
const KEY_COUNT: usize = 10_000;
const WATCHES_PER_CONNECTION: usize = 1000;
/// The number of commands from which `time_of_one_command` takes the median.
const COMMAND_SAMPLES: usize = 9;
const TAG: u32 = 1;

/// The keys of a job.
pub struct Dataset<'a> {
    pub plan: &'a Plan,
    load: HeavyLoad,
    pub light_key: String,
    pub heavy_key: String,
    /// The parent of `keys`, which lists and transactions use.
    pub folder: String,
    keys: Vec<String>,
}

impl Dataset<'_> {
    pub fn create<T: ClientProtocol>(
        plan: &Plan,
        load: HeavyLoad,
    ) -> Result<Dataset<'_>, RunError> {
        let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
        let root = ctx.create_root()?;
        let [light_key, heavy_key, folder] =
            ["light", "heavy", "neighbour"].map(|name| format!("{root}/{name}"));
        for key in [&light_key, &heavy_key, &folder] {
            ctx.call(0, Request::create(key), "create a key")?;
        }

        let count =
            if matches!(load, HeavyLoad::Lists | HeavyLoad::Transactions) { KEY_COUNT } else { 0 };
        let keys = Vec::from_iter((0..count).map(|number| format!("{folder}/{number:06}")));
        ctx.create_keys(count, 8, |index| keys[index].clone())?;
        Ok(Dataset { plan, load, light_key, heavy_key, folder, keys })
    }

    /// The writes of the largest transaction that the protocol's original server accepts.
    pub fn largest_transaction(&self) -> Vec<MultiOp<'_>> {
        let count = match self.plan.protocol() {
            Protocol::Zk => 10_000,
            Protocol::Etcd | Protocol::Native => 128,
            _ => 64,
        };
        self.keys.iter().take(count).map(|key| MultiOp::Put(key)).collect()
    }
}

/// What a heavy client has achieved.
pub struct Throughput {
    /// The successful requests per second, or the events for `HeavyLoad::Watchers`.
    pub rate: f64,
    /// The responses per second. For `HeavyLoad::Watchers`, it shows how far the writer outruns
    /// the events.
    pub response_rate: f64,
    pub errors: u64,
}

pub struct HeavyClient<'a, T> {
    pub ctx: JobContext<'a, T>,
    dataset: &'a Dataset<'a>,
    transaction: Vec<MultiOp<'a>>,
    /// The connections that send requests, and the number that each keeps pending.
    senders: Vec<usize>,
    pub depth: usize,
}

impl<'a, T: ClientProtocol> HeavyClient<'a, T> {
    pub fn connect(
        dataset: &'a Dataset<'a>,
        servers: &[SocketAddr],
        connection_count: usize,
        source: Option<IpAddr>,
    ) -> Result<HeavyClient<'a, T>, RunError> {
        let mut ctx = JobContext::new(dataset.plan, SESSION_MS)?;
        ctx.pool.source = source;
        let mut senders = ctx.connect_to(servers.iter().copied().cycle().take(connection_count))?;

        if dataset.load == HeavyLoad::Watchers {
            let count = connection_count * WATCHES_PER_CONNECTION;
            let first_client = senders.start;
            ctx.run_batch(senders, count, 64, |pool, _, index| {
                let client = first_client + index % connection_count;
                pool.send(client, Request::Watch(&dataset.heavy_key), index as u32);
            })?;
            senders = ctx.connect_clients(1)?;
        }

        let depth = match (dataset.load, dataset.plan.protocol()) {
            (_, Protocol::Consul) => 1,
            (HeavyLoad::Flood, _) => 512,
            (HeavyLoad::Transactions, Protocol::Etcd | Protocol::Native) => 16,
            _ => 1,
        };
        let transaction = dataset.largest_transaction();
        Ok(HeavyClient { ctx, dataset, transaction, senders: senders.collect(), depth })
    }

    fn send(&mut self, client: usize, count: usize) {
        let request = match self.dataset.load {
            HeavyLoad::Lists => {
                Request::List { prefix: &self.dataset.folder, limit: 0, is_stale: false }
            }
            HeavyLoad::Transactions => Request::Multi(&self.transaction),
            _ => Request::Put(&self.dataset.heavy_key),
        };
        self.ctx.pool.send_repeated(client, request, std::iter::repeat_n(TAG, count));
    }

    /// The median latency of a request on idle servers. It is 0 for a list, which is no atomic
    /// command: other requests can run in the middle of it.
    pub fn time_of_one_command(&mut self) -> Result<u64, RunError> {
        if self.dataset.load == HeavyLoad::Lists {
            return Ok(0);
        }

        let mut latencies = Vec::new();
        for _ in 0..COMMAND_SAMPLES {
            let start = self.ctx.clock.now();
            self.send(self.senders[0], 1);
            self.await_responses(1)?;
            latencies.push(self.ctx.clock.now() - start);
            self.ctx.pause(RAMP_TIME / 4);
        }
        Ok(median(&mut latencies))
    }

    /// Runs a closed loop, and measures the `duration` after `RAMP_TIME`.
    pub fn run(&mut self, duration: u64) -> Result<Throughput, RunError> {
        let load = self.dataset.load;
        let start = self.ctx.clock.now() + RAMP_TIME;
        let end = start + duration;
        self.senders.clone().into_iter().for_each(|client| self.send(client, self.depth));

        let mut count = 0_u64;
        let mut response_count = 0_u64;
        let mut errors = 0;
        while self.ctx.clock.now() < end {
            let mut idle_clients = Vec::new();
            for ClientEvent { client, event, time } in self.ctx.poll(end)? {
                let is_progress = match event {
                    Event::Done { tag: TAG, code, .. } => {
                        response_count += u64::from(time >= start);
                        errors += u64::from(code != 0);
                        match load {
                            HeavyLoad::Reconnects => self.ctx.pool.reset_session(client),
                            _ => idle_clients.push(client),
                        }
                        code == 0 && load != HeavyLoad::Watchers
                    }
                    Event::Ready => {
                        idle_clients.push(client);
                        false
                    }
                    Event::Disconnected => {
                        return Err(RunError::Prepare(self.ctx.lost_connection()));
                    }
                    _ => event == Event::WatchFired,
                };
                count += u64::from(is_progress && time >= start);
            }

            for clients in idle_clients.chunk_by(|a, b| a == b) {
                self.send(clients[0], clients.len());
            }
        }

        self.await_responses(self.senders.len() * self.depth)?;
        let per_second = |count| count as f64 * 1e9 / duration as f64;
        Ok(Throughput {
            rate: per_second(count),
            response_rate: per_second(response_count),
            errors,
        })
    }

    /// A connection that has just reconnected counts as a response.
    fn await_responses(&mut self, mut count: usize) -> Result<(), RunError> {
        let timeout = 6 * self.ctx.plan.clients().timeout_ns();
        let deadline = self.ctx.clock.now() + timeout;

        while count > 0 {
            let is_response = |event: &&ClientEvent| {
                matches!(event.event, Event::Done { tag: TAG, .. } | Event::Ready)
            };
            count -= self.ctx.poll(deadline)?.iter().filter(is_response).count();

            if self.ctx.clock.now() >= deadline {
                let reason = format!("{count} requests of the heavy client have no response");
                return Err(RunError::Prepare(reason));
            }
        }
        Ok(())
    }
}
