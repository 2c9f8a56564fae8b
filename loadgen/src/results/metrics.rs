//! The named figures of a result, and the units and precision in which they are stored.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::clock::MILLI;
use crate::hosts::UsageChange;
use crate::hosts::procfs::MachineStats;
use crate::load::record::OpStats;

const QUANTILES: [(&str, f64); 6] = [
    ("p50_us", 0.5),
    ("p90_us", 0.9),
    ("p99_us", 0.99),
    ("p999_us", 0.999),
    ("p9999_us", 0.9999),
    ("max_us", 1.0),
];

/// A JSON object in `result.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Metrics(Map<String, Value>);

impl Metrics {
    /// The percentiles and the mean in microseconds, and the number of samples.
    pub fn from_latency(latency: &Histogram<u64>) -> Metrics {
        let mut metrics = Metrics::default();
        for (name, quantile) in QUANTILES {
            metrics.set(name, quantile_us(latency, quantile));
        }
        metrics.set("mean_us", (!latency.is_empty()).then(|| round(latency.mean() / 1e3)));
        metrics.set("samples", latency.len());
        metrics
    }

    /// The latency percentiles, the throughput over `secs` and the error count.
    pub fn from_op_stats(op_stats: &OpStats, secs: u64) -> Metrics {
        let mut metrics = Metrics::from_latency(&op_stats.latency);
        metrics.set("ops_per_s", round(op_stats.successes as f64 / secs as f64));
        metrics.set("errors", op_stats.errors);
        metrics
    }

    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.into(), value.into());
    }

    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    pub fn extend(&mut self, other: Metrics) {
        self.0.extend(other.0);
    }

    pub fn number(&self, name: &str) -> Option<f64> {
        self.0.get(name)?.as_f64()
    }

    /// Adds the resource usage of each server.
    pub fn add_servers(&mut self, servers: &[UsageChange]) {
        let to_json = |server: &UsageChange| {
            json!({
                "pid": server.pid,
                "cpu_us": server.cpu_us(),
                "rss_kb": server.after.rss_kb,
                "disk_write_bytes": server.disk_write_bytes(),
                "context_switches": server.context_switches(),
            })
        };
        self.set("servers", Value::from_iter(servers.iter().map(to_json)));
    }

    /// Adds the I/O rates of the servers' disks and the loopback interface. The rates include the
    /// I/O of other processes.
    pub fn add_machines(&mut self, machines: &MachineStats, secs: f64) {
        let per_s = |count: u64| round(count as f64 / secs);
        let cores = machines.cores.max(1) as f64;
        self.set("loopback_bytes_per_s", per_s(machines.loopback_bytes));
        self.set("stolen_percent", round(machines.stolen_us as f64 / (secs * cores * 1e4)));

        if machines.has_disk {
            self.set("disk_writes_per_s", per_s(machines.disk_writes));
            self.set("disk_write_bytes_per_s", per_s(machines.disk_write_bytes));
            self.set("flushes_per_s", per_s(machines.disk_flushes));
        }
    }
}

impl From<Metrics> for Value {
    fn from(metrics: Metrics) -> Value {
        Value::Object(metrics.0)
    }
}

pub fn millis(nanos: u64) -> Value {
    round(nanos as f64 / MILLI as f64)
}

pub fn quantile_us(histogram: &Histogram<u64>, quantile: f64) -> Value {
    if histogram.is_empty() {
        Value::Null
    } else {
        round(histogram.value_at_quantile(quantile) as f64 / 1e3)
    }
}

/// Divides `total` by `ops`. Returns null if there were no operations.
pub fn per_op(total: u64, ops: u64) -> Value {
    if ops == 0 { Value::Null } else { round(total as f64 / ops as f64) }
}

/// Rounds to three decimal places, because further digits would be noise.
pub fn round(value: f64) -> Value {
    json!((value * 1000.0).round() / 1000.0)
}
