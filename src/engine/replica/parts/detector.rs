//! The failure detector, which decides when a follower suspects its leader.
//!
//! Each append announces when the next one is due. A follower suspects the leader once that message
//! is late by a *margin*. The margin is the largest of:
//!
//! - `Timing::margin_min`;
//! - two round trips to the leader;
//! - twice the longest recent delay of a message from the leader.
//!
//! Each change of a live leader doubles the margin, so a pattern of pauses causes only a few
//! elections. Each minute without a late message halves it again. It never exceeds the election
//! timeout.
//!
//! The follower waits for the margin in several steps, and each step begins when the last one has
//! really ended. A pause of this node, or of a host that runs all members, thus counts as one step.

use quorate_base::Nanos;

use crate::options::Timing;

const STEPS_PER_MARGIN: u64 = 4;
/// The learned margin is halved after this time without a late message or an election.
const DECAY_INTERVAL: Nanos = Nanos(60_000_000_000);

#[derive(Clone, Debug)]
pub struct Detector {
    timing: Timing,
    round_trip: Nanos,
    /// The margin that delays and elections have called for, and when it is halved.
    learned_margin: Nanos,
    decay_at: Nanos,
    /// Set while this node follows a leader that announces its messages.
    wait: Option<Wait>,
}

/// The wait for the leader's next message.
#[derive(Clone, Copy, Debug)]
struct Wait {
    step: Nanos,
    step_ends_at: Nanos,
    /// The number of steps that have ended without a message.
    missed_steps: u64,
}

impl Wait {
    fn delay(&self) -> Nanos {
        Nanos(self.missed_steps * self.step.0)
    }
}

impl Detector {
    pub fn new(timing: Timing) -> Detector {
        Detector {
            timing,
            round_trip: Nanos(0),
            learned_margin: Nanos(0),
            decay_at: Nanos(0),
            wait: None,
        }
    }

    // The margin.

    pub fn margin(&self) -> Nanos {
        self.base_margin().max(self.learned_margin).min(self.timing.election_timeout)
    }

    /// The margin without what delays and elections have added. It is the election timeout if the
    /// detector is off.
    fn base_margin(&self) -> Nanos {
        let Timing { margin_min, election_timeout, .. } = self.timing;
        let margin_min = margin_min.unwrap_or(election_timeout);
        margin_min.max(self.round_trip.plus(self.round_trip)).min(election_timeout)
    }

    /// How long a node waits after the first failed election.
    pub fn retry_delay(&self) -> Nanos {
        Nanos(self.base_margin().0 / STEPS_PER_MARGIN)
    }

    pub fn set_round_trip(&mut self, round_trip: Nanos) {
        self.round_trip = round_trip;
    }

    /// Doubles the margin, because a leader that was still running has been replaced.
    pub fn back_off(&mut self, now: Nanos) {
        if self.timing.margin_min.is_some() {
            self.learn(now, self.margin());
        }
    }

    fn learn(&mut self, now: Nanos, delay: Nanos) {
        let margin = delay.plus(delay).min(self.timing.election_timeout);
        self.learned_margin = self.learned_margin.max(margin);
        self.decay_at = now.plus(DECAY_INTERVAL);
    }

    // The wait.

    /// Records an append, after which the next one is due within `interval`. A leader without a
    /// detector announces no interval, and is never suspected.
    pub fn on_append(&mut self, now: Nanos, interval: Option<Nanos>) {
        self.on_contact(now);

        let step = Nanos(self.margin().0 / STEPS_PER_MARGIN);
        self.wait = interval.filter(|_| self.timing.margin_min.is_some()).map(|interval| Wait {
            step,
            step_ends_at: now.plus(interval).plus(step),
            missed_steps: 0,
        });
    }

    /// Records other bytes from the leader, behind which the next append may be waiting.
    pub fn on_contact(&mut self, now: Nanos) {
        let Some(wait) = self.wait else { return };
        if wait.missed_steps > 0 {
            self.learn(now, wait.delay());
        } else if now >= self.decay_at {
            self.learned_margin = Nanos(self.learned_margin.0 / 2);
            self.decay_at = now.plus(DECAY_INTERVAL);
        }

        let earliest_end = now.plus(wait.step);
        let step_ends_at =
            if wait.missed_steps > 0 { earliest_end } else { wait.step_ends_at.max(earliest_end) };
        self.wait = Some(Wait { step_ends_at, missed_steps: 0, ..wait });
    }

    /// Ends the wait, because this node no longer follows that leader.
    pub fn stop(&mut self) {
        self.wait = None;
    }

    pub fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    pub fn deadline(&self) -> Nanos {
        self.wait.map_or(Nanos::MAX, |wait| wait.step_ends_at)
    }

    /// Ends the current step. After an election timeout, the election timer takes over.
    pub fn on_deadline(&mut self, now: Nanos) {
        let Some(wait) = &mut self.wait else { return };
        wait.missed_steps += 1;

        let is_over = wait.delay() >= self.timing.election_timeout;
        wait.step_ends_at = if is_over { Nanos::MAX } else { now.plus(wait.step) };
    }

    pub fn suspects_leader(&self) -> bool {
        self.wait.is_some_and(|wait| wait.missed_steps >= STEPS_PER_MARGIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Nanos {
        Nanos(count * 1_000_000)
    }

    /// Returns the time at which the detector suspects a leader whose last append came at `start`.
    fn suspect(detector: &mut Detector, start: Nanos) -> Nanos {
        detector.on_append(start, Some(ms(20)));
        let mut now = start;
        while !detector.suspects_leader() {
            now = detector.deadline();
            detector.on_deadline(now);
        }
        now
    }

    #[test]
    fn the_margin_follows_delays_and_round_trips() {
        let mut detector = Detector::new(Timing::default());
        assert_eq!(suspect(&mut detector, ms(0)), ms(80));
        assert_eq!(suspect(&mut detector, ms(80)), ms(220), "the last message was 60 ms late");

        detector.stop();
        detector.set_round_trip(ms(100));
        assert_eq!(detector.margin(), ms(200));
        detector.set_round_trip(ms(5000));
        assert_eq!(detector.margin(), ms(900));
    }

    #[test]
    fn elections_double_the_margin_and_quiet_minutes_halve_it() {
        let mut detector = Detector::new(Timing::default());
        for margin_ms in [120, 240, 480, 900, 900] {
            detector.back_off(ms(0));
            assert_eq!(detector.margin(), ms(margin_ms));
        }

        for (time_s, margin_ms) in [(0, 900), (59, 900), (60, 450), (119, 450), (120, 225)] {
            detector.on_append(ms(1000 * time_s), Some(ms(100)));
            assert_eq!(detector.margin(), ms(margin_ms));
        }
    }

    #[test]
    fn a_pause_of_the_follower_is_no_delay_of_the_leader() {
        let mut detector = Detector::new(Timing::default());
        detector.on_append(ms(0), Some(ms(20)));
        detector.on_deadline(ms(700));
        assert!(!detector.suspects_leader());

        detector.on_append(ms(701), Some(ms(20)));
        assert_eq!(detector.margin(), ms(60));
    }

    #[test]
    fn a_leader_that_announces_nothing_is_not_suspected() {
        let mut detector = Detector::new(Timing::default());
        detector.on_append(ms(0), None);
        assert_eq!(detector.deadline(), Nanos::MAX);

        let mut detector = Detector::new(Timing { margin_min: None, ..Timing::default() });
        detector.on_append(ms(0), Some(ms(20)));
        assert_eq!(detector.deadline(), Nanos::MAX);
    }
}
