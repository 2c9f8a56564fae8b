//! Simulates hosts with several cores (`--cores`). `layout` assigns a node's stages to threads.
//! A thread becomes runnable when it is woken or its deadline passes. Runnable threads run in
//! random order and with random delays, as on a busy kernel. The module `timed` schedules them by their
//! work instead.

pub mod timed;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_base::channel::{ChannelWaker, noop_waker};
use quorate_base::ports::Turn;
use quorate_base::{Nanos, Rng};
use quorate_pipeline::edge::Edge;
use quorate_pipeline::layout::{Endpoint, PinPolicy, Stage, Topology, layout};
use quorate_pipeline::node::CoreStages;
use quorate_pipeline::stage_group::Ports;
use quorate_pipeline::stages::{LastTurns, Stages};

/// Probability that a runnable thread is skipped in one turn.
const SKIP_CHANCE: f64 = 0.3;
/// Probability that an edge, the apply stage or the checkpoint stage is slow, and the longest
/// delay. It exceeds the time that a read waits for a view.
const DELAY_CHANCE: f64 = 0.2;
const DELAY_MAX: Nanos = Nanos(500_000);
/// Probability that a delay of the apply or checkpoint stage is long enough for a whole checkpoint
/// or transfer, and the longest such delay.
const STALL_CHANCE: f64 = 0.005;
const STALL_MAX: Nanos = Nanos(50_000_000);

/// The simulated threads of one process.
pub struct SimThreads {
    /// The threads of the real edges, followed by the other threads.
    threads: Vec<SimThread>,
    /// The number of edges that the world simulates. The edges with higher ids run the production
    /// code.
    virtual_edge_count: usize,
    /// In timed worlds, the number of accepted clients, and the thread of each connection.
    accept_count: usize,
    thread_by_slot: BTreeMap<u32, usize>,
}

struct SimThread {
    stages: Vec<Stage>,
    last_turns: LastTurns,
    waker: Arc<FlagWaker>,
    /// The time at which the thread runs even if it has not been woken.
    deadline: Nanos,
    /// If set, the thread ignores wake-ups until `deadline`.
    is_delayed: bool,
    /// In timed worlds, the end of the thread's last round, and the events for its next one.
    busy_until: Nanos,
    inbox: timed::Inbox,
}

/// A waker that only sets a flag. The single-threaded simulator polls the flag instead of sleeping.
struct FlagWaker(AtomicBool);

impl ChannelWaker for FlagWaker {
    fn wake(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl SimThread {
    fn is_runnable(&self, now: Nanos) -> bool {
        self.waker.0.load(Ordering::Relaxed) && !self.is_delayed || self.deadline <= now
    }

    fn runs(&self, stage: Stage) -> bool {
        self.stages.contains(&stage)
    }

    /// Sometimes postpones the thread's turn, but never twice in a row. Returns whether it did.
    fn maybe_delay(&mut self, now: Nanos, rng: &mut Rng) -> bool {
        let may_delay = !self.is_delayed && !self.runs(Stage::Order) && !self.runs(Stage::Wal);
        self.is_delayed = may_delay && rng.chance(DELAY_CHANCE);

        if self.is_delayed {
            let is_stalled = !self.runs(Stage::Edge) && rng.chance(STALL_CHANCE);
            let delay_max = if is_stalled { STALL_MAX } else { DELAY_MAX };
            self.deadline = now.plus(Nanos(rng.between(1, delay_max.0)));
        }
        self.is_delayed
    }
}

impl SimThreads {
    /// Creates the threads for a host with `cores` cores.
    pub fn new(cores: usize, virtual_edge_count: usize) -> SimThreads {
        let threads =
            layout(cores, &Topology::uniform(cores), PinPolicy::No).into_iter().map(|spec| {
                SimThread {
                    stages: spec.stages,
                    last_turns: LastTurns::default(),
                    waker: Arc::new(FlagWaker(AtomicBool::new(true))),
                    deadline: Nanos::MAX,
                    is_delayed: false,
                    busy_until: Nanos(0),
                    inbox: timed::Inbox::default(),
                }
            });
        SimThreads {
            threads: threads.collect(),
            virtual_edge_count,
            accept_count: 0,
            thread_by_slot: BTreeMap::new(),
        }
    }

    pub fn real_edge_count(&self) -> usize {
        self.threads.iter().filter(|thread| thread.stages.contains(&Stage::Edge)).count()
    }

    fn thread_index(&self, endpoint: Endpoint) -> Option<usize> {
        match endpoint {
            Endpoint::Stage(stage) => {
                self.threads.iter().position(|thread| thread.stages.contains(&stage))
            }
            Endpoint::Edge(id) => id.checked_sub(self.virtual_edge_count),
        }
    }

    /// Returns the waker with which `from` wakes `to`.
    pub fn waker(&self, from: Endpoint, to: Endpoint) -> Arc<dyn ChannelWaker> {
        match self.thread_index(to) {
            Some(index) if self.thread_index(from) != Some(index) => {
                self.threads[index].waker.clone()
            }
            _ => noop_waker(),
        }
    }

    /// Wakes the thread of a stage that has received an external event.
    pub fn wake(&self, stage: Stage) {
        self.thread_index(Endpoint::Stage(stage))
            .into_iter()
            .for_each(|index| self.threads[index].waker.wake());
    }

    /// Wakes the thread of the real edge at `index`.
    pub fn wake_edge(&self, index: usize) {
        self.threads[index].waker.wake();
    }

    /// Runs a random subset of the runnable threads.
    pub fn turn<P: Ports>(
        &mut self,
        core: &mut CoreStages,
        edges: &mut [Edge],
        now: Nanos,
        ports: &mut P,
        rng: &mut Rng,
    ) -> Turn {
        let first_index = rng.below(self.threads.len() as u64) as usize;
        let is_reversed = rng.chance(0.5);
        for step in 0..self.threads.len() {
            let step = if is_reversed { self.threads.len() - 1 - step } else { step };
            let index = (first_index + step) % self.threads.len();
            let thread = &mut self.threads[index];
            if !thread.is_runnable(now) || rng.chance(SKIP_CHANCE) {
                continue;
            }

            let runs_apply = thread.runs(Stage::Apply);
            if thread.maybe_delay(now, rng) {
                // A real turn takes time, and the views are closed from its first write on.
                if runs_apply && core.apply.has_work() {
                    core.apply.close_views();
                }
                continue;
            }

            thread.waker.0.store(false, Ordering::Relaxed);
            // An edge may be in the middle of its reads when the apply stage begins to write.
            let is_overlapping = runs_apply && first_index != index;
            let _held_view = edges.get(first_index).filter(|_| is_overlapping).map(Edge::hold_view);
            let stages =
                Stages { last_turns: &mut thread.last_turns, ..core.stages(edges.get_mut(index)) };
            let turn = stages.retain(&thread.stages).run_round(now, ports);
            thread.deadline = if turn.has_more_work { now } else { turn.deadline };
        }

        let deadline =
            self.threads.iter().map(|thread| thread.deadline).min().unwrap_or(Nanos::MAX);
        Turn { has_more_work: self.threads.iter().any(|thread| thread.is_runnable(now)), deadline }
    }
}
