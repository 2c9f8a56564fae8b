//! Step-by-step timings of individual batches at one node: the latest batches, and the slowest of each minute of the last hour.
//! Operators use them to find out why a write was slow.

use std::collections::VecDeque;

use quorate_base::{Epoch, Index, Nanos, NodeId};

/// The maximum number of batches followed at a time.
const OPEN_MAX: usize = 256;
/// How many followers' acknowledgements are recorded.
const FOLLOWERS: usize = 6;
const LAST: usize = 64;
/// The slowest batches kept of each minute.
const SLOWEST: usize = 10;
const MINUTES: usize = 60;

/// One batch at one node. Its durations are measured from when this node proposed it, or received it from the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    pub index: Index,
    pub epoch: Epoch,
    /// The time of the proposal, by the leader's wall clock.
    pub wall_ms: u64,
    pub commands: u32,
    pub bytes: u32,
    /// This node proposed it.
    pub leads: bool,
    /// How long the first of its commands had waited to be proposed.
    pub waited: Nanos,
    /// Until it was durable on this node's disk.
    pub durable: Option<Nanos>,
    pub decided: Option<Nanos>,
    pub applied: Option<Nanos>,
    /// Acknowledgements of followers: see `followers`.
    pub words: [Option<(NodeId, Nanos)>; FOLLOWERS],
    /// When its durations begin, by this node's monotonic clock.
    pub since: Nanos,
}

/// The steps on which a batch can spend time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Its commands waited for earlier batches.
    Queue,
    /// This node's disk was the last one needed for a majority.
    Disk,
    /// This follower was the last one needed for a majority: its disk, or the network.
    Follower(NodeId),
    /// On a follower: waiting for the leader to report the commit.
    Leader,
    Apply,
}

impl Trace {
    /// The followers that have acknowledged it, with the time until the acknowledgement arrived.
    pub fn followers(&self) -> impl Iterator<Item = (NodeId, Nanos)> {
        self.words.iter().flatten().copied()
    }

    /// From the arrival of its first command until all are applied here.
    pub fn whole(&self) -> Nanos {
        self.waited.plus(self.applied.unwrap_or_default())
    }

    /// The step that took longest, and its duration.
    pub fn longest(&self) -> (Step, Nanos) {
        let decided = self.decided.unwrap_or_default();
        // The last acknowledgement before the commit was the one that completed the majority.
        let spoke = self.followers().map(|(node, at)| (Step::Follower(node), at));
        let spoke = spoke.chain(self.durable.map(|at| (Step::Disk, at)));
        let last = spoke.filter(|(_, at)| *at <= decided).max_by_key(|(_, at)| *at);
        let decider = if self.leads { last.map_or(Step::Disk, |(step, _)| step) } else { Step::Leader };
        let applied = self.applied.unwrap_or_default().since(decided);
        let steps = [(Step::Queue, self.waited), (decider, decided), (Step::Apply, applied)];
        steps.into_iter().max_by_key(|(_, took)| *took).expect("there are three")
    }
}

/// A request for traces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// The slowest of the last hour.
    Slowest,
    /// The slowest of one minute, counted from 1970.
    Minute(u64),
    /// The last ones.
    Last,
    Batches(Vec<Index>),
}

#[derive(Debug, Default)]
pub struct Traces {
    /// Batches in progress, in the order of the log.
    open: VecDeque<Trace>,
    decided: Index,
    last: VecDeque<Trace>,
    /// For each minute, oldest first, its slowest batches, slowest first.
    minutes: VecDeque<(u64, Vec<Trace>)>,
}

impl Traces {
    /// A batch was handed to this node's disk.
    pub fn begin(&mut self, now: Nanos, batch: Trace) {
        // A repeated index replaces the earlier batch, which was cut from the log, with all batches above it.
        while self.open.back().is_some_and(|open| open.index >= batch.index) {
            self.open.pop_back();
        }
        if self.open.len() < OPEN_MAX {
            self.open.push_back(Trace { since: now, ..batch });
        }
    }

    /// On the leader: records how long the batch's first command waited to be proposed.
    pub fn on_waited(&mut self, index: Index, waited: Nanos) {
        if let Some(newest) = self.open.back_mut().filter(|open| open.index == index) {
            newest.waited = waited;
        }
    }

    fn upto(&mut self, upto: Index) -> impl Iterator<Item = &mut Trace> {
        self.open.iter_mut().take_while(move |open| open.index <= upto)
    }

    pub fn on_durable(&mut self, now: Nanos, upto: Index) {
        self.upto(upto).for_each(|open| {
            open.durable.get_or_insert(now.since(open.since));
        });
    }

    /// All batches up to `upto` are durable on this follower's disk.
    pub fn on_follower(&mut self, now: Nanos, follower: NodeId, upto: Index) {
        for open in self.upto(upto) {
            let took = now.since(open.since);
            let known = open.words.iter().flatten().any(|(id, _)| *id == follower);
            if !known && let Some(place) = open.words.iter_mut().find(|one| one.is_none()) {
                *place = Some((follower, took));
            }
        }
    }

    pub fn on_decided(&mut self, now: Nanos, upto: Index) {
        if upto > self.decided {
            self.decided = upto;
            self.upto(upto).for_each(|open| {
                open.decided.get_or_insert(now.since(open.since));
            });
        }
    }

    pub fn on_applied(&mut self, now: Nanos, upto: Index) {
        while self.open.front().is_some_and(|open| open.index <= upto)
            && let Some(mut batch) = self.open.pop_front()
        {
            batch.applied = Some(now.since(batch.since));
            self.keep(batch);
        }
    }

