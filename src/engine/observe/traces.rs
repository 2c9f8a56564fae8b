//! Records how long each step of a batch took on this node. It keeps the most recent batches, and
//! the slowest batches of each minute of the last hour. Operators use these traces to find out why
//! a write was slow.

use std::collections::VecDeque;

use quorate_base::{Epoch, Index, Nanos, NodeId};

use crate::{IoPacer, Tasks};

/// The maximum number of batches traced at once.
const IN_FLIGHT_MAX: usize = 256;
/// The maximum number of followers whose acknowledgements a trace records.
const FOLLOWERS_MAX: usize = 6;
const RECENT_MAX: usize = 64;
/// The number of slowest batches kept per minute.
const SLOWEST_MAX: usize = 10;
const MINUTES_MAX: usize = 60;
/// The timeline has the slowest batch of each interval of this length, for at least 80 seconds.
const TIMELINE_INTERVAL_MS: u64 = 20;
const TIMELINE_MAX: usize = 4096;

/// The timings of one batch on one node, measured from when the node proposed the batch or received
/// it from the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    pub index: Index,
    pub epoch: Epoch,
    /// When the leader proposed the batch, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    pub commands: u32,
    pub bytes: u32,
    /// Whether this node proposed the batch.
    pub is_leader: bool,
    /// How long the batch's first command waited to be proposed.
    pub queue_time: Nanos,
    /// The time until the batch was durable on this node.
    pub durable_after: Option<Nanos>,
    pub committed_after: Option<Nanos>,
    pub applied_after: Option<Nanos>,
    /// Each follower that has acknowledged the batch, with the time until it did. Use
    /// `follower_acks` to iterate over them.
    pub acks: [Option<(NodeId, Nanos)>; FOLLOWERS_MAX],
    /// The time from which the durations are measured, on this node's monotonic clock.
    pub started_at: Nanos,
    /// The background work of this node while the batch was in flight.
    pub tasks: Tasks,
}

/// The steps in which a batch can spend time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Waiting to be proposed, behind earlier batches.
    Queue,
    /// Waiting for the leader's own disk, whose write was the last one that the quorum needed.
    Disk,
    /// Waiting for the disk or network of this follower, whose acknowledgement was the last one
    /// that the quorum needed.
    Follower(NodeId),
    /// On a follower: waiting for the leader to report the commit.
    Leader,
    Apply,
}

impl Trace {
    /// The followers that acknowledged the batch, each with its latency.
    pub fn follower_acks(&self) -> impl Iterator<Item = (NodeId, Nanos)> {
        self.acks.iter().flatten().copied()
    }

    /// The time from the arrival of the first command until the batch was applied on this node.
    pub fn total_time(&self) -> Nanos {
        self.queue_time.plus(self.applied_after.unwrap_or_default())
    }

    /// The step that took longest, and its duration.
    pub fn longest_step(&self) -> (Step, Nanos) {
        let commit_time = self.committed_after.unwrap_or_default();
        // The last acknowledgement before the commit was the one that completed the majority.
        let acks = self.follower_acks().map(|(node, elapsed)| (Step::Follower(node), elapsed));
        let acks = acks.chain(self.durable_after.map(|elapsed| (Step::Disk, elapsed)));
        let last_ack =
            acks.filter(|(_, elapsed)| *elapsed <= commit_time).max_by_key(|(_, elapsed)| *elapsed);

        let commit_step = if self.is_leader {
            last_ack.map_or(Step::Disk, |(step, _)| step)
        } else {
            Step::Leader
        };

        let apply_time = self.applied_after.unwrap_or_default().since(commit_time);
        let steps =
            [(Step::Queue, self.queue_time), (commit_step, commit_time), (Step::Apply, apply_time)];
        steps.into_iter().max_by_key(|(_, elapsed)| *elapsed).expect("`steps` is not empty")
    }
}

/// A request for traces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TraceQuery {
    /// The slowest batches of the last hour.
    Slowest,
    /// The slowest batches of one minute. The value counts minutes since the Unix epoch.
    Minute(u64),
    /// The most recent batches.
    Recent,
    /// The slowest batch of each short interval, oldest first.
    Timeline,
    Batches(Vec<Index>),
}

#[derive(Debug, Default)]
pub struct Traces {
    /// The batches that have not been applied yet, in log order.
    in_flight: VecDeque<Trace>,
    commit_index: Index,
    recent: VecDeque<Trace>,
    timeline: VecDeque<Trace>,
    /// Each minute, oldest first, with its slowest batches, slowest first. Minutes are counted
    /// since the Unix epoch.
    slowest_by_minute: VecDeque<(u64, Vec<Trace>)>,
}

