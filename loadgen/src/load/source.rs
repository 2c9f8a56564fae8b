//! Sources of operations. A closed loop sends an operation when an earlier one completes, an open
//! loop follows a schedule, and a list is sent once.

use quorate_base::Rng;

use crate::drivers::{Op, OpKind};
use crate::plan::keys::KeyPicker;
use crate::plan::schedule::{RateSegment, Schedule};
use crate::types::WriteKind;

#[derive(Clone, Copy, Debug)]
pub enum NextOp {
    /// An operation to send, with its intended start time.
    Op(Op, u64),
    /// No operation is due yet. The next one is due at the given time.
    WaitUntil(u64),
    /// No more operations will come.
    Exhausted,
}

pub trait Source {
    /// Whether the source is an open loop. The engine spreads an open loop's operations round-robin
    /// over the connections. For other sources, it fills one connection at a time.
    const IS_OPEN_LOOP: bool;

    fn next(&mut self, now: u64) -> NextOp;

    /// Returns the time at which an operation that is scheduled for `intended_at` may be sent.
    fn due_at(&self, intended_at: u64) -> u64 {
        intended_at
    }
}

/// The maximum number of keys that a scan reads.
const SCAN_MAX: u64 = 100;

/// Generates operations with a random kind and key.
pub struct OpGenerator {
    rng: Rng,
    picker: KeyPicker,
    read_ratio: f64,
    stamp_generator: StampGenerator,
    write_kind: WriteKind,
    /// The number of keys that this generator has inserted.
    insert_count: u64,
    /// The index of this generator's thread, out of `shard_count` threads. Each thread inserts
    /// different keys.
    shard: u64,
    shard_count: u64,
    /// The maximum number of inserts in flight. Reads avoid that many of the newest keys, because
    /// they may not exist yet.
    pending_inserts_max: u64,
}

/// Generates stamps, the numbers that identify written values. The upper bits encode the thread, so
/// stamps are unique within a run.
pub struct StampGenerator(u64);

impl StampGenerator {
    pub fn new(thread: usize) -> StampGenerator {
        StampGenerator((thread as u64 + 1) << 40)
    }

    pub fn next(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }

    /// Prepares a failed operation for a retry. A write gets a new stamp, because the failed
    /// attempt may have taken effect and the history check requires unique values.
    pub fn restamp(op: Op) -> Op {
        if op.kind == OpKind::Write { Op { stamp: op.stamp + (1 << 32), ..op } } else { op }
    }
}

impl OpGenerator {
    pub fn new(
        rng: Rng,
        picker: KeyPicker,
        read_percent: f64,
        stamp_generator: StampGenerator,
    ) -> OpGenerator {
        let read_ratio = read_percent / 100.0;
        OpGenerator {
            rng,
            picker,
            read_ratio,
            stamp_generator,
            write_kind: WriteKind::Update,
            insert_count: 0,
            shard: 0,
            shard_count: 1,
            pending_inserts_max: 0,
        }
    }

    pub fn with_writes(
        self,
        write_kind: WriteKind,
        shard: u64,
        shard_count: u64,
        pending_inserts_max: u64,
    ) -> OpGenerator {
        OpGenerator { write_kind, shard, shard_count, pending_inserts_max, ..self }
    }

    /// Picks a key for an insert workload. An insert gets a new key, numbered after the keys that
    /// existed before the run. A read gets a key at a random distance before this generator's
    /// newest completed insert.
    fn pick_inserted_key(&mut self, is_read: bool) -> u64 {
        let preloaded_count = self.picker.key_count();
        let inserted_key = |index: u64| preloaded_count + index * self.shard_count + self.shard;
        if !is_read {
            self.insert_count += 1;
            return inserted_key(self.insert_count - 1);
        }

        let rank = self.picker.rank(&mut self.rng);
        let completed_count = self.insert_count.saturating_sub(self.pending_inserts_max);
        match completed_count.checked_sub(rank + 1) {
            Some(index) => inserted_key(index),
            None => preloaded_count - 1 - rank % preloaded_count,
        }
    }

