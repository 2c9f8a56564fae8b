//! Schedules automatic compaction by age or by number of revisions. The schedule follows etcd's
//! rules and uses the cluster's time.
//!
//! Every node samples the revision as it applies commands, so a new leader knows how old the
//! history is. The samples are not replicated. The leader proposes an ordinary compaction.

use std::collections::VecDeque;

use quorate_base::Nanos;

use super::maintenance::Retention;

/// The interval between compactions equals the retention time, up to this maximum of one hour.
const INTERVAL_MAX_NS: u64 = 3_600_000_000_000;
/// The number of samples per compaction interval.
const SAMPLES_PER_INTERVAL: u64 = 10;
/// The interval between compactions when retention is by number of revisions.
const REVISION_MODE_INTERVAL_NS: u64 = 300_000_000_000;

#[derive(Default)]
pub struct AutoCompactor {
    retention: Retention,
    /// The most recent samples of the revision.
    samples: VecDeque<u64>,
    sampled_at: Nanos,
    /// The time of the next sample: 0 before the first sample, and `Nanos::MAX` if sampling is off.
    next_sample_at: Nanos,
    next_compaction_at: Nanos,
    /// The revision to compact to, as of the last sample.
    target_revision: u64,
}

impl AutoCompactor {
    pub fn new(retention: Retention) -> AutoCompactor {
        let is_enabled = matches!(retention, Retention::Period(1..) | Retention::Revisions(_));
        let next_sample_at = if is_enabled { Nanos(0) } else { Nanos::MAX };
        AutoCompactor {
            retention,
            next_sample_at,
            next_compaction_at: Nanos::MAX,
            ..AutoCompactor::default()
        }
    }

    pub fn next_sample_at(&self) -> Nanos {
        self.next_sample_at
    }

    /// Takes the samples that are due by `now`. `revision` must have been the store's revision
    /// since the previous call.
    #[inline]
    pub fn advance(&mut self, now: Nanos, revision: u64) {
        if now >= self.next_sample_at {
            self.sample(now, revision);
        }
    }

    fn sample(&mut self, now: Nanos, revision: u64) {
        let (first_compaction_delay, sample_interval, max_samples) = match self.retention {
            Retention::Period(period) => {
                let sample_interval = (period.min(INTERVAL_MAX_NS) / SAMPLES_PER_INTERVAL).max(1);
                (period, sample_interval, period / sample_interval + 1)
            }
            _ => (REVISION_MODE_INTERVAL_NS, REVISION_MODE_INTERVAL_NS, 1),
        };
        if self.next_sample_at == Nanos(0) {
            self.next_sample_at = now;
            self.next_compaction_at = now.plus(Nanos(first_compaction_delay));
        }
        // Skip samples that would be discarded anyway.
        let earliest_sample_at =
            Nanos(now.0.saturating_sub(sample_interval.saturating_mul(max_samples)));
        self.next_sample_at = self.next_sample_at.max(earliest_sample_at);
        while self.next_sample_at <= now {
            self.target_revision = match self.retention {
                Retention::Revisions(count) => revision.saturating_sub(count),
                _ => self.samples.front().copied().unwrap_or(0),
            };
            self.samples.push_back(revision);
            if self.samples.len() as u64 > max_samples {
                self.samples.pop_front();
            }
            self.sampled_at = self.next_sample_at;
            self.next_sample_at = self.sampled_at.plus(Nanos(sample_interval));
        }
    }

    /// Leader only: the revision to compact to, if a compaction is due.
    pub fn due_revision(&self) -> Option<u64> {
        (self.sampled_at >= self.next_compaction_at).then_some(self.target_revision)
    }

    /// Leader only: starts the next interval after a compaction was proposed.
    pub fn start_next_interval(&mut self) {
        let interval = match self.retention {
            Retention::Period(period) => period.min(INTERVAL_MAX_NS),
            _ => REVISION_MODE_INTERVAL_NS,
        };
        self.next_compaction_at = self.sampled_at.plus(Nanos(interval));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000_000_000;

    /// Simulates one revision per minute. Returns the minute and revision of each compaction.
    fn compactions(retention: Retention, minutes: u64) -> Vec<(u64, u64)> {
        let mut compactor = AutoCompactor::new(retention);
        let mut compact_revision = 0;
        let mut results = Vec::new();
        for minute in 0..minutes {
            compactor.advance(Nanos(7 + minute * MINUTE), minute + 1);
            if let Some(target_revision) =
                compactor.due_revision().filter(|revision| *revision > compact_revision)
            {
                compactor.start_next_interval();
                compact_revision = target_revision;
                results.push((minute, target_revision));
            }
        }
        results
    }

    /// As in etcd 3.7, periodic compaction keeps the history for the configured period, plus up to
    /// six minutes.
    #[test]
    fn history_is_kept_for_the_configured_retention() {
        let ten_minute_schedule = compactions(Retention::Period(10 * MINUTE), 41);
        assert_eq!(ten_minute_schedule, [(10, 1), (20, 10), (30, 20), (40, 30)]);
        let three_hour_schedule = compactions(Retention::Period(180 * MINUTE), 361);
        assert_eq!(three_hour_schedule, [(180, 1), (240, 55), (300, 115), (360, 175)]);
        assert_eq!(compactions(Retention::Revisions(12), 26), [(15, 4), (20, 9), (25, 14)]);
        assert_eq!(compactions(Retention::All, 1_000), []);
    }

    /// A compaction becomes due even if a node has applied no commands for a long time. A restarted
    /// node has no samples, so it must wait.
    #[test]
    fn history_ages_during_idle_periods() {
        let mut compactor = AutoCompactor::new(Retention::Period(10 * MINUTE));
        compactor.advance(Nanos(1), 5);
        compactor.advance(Nanos(MINUTE), 9);
        compactor.advance(Nanos(1_000 * MINUTE), 9);
        assert_eq!(compactor.due_revision(), Some(9));
        assert!(compactor.samples.len() < 12, "no more than is needed");
        let mut restarted_compactor = AutoCompactor::new(Retention::Period(10 * MINUTE));
        restarted_compactor.advance(Nanos(1_000 * MINUTE), 9);
        assert_eq!(
            restarted_compactor.due_revision(),
            None,
            "the age of earlier revisions is unknown"
        );
    }
}
