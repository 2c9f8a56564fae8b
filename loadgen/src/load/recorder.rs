//! Records the measurements of one thread. An operation belongs to the measurement window if its
//! intended start time lies within the window. A success counts towards the throughput of the
//! second in which it finished. An operation that never finishes counts as a failure, with its age
//! as its latency.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use loadgen_trace::Class;
use serde::{Deserialize, Serialize};

use crate::check::history::HistoryWriter;
use crate::clock::periods::length;
use crate::clock::{MILLI, SECOND};
use crate::drivers::{FinishedOp, Op, OpKind, Verdict};
use crate::load::gaps::GapTracker;
use crate::load::record::{Agreement, CODE_UNSENT, OpStats, Stats, record};
use crate::load::slowest::SlowestWrites;

/// A send counts as late if loadgen delays it by more than this time. Late sends mean that the
/// client is too slow.
pub const LATE_THRESHOLD: u64 = MILLI;
/// A shorter operation is never part of a stall.
pub const STALL_THRESHOLD: u64 = 20 * MILLI;

/// One thread's measurements for one second.
#[derive(Serialize, Deserialize)]
pub struct SecondReport {
    /// The start time of this second. Seconds of the warm-up start before the measurement window.
    pub start: u64,
    pub stats: Box<Stats>,
}

/// An unmeasured operation that failed, such as the creation of a key before the run.
#[derive(Clone, Copy, Debug)]
pub struct FailedOp {
    pub op: Op,
    pub verdict: Verdict,
}

pub struct Recorder {
    stats: Box<Stats>,
    window: Range<u64>,
    next_tick: u64,
    second_start: u64,
    reports: Sender<SecondReport>,
    gap_tracker: Arc<GapTracker>,
    /// In an open loop, the service time (from the actual send) is recorded in addition to the
    /// latency (from the intended start).
    is_open_loop: bool,
    history_writer: Option<HistoryWriter>,
    /// `None` except between `collect_failures` and `take_failures`.
    failures: Option<Vec<FailedOp>>,
    last_stamp: u64,
    slowest_writes: Option<SlowestWrites>,
}

impl Recorder {
    pub fn new(
        is_open_loop: bool,
        reports: Sender<SecondReport>,
        gap_tracker: Arc<GapTracker>,
        history_writer: Option<HistoryWriter>,
    ) -> Recorder {
        Recorder {
            stats: Box::default(),
            window: Range::default(),
            next_tick: u64::MAX,
            second_start: 0,
            reports,
            gap_tracker,
            is_open_loop,
            history_writer,
            failures: None,
            last_stamp: 0,
            slowest_writes: None,
        }
    }

    /// Starts to collect the operations that fail. It is meant for unmeasured operations.
    pub fn collect_failures(&mut self) {
        self.failures = Some(Vec::new());
    }

    pub fn take_failures(&mut self) -> Vec<FailedOp> {
        self.failures.take().unwrap_or_default()
    }

    /// The stamp of the last operation that finished while failures were collected. For a read, the
    /// stamp is the number that identifies the returned value.
    pub fn last_stamp(&self) -> u64 {
        self.last_stamp
    }

    /// Makes the last report include the slowest writes of the window.
    pub fn keep_slowest_writes(&mut self) {
        self.slowest_writes = Some(SlowestWrites::default());
    }

    /// Closes the history file, if there is one.
    pub fn finish_history(&mut self) -> io::Result<()> {
        self.history_writer.take().map_or(Ok(()), HistoryWriter::finish)
    }

    /// Starts recording one report per second from `warmup_start`. The measurement window must
    /// start a whole number of seconds after that time.
    pub fn begin(&mut self, warmup_start: u64, window: Range<u64>) {
        self.window = window;
        self.second_start = warmup_start;
        self.next_tick = warmup_start + SECOND;
        *self.stats = Stats::default();
    }

    pub fn next_tick(&self) -> u64 {
        self.next_tick
    }

    fn in_window(&self, time: u64) -> bool {
        self.window.contains(&time)
    }

    /// `own_wait` is the time for which the operation was due and a request slot was free.
    pub fn on_send(&mut self, intended_at: u64, was_queued: bool, own_wait: Range<u64>) {
        if !self.in_window(intended_at) {
            return;
        }

        self.stats.sends += 1;
        self.stats.queued_sends += u64::from(was_queued);
        if length(&own_wait) > LATE_THRESHOLD {
            self.stats.late_sends += 1;
            self.stats.send_delays.add(own_wait);
        }
    }

    pub fn on_end(&mut self, finished_op: &FinishedOp) {
        let &FinishedOp { op, verdict, stamp, .. } = finished_op;
        if let Some(failures) = &mut self.failures {
            self.last_stamp = stamp;
            if verdict != Verdict::Ok {
                failures.push(FailedOp { op, verdict });
            }
        }
        if let Some(history_writer) = &mut self.history_writer {
            history_writer.on_end(finished_op);
        }

        if self.in_window(finished_op.intended_at) {
            self.measure(finished_op);
        }

        if verdict == Verdict::Ok {
            // Count successes during the warm-up too. The progress line shows the warm-up's rate,
            // although its latencies are not recorded.
            stats_for(&mut self.stats, op.kind).successes += 1;
            if !op.kind.is_read() && self.in_window(finished_op.finished_at) {
                self.gap_tracker.on_write(finished_op.finished_at);
            }
        }
    }

    /// Like `on_end`, and also counts the operation under the name of its kind.
    pub fn on_named_end(&mut self, name: &str, finished_op: &FinishedOp) {
        self.on_end(finished_op);

        let &FinishedOp { intended_at, finished_at, verdict, .. } = finished_op;
        if self.in_window(intended_at) {
            let kind_stats = self.stats.kind(name);
            record(&mut kind_stats.latency, finished_at.saturating_sub(intended_at));
            kind_stats.errors += u64::from(verdict != Verdict::Ok);
        }
    }

