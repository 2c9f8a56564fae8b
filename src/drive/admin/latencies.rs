//! Recent latencies. The stages' histograms are cumulative, so recent values are the difference between two readings.

use std::collections::VecDeque;

use hdrhistogram::Histogram;
use quorate_observe::Published;
use serde_json::{Value, json};

use super::hour::Hour;

/// Seconds over which percentiles are taken: enough to include the slowest of a thousand operations on a quiet node, too.
pub const SPAN: usize = 10;
/// Seconds for which the number of operations is kept.
pub const PAST: usize = 180;

/// One kind of operation, over all lanes.
pub struct LatencySource {
    /// Its door, or `batch`, and its name.
    pub of: (&'static str, &'static str),
    pub latencies: Vec<Published>,
}

struct LatencyTracker {
    source: LatencySource,
    seen: u64,
    /// `None`: nothing has been recorded yet.
    before: Option<Histogram<u64>>,
    /// Pairs of nanoseconds and a count for each second, the newest last.
    lately: VecDeque<Vec<(u64, u64)>>,
    hour: Hour,
}

#[derive(Default)]
pub struct LatencyTrackers {
    doors: Vec<LatencyTracker>,
    /// The latencies of batches in each stage.
    stages: Vec<LatencyTracker>,
    past: VecDeque<u64>,
}

impl LatencyTracker {
    fn new(source: LatencySource) -> LatencyTracker {
        LatencyTracker { source, seen: 0, before: None, lately: VecDeque::new(), hour: Hour::default() }
    }

    /// Returns the number of operations since the last call.
    fn look(&mut self, wall_s: u64) -> u64 {
        let count = self.count();
        self.hour.add(wall_s, self.lately.back().map_or(&[], |took| took));
        count
    }

    fn count(&mut self) -> u64 {
        if self.lately.len() == SPAN {
            self.lately.pop_front();
        }
        let count = self.source.latencies.iter().map(Published::count).sum::<u64>();
        if count == self.seen {
            self.lately.push_back(Vec::new());
            return 0;
        }
        let mut all = self.source.latencies.iter().map(Published::read);
        let mut now = all.next().expect("a count comes from some lane");
        all.for_each(|other| now.add(other).expect("the same bounds"));
        let mut fresh = now.clone();
        if let Some(before) = &self.before {
            fresh.subtract(before).expect("they only grow");
        }
        let each = fresh.iter_recorded().map(|step| (step.value_iterated_to(), step.count_at_value()));
        self.lately.push_back(each.collect());
        self.seen = now.len();
        self.before = Some(now);
        fresh.len()
    }

    fn shown(&self) -> Option<Value> {
        let mut all: Vec<(u64, u64)> = self.lately.iter().flatten().copied().collect();
        all.sort_unstable();
        all.dedup_by(|next, kept| {
            let same = next.0 == kept.0;
            kept.1 += if same { next.1 } else { 0 };
            same
        });
        let (of, op) = self.source.of;
        (!all.is_empty()).then(|| json!({ "of": of, "op": op, "took": all }))
    }
}

impl LatencyTrackers {
    pub fn new(doors: Vec<LatencySource>, stages: Vec<LatencySource>) -> LatencyTrackers {
        let trackers = |all: Vec<LatencySource>| all.into_iter().map(LatencyTracker::new).collect();
        LatencyTrackers { doors: trackers(doors), stages: trackers(stages), past: VecDeque::new() }
    }

    /// Must be called once a second.
    pub fn look(&mut self, wall_s: u64) {
        if self.past.len() == PAST {
            self.past.pop_front();
        }
        self.past.push_back(self.doors.iter_mut().map(|door| door.look(wall_s)).sum());
        self.stages.iter_mut().for_each(|stage| _ = stage.look(wall_s));
    }

    /// The last hour of one kind of operation.
    pub fn hour(&self, of: &str, op: &str) -> Value {
        let mut all = self.doors.iter().chain(&self.stages);
        all.find(|tracker| tracker.source.of == (of, op)).map_or(Value::Null, |tracker| tracker.hour.shown())
    }

    pub fn shown(&self) -> Value {
        let shown = |all: &[LatencyTracker]| all.iter().filter_map(LatencyTracker::shown).collect::<Vec<_>>();
        let kinds: Vec<_> =
            self.doors.iter().filter(|tracker| tracker.seen > 0).map(|tracker| tracker.source.of).collect();
        json!({
            "kinds": kinds,
            "seconds": self.past.len().min(SPAN),
            "doors": shown(&self.doors),
            "stages": shown(&self.stages),
            "past": self.past,
        })
    }
}

/// Adds up one kind of operation over several nodes.
pub fn gathered<'a>(all: impl Iterator<Item = &'a Value>) -> Histogram<u64> {
    let mut sum = Histogram::new_with_bounds(100, 60_000_000_000, 2).expect("sane bounds");
    for pair in all.filter_map(Value::as_array).flatten() {
        if let (Some(span), Some(count)) = (pair[0].as_u64(), pair[1].as_u64()) {
            sum.saturating_record_n(span, count);
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use quorate_base::Nanos;
    use quorate_observe::Latency;

    use super::*;

    #[test]
    fn only_the_last_seconds_are_shown() {
        let mut lanes = [Latency::default(), Latency::default()];
        let latencies = lanes.iter().map(Latency::published).collect();
        let mut trackers =
            LatencyTrackers::new(vec![LatencySource { of: ("toy", "write"), latencies }], Vec::new());
        let mut second = |millis: &[u64], now: u64| {
            for (lane, ms) in lanes.iter_mut().zip(millis) {
                lane.record_n(Nanos::from_millis(*ms), 10);
                lane.publish(Nanos::from_millis(now * 1000));
            }
            trackers.look(now);
            let shown = trackers.shown();
            let took = gathered(shown["doors"].as_array().unwrap().iter().map(|one| &one["took"]));
            (took.len(), took.max() / 1_000_000, shown["past"].as_array().unwrap().last().unwrap().as_u64())
        };
        assert_eq!(second(&[500, 5], 1), (20, 501, Some(20)));
        assert_eq!(second(&[7], 3), (30, 501, Some(10)));
        for nth in 0..SPAN as u64 - 2 {
            assert_eq!(second(&[], 5 + nth), (30, 501, Some(0)));
        }
        assert_eq!(second(&[], 50), (10, 7, Some(0)), "the first second is over");
        assert_eq!(second(&[], 51), (0, 0, Some(0)));
    }
}
