//! The process's threads, the CPUs that they run on, and the signals that they receive.

use std::io;
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Signals that stop the server.
const STOP_SIGNALS: [libc::c_int; 2] = [libc::SIGTERM, libc::SIGINT];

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

/// Runs `body`, and then stops the node. It does so also if `body` panics, because a program may be
/// built to unwind, and would otherwise keep running without this thread.
pub fn stop_after<T>(body: impl FnOnce() -> T) -> T {
    struct StopOnDrop;

    impl Drop for StopOnDrop {
        fn drop(&mut self) {
            request_stop();
        }
    }

    let _guard = StopOnDrop;
    body()
}

/// Blocks SIGTERM and SIGINT, which `next_signal` receives, and SIGHUP, which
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
    let set = signal_set(&[libc::SIGHUP]);
    let timeout = libc::timespec {
        tv_sec: timeout.as_secs() as libc::time_t,
        tv_nsec: timeout.subsec_nanos().into(),
    };

    // SAFETY: the kernel only reads the signal set and the timeout, and both outlive the call.
    let signal = unsafe { libc::sigtimedwait(&set, std::ptr::null_mut(), &timeout) };
    signal == libc::SIGHUP
}

/// Waits for SIGTERM or SIGINT.
pub fn next_signal() -> libc::c_int {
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

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    /// The signal ends the process, so the test runs itself again as a child.
    #[test]
    fn a_panic_stops_the_process() {
        if std::env::var_os("QUORATE_TEST_CHILD").is_some() {
            stop_after(|| panic!("a stage has a bug"));
        }

        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("threads::tests::a_panic_stops_the_process").env("QUORATE_TEST_CHILD", "1");
        assert_eq!(child.output().unwrap().status.signal(), Some(libc::SIGTERM));
    }
}
