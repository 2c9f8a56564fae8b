//! Simulates machines with several cores (`--cores`). `layout` assigns a node's stages to threads. A thread becomes
//! runnable when it is woken or its deadline passes. Runnable threads run in random order and with random delays, as on
//! a busy kernel.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_base::ports::Turn;
use quorate_base::{Nanos, Rng};
use quorate_pipeline::channel::{ChannelWaker, noop_waker};
use quorate_pipeline::edge::Edge;
use quorate_pipeline::layout::{Endpoint, PinPolicy, Stage, Topology, layout};
use quorate_pipeline::node::CoreStages;
use quorate_pipeline::stage_group::Ports;

/// Probability that a runnable thread is skipped in one turn.
const SKIP_CHANCE: f64 = 0.3;

/// The simulated threads of one process.
pub struct SimThreads {
    threads: Vec<SimThread>,
    /// The index of the only edge that runs the production code. The world simulates the other edges.
    real_edge_index: usize,
}

struct SimThread {
    stages: Vec<Stage>,
    waker: Arc<FlagWaker>,
    /// The time at which the thread runs even if it has not been woken.
    deadline: Nanos,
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
        self.waker.0.load(Ordering::Relaxed) || self.deadline <= now
    }
}

impl SimThreads {
    /// Creates the threads for a machine with `cores` cores. The edge at `real_edge_index` runs the production code.
    pub fn new(cores: usize, real_edge_index: usize) -> SimThreads {
        let mut stages: Vec<Vec<Stage>> =
            layout(cores, &Topology::uniform(cores), PinPolicy::No).into_iter().map(|spec| spec.stages).collect();
        stages.dedup(); // Merge the identical edge threads, because only one edge is real.
        let new_waker = || Arc::new(FlagWaker(AtomicBool::new(true)));
        let threads =
            stages.into_iter().map(|stages| SimThread { stages, waker: new_waker(), deadline: Nanos::MAX }).collect();
        SimThreads { threads, real_edge_index }
    }

    fn thread_index(&self, endpoint: Endpoint) -> Option<usize> {
        let stage = match endpoint {
            Endpoint::Stage(stage) => stage,
            Endpoint::Edge(index) if index == self.real_edge_index => Stage::Edge,
            Endpoint::Edge(_) => return None,
        };
        self.threads.iter().position(|thread| thread.stages.contains(&stage))
    }

    /// Returns the waker with which `from` wakes `to`.
    pub fn waker(&self, from: Endpoint, to: Endpoint) -> Arc<dyn ChannelWaker> {
        match self.thread_index(to) {
            Some(index) if self.thread_index(from) != Some(index) => self.threads[index].waker.clone(),
            _ => noop_waker(),
        }
    }

    /// Wakes the thread of a stage that has received an external event.
    pub fn wake(&self, stage: Stage) {
        self.thread_index(Endpoint::Stage(stage)).into_iter().for_each(|index| self.threads[index].waker.wake());
    }

    /// Runs a random subset of the runnable threads.
    pub fn turn<P: Ports>(
        &mut self,
        core: &mut CoreStages,
        mut edge: Option<&mut Edge>,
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
            if thread.is_runnable(now) && !rng.chance(SKIP_CHANCE) {
                thread.waker.0.store(false, Ordering::Relaxed);
                let stages = core.stages(edge.as_deref_mut()).retain(&thread.stages);
                let turn = stages.run_round(now, ports);
                thread.deadline = if turn.has_more_work { now } else { turn.deadline };
            }
        }
        let deadline = self.threads.iter().map(|thread| thread.deadline).min().unwrap_or(Nanos::MAX);
        Turn { has_more_work: self.threads.iter().any(|thread| thread.is_runnable(now)), deadline }
    }
}
