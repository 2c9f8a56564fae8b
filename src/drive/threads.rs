//! The threads of a process, one per loop: started and stopped together.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_pipeline::layout::Loop;
use quorate_pipeline::station::Station;

use crate::bell::Doorbell;
use crate::config::Runtime;
use crate::setup::Setup;

/// Signals that stop the server.
const ENDS: [libc::c_int; 2] = [libc::SIGTERM, libc::SIGINT];

/// The running loops.
pub struct Threads {
    runtime: Runtime,
    threads: Vec<LoopThread>,
}

struct LoopThread {
    name: String,
    bell: Arc<Doorbell>,
    thread: JoinHandle<Result<(), String>>,
}

impl Threads {
    /// See `block_signals`.
    pub fn new(runtime: Runtime) -> Threads {
        block_signals();
        Threads { runtime, threads: Vec::new() }
    }

    /// Starts a loop. `make` builds its station on the loop's thread; `judge` returns whether it ended well.
    pub fn spawn<S: Station>(
        &mut self,
        place: &Loop,
        setup: Setup,
        make: impl FnOnce() -> S + Send + 'static,
        judge: impl FnOnce(S) -> Result<(), String> + Send + 'static,
    ) -> io::Result<()> {
        let (runtime, core, bell) = (self.runtime, place.core, setup.bell.clone());
        let body = move || {
            if let Some(core) = core {
                pin_to(core);
            }
            crate::budget::count_in_batches();
            let ended = super::run(runtime, setup, make());
            // When one loop ends, all must: `wait` receives this signal like an operator's TERM.
            // SAFETY: the signal goes to this process.
            unsafe { libc::kill(libc::getpid(), libc::SIGTERM) };
            ended.map_err(|e| format!("the loop's ring failed: {e}")).and_then(judge)
        };
        let thread = std::thread::Builder::new().name(place.name.clone()).spawn(body)?;
        self.threads.push(LoopThread { name: place.name.clone(), bell, thread });
        Ok(())
    }

    /// Waits for TERM, INT or the end of a loop, then stops all loops in the order in which they were started. An INT during that
    /// ends the process at once.
    pub fn wait(self) -> Result<(), String> {
        let signal = next_signal();
        let ended = self.threads.iter().any(|worker| worker.thread.is_finished());
        tracing::info!("stopping {}", if ended { "because a loop has ended" } else { name_of(signal) });
        std::thread::spawn(move || {
            // Each loop that ends sends another TERM, so only an INT counts here.
            while next_signal() == libc::SIGTERM {}
            tracing::warn!("interrupted again: exiting at once");
            std::process::exit(130);
        });
        let mut result = Ok(());
        for LoopThread { name, bell, thread } in self.threads {
            bell.stop();
            let ended = thread.join().unwrap_or_else(|_| Err("it panicked".into()));
            result = result.and(ended.map_err(|why| format!("loop {name}: {why}")));
        }
        result
    }
}

/// Call before any thread is started: from here on `Threads::wait` receives TERM and INT, and `hangup` receives HUP. They do not
/// kill the process.
pub fn block_signals() {
    // SAFETY: the set is initialised by sigemptyset and only read afterwards.
    unsafe {
        let set = signals(&[&ENDS[..], &[libc::SIGHUP]].concat());
        assert_eq!(libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()), 0);
        // A closed connection is reported as an error, not by a signal.
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
    }
}

fn signals(which: &[libc::c_int]) -> libc::sigset_t {
    // SAFETY: sigemptyset initialises the set before sigaddset changes it.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        which.iter().for_each(|signal| assert_eq!(libc::sigaddset(&mut set, *signal), 0));
        set
    }
}

/// Waits for a HUP. Returns false if none came in time.
pub fn hangup(patience: Duration) -> bool {
    let patience = libc::timespec {
        tv_sec: patience.as_secs() as libc::time_t,
        tv_nsec: patience.subsec_nanos().into(),
    };
    // SAFETY: the kernel reads the set and the time, and writes nothing.
    unsafe { libc::sigtimedwait(&signals(&[libc::SIGHUP]), std::ptr::null_mut(), &patience) == libc::SIGHUP }
}

fn next_signal() -> libc::c_int {
    let (set, mut signal) = (signals(&ENDS), 0);
    // SAFETY: both pointers refer to live values.
    assert_eq!(unsafe { libc::sigwait(&set, &mut signal) }, 0);
    signal
}

fn name_of(signal: libc::c_int) -> &'static str {
    if signal == libc::SIGINT { "on Ctrl-C" } else { "on TERM" }
}

/// Pins this thread to one core. If the core does not exist, that is logged, and the thread stays unpinned.
fn pin_to(core: usize) {
    // SAFETY: a cpu_set is plain bits, for which zero is valid; the kernel only reads it. CPU_SET asserts the bound.
    let result = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(core, &mut set);
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &set)
    };
    if result != 0 {
        tracing::warn!("cannot pin a loop to core {core}: {}; see `taskset -p`", io::Error::last_os_error());
    }
}

/// Lets this thread use the same cores as the main thread. A program started with `exec` inherits the calling thread's cores.
pub fn unpin() {
    // SAFETY: a zeroed cpu_set is valid, and both calls get its true size.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        if libc::sched_getaffinity(libc::getpid(), size_of_val(&set), &mut set) == 0 {
            libc::sched_setaffinity(0, size_of_val(&set), &set);
        }
    }
}
