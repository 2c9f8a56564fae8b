//! Runs simulated worlds in parallel. Each world gets a new thread.

use std::cell::Cell;
use std::ops::Range;
use std::sync::mpsc::{self, Receiver, Sender};
use std::{panic, thread};

use anyhow::{Result, anyhow};
use quorate_sim::run::{self, RunResult};
use quorate_sim::scenario::Scenario;

/// A seed with the result of its world, or with the message of a panic.
type SeedResult = (u64, Result<RunResult>);

thread_local! {
    /// The seed that this thread runs.
    static SEED: Cell<u64> = const { Cell::new(0) };
}

/// An iterator that runs a range of seeds and yields their results as they finish.
pub struct Sweep {
    scenario: Scenario,
    seeds: Range<u64>,
    thread_count: usize,
    running_count: usize,
    sender: Sender<SeedResult>,
    results: Receiver<SeedResult>,
}

impl Sweep {
    /// Creates a sweep. A panic would abort the process, so this function installs a panic hook
    /// that reports the panic and parks the thread forever. Call the function only once per
    /// process, because the hook cannot be replaced while a thread is inside it.
    pub fn new(scenario: Scenario, seeds: Range<u64>, thread_count: usize) -> Sweep {
        let (sender, results) = mpsc::channel();
        let panic_sender = sender.clone();
        panic::set_hook(Box::new(move |info| {
            let location =
                info.location().map(|location| format!("{}:{}", location.file(), location.line()));
            let message = info.payload_as_str().unwrap_or("a panic without a message");
            let _ = panic_sender
                .send((SEED.get(), Err(anyhow!("{message} ({})", location.unwrap_or_default()))));
            loop {
                thread::park();
            }
        }));
        Sweep {
            scenario,
            seeds,
            thread_count: thread_count.max(1),
            running_count: 0,
            sender,
            results,
        }
    }
}

impl Iterator for Sweep {
    type Item = SeedResult;

    fn next(&mut self) -> Option<SeedResult> {
        for seed in self.seeds.by_ref().take(self.thread_count - self.running_count) {
            let scenario = self.scenario;
            let sender = self.sender.clone();
            thread::spawn(move || {
                SEED.set(seed);
                let _ = sender.send((seed, Ok(run::run(scenario, seed, false))));
            });
            self.running_count += 1;
        }
        self.running_count = self.running_count.checked_sub(1)?;
        self.results.recv().ok()
    }
}
