//! Measures how long batches take to commit, to reach the disk, and to be applied.

use quorate_base::{Index, Nanos, NodeId};
use quorate_observe::{IoPacer, LatencyTracker, SharedHistogram, Trace, TraceQuery, Traces};
use quorate_wal::{Batch, BatchHeader};

use super::member_reports::Lags;
use super::window::Window;

/// Times the progress of batches. Each event is recorded in both the histograms and the traces, so
/// that the two agree.
#[derive(Debug, Default)]
pub struct BatchTimings {
    commit: LatencyTracker,
    disk: LatencyTracker,
    apply: LatencyTracker,
    traces: Traces,
    window: Window,
    /// The last log index at startup. Replayed batches are not timed, because replay queues many at
    /// once and would skew the latencies.
    replay_end: Index,
}

impl BatchTimings {
    pub fn new(replay_end: Index) -> BatchTimings {
        BatchTimings { replay_end, ..BatchTimings::default() }
    }

    pub fn on_appended(&mut self, now: Nanos, batch: &Batch, is_leader: bool) {
        let &BatchHeader { index, epoch, wall_ms, count, length, .. } = batch.header();
        let trace = Trace {
            index,
            epoch,
            wall_ms,
            commands: count,
            bytes: length,
            is_leader,
            ..Trace::default()
        };

        self.disk.begin(index.0, now);
        self.traces.begin(now, trace);
    }

    /// Starts timing the commit of a batch. The leader calls this after `on_appended`. `queue_time`
    /// is the time that the oldest command spent in the queue.
    pub fn on_proposed(&mut self, now: Nanos, index: Index, queue_time: Nanos) {
        self.commit.begin(index.0, now);
        self.traces.set_queue_time(index, queue_time);
        self.window.on_proposed(now, index);
    }

    pub fn on_durable(&mut self, now: Nanos, up_to: Index) {
        self.disk.end(up_to.0, now);
        self.traces.on_durable(now, up_to);
        self.window.on_durable(now, up_to);
    }

    pub fn on_follower_ack(&mut self, now: Nanos, follower: NodeId, durable: Index) {
        self.traces.on_follower_ack(now, follower, durable);
    }

    pub fn on_committed(&mut self, now: Nanos, up_to: Index) {
        self.commit.end(up_to.0, now);
        self.traces.on_committed(now, up_to);
        self.window.on_committed(now, up_to);
    }

    /// Starts timing the apply latency, unless the batch is being replayed.
    pub fn on_sent_to_apply(&mut self, now: Nanos, index: Index) {
        if index > self.replay_end {
            self.apply.begin(index.0, now);
        }
    }

    pub fn on_applied(&mut self, now: Nanos, up_to: Index, pacer: &IoPacer) {
        self.apply.end(up_to.0, now);
        self.traces.on_applied(now, up_to, pacer);
    }

    /// Discards the measurements of pending proposals, which may never commit.
    pub fn on_leader_change(&mut self) {
        self.commit.clear();
        self.window = Window::default();
    }

    /// Publishes the histograms that are due. Returns when to call again.
    pub fn publish(&mut self, now: Nanos) -> Nanos {
        self.commit.publish(now).min(self.disk.publish(now)).min(self.apply.publish(now))
    }

    pub fn latencies(&self) -> [(&'static str, SharedHistogram); 3] {
        let BatchTimings { commit, disk, apply, .. } = self;
        [("commit", commit), ("disk", disk), ("apply", apply)]
            .map(|(name, tracker)| (name, tracker.published()))
    }

    pub fn traces(&self, query: &TraceQuery) -> Vec<Trace> {
        self.traces.query(query)
    }

    pub fn window(&self) -> &Window {
        &self.window
    }

    /// The first batch that is not on this node's disk yet, and how long it has waited.
    pub fn oldest_unwritten(&self, now: Nanos) -> Option<(Index, Nanos)> {
        let (index, started_at) = self.disk.oldest()?;
        Some((Index(index), now.since(started_at)))
    }

    /// How long the oldest unwritten batch has waited.
    pub fn disk_lag(&self, now: Nanos) -> Nanos {
        self.oldest_unwritten(now).map_or(Nanos(0), |(_, lag)| lag)
    }

    pub fn lags(&self, now: Nanos) -> Lags {
        let apply = self.apply.oldest().map_or(Nanos(0), |(_, sent_at)| now.since(sent_at));
        Lags { disk: self.disk_lag(now), apply }
    }
}