impl Traces {
    /// Starts a trace when a batch is submitted to the local disk.
    pub fn begin(&mut self, now: Nanos, batch: Trace) {
        // If the index is already being traced, the log was truncated. Drop the traces from that
        // index on.
        while self.in_flight.back().is_some_and(|trace| trace.index >= batch.index) {
            self.in_flight.pop_back();
        }
        if self.in_flight.len() < IN_FLIGHT_MAX {
            self.in_flight.push_back(Trace { started_at: now, ..batch });
        }
    }

    /// On the leader: records how long the batch's first command waited to be proposed.
    pub fn set_queue_time(&mut self, index: Index, queue_time: Nanos) {
        if let Some(newest) = self.in_flight.back_mut().filter(|trace| trace.index == index) {
            newest.queue_time = queue_time;
        }
    }

    fn in_flight_up_to(&mut self, up_to: Index) -> impl Iterator<Item = &mut Trace> {
        self.in_flight.iter_mut().take_while(move |trace| trace.index <= up_to)
    }

    pub fn on_durable(&mut self, now: Nanos, up_to: Index) {
        self.in_flight_up_to(up_to).for_each(|trace| {
            trace.durable_after.get_or_insert(now.since(trace.started_at));
        });
    }

    /// Records that all batches up to and including `up_to` are durable on `follower`.
    pub fn on_follower_ack(&mut self, now: Nanos, follower: NodeId, up_to: Index) {
        for trace in self.in_flight_up_to(up_to) {
            let elapsed = now.since(trace.started_at);
            let has_acked = trace.acks.iter().flatten().any(|(id, _)| *id == follower);
            if !has_acked && let Some(slot) = trace.acks.iter_mut().find(|ack| ack.is_none()) {
                *slot = Some((follower, elapsed));
            }
        }
    }

    pub fn on_committed(&mut self, now: Nanos, up_to: Index) {
        if up_to > self.commit_index {
            self.commit_index = up_to;
            self.in_flight_up_to(up_to).for_each(|trace| {
                trace.committed_after.get_or_insert(now.since(trace.started_at));
            });
        }
    }

    pub fn on_applied(&mut self, now: Nanos, up_to: Index, pacer: &IoPacer) {
        while self.in_flight.front().is_some_and(|trace| trace.index <= up_to)
            && let Some(mut batch) = self.in_flight.pop_front()
        {
            batch.applied_after = Some(now.since(batch.started_at));
            batch.tasks = pacer.tasks_since(batch.started_at.since(batch.queue_time));
            self.add_to_timeline(batch);
            self.record(batch);
        }
    }

    fn add_to_timeline(&mut self, batch: Trace) {
        let interval = batch.wall_ms / TIMELINE_INTERVAL_MS;
        let newest = self.timeline.back_mut();

        match newest.filter(|last| last.wall_ms / TIMELINE_INTERVAL_MS == interval) {
            Some(last) if last.total_time() < batch.total_time() => *last = batch,
            Some(_) => {}
            None => {
                if self.timeline.len() == TIMELINE_MAX {
                    self.timeline.pop_front();
                }
                self.timeline.push_back(batch);
            }
        }
    }

    fn record(&mut self, batch: Trace) {
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(batch);

        let minute = batch.wall_ms / 60_000;
        if self.slowest_by_minute.back().is_none_or(|(newest, _)| minute > *newest) {
            if self.slowest_by_minute.len() == MINUTES_MAX {
                self.slowest_by_minute.pop_front();
            }
            self.slowest_by_minute.push_back((minute, Vec::with_capacity(SLOWEST_MAX)));
        }

        // If the batch's minute is earlier than the newest, because the clock was set back or a new
        // leader's clock is behind, count the batch towards the newest minute.
        let (_, slowest) = self.slowest_by_minute.back_mut().expect("created above");
        let position = slowest.partition_point(|other| other.total_time() >= batch.total_time());
        if position < SLOWEST_MAX {
            slowest.truncate(SLOWEST_MAX - 1);
            slowest.insert(position, batch);
        }
    }