    fn keep(&mut self, batch: Trace) {
        if self.last.len() == LAST {
            self.last.pop_front();
        }
        self.last.push_back(batch);
        let minute = batch.wall_ms / 60_000;
        if self.minutes.back().is_none_or(|(newest, _)| minute > *newest) {
            if self.minutes.len() == MINUTES {
                self.minutes.pop_front();
            }
            self.minutes.push_back((minute, Vec::with_capacity(SLOWEST)));
        }
        // If the clock was set back, or a new leader's clock is behind, the newest minute takes the batch.
        let (_, slowest) = self.minutes.back_mut().expect("created above");
        let place = slowest.partition_point(|other| other.whole() >= batch.whole());
        if place < SLOWEST {
            slowest.truncate(SLOWEST - 1);
            slowest.insert(place, batch);
        }
    }

    pub fn show(&self, wanted: &Wanted) -> Vec<Trace> {
        let kept = || self.minutes.iter().flat_map(|(_, slowest)| slowest).copied();
        match wanted {
            Wanted::Slowest => {
                let mut all: Vec<Trace> = kept().collect();
                all.sort_by_key(|batch| std::cmp::Reverse(batch.whole()));
                all.truncate(SLOWEST);
                all
            }
            Wanted::Minute(minute) => {
                let of = self.minutes.iter().find(|(of, _)| of == minute);
                of.map_or_else(Vec::new, |(_, slowest)| slowest.clone())
            }
            Wanted::Last => self.last.iter().rev().copied().collect(),
            Wanted::Batches(indexes) => {
                let mut all: Vec<Trace> = kept().chain(self.last.iter().copied()).collect();
                all.retain(|batch| indexes.contains(&batch.index));
                all.sort_by_key(|batch| batch.index);
                all.dedup();
                all
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn at(ms: u64) -> Nanos {
        Nanos(ms * MS)
    }

    fn batch(index: u64, waited: u64) -> Trace {
        Trace {
            index: Index(index),
            leads: true,
            wall_ms: 60_000 * 7,
            waited: at(waited),
            ..Trace::default()
        }
    }

    #[test]
    fn a_trace_names_the_node_that_completed_the_majority() {
        let mut traces = Traces::default();
        traces.begin(at(10), batch(5, 1));
        traces.on_durable(at(12), Index(5));
        traces.on_follower(at(50), NodeId(2), Index(5));
        traces.on_follower(at(60), NodeId(2), Index(5));
        traces.on_decided(at(50), Index(5));
        traces.on_follower(at(55), NodeId(3), Index(5));
        traces.on_applied(at(57), Index(5));
        let [seen] = traces.show(&Wanted::Slowest)[..] else { panic!("one batch") };
        assert_eq!(seen.longest(), (Step::Follower(NodeId(2)), at(40)));
        assert_eq!((seen.whole(), seen.durable, seen.applied), (at(48), Some(at(2)), Some(at(47))));
        assert_eq!(seen.followers().collect::<Vec<_>>(), [(NodeId(2), at(40)), (NodeId(3), at(45))]);
        let own = Trace { durable: Some(at(40)), ..seen };
        assert_eq!(own.longest(), (Step::Disk, at(40)));
        assert_eq!(Trace { waited: at(99), ..seen }.longest(), (Step::Queue, at(99)));
        assert_eq!(Trace { applied: Some(at(99)), ..seen }.longest(), (Step::Apply, at(59)));
        assert_eq!(Trace { leads: false, ..seen }.longest().0, Step::Leader);
    }

    #[test]
    fn the_slowest_of_each_minute_are_kept_and_the_last() {
        let mut traces = Traces::default();
        for minute in 0..100 {
            for nth in 0..100 {
                let index = Index(minute * 100 + nth);
                let wall_ms = minute * 60_000;
                traces.begin(at(0), Trace { index, wall_ms, ..batch(0, nth * 7 % 100 + minute) });
                traces.on_applied(at(0), index);
            }
        }
        let slowest = traces.show(&Wanted::Minute(50));
        let waits: Vec<u64> = slowest.iter().map(|batch| batch.waited.as_millis()).collect();
        assert_eq!(waits, (140..150).rev().collect::<Vec<_>>());
        assert!(traces.show(&Wanted::Minute(39)).is_empty(), "only the last hour is kept");
        assert_eq!(traces.show(&Wanted::Slowest)[0].waited, at(198));
        let last = traces.show(&Wanted::Last);
        assert_eq!((last.len(), last[0].index), (LAST, Index(9999)));
        assert_eq!(traces.show(&Wanted::Batches(vec![Index(9999), slowest[0].index])).len(), 2);
    }

    #[test]
    fn a_cut_batch_starts_a_new_trace() {
        let mut traces = Traces::default();
        (1..=5).for_each(|index| traces.begin(at(index), batch(index, 0)));
        traces.begin(at(9), Trace { epoch: Epoch(2), ..batch(3, 0) });
        traces.on_applied(at(10), Index(9));
        let seen: Vec<_> = traces.show(&Wanted::Last).iter().map(|one| (one.index.0, one.epoch.0)).collect();
        assert_eq!(seen, [(3, 2), (2, 0), (1, 0)]);
        (0..1000).for_each(|index| traces.begin(at(index), batch(20 + index, 0)));
        assert_eq!(traces.open.len(), OPEN_MAX);
    }
}
