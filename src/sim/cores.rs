//! Simulates machines with several cores (`--cores`). `layout` assigns a node's stages to threads. A thread becomes runnable when
//! its bell rings or its deadline passes. Runnable threads run in random order and with random delays, as on a busy kernel.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_base::ports::Turn;
use quorate_base::{Nanos, Rng};
use quorate_pipeline::edge::Edge;
use quorate_pipeline::lane::{Bell, silent};
use quorate_pipeline::layout::{Endpoint, Pin, Stage, layout};
use quorate_pipeline::node::Core;
use quorate_pipeline::station::Ports;

/// Probability that a runnable thread is skipped in one turn.
const LATE: f64 = 0.3;

/// The simulated threads of one process.
pub struct Threads {
    all: Vec<Thread>,
    /// The number of the real edge. The other edges are virtual and driven by the world.
    front: usize,
}

struct Thread {
    places: Vec<Stage>,
    bell: Arc<Rung>,
    /// When the thread runs even if its bell has not rung.
    deadline: Nanos,
}

/// A bell that only sets a flag. The single-threaded simulator polls the flag instead of sleeping.
struct Rung(AtomicBool);

impl Bell for Rung {
    fn ring(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Thread {
    fn is_due(&self, now: Nanos) -> bool {
        self.bell.0.load(Ordering::Relaxed) || self.deadline <= now
    }
}

impl Threads {
    /// Creates the threads for a machine with `cores` cores. `front` is the number of the real edge.
    pub fn new(cores: usize, front: usize) -> Threads {
        let mut places: Vec<Vec<Stage>> =
            layout(cores, cores, Pin::No).into_iter().map(|one| one.stages).collect();
        places.dedup(); // One edge is enough.
        let bell = || Arc::new(Rung(AtomicBool::new(true)));
        let all =
            places.into_iter().map(|places| Thread { places, bell: bell(), deadline: Nanos::MAX }).collect();
        Threads { all, front }
    }

    fn home(&self, end: Endpoint) -> Option<usize> {
        let place = match end {
            Endpoint::Stage(place) => place,
            Endpoint::Edge(nth) if nth == self.front => Stage::Edge,
            Endpoint::Edge(_) => return None,
        };
        self.all.iter().position(|thread| thread.places.contains(&place))
    }

    /// The bell with which `from` wakes `to`.
    pub fn bell(&self, from: Endpoint, to: Endpoint) -> Arc<dyn Bell> {
        match self.home(to) {
            Some(home) if self.home(from) != Some(home) => self.all[home].bell.clone(),
            _ => silent(),
        }
    }

    /// Wakes the thread of a stage that has received an external event.
    pub fn ring(&self, place: Stage) {
        self.home(Endpoint::Stage(place)).into_iter().for_each(|home| self.all[home].bell.ring());
    }

    /// Runs a random subset of the runnable threads.
    pub fn turn<P: Ports>(
        &mut self,
        core: &mut Core,
        mut edge: Option<&mut Edge>,
        now: Nanos,
        ports: &mut P,
        rng: &mut Rng,
    ) -> Turn {
        let first = rng.below(self.all.len() as u64) as usize;
        let is_reversed = rng.chance(0.5);
        for nth in 0..self.all.len() {
            let nth = if is_reversed { self.all.len() - 1 - nth } else { nth };
            let place = (first + nth) % self.all.len();
            let thread = &mut self.all[place];
            if thread.is_due(now) && !rng.chance(LATE) {
                thread.bell.0.store(false, Ordering::Relaxed);
                let stages = core.stages(edge.as_deref_mut()).of(&thread.places);
                let turn = stages.round(now, ports);
                thread.deadline = if turn.again { now } else { turn.deadline };
            }
        }
        let deadline = self.all.iter().map(|thread| thread.deadline).min().unwrap_or(Nanos::MAX);
        Turn { again: self.all.iter().any(|thread| thread.is_due(now)), deadline }
    }
}
