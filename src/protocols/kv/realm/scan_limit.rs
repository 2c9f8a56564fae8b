//! Decides where one step of a scan ends.

use quorate_api::level::METER_LEVEL;
use quorate_api::{ApplyContext, Meter, Phase};
use quorate_base::work::TURN_BUDGET;

/// The logical size of what a command has read. Below `METER_LEVEL`, it has no limit.
#[derive(Clone, Copy, Default)]
pub struct ReadPhase(Option<Phase>);

impl ReadPhase {
    #[inline]
    pub fn begin(ctx: &ApplyContext) -> ReadPhase {
        ReadPhase((ctx.level >= METER_LEVEL).then(|| ctx.begin_phase()))
    }

    #[inline]
    pub fn has_limit(&self) -> bool {
        self.0.is_some()
    }

    /// All members must add the same sizes in the same order, wherever they yield.
    #[inline]
    pub fn add(&mut self, records: usize, bytes: usize) {
        if let Some(phase) = &mut self.0 {
            phase.add(records as u64, bytes as u64);
        }
    }

    #[inline]
    pub fn is_exceeded(&self) -> bool {
        self.0.as_ref().is_some_and(Phase::is_exceeded)
    }
}

/// Ends a step after a number of records, or after one slice of work.
///
/// The slice begins with the step. A step therefore also ends under a meter that never yields, and
/// the work that prepares a step cannot keep it from advancing.
#[derive(Clone, Copy)]
pub struct ScanLimit {
    visited_records: usize,
    max_records: usize,
    work_end: usize,
    /// A scan adds each visited record to this phase, and stops once the phase is exceeded.
    pub phase: ReadPhase,
}

impl ScanLimit {
    #[inline]
    pub fn new(max_records: usize, meter: &Meter) -> ScanLimit {
        ScanLimit::for_phase(ReadPhase::default(), max_records, meter)
    }

    #[inline]
    pub fn for_phase(phase: ReadPhase, max_records: usize, meter: &Meter) -> ScanLimit {
        let work_end = meter.work().saturating_add(TURN_BUDGET);
        ScanLimit { visited_records: 0, max_records, work_end, phase }
    }

    /// Begins another step of the same size.
    pub fn renew(&mut self, meter: &Meter) {
        *self = ScanLimit::for_phase(self.phase, self.max_records, meter);
    }

    pub fn visited_records(&self) -> usize {
        self.visited_records
    }

    pub fn records_left(&self) -> usize {
        self.max_records.saturating_sub(self.visited_records)
    }

    /// Lets the step visit at most this many further records. `None` changes nothing.
    pub fn lower_to(&mut self, record_count: Option<usize>) {
        if let Some(record_count) = record_count.filter(|count| *count < self.records_left()) {
            self.max_records = self.visited_records + record_count;
        }
    }

    #[inline]
    pub fn on_record(&mut self, bytes: usize) {
        self.visited_records += 1;
        self.phase.add(1, bytes);
    }

    /// Whether the step may visit no further record, even if it has not advanced yet.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.visited_records >= self.max_records || self.phase.is_exceeded()
    }

    #[inline]
    pub fn is_out_of_time(&self, meter: &Meter) -> bool {
        meter.work() >= self.work_end
    }
}
