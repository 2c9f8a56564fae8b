//! The door's metrics. They have etcd's names, so that etcd's dashboards and alerts work.
//!
//! | file | writes |
//! |---|---|
//! | `calls` | what the lanes count: calls, messages, watches and probes |
//! | `node` | the state, the pipeline and the links to peers |

mod calls;
mod node;

use std::sync::Mutex;

pub use calls::write;
pub use node::{Scrape, write_activity, write_node};
use quorate_base::Nanos;
use quorate_observe::{Buckets, Counter, counters};

use crate::codec::calls::{METHODS, Method};
use crate::codec::grpc::code;

/// The label values for gRPC status codes, indexed by code.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

counters!(
    /// One lane's usage of its limits.
    Limits {
        /// Calls in progress.
        streams: Gauge,
        /// Calls refused because their connection had 10,000 in progress.
        streams_refused: Total,
        /// Watches of etcd clients.
        watches: Gauge,
        /// Watches refused because there were 10,000 on their connection or 200,000 on the lane.
        watches_refused: Total,
        /// Connections refused because there were too many from their address.
        connections_refused: Total,
    }
);

/// The latency buckets of gRPC's standard metrics, from 5 ms to 10 s.
const BOUNDS: &[Nanos] = &[
    Nanos(5_000_000),
    Nanos(10_000_000),
    Nanos(25_000_000),
    Nanos(50_000_000),
    Nanos(100_000_000),
    Nanos(250_000_000),
    Nanos(500_000_000),
    Nanos(1_000_000_000),
    Nanos(2_500_000_000),
    Nanos(5_000_000_000),
    Nanos(10_000_000_000),
];

/// One lane's counters.
#[derive(Debug)]
pub struct Counts {
    calls: [Calls; METHODS.len()],
    /// Message bytes, excluding HTTP/2 framing.
    pub received: Counter,
    pub sent: Counter,
    pub limits: Limits,
    /// Leader changes. The first lane counts them for the whole node.
    pub leaders: Counter,
    /// Events that were sent to watchers.
    pub events: Counter,
    probes: Mutex<Vec<Checked>>,
}

/// A health check: its page, its name, whether it has passed last, and how often it has failed and passed.
type Checked = (&'static str, &'static str, bool, [u64; 2]);

/// The counters of one method.
#[derive(Debug)]
struct Calls {
    started: Counter,
    /// Finished calls, by status code.
    ended: [Counter; CODES.len()],
    /// The durations of calls that have failed, and of those that have succeeded.
    took: [Buckets; 2],
    /// Messages.
    received: Counter,
    sent: Counter,
}

impl Default for Counts {
    fn default() -> Counts {
        let calls = std::array::from_fn(|_| Calls {
            started: Counter::default(),
            ended: Default::default(),
            took: std::array::from_fn(|_| Buckets::new(BOUNDS)),
            received: Counter::default(),
            sent: Counter::default(),
        });
        let [received, sent, leaders, events] = std::array::from_fn(|_| Counter::default());
        Counts { calls, received, sent, leaders, events, probes: Mutex::default(), limits: Limits::default() }
    }
}

impl Counts {
    pub fn start(&self, method: Method) {
        self.calls[method as usize].started.add(1);
        self.limits.streams.set(self.limits.streams.read() + 1);
    }

    pub fn on_request(&self, method: Method, bytes: usize) {
        self.received.add(bytes as u64);
        self.calls[method as usize].received.add(1);
    }

    pub fn on_response(&self, method: Method) {
        self.calls[method as usize].sent.add(1);
    }

    pub fn on_probe(&self, page: &'static str, check: &'static str, has_passed: bool) {
        let mut probes = self.probes.lock().expect("the lock is not poisoned");
        let at = probes.iter().position(|probe| (probe.0, probe.1) == (page, check)).unwrap_or_else(|| {
            probes.push((page, check, has_passed, [0; 2]));
            probes.len() - 1
        });
        probes[at].2 = has_passed;
        probes[at].3[usize::from(has_passed)] += 1;
    }

    pub fn end(&self, method: Method, code: u8, took: Option<Nanos>) {
        if let Some(took) = took {
            self.calls[method as usize].took[usize::from(code == code::OK)].record(took);
        }
        self.calls[method as usize].ended[usize::from(code).min(CODES.len() - 1)].add(1);
        self.limits.streams.set(self.limits.streams.read().saturating_sub(1));
    }
}

const _: () = assert!(CODES.len() == code::UNAUTHENTICATED as usize + 1);
