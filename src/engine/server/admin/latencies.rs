//! Recent latencies. The stages' histograms are cumulative, so recent values are the difference
//! between two readings.

use std::collections::{BTreeMap, VecDeque};

use hdrhistogram::Histogram;
use quorate_observe::SharedHistogram;
use serde_json::{Value, json};

use super::heatmap::Heatmap;

/// The number of seconds over which percentiles are computed. Ten seconds yield a 99.9th percentile
/// even on a quiet node.
pub const WINDOW_SECS: usize = 10;
/// The number of seconds for which the per-second operation counts are kept.
pub const HISTORY_SECS: usize = 180;

/// The latency histograms of one kind of operation, from all edges.
pub struct LatencySource {
    /// The component (a door's name or `batch`) and the operation's name.
    pub key: (&'static str, &'static str),
    pub histograms: Vec<SharedHistogram>,
}

struct LatencyTracker {
    source: LatencySource,
    last_count: u64,
    /// The cumulative histogram at the previous sample, or `None` if nothing has been recorded yet.
    previous_total: Option<Histogram<u64>>,
    /// The (latency in nanoseconds, count) pairs of each second in the window, oldest second first.
    recent_samples: VecDeque<Vec<(u64, u64)>>,
    heatmap: Heatmap,
}

/// Samples the latencies of the doors' operations and of the stages.
#[derive(Default)]
pub struct LatencyTrackers {
    doors: Vec<LatencyTracker>,
    /// The latencies of batches in each stage.
    stages: Vec<LatencyTracker>,
    op_counts: VecDeque<u64>,
}

impl LatencyTracker {
    fn new(source: LatencySource) -> LatencyTracker {
        LatencyTracker {
            source,
            last_count: 0,
            previous_total: None,
            recent_samples: VecDeque::new(),
            heatmap: Heatmap::default(),
        }
    }

    /// Adds the operations since the last call to `recent_samples` and to the heatmap. Returns the
    /// number of these operations.
    fn sample(&mut self, wall_s: u64) -> u64 {
        let samples = self.take_samples();
        let count = samples.iter().map(|(_, count)| count).sum();
        self.heatmap.add(wall_s, &samples);

        if self.recent_samples.len() == WINDOW_SECS {
            self.recent_samples.pop_front();
        }
        self.recent_samples.push_back(samples);
        count
    }

    /// Returns the (latency in nanoseconds, count) pairs that were recorded since the last call.
    fn take_samples(&mut self) -> Vec<(u64, u64)> {
        let count = self.source.histograms.iter().map(SharedHistogram::count).sum::<u64>();
        if count == self.last_count {
            return Vec::new();
        }

        let mut histograms = self.source.histograms.iter().map(SharedHistogram::read);
        let mut total = histograms.next().expect("a nonzero count implies a histogram");
        histograms.for_each(|other| total.add(other).expect("all histograms have the same bounds"));

        let mut delta = total.clone();
        if let Some(previous_total) = &self.previous_total {
            delta.subtract(previous_total).expect("cumulative counts only grow");
        }

        self.last_count = total.len();
        self.previous_total = Some(total);
        delta
            .iter_recorded()
            .map(|step| (step.value_iterated_to(), step.count_at_value()))
            .collect()
    }

    fn to_json(&self) -> Option<Value> {
        let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
        for (nanos, count) in self.recent_samples.iter().flatten() {
            *counts.entry(*nanos).or_default() += count;
        }
        if counts.is_empty() {
            return None;
        }

        let (component, op) = self.source.key;
        Some(json!({ "source": component, "op": op, "histogram": Vec::from_iter(counts) }))
    }
}

impl LatencyTrackers {
    pub fn new(doors: Vec<LatencySource>, stages: Vec<LatencySource>) -> LatencyTrackers {
        let new_trackers =
            |sources: Vec<LatencySource>| sources.into_iter().map(LatencyTracker::new).collect();
        LatencyTrackers {
            doors: new_trackers(doors),
            stages: new_trackers(stages),
            op_counts: VecDeque::new(),
        }
    }

    /// Samples all histograms. Must be called once per second.
    pub fn sample(&mut self, wall_s: u64) {
        if self.op_counts.len() == HISTORY_SECS {
            self.op_counts.pop_front();
        }
        self.op_counts.push_back(self.doors.iter_mut().map(|door| door.sample(wall_s)).sum());
        self.stages.iter_mut().for_each(|stage| _ = stage.sample(wall_s));
    }

    /// Returns the last hour's heatmap for one kind of operation.
    pub fn heatmap(&self, component: &str, op: &str) -> Value {
        let mut trackers = self.doors.iter().chain(&self.stages);
        let tracker = trackers.find(|tracker| tracker.source.key == (component, op));
        tracker.map_or(Value::Null, |tracker| tracker.heatmap.to_json())
    }

    pub fn to_json(&self) -> Value {
        let list_json = |entries: &[LatencyTracker]| {
            entries.iter().filter_map(LatencyTracker::to_json).collect::<Vec<_>>()
        };
        let used_trackers = self.doors.iter().filter(|tracker| tracker.last_count > 0);
        let kinds: Vec<_> = used_trackers.map(|tracker| tracker.source.key).collect();

        json!({
            "kinds": kinds,
            "seconds": self.op_counts.len().min(WINDOW_SECS),
            "protocols": list_json(&self.doors),
            "stages": list_json(&self.stages),
            "throughput_history": self.op_counts,
        })
    }
}

/// Merges the latency samples of several nodes into one histogram.
pub fn merge_histograms<'a>(entries: impl Iterator<Item = &'a Value>) -> Histogram<u64> {
    let mut histogram =
        Histogram::new_with_bounds(100, 60_000_000_000, 2).expect("the bounds are valid");
    for pair in entries.filter_map(Value::as_array).flatten() {
        if let (Some(nanos), Some(count)) = (pair[0].as_u64(), pair[1].as_u64()) {
            histogram.saturating_record_n(nanos, count);
        }
    }
    histogram
}

#[cfg(test)]
mod tests {
    use quorate_base::Nanos;
    use quorate_observe::Latency;

    use super::*;

    #[test]
    fn only_the_last_seconds_are_shown() {
        let mut edges = [Latency::default(), Latency::default()];
        let latencies = edges.iter().map(Latency::published).collect();
        let mut trackers = LatencyTrackers::new(
            vec![LatencySource { key: ("toy", "write"), histograms: latencies }],
            Vec::new(),
        );
        let mut tick = |millis: &[u64], now: u64| {
            for (edge, ms) in edges.iter_mut().zip(millis) {
                edge.record_n(Nanos::from_millis(*ms), 10);
                edge.publish(Nanos::from_millis(now * 1000));
            }
            trackers.sample(now);
            let json = trackers.to_json();
            let samples = merge_histograms(
                json["protocols"].as_array().unwrap().iter().map(|entry| &entry["histogram"]),
            );
            let last_count =
                json["throughput_history"].as_array().unwrap().last().unwrap().as_u64();
            (samples.len(), samples.max() / 1_000_000, last_count)
        };
        assert_eq!(tick(&[500, 5], 1), (20, 501, Some(20)));
        assert_eq!(tick(&[7], 3), (30, 501, Some(10)));
        for index in 0..WINDOW_SECS as u64 - 2 {
            assert_eq!(tick(&[], 5 + index), (30, 501, Some(0)));
        }
        assert_eq!(tick(&[], 50), (10, 7, Some(0)), "the first second is over");
        assert_eq!(tick(&[], 51), (0, 0, Some(0)));
    }
}
