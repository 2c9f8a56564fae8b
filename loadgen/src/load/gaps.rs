//! Write gaps: the intervals in which no client had a write acknowledged.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::MILLI;

/// A gap counts as unavailability if it is longer than this.
const UNAVAILABLE_THRESHOLD: u64 = 100 * MILLI;

/// The gaps of a finished run. Times are in nanoseconds since the start of the window.
#[derive(Debug)]
pub struct WriteGaps {
    longest: u64,
    longest_start: u64,
    unavailable: u64,
}

impl WriteGaps {
    /// Summarizes the gaps of a run in this process.
    pub fn from_tracker(tracker: &GapTracker, window_start: u64) -> WriteGaps {
        WriteGaps {
            longest: tracker.longest_gap(),
            longest_start: tracker.longest_gap_start().saturating_sub(window_start),
            unavailable: unavailable_time(&tracker.recorded_gaps()),
        }
    }

    /// Summarizes the gaps that all worker processes have in common. Each has a sorted list.
    pub fn from_workers(
        lists: impl Iterator<Item = Vec<(u64, u64)>>,
        window_start: u64,
    ) -> WriteGaps {
        let gaps = lists.reduce(|common, gaps| intersect(&common, &gaps)).unwrap_or_default();
        let longest = gaps.iter().max_by_key(|(from, to)| to - from);
        let (from, to) = longest.copied().unwrap_or((0, GapTracker::RECORDED_GAP_MIN));

        WriteGaps {
            longest: to - from,
            longest_start: from.saturating_sub(window_start),
            unavailable: unavailable_time(&gaps),
        }
    }

    pub fn longest(&self) -> u64 {
        self.longest
    }

    pub fn longest_start(&self) -> u64 {
        self.longest_start
    }

    /// The sum of the long gaps. It is known only if the run injects a fault.
    pub fn unavailable(&self) -> u64 {
        self.unavailable
    }
}

fn unavailable_time(gaps: &[(u64, u64)]) -> u64 {
    gaps.iter().map(|(from, to)| to - from).filter(|gap| *gap > UNAVAILABLE_THRESHOLD).sum()
}

/// Returns the intersection of two sorted lists of intervals.
fn intersect(left: &[(u64, u64)], mut right: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut intersection = Vec::new();
    for &(from, to) in left {
        while let [(_, end), rest @ ..] = right
            && *end <= from
        {
            right = rest;
        }

        let overlaps = right.iter().take_while(|(begin, _)| *begin < to);
        intersection.extend(overlaps.map(|&(begin, end)| (begin.max(from), end.min(to))));
    }
    intersection
}

/// Tracks the write gaps of all threads of this process.
#[derive(Debug, Default)]
pub struct GapTracker {
    last_write_at: AtomicU64,
    longest_gap: AtomicU64,
    /// The start time of the longest gap.
    longest_gap_start: AtomicU64,
    /// The start and end times of all gaps longer than `RECORDED_GAP_MIN`, or `None` if only the
    /// longest gap is tracked.
    gaps: Option<Mutex<Vec<(u64, u64)>>>,
}

impl GapTracker {
    /// The threshold in nanoseconds above which a gap is added to `gaps`.
    const RECORDED_GAP_MIN: u64 = 200_000;

    pub fn recording_all_gaps() -> GapTracker {
        GapTracker { gaps: Some(Mutex::default()), ..GapTracker::default() }
    }

    pub fn recorded_gaps(&self) -> Vec<(u64, u64)> {
        let Some(gaps) = &self.gaps else { return Vec::new() };
        let mut gaps = gaps.lock().expect("not poisoned").clone();
        gaps.sort_unstable();
        gaps
    }

    /// Ends the current gap and starts the next. Called when a write is acknowledged, and when the
    /// measurement window begins and ends.
    pub fn on_write(&self, now: u64) {
        // Threads may report out of order. `fetch_max` keeps `last_write_at` monotonic, so exactly
        // one thread sees each gap.
        let previous_write_at = self.last_write_at.fetch_max(now, Ordering::Relaxed);
        if previous_write_at == 0 || now <= previous_write_at {
            return;
        }

        let gap = now - previous_write_at;
        if let Some(gaps) = &self.gaps
            && gap > GapTracker::RECORDED_GAP_MIN
        {
            gaps.lock().expect("not poisoned").push((previous_write_at, now));
        }
        if self.longest_gap.fetch_max(gap, Ordering::Relaxed) < gap {
            self.longest_gap_start.store(previous_write_at, Ordering::Relaxed);
        }
    }

    fn longest_gap(&self) -> u64 {
        self.longest_gap.load(Ordering::Relaxed)
    }

    fn longest_gap_start(&self) -> u64 {
        self.longest_gap_start.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_the_longest_gap_and_its_start() {
        let tracker = GapTracker::default();
        for now in [100, 130, 900, 950] {
            tracker.on_write(now);
        }
        assert_eq!((tracker.longest_gap(), tracker.longest_gap_start()), (770, 130));
    }

    #[test]
    fn the_overall_gap_is_the_overlap_of_the_gaps_of_all_processes() {
        let left = [(0, 10), (20, 30), (50, 90)];
        let right = [(5, 25), (40, 60), (70, 71), (85, 100)];
        assert_eq!(intersect(&left, &right), [(5, 10), (20, 25), (50, 60), (70, 71), (85, 90)]);
        assert_eq!(intersect(&left, &[]), []);
    }
}