    pub fn query(&self, query: &TraceQuery) -> Vec<Trace> {
        let slowest_traces =
            || self.slowest_by_minute.iter().flat_map(|(_, slowest)| slowest).copied();

        match query {
            TraceQuery::Slowest => {
                let mut traces: Vec<Trace> = slowest_traces().collect();
                traces.sort_by_key(|batch| std::cmp::Reverse(batch.total_time()));
                traces.truncate(SLOWEST_MAX);
                traces
            }
            TraceQuery::Minute(minute) => {
                let bucket = self.slowest_by_minute.iter().find(|(bucket, _)| bucket == minute);
                bucket.map_or_else(Vec::new, |(_, slowest)| slowest.clone())
            }
            TraceQuery::Timeline => self.timeline.iter().copied().collect(),
            TraceQuery::Recent => self.recent.iter().rev().copied().collect(),
            TraceQuery::Batches(indexes) => {
                let mut traces: Vec<Trace> =
                    slowest_traces().chain(self.recent.iter().copied()).collect();
                traces.retain(|batch| indexes.contains(&batch.index));
                traces.sort_by_key(|batch| batch.index);
                traces.dedup();
                traces
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(ms: u64) -> Nanos {
        Nanos::from_millis(ms)
    }

    fn batch(index: u64, queue_ms: u64) -> Trace {
        let queue_time = millis(queue_ms);
        Trace {
            index: Index(index),
            is_leader: true,
            wall_ms: 60_000 * 7,
            queue_time,
            ..Trace::default()
        }
    }

    #[test]
    fn a_trace_names_the_node_that_completed_the_majority() {
        let mut traces = Traces::default();
        traces.begin(millis(10), batch(5, 1));
        traces.on_durable(millis(12), Index(5));
        traces.on_follower_ack(millis(50), NodeId(2), Index(5));
        traces.on_follower_ack(millis(60), NodeId(2), Index(5));
        traces.on_committed(millis(50), Index(5));
        traces.on_follower_ack(millis(55), NodeId(3), Index(5));
        traces.on_applied(millis(57), Index(5), &IoPacer::default());
        let [trace] = traces.query(&TraceQuery::Slowest)[..] else { panic!("one batch") };
        assert_eq!(trace.longest_step(), (Step::Follower(NodeId(2)), millis(40)));
        assert_eq!(trace.total_time(), millis(48));
        assert_eq!((trace.durable_after, trace.applied_after), (Some(millis(2)), Some(millis(47))));
        assert_eq!(
            trace.follower_acks().collect::<Vec<_>>(),
            [(NodeId(2), millis(40)), (NodeId(3), millis(45))]
        );
        let slow_disk_trace = Trace { durable_after: Some(millis(40)), ..trace };
        assert_eq!(slow_disk_trace.longest_step(), (Step::Disk, millis(40)));
        assert_eq!(
            Trace { queue_time: millis(99), ..trace }.longest_step(),
            (Step::Queue, millis(99))
        );
        assert_eq!(
            Trace { applied_after: Some(millis(99)), ..trace }.longest_step(),
            (Step::Apply, millis(59))
        );
        assert_eq!(Trace { is_leader: false, ..trace }.longest_step().0, Step::Leader);
    }

    #[test]
    fn keeps_slowest_per_minute_and_most_recent() {
        let mut traces = Traces::default();
        for minute in 0..100 {
            for i in 0..100 {
                let index = Index(minute * 100 + i);
                let wall_ms = minute * 60_000;
                traces.begin(millis(0), Trace { index, wall_ms, ..batch(0, i * 7 % 100 + minute) });
                traces.on_applied(millis(0), index, &IoPacer::default());
            }
        }
        let slowest_traces = traces.query(&TraceQuery::Minute(50));
        let queue_times_ms: Vec<u64> =
            slowest_traces.iter().map(|batch| batch.queue_time.as_millis()).collect();
        assert_eq!(queue_times_ms, (140..150).rev().collect::<Vec<_>>());
        assert!(traces.query(&TraceQuery::Minute(39)).is_empty(), "only the last hour is kept");
        assert_eq!(traces.query(&TraceQuery::Slowest)[0].queue_time, millis(198));
        let recent_traces = traces.query(&TraceQuery::Recent);
        assert_eq!((recent_traces.len(), recent_traces[0].index), (RECENT_MAX, Index(9999)));
        assert_eq!(
            traces.query(&TraceQuery::Batches(vec![Index(9999), slowest_traces[0].index])).len(),
            2
        );
    }

    #[test]
    fn truncated_batch_starts_a_new_trace() {
        let mut traces = Traces::default();
        (1..=5).for_each(|index| traces.begin(millis(index), batch(index, 0)));
        traces.begin(millis(9), Trace { epoch: Epoch(2), ..batch(3, 0) });
        traces.on_applied(millis(10), Index(9), &IoPacer::default());
        let recent_batches: Vec<_> = traces
            .query(&TraceQuery::Recent)
            .iter()
            .map(|trace| (trace.index.0, trace.epoch.0))
            .collect();
        assert_eq!(recent_batches, [(3, 2), (2, 0), (1, 0)]);
        (0..1000).for_each(|index| traces.begin(millis(index), batch(20 + index, 0)));
        assert_eq!(traces.in_flight.len(), IN_FLIGHT_MAX);
    }
}
