//! The time over which rates are measured.

use quorate_base::Nanos;

const PERIOD: Nanos = Nanos(2_000_000_000);

/// The current period of two seconds and the one before it. Costs are always collected, so a report
/// needs no earlier measurement to compare with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Window {
    /// The number of the current period.
    period: u64,
}

impl Window {
    pub fn at(now: Nanos) -> Window {
        Window { period: now.0 / PERIOD.0 }
    }

    /// When the current period ends.
    pub fn end(self) -> Nanos {
        Nanos((self.period + 1).saturating_mul(PERIOD.0))
    }

    /// The time that the window covers at `now`.
    pub fn length(self, now: Nanos) -> Nanos {
        now.since(Nanos(self.period.saturating_sub(1) * PERIOD.0))
    }

    pub(super) fn periods_since(self, earlier: Window) -> u64 {
        self.period - earlier.period
    }
}
