//! The event loop threads of a process, which are started and stopped together.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use quorate_api::door::Budget;
use quorate_pipeline::layout::LoopSpec;
use quorate_pipeline::loop_stages::LoopStages;

use crate::exit::{LoopError, LoopFailure};
use crate::key_ring::KeyRing;
use crate::kind::Runtime;
use crate::setup::LoopSetup;
use crate::threads::{next_signal, pin_to_cpu, spawn, stop_after};
use crate::tls_layer::TlsLayer;
use crate::waker::LoopWaker;

/// The threads of the running event loops.
pub struct LoopThreads {
    runtime: Runtime,
    threads: Vec<LoopThread>,
}

struct LoopThread {
    name: String,
    waker: Arc<LoopWaker>,
    thread: JoinHandle<Result<(), LoopError>>,
}

impl LoopThreads {
    /// Creates an empty set of loops. The process must have called `block_signals`.
    pub fn new(runtime: Runtime) -> LoopThreads {
        LoopThreads { runtime, threads: Vec::new() }
    }

    /// Starts an event loop thread. This method is not generic, so that the loop compiles in this
    /// crate, at its level of optimisation.
    pub fn spawn(
        &mut self,
        spec: &LoopSpec,
        setup: LoopSetup,
        stages: LoopStages,
        keys: Option<Arc<KeyRing>>,
        handshake_budget: Budget,
    ) -> io::Result<()> {
        let runtime = self.runtime;
        let cpu = spec.cpu;
        let waker = setup.waker.clone();

        let body = move || {
            if let Some(cpu) = cpu {
                pin_to_cpu(cpu);
            }
            crate::budget::count_in_batches();

            let counters = setup.counters.clone();
            let stages = move || TlsLayer::new(stages, keys, counters, handshake_budget);

            // The node cannot run without this loop, so the other loops stop with it.
            let result = stop_after(|| crate::run(runtime, setup, stages()));
            result.map_err(LoopError::Io).and_then(exit_result)
        };

        let thread = spawn(&spec.name, body)?;
        self.threads.push(LoopThread { name: spec.name.clone(), waker, thread });
        Ok(())
    }

    /// Waits for SIGTERM, SIGINT or the exit of a loop, then stops all loops in the order in which
    /// they were started. A SIGINT during the shutdown exits the process immediately.
    pub fn wait(self) -> Result<(), LoopFailure> {
        let signal = next_signal();
        let has_loop_exited = self.threads.iter().any(|event_loop| event_loop.thread.is_finished());
        let cause = match signal {
            _ if has_loop_exited => "because a loop has ended",
            libc::SIGINT => "on Ctrl-C",
            _ => "on TERM",
        };
        tracing::info!("stopping {cause}");

        // If no thread can be started, a second Ctrl-C has no effect.
        let _ = spawn("signals", exit_on_next_interrupt);

        let mut result = Ok(());
        for LoopThread { name, waker, thread } in self.threads {
            waker.stop();
            let loop_result = thread.join().unwrap_or(Err(LoopError::Panicked));
            result = result.and(loop_result.map_err(|error| LoopFailure { name, error }));
        }
        result
    }
}

fn exit_result(tls_layer: TlsLayer<LoopStages>) -> Result<(), LoopError> {
    let stages = tls_layer.into_inner();
    let Some(reason) = stages.halt_reason() else { return Ok(()) };
    Err(LoopError::Halted { reason: reason.to_owned(), is_data_damaged: stages.is_data_damaged() })
}

fn exit_on_next_interrupt() {
    // Each exiting loop sends another SIGTERM, so only SIGINT counts here.
    while next_signal() == libc::SIGTERM {}
    tracing::warn!("interrupted again: exiting at once");
    std::process::exit(130);
}
