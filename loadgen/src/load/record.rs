//! Latency histograms and counters. Each thread fills one `Stats` per second, and the main thread
//! merges those of all threads.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use hdrhistogram::serialization::{Deserializer, Serializer, V2Serializer};
use serde::{Deserialize, Serialize};

use crate::drivers::codes;
use crate::load::delays::Delays;
use crate::load::slowest::SlowWrite;
use crate::types::Protocol;

/// Creates a histogram of nanoseconds that covers 1 us to 1 h with three significant digits.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1_000, 3_600_000_000_000, 3).expect("constant bounds are valid")
}

pub fn record(histogram: &mut Histogram<u64>, nanos: u64) {
    histogram.saturating_record(nanos);
}

/// Serializes a histogram. An empty histogram yields an empty vector.
pub fn pack(histogram: &Histogram<u64>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if !histogram.is_empty() {
        V2Serializer::new()
            .serialize(histogram, &mut bytes)
            .expect("writing to a vector cannot fail");
    }
    bytes
}

/// Decodes `bytes`, the output of `pack`, and adds its samples to `histogram`.
pub fn unpack_into(mut bytes: &[u8], histogram: &mut Histogram<u64>) {
    if let Ok(samples) = Deserializer::new().deserialize::<u64, _>(&mut bytes) {
        histogram.add(samples).expect("same bounds");
    }
}

/// The statistics of either reads or writes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OpStats {
    /// The time from the scheduled start to completion. A closed loop has no schedule, so it
    /// measures from the actual send.
    #[serde(with = "hex_histogram")]
    pub latency: Histogram<u64>,
    /// The time from the actual send to completion. Empty in a closed loop, where it would equal
    /// `latency`.
    #[serde(with = "hex_histogram")]
    pub service_time: Histogram<u64>,
    /// The number of operations that succeeded within the measurement window.
    pub successes: u64,
    /// The number of operations that began within the measurement window and failed, timed out or
    /// got no response.
    pub errors: u64,
}

impl Default for OpStats {
    fn default() -> OpStats {
        OpStats { latency: histogram(), service_time: histogram(), successes: 0, errors: 0 }
    }
}

impl OpStats {
    /// Records the latency and the outcome of one operation.
    pub fn add(&mut self, latency: u64, has_succeeded: bool) {
        record(&mut self.latency, latency);
        self.successes += u64::from(has_succeeded);
        self.errors += u64::from(!has_succeeded);
    }

    pub fn merge(&mut self, other: &OpStats) {
        self.latency.add(&other.latency).expect("same bounds");
        self.service_time.add(&other.service_time).expect("same bounds");
        self.successes += other.successes;
        self.errors += other.errors;
    }

    pub fn sum<'a>(parts: impl IntoIterator<Item = &'a OpStats>) -> OpStats {
        let mut sum = OpStats::default();
        parts.into_iter().for_each(|part| sum.merge(part));
        sum
    }
}

/// The operations of one kind that began in the measurement window.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KindStats {
    #[serde(with = "hex_histogram")]
    pub latency: Histogram<u64>,
    pub errors: u64,
}

impl Default for KindStats {
    fn default() -> KindStats {
        KindStats { latency: histogram(), errors: 0 }
    }
}

impl KindStats {
    fn merge(&mut self, other: &KindStats) {
        self.latency.add(&other.latency).expect("same bounds");
        self.errors += other.errors;
    }
}

/// How many replayed requests had the recorded outcome.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Agreement {
    pub compared: u64,
    pub differing: u64,
}

impl Agreement {
    pub fn merge(&mut self, other: Agreement) {
        self.compared += other.compared;
        self.differing += other.differing;
    }

