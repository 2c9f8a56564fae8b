//! Well-behaved clients for any protocol, which check each response and measure its latency.
//!
//! Each client is the only writer of one counter. It writes the counter through one member and
//! reads it linearizably through the next member, so it knows which values the read may return.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::connection::{Connection, Protocol, Target};

/// How long a client pauses after each pair of a write and a read.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Shared {
    is_stopping: AtomicBool,
    outage_ends_at: Mutex<Option<Instant>>,
    violation: OnceLock<String>,
    /// The number of writes that the subsequent read has confirmed by returning their value.
    confirmed_writes: AtomicU64,
}

pub struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Report>>,
}

impl Clients {
    /// Starts one client thread for each target. The target's user must be allowed to read and
    /// write the keys with the prefix `good/`. For ZooKeeper, the znode `/good` must exist.
    pub fn start(targets: Vec<Target>) -> Clients {
        let shared = Arc::new(Shared::default());
        let spawn = |(index, target)| {
            let client = Client::new(index, target, shared.clone());
            thread::spawn(move || client.run())
        };
        Clients { threads: targets.into_iter().enumerate().map(spawn).collect(), shared }
    }

    /// Excludes errors and latencies from the reports for the next `duration`. The values that
    /// reads return are still checked.
    pub fn expect_outage(&self, duration: Duration) {
        *self.shared.outage_ends_at.lock().expect("not poisoned") = Some(Instant::now() + duration);
    }

    /// The number of writes that the subsequent read has confirmed by returning their value.
    pub fn confirmed_writes(&self) -> u64 {
        self.shared.confirmed_writes.load(Ordering::Relaxed)
    }

    /// Fails if a client has received an incorrect response.
    pub fn check(&self) -> Result<()> {
        self.shared.violation.get().map_or(Ok(()), |violation| Err(anyhow!("{violation}")))
    }

    pub fn stop(mut self) -> Result<Vec<Report>> {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        let reports: Result<_, _> = self.threads.drain(..).map(JoinHandle::join).collect();
        self.check()?;
        reports.map_err(|_| anyhow!("a well-behaved client has panicked"))
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }
}

/// The request statistics of one client, excluding expected outages.
pub struct Report {
    protocol: Protocol,
    /// The latencies of all requests, including failed ones. The client sorts them when it stops.
    latencies: Vec<Duration>,
    error_count: usize,
    last_error: String,
}

impl Report {
    fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.latencies.len() * percent).div_ceil(100);
        self.latencies[..rank].last().copied().unwrap_or_default()
    }

    /// Fails if the p99 latency exceeds `p99_limit`, if more than 1% of the requests have failed,
    /// or if there were no requests.
    pub fn check(&self, p99_limit: Duration) -> Result<()> {
        let was_served =
            !self.latencies.is_empty() && self.error_count * 100 <= self.latencies.len();
        ensure!(was_served, "a well-behaved client was not served: {self}");
        ensure!(
            self.percentile(99) <= p99_limit,
            "the p99 of a well-behaved client is above {p99_limit:?}: {self}"
        );
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { protocol, latencies, error_count, last_error } = self;
        let [p50, p99, max] = [50, 99, 100].map(|percent| self.percentile(percent));
        let count = latencies.len();
        write!(
            f,
            "{protocol:?}: {count} requests, p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}, \
             {error_count} errors"
        )?;
        if *error_count > 0 { write!(f, " (the last: {last_error})") } else { Ok(()) }
    }
}

/// Tracks which values a read of the counter may return. A missing key counts as 0.
#[derive(Debug, Default)]
struct Counter {
    current_value: u64,
    /// The values of writes whose outcome is unknown. Each of these writes may still take effect
    /// once, at any time.
    unknown_writes: BTreeSet<u64>,
}

impl Counter {
    fn accepts(&mut self, value: &[u8]) -> bool {
        let Ok(value) = String::from_utf8_lossy(value).parse() else {
            return value.is_empty() && self.current_value == 0;
        };
        if self.unknown_writes.remove(&value) {
            self.current_value = value;
        }
        value == self.current_value
    }
}

struct Client {
    target: Target,
    key: String,
    /// One connection per member address.
    connections: Vec<Option<Connection>>,
    shared: Arc<Shared>,
    report: Report,
}

impl Client {
    fn new(index: usize, target: Target, shared: Arc<Shared>) -> Client {
        let report = Report {
            protocol: target.protocol,
            latencies: Vec::new(),
            error_count: 0,
            last_error: String::new(),
        };
        let connections = target.addresses.iter().map(|_| None).collect();
        Client { target, key: format!("good/counter-{index}"), connections, shared, report }
    }

    fn run(mut self) -> Report {
        let mut counter = Counter::default();
        let mut value = 0;
        let key = self.key.clone();
        while !self.shared.is_stopping.load(Ordering::Relaxed) {
            value += 1;
            if self.request(value, |connection| connection.put(&key, &value.to_string())).is_some()
            {
                counter.current_value = value;
            } else {
                counter.unknown_writes.insert(value);
            }
            if let Some(read_value) = self.request(value + 1, |connection| connection.get(&key)) {
                if !counter.accepts(&read_value) {
                    let protocol = self.target.protocol;
                    let read_value = read_value.escape_ascii();
                    let error = format!(
                        "{protocol:?}: a read of {key} returned \"{read_value}\", expected \
                         {counter:?}"
                    );
                    self.shared.violation.get_or_init(|| error);
                    break;
                }
                self.shared
                    .confirmed_writes
                    .fetch_add(u64::from(counter.current_value == value), Ordering::Relaxed);
            }
            thread::sleep(PAUSE);
        }
        self.report.latencies.sort();
        self.report
    }

    /// Sends a request to the member at index `sequence` modulo the number of members, and records
    /// its latency. The latency excludes the time to connect and log in.
    fn request<T>(
        &mut self,
        sequence: u64,
        send: impl FnOnce(&mut Connection) -> Result<T>,
    ) -> Option<T> {
        let member = sequence as usize % self.connections.len();
        let address = self.target.addresses[member];
        let mut started_at = Instant::now();
        let connection = self.connections[member]
            .take()
            .map_or_else(|| Connection::open(&self.target, address), Ok);
        let result = connection.and_then(|mut connection| {
            started_at = Instant::now();
            let response = send(&mut connection)?;
            self.connections[member] = Some(connection);
            Ok(response)
        });
        if self
            .shared
            .outage_ends_at
            .lock()
            .expect("not poisoned")
            .is_none_or(|end| end < started_at)
        {
            self.report.latencies.push(started_at.elapsed());
            if let Err(error) = &result {
                self.report.error_count += 1;
                self.report.last_error = format!("{address}: {error}");
            }
        }
        result.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unacknowledged_write_may_take_effect_late() {
        let mut counter = Counter { current_value: 5, unknown_writes: [3].into() };
        let reads = ["", "4", "5", "3", "5"];
        assert_eq!(
            reads.map(|value| counter.accepts(value.as_bytes())),
            [false, false, true, true, false]
        );
    }
}
