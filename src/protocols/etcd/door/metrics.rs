//! The door's metrics. They have the same names as in etcd, so that existing dashboards and alerts
//! keep working.
//!
//! | module | metrics |
//! |---|---|
//! | `calls` | per-edge counters: calls, messages, watches and health checks |
//! | `node` | the state, the pipeline and the links to peers |

mod calls;
mod node;

use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::{Mutex, OnceLock};

pub use calls::write;
pub use node::{Scrape, write_activity, write_node};
use quorate_base::Nanos;
use quorate_observe::{Buckets, Counter, MetricsWriter, counters};

use crate::door::codec::grpc::code;
use crate::door::codec::methods::{METHODS, Method};

/// The label values for gRPC status codes, indexed by code.
const CODE_NAMES: [&str; 17] = [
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
    /// One edge's usage of its limits.
    Limits {
        /// Calls in progress.
        streams: Gauge,
        /// Calls rejected because their connection had 10,000 in progress.
        streams_rejected: Total,
        /// Watches of etcd clients.
        watches: Gauge,
        /// Watches rejected because there were 200,000 on the event loop.
        watches_rejected: Total,
        /// Connections rejected because there were too many from their address.
        connections_rejected: Total,
    }
);

/// The latency buckets of gRPC's standard metrics, from 5 ms to 10 s.
const LATENCY_BUCKETS: &[Nanos] = &[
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

type PageCallback = Box<dyn Fn(&mut MetricsWriter, &Scrape) + Send + Sync>;

/// Renders the metrics page. All edges of a node share it.
#[derive(Default)]
pub struct MetricsPage(OnceLock<PageCallback>);

impl MetricsPage {
    /// Registers the function that writes the node-wide metrics, which one edge cannot access.
    pub fn set_callback(
        &self,
        write: impl Fn(&mut MetricsWriter, &Scrape) + Send + Sync + 'static,
    ) {
        _ = self.0.set(Box::new(write));
    }

    pub(crate) fn render(&self, scrape: &Scrape) -> String {
        let mut writer = MetricsWriter::default();
        scrape.write(&mut writer);
        if let Some(write) = self.0.get() {
            write(&mut writer, scrape);
        }
        writer.finish()
    }
}

impl std::fmt::Debug for MetricsPage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetricsPage").finish_non_exhaustive()
    }
}

/// The counters of one edge.
#[derive(Debug, Default)]
pub struct EdgeMetrics {
    calls: CallMetrics,
    /// The total size of the messages from clients, excluding HTTP/2 framing.
    pub received_bytes: Counter,
    pub sent_bytes: Counter,
    pub limits: Limits,
    /// The number of leader changes. Only the first edge counts them, on behalf of the whole node.
    pub leader_changes: Counter,
    /// Events that were sent to watchers.
    pub events: Counter,
    /// The results of health checks, by endpoint and name of the check.
    probes: Mutex<BTreeMap<(&'static str, &'static str), CheckResults>>,
}

#[derive(Debug, Default)]
struct CheckResults {
    has_last_check_passed: bool,
    pass_count: u64,
    fail_count: u64,
}

/// The counters of all methods, indexed by `Method`.
#[derive(Debug)]
struct CallMetrics([MethodMetrics; METHODS.len()]);

impl Index<Method> for CallMetrics {
    type Output = MethodMetrics;

    #[inline]
    fn index(&self, method: Method) -> &MethodMetrics {
        &self.0[method as usize]
    }
}

/// The counters of one method.
#[derive(Debug)]
struct MethodMetrics {
    calls_started: Counter,
    /// Finished calls, by status code.
    calls_finished: [Counter; CODE_NAMES.len()],
    /// Call latency histograms: `[failed, succeeded]`.
    durations: [Buckets; 2],
    messages_received: Counter,
    messages_sent: Counter,
}

impl Default for CallMetrics {
    fn default() -> CallMetrics {
        CallMetrics(std::array::from_fn(|_| MethodMetrics {
            calls_started: Counter::default(),
            calls_finished: Default::default(),
            durations: std::array::from_fn(|_| Buckets::new(LATENCY_BUCKETS)),
            messages_received: Counter::default(),
            messages_sent: Counter::default(),
        }))
    }
}

impl EdgeMetrics {
    pub fn on_call_start(&self, method: Method) {
        self.calls[method].calls_started.add(1);
        self.limits.streams.set(self.limits.streams.read() + 1);
    }

    pub fn on_request(&self, method: Method, size_bytes: usize) {
        self.received_bytes.add(size_bytes as u64);
        self.calls[method].messages_received.add(1);
    }

    pub fn on_response(&self, method: Method) {
        self.calls[method].messages_sent.add(1);
    }

    pub fn on_probe(&self, endpoint: &'static str, check: &'static str, has_passed: bool) {
        let mut probes = self.probes.lock().expect("the lock is not poisoned");
        let results = probes.entry((endpoint, check)).or_default();
        results.has_last_check_passed = has_passed;
        results.pass_count += u64::from(has_passed);
        results.fail_count += u64::from(!has_passed);
    }

    pub fn on_call_end(&self, method: Method, code: u8, duration: Option<Nanos>) {
        if let Some(duration) = duration {
            self.calls[method].durations[usize::from(code == code::OK)].record(duration);
        }
        self.calls[method].calls_finished[usize::from(code).min(CODE_NAMES.len() - 1)].add(1);
        self.limits.streams.set(self.limits.streams.read().saturating_sub(1));
    }
}

const _: () = assert!(CODE_NAMES.len() == code::UNAUTHENTICATED as usize + 1);
