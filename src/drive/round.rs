//! Measures a loop's rounds: the time between two polls for events. Long rounds are reported with the work that caused them.

use quorate_base::Nanos;
use quorate_observe::{LoopCounters, Throttle};
use quorate_pipeline::station::Station;

use crate::clock;

/// A round's turns end after this time, so that the loop polls for events.
const LOOK: Nanos = Nanos(1_000_000);

/// A round of this length delays requests noticeably, and is reported.
const LONG: Nanos = Nanos(100_000_000);

#[derive(Default)]
pub(super) struct Round {
    began: Nanos,
    throttle: Throttle<()>,
}

impl Round {
    pub fn begin(&mut self, now: Nanos) {
        self.began = now;
    }

    pub fn is_over(&self) -> bool {
        clock::now().since(self.began) >= LOOK
    }

    pub fn end(&mut self, counters: &LoopCounters, station: &impl Station) {
        let now = clock::now();
        let took = now.since(self.began);
        if took.0 / 1000 > counters.longest_round_us.read() {
            counters.longest_round_us.set(took.0 / 1000);
        }
        if took < LONG {
            return;
        }
        counters.long_rounds.add(1);
        if let Some(more) = self.throttle.event(now, "long", ()) {
            let (ms, doing) = (took.as_millis(), station.doing());
            tracing::warn!(more, "a loop did not poll for I/O for {ms} ms: {doing}");
        }
    }
}
