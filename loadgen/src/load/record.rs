//! Latency histograms and counters. Each thread collects one set per second, and the main thread merges them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use hdrhistogram::Histogram;
use hdrhistogram::serialization::{Deserializer, Serializer, V2Serializer};
use serde::{Deserialize, Serialize};

use crate::types::Protocol;
use crate::wire::codes;

/// Creates a histogram of nanoseconds that covers 1 us to 1 h with three significant digits.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1_000, 3_600_000_000_000, 3).expect("constant bounds are valid")
}

pub fn record(histogram: &mut Histogram<u64>, nanos: u64) {
    histogram.saturating_record(nanos);
}

/// The statistics of either reads or writes.
#[derive(Clone, Debug)]
pub struct OpStats {
    /// The time from the intended start to completion. In a closed loop, the intended start is the actual send.
    pub latency: Histogram<u64>,
    /// The time from the actual send to completion. Empty in a closed loop, where it would equal `latency`.
    pub service_time: Histogram<u64>,
    /// Successes that ended within the window.
    pub ok: u64,
    /// Operations that began within the window and failed, timed out or got no response.
    pub errors: u64,
}

impl Default for OpStats {
    fn default() -> OpStats {
        OpStats { latency: histogram(), service_time: histogram(), ok: 0, errors: 0 }
    }
}

impl OpStats {
    pub fn merge(&mut self, other: &OpStats) {
        self.latency.add(&other.latency).expect("same bounds");
        self.service_time.add(&other.service_time).expect("same bounds");
        self.ok += other.ok;
        self.errors += other.errors;
    }
}

#[derive(Clone, Debug, Default)]
pub struct Stats {
    pub read: OpStats,
    pub write: OpStats,
    /// Open-loop operations sent more than 1 ms after they were due and a slot was free. They indicate a slow client.
    pub late_sends: u64,
    /// Open-loop operations that had to wait for a free slot. They indicate a slow server.
    pub queued: u64,
    /// Operations that were due within the measurement window and were sent.
    pub sends: u64,
    /// Operations that were due within the measurement window but were never sent, because no connection had a free request slot.
    pub unsent: u64,
    pub reconnects: u64,
    /// Retries of conditional writes that conflicted with another client's write.
    pub retries: u64,
    /// Rejections by a server that had no leader. The operations are retried and do not count as errors.
    pub rejected: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// The number of errors per code. A code is either the protocol's or one of the `CODE_*` constants below.
    pub error_codes: BTreeMap<i32, u64>,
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
        self.read.merge(&other.read);
        self.write.merge(&other.write);
        self.late_sends += other.late_sends;
        self.queued += other.queued;
        self.sends += other.sends;
        self.unsent += other.unsent;
        self.reconnects += other.reconnects;
        self.retries += other.retries;
        self.rejected += other.rejected;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        for (&code, &count) in &other.error_codes {
            *self.error_codes.entry(code).or_default() += count;
        }
    }

    pub fn combined(&self) -> OpStats {
        let mut combined = self.read.clone();
        combined.merge(&self.write);
        combined
    }

    pub fn ok(&self) -> u64 {
        self.read.ok + self.write.ok
    }

    pub fn errors(&self) -> u64 {
        self.read.errors + self.write.errors
    }
}

/// The serialized form of `Stats`, which a child process sends to its parent.
#[derive(Serialize, Deserialize)]
pub struct SerializedStats {
    /// The hex-encoded histograms of read latency, write latency, read service time and write service time.
    histograms: [String; 4],
    ok: [u64; 2],
    errors: [u64; 2],
    counts: [u64; 9],
    codes: Vec<(i32, u64)>,
}

impl SerializedStats {
    pub fn from_stats(stats: &Stats) -> SerializedStats {
        let (read, write) = (&stats.read, &stats.write);
        let to_hex = |histogram: &Histogram<u64>| {
            let mut bytes = Vec::new();
            if !histogram.is_empty() {
                V2Serializer::new().serialize(histogram, &mut bytes).expect("writing to a vector cannot fail");
            }
            hex::encode(bytes)
        };
        SerializedStats {
            histograms: [&read.latency, &write.latency, &read.service_time, &write.service_time].map(to_hex),
            ok: [read.ok, write.ok],
            errors: [read.errors, write.errors],
            counts: [
                stats.late_sends,
                stats.queued,
                stats.sends,
                stats.unsent,
                stats.reconnects,
                stats.retries,
                stats.rejected,
                stats.bytes_in,
                stats.bytes_out,
            ],
            codes: stats.error_codes.iter().map(|(&code, &count)| (code, count)).collect(),
        }
    }