    fn generate(&mut self) -> Op {
        let is_read =
            self.read_ratio > 0.0 && (self.read_ratio >= 1.0 || self.rng.chance(self.read_ratio));

        let key = match self.write_kind {
            WriteKind::Insert => self.pick_inserted_key(is_read),
            WriteKind::ScanInsert if !is_read => self.pick_inserted_key(false),
            WriteKind::ScanInsert => {
                let key = self.picker.pick(false, &mut self.rng);
                return Op { kind: OpKind::Scan, key, stamp: 1 + self.rng.below(SCAN_MAX) };
            }
            WriteKind::Update | WriteKind::Rmw | WriteKind::CompareAndSwap => {
                self.picker.pick(!is_read, &mut self.rng)
            }
        };
        if is_read {
            return Op { kind: OpKind::Read, key, stamp: 0 };
        }

        let kind = match self.write_kind {
            WriteKind::Update => OpKind::Write,
            WriteKind::Insert | WriteKind::ScanInsert => OpKind::Create,
            WriteKind::Rmw => OpKind::Rmw,
            WriteKind::CompareAndSwap => OpKind::CompareAndSwap,
        };
        Op { kind, key, stamp: self.stamp_generator.next() }
    }
}

/// A closed-loop source. It provides a new operation whenever the engine has room for one, up to
/// the time `until`.
pub struct ClosedLoop {
    pub generator: OpGenerator,
    pub until: u64,
}

impl Source for ClosedLoop {
    const IS_OPEN_LOOP: bool = false;

    fn next(&mut self, now: u64) -> NextOp {
        if now >= self.until {
            return NextOp::Exhausted;
        }
        NextOp::Op(self.generator.generate(), now)
    }
}

pub enum Arrival {
    /// An operation is due. It has this intended start time.
    Due(u64),
    WaitUntil(u64),
    Exhausted,
}

/// The start times of an open loop. Operations become due on schedule even if the server is slow,
/// and no operation is skipped.
pub struct Arrivals {
    pacing_rng: Rng,
    /// The remaining segments of the schedule, in reverse order.
    rate_segments: Vec<RateSegment>,
    is_poisson: bool,
    next_start: f64,
    /// Operations are released only at multiples of this interval, in nanoseconds.
    tick: u64,
}

impl Arrivals {
    /// Schedules the fraction `share` of a run's operations. The first is due after the fraction
    /// `turn` of an interval, so that several senders take turns in one common schedule.
    pub fn of_share(
        schedule: &Schedule,
        warmup_start: u64,
        share: f64,
        turn: f64,
        pacing_rng: Rng,
    ) -> Arrivals {
        let segments = schedule.rate_segments(warmup_start, share);
        let start = warmup_start.saturating_add((segments[0].interval * turn) as u64);
        let arrivals = Arrivals::new(pacing_rng, segments, schedule.is_poisson(), start);
        arrivals.with_tick(1_000 * schedule.tick_us())
    }

    /// Schedules operations from `start` until the end of the last segment.
    fn new(
        pacing_rng: Rng,
        mut rate_segments: Vec<RateSegment>,
        is_poisson: bool,
        start: u64,
    ) -> Arrivals {
        rate_segments.reverse();
        Arrivals { pacing_rng, rate_segments, is_poisson, next_start: start as f64, tick: 1 }
    }

    /// Delays each operation until the next multiple of `nanos`, and includes the delay in its
    /// latency. A value of 0 disables the delay.
    fn with_tick(self, nanos: u64) -> Arrivals {
        Arrivals { tick: nanos.max(1), ..self }
    }

