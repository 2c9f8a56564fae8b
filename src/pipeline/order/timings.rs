//! Measures how long batches take to commit, to reach the disk, and to be applied.

use quorate_base::{Index, Nanos, NodeId};
use quorate_journal::{Batch, BatchHead};
use quorate_observe::{Published, Spans, Trace, Traces, Wanted};

/// Records each event of a batch in both the histograms and the traces, so that the two agree.
#[derive(Debug, Default)]
pub struct Timings {
    commit: Spans,
    disk: Spans,
    apply: Spans,
    traces: Traces,
    /// The end of the log at the start. A replay queues many batches at once, so their waits say nothing about the disk.
    replayed: Index,
}

impl Timings {
    pub fn new(replayed: Index) -> Timings {
        Timings { replayed, ..Timings::default() }
    }

    pub fn on_appended(&mut self, now: Nanos, batch: &Batch, leads: bool) {
        let &BatchHead { index, epoch, wall_ms, count, length, .. } = batch.head();
        let trace =
            Trace { index, epoch, wall_ms, commands: count, bytes: length, leads, ..Trace::default() };
        self.disk.begin(index.0, now);
        self.traces.begin(now, trace);
    }

    /// Follows `on_appended` on the leader. `waited` is the time that the oldest command spent in the queue.
    pub fn on_proposed(&mut self, now: Nanos, index: Index, waited: Nanos) {
        self.commit.begin(index.0, now);
        self.traces.on_waited(index, waited);
    }

    pub fn on_durable(&mut self, now: Nanos, upto: Index) {
        self.disk.end(upto.0, now);
        self.traces.on_durable(now, upto);
    }

    pub fn on_follower(&mut self, now: Nanos, from: NodeId, durable: Index) {
        self.traces.on_follower(now, from, durable);
    }

    pub fn on_committed(&mut self, now: Nanos, upto: Index) {
        self.commit.end(upto.0, now);
        self.traces.on_decided(now, upto);
    }

    /// The batch was sent to the apply stage.
    pub fn on_fed(&mut self, now: Nanos, index: Index) {
        if index > self.replayed {
            self.apply.begin(index.0, now);
        }
    }

    pub fn on_applied(&mut self, now: Nanos, upto: Index) {
        self.apply.end(upto.0, now);
        self.traces.on_applied(now, upto);
    }

    /// Discards the measurements of pending proposals, which may never commit.
    pub fn on_leader_change(&mut self) {
        self.commit.forget();
    }

    /// Publishes the histograms that are due. Returns when to call again.
    pub fn publish(&mut self, now: Nanos) -> Option<Nanos> {
        [&mut self.commit, &mut self.disk, &mut self.apply].map(|spans| spans.publish(now)).into_iter().min()
    }

    pub fn latencies(&self) -> [(&'static str, Published); 3] {
        let Timings { commit, disk, apply, .. } = self;
        [("commit", commit), ("disk", disk), ("apply", apply)].map(|(name, spans)| (name, spans.published()))
    }

    pub fn traces(&self, wanted: &Wanted) -> Vec<Trace> {
        self.traces.show(wanted)
    }

    /// The first batch that is not on this node's disk yet, and how long it has waited.
    pub fn disk_lag(&self, now: Nanos) -> (u64, Nanos) {
        self.disk.oldest().map_or((0, Nanos(0)), |(index, since)| (index, now.since(since)))
    }
}