    pub fn to_stats(&self) -> Stats {
        let [late_sends, queued, sends, unsent, reconnects, retries, rejected, bytes_in, bytes_out] = self.counts;
        let histogram = |index: usize| {
            let mut merged = histogram();
            let bytes = hex::decode(&self.histograms[index]).unwrap_or_default();
            if let Ok(decoded) = Deserializer::new().deserialize(&mut &bytes[..]) {
                merged.add(decoded).expect("same bounds");
            }
            merged
        };
        let op_stats = |index: usize| OpStats {
            latency: histogram(index),
            service_time: histogram(index + 2),
            ok: self.ok[index],
            errors: self.errors[index],
        };
        Stats {
            read: op_stats(0),
            write: op_stats(1),
            late_sends,
            queued,
            sends,
            unsent,
            reconnects,
            retries,
            rejected,
            bytes_in,
            bytes_out,
            error_codes: self.codes.iter().copied().collect(),
        }
    }
}

/// Tracks write gaps, the intervals in which no thread had a write acknowledged.
#[derive(Debug, Default)]
pub struct GapTracker {
    last_write: AtomicU64,
    longest: AtomicU64,
    /// When the longest gap began.
    longest_start: AtomicU64,
    /// All gaps longer than `RECORDED_MIN`; `None` if only the longest is wanted.
    gaps: Option<Mutex<Vec<(u64, u64)>>>,
}

impl GapTracker {
    /// The threshold in nanoseconds above which a gap is added to `gaps`.
    pub const RECORDED_MIN: u64 = 200_000;

    pub fn recording() -> GapTracker {
        GapTracker { gaps: Some(Mutex::default()), ..GapTracker::default() }
    }

    pub fn recorded_gaps(&self) -> Vec<(u64, u64)> {
        let mut sorted = self.gaps.as_ref().map(|gaps| gaps.lock().expect("not poisoned").clone());
        sorted.iter_mut().for_each(|sorted| sorted.sort_unstable());
        sorted.unwrap_or_default()
    }

    /// Ends the current gap and starts the next. Called when a write is acknowledged, and when the measurement window begins and
    /// ends.
    pub fn on_write(&self, now: u64) {
        // Threads may report out of order. `fetch_max` keeps `last_write` monotonic, so exactly one thread sees each gap.
        let previous = self.last_write.fetch_max(now, Ordering::Relaxed);
        if let Some(gaps) = &self.gaps
            && previous > 0
            && now > previous + GapTracker::RECORDED_MIN
        {
            gaps.lock().expect("not poisoned").push((previous, now));
        }
        if previous > 0 && now > previous && self.longest.fetch_max(now - previous, Ordering::Relaxed) < now - previous
        {
            self.longest_start.store(previous, Ordering::Relaxed);
        }
    }

    pub fn longest(&self) -> u64 {
        self.longest.load(Ordering::Relaxed)
    }

    pub fn longest_start(&self) -> u64 {
        self.longest_start.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_the_longest_gap_and_its_start() {
        let gap = GapTracker::default();
        for now in [100, 130, 900, 950] {
            gap.on_write(now);
        }
        assert_eq!((gap.longest(), gap.longest_start()), (770, 130));
    }

    #[test]
    fn stats_round_trip_through_serialization() {
        let mut stats = Stats { sends: 9, rejected: 5, bytes_out: 77, ..Stats::default() };
        (1..5000).for_each(|index| record(&mut stats.write.latency, index * 3_000));
        record(&mut stats.read.service_time, 12_345);
        (stats.write.ok, stats.read.errors) = (4999, 1);
        stats.error_codes.insert(-4, 1);
        let line = serde_json::to_string(&SerializedStats::from_stats(&stats)).expect("JSON");
        let decoded = serde_json::from_str::<SerializedStats>(&line).expect("JSON").to_stats();
        assert_eq!((decoded.write.latency.clone(), decoded.read.service_time.len()), (stats.write.latency.clone(), 1));
        assert_eq!((decoded.ok(), decoded.errors(), decoded.sends), (4999, 1, 9));
        assert_eq!((decoded.rejected, decoded.bytes_out), (5, 77));
        assert_eq!(decoded.error_codes, stats.error_codes);
    }

    #[test]
    fn merge_adds_up_stats() {
        let mut single = Stats::default();
        record(&mut single.read.latency, 5_000);
        single.read.ok = 1;
        single.error_codes.insert(-4, 2);
        let mut doubled = single.clone();
        doubled.merge(&single);
        assert_eq!((doubled.combined().latency.len(), doubled.ok(), doubled.error_codes[&-4]), (2, 2, 4));
    }
}