    pub fn differing_percent(self) -> Option<f64> {
        (self.compared > 0).then(|| 100.0 * self.differing as f64 / self.compared as f64)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stats {
    pub read: OpStats,
    pub write: OpStats,
    /// The same operations by name, if the workload names them.
    pub by_kind: BTreeMap<String, KindStats>,
    /// For a replay, the agreement of each kind of request, and that of all conditional writes.
    pub agreements: BTreeMap<String, Agreement>,
    pub conditional_agreement: Agreement,
    /// The watch events that arrived within the measurement window.
    pub events: u64,
    /// The number of open-loop operations that were sent more than 1 ms late although a request
    /// slot was free. They indicate a slow client.
    pub late_sends: u64,
    /// The number of open-loop operations that had to wait for a free request slot. They indicate a
    /// slow server.
    pub queued_sends: u64,
    /// Operations that were due within the measurement window and were sent.
    pub sends: u64,
    /// Operations that were due within the measurement window but were never sent, because no
    /// connection had a free request slot.
    pub unsent_ops: u64,
    pub reconnects: u64,
    /// Retries of conditional writes that conflicted with another client's write.
    pub retries: u64,
    /// Rejections by a server that had no leader. The operations are retried and do not count as
    /// errors.
    pub rejections: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// The number of errors per code. A code is either a protocol error code or one of the `CODE_*`
    /// constants below.
    pub error_codes: BTreeMap<i32, u64>,
    /// When sends were late, and when operations were very slow.
    pub send_delays: Delays,
    pub op_delays: Delays,
    /// Only with `--explain`.
    pub slow_writes: Vec<SlowWrite>,
}

pub const CODE_TIMEOUT: i32 = -1_000_001;
pub const CODE_CONNECTION_LOST: i32 = -1_000_002;
pub const CODE_MALFORMED: i32 = -1_000_003;
pub const CODE_UNANSWERED: i32 = -1_000_004;
pub const CODE_UNSENT: i32 = -1_000_005;

pub fn code_name(protocol: Protocol, code: i32) -> String {
    match code {
        CODE_TIMEOUT => "timeout".into(),
        CODE_CONNECTION_LOST => "connection lost".into(),
        CODE_MALFORMED => "malformed reply".into(),
        CODE_UNANSWERED => "unanswered at the end".into(),
        CODE_UNSENT => "not sent at the end".into(),
        other => match codes::describe(protocol, other) {
            Some(description) => format!("code {other} ({description})"),
            None => format!("code {other}"),
        },
    }
}

impl Stats {
    pub fn merge(&mut self, other: &Stats) {
        self.slow_writes.extend(&other.slow_writes);
        self.send_delays.extend(&other.send_delays);
        self.op_delays.extend(&other.op_delays);
        self.read.merge(&other.read);
        self.write.merge(&other.write);

        for (name, kind_stats) in &other.by_kind {
            self.kind(name).merge(kind_stats);
        }

        for (name, agreement) in &other.agreements {
            self.agreements.entry(name.clone()).or_default().merge(*agreement);
        }
        self.conditional_agreement.merge(other.conditional_agreement);

        self.events += other.events;
        self.late_sends += other.late_sends;
        self.queued_sends += other.queued_sends;
        self.sends += other.sends;
        self.unsent_ops += other.unsent_ops;
        self.reconnects += other.reconnects;
        self.retries += other.retries;
        self.rejections += other.rejections;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;

        for (&code, &count) in &other.error_codes {
            *self.error_codes.entry(code).or_default() += count;
        }
    }

    pub fn kind(&mut self, name: &str) -> &mut KindStats {
        if !self.by_kind.contains_key(name) {
            self.by_kind.insert(name.into(), KindStats::default());
        }
        self.by_kind.get_mut(name).expect("it was inserted")
    }

    pub fn combined(&self) -> OpStats {
        OpStats::sum([&self.read, &self.write])
    }

    pub fn successes(&self) -> u64 {
        self.read.successes + self.write.successes
    }

    pub fn errors(&self) -> u64 {
        self.read.errors + self.write.errors
    }
}

/// Serializes a histogram as a hex string, for the messages of child processes.
pub mod hex_histogram {
    use hdrhistogram::Histogram;
    use serde::{Deserialize, Deserializer, Serializer, de};

    use super::{pack, unpack_into};

    pub fn serialize<S: Serializer>(
        histogram: &Histogram<u64>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(pack(histogram)))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Histogram<u64>, D::Error> {
        let bytes = hex::decode(String::deserialize(deserializer)?).map_err(de::Error::custom)?;
        let mut histogram = super::histogram();
        unpack_into(&bytes, &mut histogram);
        Ok(histogram)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_round_trip_through_serialization() {
        let mut stats = Stats { sends: 9, rejections: 5, bytes_out: 77, ..Stats::default() };
        (1..5000).for_each(|index| record(&mut stats.write.latency, index * 3_000));
        record(&mut stats.read.service_time, 12_345);
        stats.write.successes = 4999;
        stats.read.errors = 1;
        stats.error_codes.insert(-4, 1);
        let decoded_stats: Stats =
            serde_json::from_str(&serde_json::to_string(&stats).expect("JSON")).expect("JSON");
        assert_eq!(
            (decoded_stats.write.latency.clone(), decoded_stats.read.service_time.len()),
            (stats.write.latency.clone(), 1)
        );
        assert_eq!(
            (decoded_stats.successes(), decoded_stats.errors(), decoded_stats.sends),
            (4999, 1, 9)
        );
        assert_eq!((decoded_stats.rejections, decoded_stats.bytes_out), (5, 77));
        assert_eq!(decoded_stats.error_codes, stats.error_codes);
    }

    #[test]
    fn merge_adds_up_stats() {
        let mut stats = Stats::default();
        record(&mut stats.read.latency, 5_000);
        stats.read.successes = 1;
        stats.error_codes.insert(-4, 2);
        let mut doubled_stats = stats.clone();
        doubled_stats.merge(&stats);
        assert_eq!(
            (
                doubled_stats.combined().latency.len(),
                doubled_stats.successes(),
                doubled_stats.error_codes[&-4]
            ),
            (2, 2, 4)
        );
    }
}