    /// Records whether a replayed request had the recorded outcome.
    pub fn on_compared(&mut self, name: &str, class: Class, intended_at: u64, differs: bool) {
        if !self.in_window(intended_at) {
            return;
        }

        let agreement = Agreement { compared: 1, differing: differs.into() };
        match self.stats.agreements.get_mut(name) {
            Some(total) => total.merge(agreement),
            None => _ = self.stats.agreements.insert(name.into(), agreement),
        }
        if class == Class::ConditionalWrite {
            self.stats.conditional_agreement.merge(agreement);
        }
    }

    /// Tells that no write is due, so that a pause of the load does not count as a gap.
    pub fn on_idle(&mut self, now: u64) {
        if self.in_window(now) {
            self.gap_tracker.on_write(now);
        }
    }

    pub fn on_events(&mut self, now: u64, count: u64) {
        if self.in_window(now) {
            self.stats.events += count;
        }
    }

    /// Records the latency, the retries and the error of an operation that began in the window.
    fn measure(&mut self, finished_op: &FinishedOp) {
        let &FinishedOp { op, intended_at, sent_at, finished_at, .. } = finished_op;
        if let Some(slowest_writes) = &mut self.slowest_writes {
            slowest_writes.add(finished_op);
        }

        let latency = finished_at.saturating_sub(intended_at);
        if latency > STALL_THRESHOLD {
            self.stats.op_delays.add(intended_at..finished_at);
        }

        let op_stats = stats_for(&mut self.stats, op.kind);
        record(&mut op_stats.latency, latency);
        if self.is_open_loop {
            record(&mut op_stats.service_time, finished_at - sent_at);
        }

        match finished_op.verdict {
            Verdict::Ok if matches!(op.kind, OpKind::Rmw | OpKind::CompareAndSwap) => {
                self.stats.retries += finished_op.stamp;
            }
            Verdict::Failed(code) | Verdict::Unknown(code) => {
                op_stats.errors += 1;
                *self.stats.error_codes.entry(code).or_default() += 1;
            }
            _ => {}
        }
    }

    /// Records that a server temporarily rejected an operation, which will be retried.
    pub fn on_rejection(&mut self, intended_at: u64) {
        self.stats.rejections += u64::from(self.in_window(intended_at));
    }

    /// Records an operation that was due but was never sent, because no connection had a free
    /// request slot.
    pub fn on_unsent(&mut self, op: &Op, intended_at: u64, now: u64) {
        if self.in_window(intended_at) {
            let op_stats = stats_for(&mut self.stats, op.kind);
            record(&mut op_stats.latency, now.saturating_sub(intended_at));
            op_stats.errors += 1;
            self.stats.unsent_ops += 1;
            *self.stats.error_codes.entry(CODE_UNSENT).or_default() += 1;
        }
    }

    pub fn on_disconnect(&mut self) {
        self.stats.reconnects += 1;
    }

    pub fn on_bytes(&mut self, bytes_in: u64, bytes_out: u64) {
        self.stats.bytes_in += bytes_in;
        self.stats.bytes_out += bytes_out;
    }

    pub fn tick(&mut self, now: u64) {
        self.flush();
        self.second_start = self.next_tick;
        while self.next_tick <= now {
            self.next_tick += SECOND;
        }
    }

    /// Sends the statistics collected since the previous report to the main thread.
    fn flush(&mut self) {
        let stats = std::mem::take(&mut self.stats);
        // Ignore a send error, because the main thread drops the receiver only when the whole run
        // has failed.
        let _ = self.reports.send(SecondReport { start: self.second_start, stats });
    }

    pub fn end(&mut self) {
        self.stats.slow_writes =
            self.slowest_writes.take().map(SlowestWrites::into_vec).unwrap_or_default();
        self.flush();
        self.next_tick = u64::MAX;
        self.window = Range::default();
    }
}

fn stats_for(stats: &mut Stats, kind: OpKind) -> &mut OpStats {
    if kind.is_read() { &mut stats.read } else { &mut stats.write }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    fn finished_op(intended_at: u64, finished_at: u64, verdict: Verdict) -> FinishedOp {
        let op = Op { kind: OpKind::Write, key: 1, stamp: 1 };
        FinishedOp {
            client: 0,
            op,
            intended_at,
            sent_at: intended_at,
            finished_at,
            verdict,
            revision: 0,
            stamp: 0,
        }
    }

    #[test]
    fn an_operation_belongs_to_the_window_by_its_intended_start() {
        let (sender, receiver) = channel();
        let mut recorder = Recorder::new(true, sender, Arc::default(), None);
        recorder.begin(0, SECOND..2 * SECOND);
        // This operation starts during the warm-up.
        recorder.on_end(&finished_op(SECOND - 1, SECOND + 5, Verdict::Ok));
        recorder.on_end(&finished_op(SECOND + 1, SECOND + 1_000_000, Verdict::Ok));
        // This operation finishes after the window, but still counts.
        recorder.on_end(&finished_op(2 * SECOND - 1, 3 * SECOND, Verdict::Unknown(-4)));
        recorder.on_end(&finished_op(2 * SECOND, 3 * SECOND, Verdict::Ok));
        recorder.end();
        let stats = receiver.recv().expect("a tick").stats;
        assert_eq!(stats.write.latency.len(), 2);
        assert_eq!(stats.write.latency.max() / 1_000_000, 1000);
        assert_eq!((stats.write.errors, stats.error_codes[&-4]), (1, 1));
    }
}
