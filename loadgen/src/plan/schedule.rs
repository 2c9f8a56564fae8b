//! When a run sends its operations: the warm-up, the measurement window, and the rates.

use std::ops::Range;

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::clock::SECOND;
use crate::plan::args::{LoadArgs, Phase, ZERO_FLAG_ERROR};

/// A constant-rate segment of an open-loop schedule. `interval` is the mean time between
/// operations, and `until` is the end time, both in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct RateSegment {
    pub interval: f64,
    pub until: u64,
}

/// The window lasts at least a second. If there are phases, they fill it exactly.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Schedule {
    rate: f64,
    phases: Vec<Phase>,
    poisson: bool,
    tick_us: u16,
    secs: u64,
    #[serde(rename = "warmup")]
    warmup_secs: u64,
}

impl Schedule {
    pub(super) fn new(args: &LoadArgs) -> Result<Schedule> {
        let &LoadArgs { rate, poisson, tick_us, .. } = args;
        let phases = args.phases.clone();
        let secs = match phases.is_empty() {
            true => args.secs,
            false => phases.iter().map(|phase| phase.secs).sum(),
        };
        let schedule = Schedule { rate, phases, poisson, tick_us, secs, warmup_secs: args.warmup };

        if rate < 0.0 || !rate.is_finite() {
            bail!("--rate {rate} is not a number of operations per second");
        }
        if (poisson || tick_us > 0) && !schedule.is_open_loop() && !args.is_ladder {
            bail!("--poisson and --tick-us need an open loop: pass --rate");
        }
        ensure!(secs > 0, ZERO_FLAG_ERROR);
        Ok(schedule)
    }

    /// A closed loop without a warm-up.
    pub(super) fn closed_loop(secs: u64) -> Schedule {
        assert!(secs > 0);
        Schedule { rate: 0.0, phases: Vec::new(), poisson: false, tick_us: 0, secs, warmup_secs: 0 }
    }

    /// A window of `secs` seconds at the first rate.
    pub(super) fn for_warmup(&self, secs: u64) -> Schedule {
        let rate = self.phases.first().map_or(self.rate, |phase| phase.rate);
        Schedule { rate, phases: Vec::new(), secs, warmup_secs: 0, ..*self }
    }

    pub(super) fn set_rate(&mut self, rate: f64) {
        assert!(rate > 0.0 && self.phases.is_empty());
        self.rate = rate;
    }

    pub(super) fn set_window(&mut self, rate: f64, secs: u64) {
        assert!(secs > 0);
        self.set_rate(rate);
        self.secs = secs;
    }

    /// The length of the measurement window.
    pub fn secs(&self) -> u64 {
        self.secs
    }

    pub fn warmup_secs(&self) -> u64 {
        self.warmup_secs
    }

    /// The measurement window of a run whose warm-up begins at `warmup_start`.
    pub fn window(&self, warmup_start: u64) -> Range<u64> {
        let start = warmup_start + self.warmup_secs * SECOND;
        start..start + self.secs * SECOND
    }

    pub fn is_open_loop(&self) -> bool {
        self.rate > 0.0 || !self.phases.is_empty()
    }

    /// The operations per second of an open loop without phases, and otherwise 0.
    pub fn rate(&self) -> f64 {
        self.rate
    }

    /// The time between two operations at `rate`, for a scripted workload.
    pub fn interval(&self) -> u64 {
        assert!(self.rate > 0.0, "`Job::rates` has no rate for this job");
        (1e9 / self.rate) as u64
    }

    /// The number of operations that begin in the window at `rate`, for a scripted workload.
    pub fn op_count(&self) -> u64 {
        (self.secs as f64 * self.rate).ceil() as u64
    }

    pub fn phases(&self) -> &[Phase] {
        &self.phases
    }

    pub fn is_poisson(&self) -> bool {
        self.poisson
    }

    /// An open loop sends only at multiples of this time, unless it is 0.
    pub fn tick_us(&self) -> u64 {
        self.tick_us.into()
    }

    /// Whether the rate is high enough that every second should have a successful operation.
    pub fn has_ops_every_second(&self) -> bool {
        const RATE_MIN: f64 = 5.0;
        let has_fast_phase = self.phases.iter().any(|phase| phase.rate >= RATE_MIN);
        !self.is_open_loop() || self.rate >= RATE_MIN || has_fast_phase
    }

    /// Returns the index of the phase that contains the given second of the measurement window.
    pub fn phase_at(&self, second: u64) -> Option<usize> {
        let mut end = 0;
        self.phases.iter().position(|phase| {
            end += phase.secs;
            second < end
        })
    }

    /// Returns the open-loop schedule of a sender that has the fraction `share` of the total rate.
    /// The warm-up runs at the rate of the first phase.
    pub fn rate_segments(&self, warmup_start: u64, share: f64) -> Vec<RateSegment> {
        let interval = |rate: f64| 1e9 / (share * rate);
        let window = self.window(warmup_start);
        if self.phases.is_empty() {
            return vec![RateSegment { interval: interval(self.rate), until: window.end }];
        }

        let mut until = window.start;
        let to_segment = |phase: &Phase| {
            until += phase.secs * SECOND;
            RateSegment { interval: interval(phase.rate), until }
        };
        self.phases.iter().map(to_segment).collect()
    }
}
