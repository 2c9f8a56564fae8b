//! Metrics, traces and helpers for logging. This crate reads no clock: callers pass in the time.
//!
//! Start with [`Counter`], which one thread updates and any thread reads. [`Latency`] and
//! [`Buckets`] are histograms, and [`MetricsWriter`] renders metrics in the format of Prometheus.
//! [`Traces`] keeps the timings of recent and slow batches. [`Throttle`] limits repeated log lines,
//! and [`audit`] writes the audit log. [`date`] formats timestamps.

pub mod audit;
mod buckets;
mod counter;
pub mod date;
mod io_pacer;
mod latency;
pub mod recent_log;
mod text;
mod throttle;
mod traces;
mod tracker;

pub use audit::{Audit, AuditEvent};
pub use buckets::Buckets;
pub use counter::{Counter, Kind, LoopCounters, Metric};
pub use io_pacer::{IoPacer, Task, Tasks};
pub use latency::{Latency, SharedHistogram};
pub use text::MetricsWriter;
pub use throttle::{Throttle, source_prefix};
pub use traces::{Step, Trace, TraceQuery, Traces};
pub use tracker::LatencyTracker;
