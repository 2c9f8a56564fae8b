//! Schedules automatic compaction by age or by number of revisions. It follows etcd's rules and uses the cluster's time.
//!
//! Every node samples the revision as it applies commands, so a new leader knows how old the history is. The samples are not
//! replicated. The leader proposes an ordinary compaction.

use std::collections::VecDeque;

use quorate_base::Nanos;

use super::maintenance::Keep;

/// The interval between compactions equals the retention time, up to this maximum of one hour.
const SPAN_MAX: u64 = 3_600_000_000_000;
/// The number of samples in each such interval.
const LOOKS: u64 = 10;
/// The interval between compactions when retention is by number of revisions.
const COUNT_EVERY: u64 = 300_000_000_000;

pub struct Ageing {
    keep: Keep,
    /// The most recent samples of the revision.
    past: VecDeque<u64>,
    looked: Nanos,
    /// The time of the next sample: 0 before the first one, and `Nanos::MAX` if sampling is off.
    next: Nanos,
    rests_until: Nanos,
    /// The revision to compact to, as of the last sample.
    old: u64,
}

impl Ageing {
    pub fn new(keep: Keep) -> Ageing {
        let is_on = matches!(keep, Keep::Span(1..) | Keep::Revisions(_));
        Ageing {
            keep,
            past: VecDeque::new(),
            looked: Nanos(0),
            next: if is_on { Nanos(0) } else { Nanos::MAX },
            rests_until: Nanos::MAX,
            old: 0,
        }
    }

    /// The time of the next sample.
    pub fn next(&self) -> Nanos {
        self.next
    }

    /// Advances to `now`. The revision has been `revision` since the previous call.
    #[inline]
    pub fn pass(&mut self, now: Nanos, revision: u64) {
        if now >= self.next {
            self.look(now, revision);
        }
    }

    fn look(&mut self, now: Nanos, revision: u64) {
        // The delay before the first compaction, the interval between samples, and the number of samples to keep.
        let (span, pause, looks) = match self.keep {
            Keep::Span(span) => {
                let pause = (span.min(SPAN_MAX) / LOOKS).max(1);
                (span, pause, span / pause + 1)
            }
            _ => (COUNT_EVERY, COUNT_EVERY, 1),
        };
        if self.next == Nanos(0) {
            (self.next, self.rests_until) = (now, now.plus(Nanos(span)));
        }
        // Skip samples that would be discarded anyway.
        let first = Nanos(now.0.saturating_sub(pause.saturating_mul(looks)));
        self.next = self.next.max(first);
        while self.next <= now {
            self.old = match self.keep {
                Keep::Revisions(kept) => revision.saturating_sub(kept),
                _ => self.past.front().copied().unwrap_or(0),
            };
            self.past.push_back(revision);
            if self.past.len() as u64 > looks {
                self.past.pop_front();
            }
            (self.looked, self.next) = (self.next, self.next.plus(Nanos(pause)));
        }
    }

    /// Leader only: the revision to compact to, if a compaction is due.
    pub fn old(&self) -> Option<u64> {
        (self.looked >= self.rests_until).then_some(self.old)
    }

    /// Leader only: starts the next interval after a compaction was proposed.
    pub fn rest(&mut self) {
        let pause = match self.keep {
            Keep::Span(span) => span.min(SPAN_MAX),
            _ => COUNT_EVERY,
        };
        self.rests_until = self.looked.plus(Nanos(pause));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000_000_000;

    /// Simulates one revision per minute. Returns the minute and revision of each compaction.
    fn compactions(keep: Keep, minutes: u64) -> Vec<(u64, u64)> {
        let (mut ageing, mut compacted, mut all) = (Ageing::new(keep), 0, Vec::new());
        for minute in 0..minutes {
            ageing.pass(Nanos(7 + minute * MINUTE), minute + 1);
            if let Some(old) = ageing.old().filter(|old| *old > compacted) {
                ageing.rest();
                compacted = old;
                all.push((minute, old));
            }
        }
        all
    }

    /// As in etcd 3.7, a compaction keeps at least the configured time, and at most six minutes more.
    #[test]
    fn history_is_kept_for_the_configured_retention() {
        let ten = compactions(Keep::Span(10 * MINUTE), 41);
        assert_eq!(ten, [(10, 1), (20, 10), (30, 20), (40, 30)]);
        let three_hours = compactions(Keep::Span(180 * MINUTE), 361);
        assert_eq!(three_hours, [(180, 1), (240, 55), (300, 115), (360, 175)]);
        assert_eq!(compactions(Keep::Revisions(12), 26), [(15, 4), (20, 9), (25, 14)]);
        assert_eq!(compactions(Keep::All, 1_000), []);
    }

    /// An idle follower applies no commands for a long time, and a restarted node has no samples.
    #[test]
    fn history_ages_during_idle_periods() {
        let mut ageing = Ageing::new(Keep::Span(10 * MINUTE));
        ageing.pass(Nanos(1), 5);
        ageing.pass(Nanos(MINUTE), 9);
        ageing.pass(Nanos(1_000 * MINUTE), 9);
        assert_eq!(ageing.old(), Some(9));
        assert!(ageing.past.len() < 12, "no more than is needed");
        let mut fresh = Ageing::new(Keep::Span(10 * MINUTE));
        fresh.pass(Nanos(1_000 * MINUTE), 9);
        assert_eq!(fresh.old(), None, "the age of earlier revisions is unknown");
    }
}
