//! The archiver's metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_observe::MetricsWriter;
use quorate_runtime::wall_ms;

#[derive(Default)]
pub struct Value(AtomicU64);

impl Value {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }
}

#[derive(Default)]
pub struct Metrics {
    /// The time up to which a restore would have all writes.
    pub(crate) complete_unix_ms: Value,
    pub(crate) snapshot_unix_ms: Value,
    pub(crate) last_index: Value,
    pub(crate) backlog_bytes: Value,
    pub(crate) stored_bytes: Value,
    pub(crate) gap_unix_ms: Value,
    pub(crate) errors: Value,
}

impl Metrics {
    /// Until the archive has a snapshot, the ages count from this call.
    pub fn starting_now() -> Metrics {
        let metrics = Metrics::default();
        metrics.complete_unix_ms.set(wall_ms());
        metrics.snapshot_unix_ms.set(wall_ms());
        metrics
    }

    /// Formats the metrics for Prometheus.
    pub fn render(&self) -> String {
        let age = |time: &Value| wall_ms().saturating_sub(time.get()) as f64 / 1000.0;
        let mut writer = MetricsWriter::default();

        let help = "How many seconds of writes a restore from the archive would lack.";
        writer.gauge("archive_age_seconds", help, &[], age(&self.complete_unix_ms));
        let help = "The age of the archive's newest snapshot.";
        writer.gauge("archive_snapshot_age_seconds", help, &[], age(&self.snapshot_unix_ms));
        let help = "The newest batch in the archive.";
        writer.gauge("archive_last_batch", help, &[], self.last_index.get());
        let help = "Bytes of log that were read and are not stored yet.";
        writer.gauge("archive_backlog_bytes", help, &[], self.backlog_bytes.get());
        // A counter would not do, because most gaps are found before the first scrape.
        let help = "When this process has last found a gap in the log, or 0.";
        writer.gauge("archive_gap_time_seconds", help, &[], self.gap_unix_ms.get() / 1000);

        let help = "Bytes that were written to the archive, after compression.";
        writer.counter("archive_stored_bytes", help, &[], self.stored_bytes.get());
        let help = "Failed writes, snapshots and removals.";
        writer.counter("archive_errors", help, &[], self.errors.get());
        writer.finish()
    }
}