    pub fn next(&mut self, now: u64) -> Arrival {
        let mut intended_at = self.next_start as u64;
        let interval = loop {
            let Some(segment) = self.rate_segments.last() else { return Arrival::Exhausted };
            if intended_at < segment.until {
                break segment.interval;
            }
            // This segment has ended. If its rate was low, the next operation may be scheduled long
            // after its end. Schedule that operation at most one interval into the following
            // segment.
            let next_interval =
                self.rate_segments.iter().rev().nth(1).map_or(0, |next| next.interval as u64);
            intended_at = intended_at.min(segment.until.saturating_add(next_interval));
            self.next_start = self.next_start.min(intended_at as f64);
            self.rate_segments.pop();
        };

        if self.due_at(intended_at) > now {
            return Arrival::WaitUntil(self.due_at(intended_at));
        }

        self.next_start += if self.is_poisson {
            -(1.0 - self.pacing_rng.next_f64()).ln() * interval
        } else {
            interval
        };
        Arrival::Due(intended_at)
    }

    /// Returns the time at which an operation that is scheduled for `intended_at` may be sent.
    pub fn due_at(&self, intended_at: u64) -> u64 {
        intended_at.next_multiple_of(self.tick)
    }
}

pub struct OpenLoop {
    pub generator: OpGenerator,
    pub arrivals: Arrivals,
}

impl Source for OpenLoop {
    const IS_OPEN_LOOP: bool = true;

    fn next(&mut self, now: u64) -> NextOp {
        match self.arrivals.next(now) {
            Arrival::Due(intended_at) => NextOp::Op(self.generator.generate(), intended_at),
            Arrival::WaitUntil(time) => NextOp::WaitUntil(time),
            Arrival::Exhausted => NextOp::Exhausted,
        }
    }

    fn due_at(&self, intended_at: u64) -> u64 {
        self.arrivals.due_at(intended_at)
    }
}

/// A fixed list of operations, sent as fast as the connections accept them.
pub struct OpList(std::vec::IntoIter<Op>);

impl OpList {
    pub fn new(ops: Vec<Op>) -> OpList {
        OpList(ops.into_iter())
    }

    /// The first operation that has not been sent.
    pub fn peek(&self) -> Option<&Op> {
        self.0.as_slice().first()
    }
}

impl Source for OpList {
    const IS_OPEN_LOOP: bool = false;

