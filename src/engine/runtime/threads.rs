//! The event loop threads of a process, which are started and stopped together.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_pipeline::layout::LoopSpec;
use quorate_pipeline::stage_group::StageGroup;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::config::Runtime;
use crate::exit::{LoopError, ServeError};
use crate::setup::LoopSetup;
use crate::waker::LoopWaker;

/// Signals that stop the server.
const STOP_SIGNALS: [libc::c_int; 2] = [libc::SIGTERM, libc::SIGINT];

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

    /// Starts an event loop thread. `build` creates the stage group on that thread. After the loop
    /// exits, `exit_result` reports whether the stage group stopped cleanly.
    pub fn spawn<S: StageGroup>(
        &mut self,
        spec: &LoopSpec,
        setup: LoopSetup,
        build: impl FnOnce() -> S + Send + 'static,
        exit_result: impl FnOnce(S) -> Result<(), LoopError> + Send + 'static,
    ) -> io::Result<()> {
        let runtime = self.runtime;
        let cpu = spec.cpu;
        let waker = setup.waker.clone();
        let body = move || {
            if let Some(cpu) = cpu {
                pin_to_cpu(cpu);
            }
            crate::budget::count_in_batches();
            let result = super::run(runtime, setup, build());
            request_stop(); // The node cannot run without this loop, so stop the other loops too.
            result.map_err(LoopError::Io).and_then(exit_result)
        };
        let thread = spawn(&spec.name, body)?;
        self.threads.push(LoopThread { name: spec.name.clone(), waker, thread });
        Ok(())
    }

    /// Waits for SIGTERM, SIGINT or the exit of a loop, then stops all loops in the order in which
    /// they were started. A SIGINT during the shutdown exits the process immediately.
    pub fn wait(self) -> Result<(), ServeError> {
        let signal = next_signal();
        let has_loop_exited = self.threads.iter().any(|event_loop| event_loop.thread.is_finished());
        tracing::info!(
            "stopping {}",
            match signal {
                _ if has_loop_exited => "because a loop has ended",
                libc::SIGINT => "on Ctrl-C",
                _ => "on TERM",
            }
        );
        // If no thread can be started, a second Ctrl-C has no effect.
        let _ = spawn("signals", || {
            // Each exiting loop sends another SIGTERM, so only SIGINT counts here.
            while next_signal() == libc::SIGTERM {}
            tracing::warn!("interrupted again: exiting at once");
            std::process::exit(130);
        });
        let mut result = Ok(());
        for LoopThread { name, waker, thread } in self.threads {
            waker.stop();
            let loop_result = thread.join().unwrap_or(Err(LoopError::Panicked));
            result = result.and(loop_result.map_err(|error| ServeError::Loop { name, error }));
        }
        result
    }
}

/// An unoptimised build copies the large stage group into several frames. With glommio and TLS,
/// they exceed Rust's default of 2 MiB.
const STACK_BYTES: usize = 8 << 20;

/// Starts a named thread, which runs in its own tracing span, a child of the current span. The
/// thread may use all CPUs of the process, even if a pinned loop starts it.
pub fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let span = tracing::error_span!("thread", %name);
    std::thread::Builder::new().name(name.into()).stack_size(STACK_BYTES).spawn(move || {
        unpin();
        span.in_scope(body)
    })
}

/// Stops the node as an operator would, by sending SIGTERM to this process.
pub fn request_stop() {
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM);
}

/// Blocks SIGTERM and SIGINT, which `LoopThreads::wait` receives, and SIGHUP, which
/// `wait_for_sighup` receives. Must be called before any thread is started, so that all threads
/// inherit the signal mask.
pub fn block_signals() {
    // SAFETY: `signal_set` returns an initialised set, which the kernel only reads.
    unsafe {
        let set = signal_set(&[&STOP_SIGNALS[..], &[libc::SIGHUP]].concat());
        assert_eq!(libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()), 0);
        // A closed connection is reported as an error, not by a signal.
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
    }
}

fn signal_set(signals: &[libc::c_int]) -> libc::sigset_t {
    // SAFETY: sigemptyset initialises the set before sigaddset changes it.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        signals.iter().for_each(|signal| assert_eq!(libc::sigaddset(&mut set, *signal), 0));
        set
    }
}

/// Waits for SIGHUP. Returns false on timeout.
pub fn wait_for_sighup(timeout: Duration) -> bool {
    let timeout = libc::timespec {
        tv_sec: timeout.as_secs() as libc::time_t,
        tv_nsec: timeout.subsec_nanos().into(),
    };
    // SAFETY: the kernel only reads the signal set and the timeout, and both outlive the call.
    unsafe {
        libc::sigtimedwait(&signal_set(&[libc::SIGHUP]), std::ptr::null_mut(), &timeout)
            == libc::SIGHUP
    }
}

fn next_signal() -> libc::c_int {
    let set = signal_set(&STOP_SIGNALS);
    let mut signal = 0;
    // SAFETY: both pointers refer to live values.
    assert_eq!(unsafe { libc::sigwait(&set, &mut signal) }, 0);
    signal
}

/// Pins this thread to one CPU. If that fails, logs a warning and leaves the thread unpinned.
pub fn pin_to_cpu(cpu: usize) {
    let mut mask = CpuSet::new();
    mask.set(cpu);
    if let Err(error) = sched_setaffinity(None, &mask) {
        tracing::warn!("cannot pin a loop to CPU {cpu}: {error}; see `taskset -p`");
    }
}

/// Lets this thread use the same CPUs as the main thread. New threads and programs inherit the CPUs
/// of the calling thread.
pub fn unpin() {
    let _ = sched_getaffinity(Some(rustix::process::getpid()))
        .and_then(|mask| sched_setaffinity(None, &mask));
}