    fn next(&mut self, now: u64) -> NextOp {
        self.0.next().map_or(NextOp::Exhausted, |op| NextOp::Op(op, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::keys::Distribution;

    fn generator(read_percent: f64) -> OpGenerator {
        OpGenerator::new(
            Rng::new(1),
            KeyPicker::new(Distribution::Uniform, 10, 0, 1),
            read_percent,
            StampGenerator::new(0),
        )
    }

    fn segment(rate: f64, until: u64) -> Vec<RateSegment> {
        vec![RateSegment { interval: 1e9 / rate, until }]
    }

    #[test]
    fn retried_write_gets_a_unique_value() {
        let mut stamp_generator = StampGenerator::new(0);
        let mut seen_stamps = std::collections::HashSet::new();
        for key in 0..100 {
            let mut op = Op { kind: OpKind::Write, key, stamp: stamp_generator.next() };
            for _ in 0..10 {
                assert!(seen_stamps.insert(op.stamp), "key {key} repeats a value");
                op = StampGenerator::restamp(op);
            }
        }
        assert_eq!(StampGenerator::restamp(Op { kind: OpKind::Create, key: 1, stamp: 0 }).stamp, 0);
    }

    #[test]
    fn each_phase_has_its_rate() {
        let rate_segments = [
            segment(1000.0, 1_000_000_000),
            segment(10.0, 2_000_000_000),
            segment(500.0, 3_000_000_000),
        ]
        .concat();
        let mut source = Arrivals::new(Rng::new(9), rate_segments, false, 0);
        let mut counts = [0; 3];
        while let Arrival::Due(time) = source.next(u64::MAX) {
            counts[(time / 1_000_000_000) as usize] += 1;
        }
        assert!((999..=1000).contains(&counts[0]) && (9..=10).contains(&counts[1]), "{counts:?}");
        assert!((498..=500).contains(&counts[2]), "{counts:?}");
    }

    fn start_times(is_poisson: bool) -> Vec<u64> {
        let mut source =
            Arrivals::new(Rng::new(9), segment(1000.0, 15_000_000_000), is_poisson, 5_000_000_000);
        let mut times = Vec::new();
        while let Arrival::Due(time) = source.next(u64::MAX) {
            times.push(time);
        }
        times
    }

    #[test]
    fn constant_rate_is_evenly_spaced() {
        let times = start_times(false);
        assert_eq!(times.len(), 10_000);
        assert!(times.windows(2).all(|pair| (999_999..=1_000_001).contains(&(pair[1] - pair[0]))));
    }

    #[test]
    fn poisson_arrivals_have_the_expected_rate_and_spread() {
        let times = start_times(true);
        assert!((9_700..10_300).contains(&times.len()), "{}", times.len());
        let gaps: Vec<f64> =
            times.windows(2).map(|pair| (pair[1] - pair[0]) as f64 / 1e6).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let std_dev = (gaps.iter().map(|interval| (interval - mean).powi(2)).sum::<f64>()
            / gaps.len() as f64)
            .sqrt();
        assert!((0.93..1.07).contains(&(std_dev / mean)), "{std_dev} {mean}");
        assert_eq!(times, start_times(true), "seeded");
    }

    #[test]
    fn an_early_caller_gets_the_next_due_time() {
        let mut source = Arrivals::new(Rng::new(9), segment(10.0, 1_000_000_000), false, 1_000);
        let Arrival::WaitUntil(time) = source.next(0) else { panic!("too early for an operation") };
        assert!(matches!(source.next(time), Arrival::Due(intended_at) if intended_at == time));
    }

    #[test]
    fn ticks_delay_operations_but_not_their_intended_starts() {
        let source =
            Arrivals::new(Rng::new(9), segment(1000.0, 15_000_000_000), true, 5_000_000_000);
        let mut source = source.with_tick(10_000_000);
        let mut now = 0;
        let mut times = Vec::new();
        loop {
            match source.next(now) {
                Arrival::WaitUntil(time) => now = time,
                Arrival::Due(intended_at) => {
                    assert!(
                        now % 10_000_000 == 0 && now - intended_at < 10_000_000,
                        "{intended_at} at {now}"
                    );
                    times.push(intended_at);
                }
                Arrival::Exhausted => return assert_eq!(times, start_times(true)),
            }
        }
    }

    #[test]
    fn inserts_use_new_keys_and_reads_use_existing_keys() {
        let picker = KeyPicker::new(Distribution::Latest, 1000, 0, 1);
        let generator = OpGenerator::new(Rng::new(1), picker, 50.0, StampGenerator::new(0));
        let mut generator = generator.with_writes(WriteKind::Insert, 1, 3, 20);
        let mut inserted_keys = Vec::new();
        let mut new_key_reads = 0;
        for _ in 0..10_000 {
            let op = generator.generate();
            if op.kind == OpKind::Create {
                assert_eq!(op.key, 1000 + inserted_keys.len() as u64 * 3 + 1);
                inserted_keys.push(op.key);
            } else {
                let completed_inserts = &inserted_keys[..inserted_keys.len().saturating_sub(20)];
                assert!(
                    op.key < 1000 || completed_inserts.contains(&op.key),
                    "{} is not there yet",
                    op.key
                );
                new_key_reads += u64::from(op.key >= 1000);
            }
        }
        assert!(new_key_reads > 3_000, "{new_key_reads}");
    }

    #[test]
    fn read_ratio_matches_the_setting() {
        let mut generator = generator(30.0);
        let reads = (0..10_000).filter(|_| generator.generate().kind == OpKind::Read).count();
        assert!((2_850..3_150).contains(&reads), "{reads}");
    }
}
