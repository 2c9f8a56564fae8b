//! Receives signals without handlers. That way the command inherits the same dispositions as it
//! would without `quorate lock`.

use std::mem::zeroed;
use std::process::ExitCode;
use std::ptr::{null, null_mut};
use std::time::Duration;

use libc::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, c_int, sigset_t};
use rustix::process::Signal;

/// The signals that end the wait for the lock, and that are later passed to the command.
const FORWARDED: [c_int; 6] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];

/// The signals that this process has blocked.
pub struct Signals(sigset_t);

pub struct Received {
    pub signal: Signal,
    /// Whether the terminal has sent the signal. The command has then received it as well.
    pub is_from_keyboard: bool,
}

impl Signals {
    /// Call this before any thread starts, because threads inherit the mask. Signals that are
    /// ignored, as under `nohup`, stay so.
    pub fn block() -> Signals {
        let set =
            set_of(FORWARDED.into_iter().filter(|signal| !is_ignored(*signal)).chain([SIGCHLD]));
        // SAFETY: the default action needs no handler, and `set` is initialised.
        unsafe {
            // If it were ignored, the kernel would discard exit statuses.
            libc::signal(SIGCHLD, libc::SIG_DFL);
            libc::pthread_sigmask(libc::SIG_BLOCK, &set, null_mut());
        }
        Signals(set)
    }

    /// Waits for a signal. Returns `None` after `timeout`, or as soon as a child exits.
    pub fn next(&self, timeout: Duration) -> Option<Received> {
        // SAFETY: zeros are valid values of both types, and all pointers are valid during the call.
        let (number, info) = unsafe {
            let mut time: libc::timespec = zeroed();
            time.tv_sec = timeout.as_secs() as _;
            time.tv_nsec = timeout.subsec_nanos() as _;
            let mut info: libc::siginfo_t = zeroed();
            (libc::sigtimedwait(&self.0, &mut info, &time), info)
        };

        let signal = Signal::from_named_raw(number).filter(|signal| *signal != Signal::CHILD)?;
        let is_from_keyboard =
            info.si_code == libc::SI_KERNEL && matches!(number, SIGINT | SIGQUIT);
        Some(Received { signal, is_from_keyboard })
    }
}

/// Unblocks all signals. This may run between fork and exec.
pub fn unblock_all() {
    // SAFETY: the set is initialised, and the call is async-signal-safe.
    unsafe { libc::sigprocmask(libc::SIG_SETMASK, &set_of([]), null_mut()) };
}

/// Returns the exit status with which a shell reports a signal. For SIGINT, the process dies of the
/// signal instead, because only then does a shell abort the script that the user has interrupted.
pub fn exit_as(signal: c_int) -> ExitCode {
    if signal == SIGINT {
        unblock_all();
        let _ = signal_hook::low_level::raise(SIGINT);
    }
    ExitCode::from(128 + signal as u8)
}

fn set_of(signals: impl IntoIterator<Item = c_int>) -> sigset_t {
    // SAFETY: `sigemptyset` initialises the set before its use.
    unsafe {
        let mut set = zeroed();
        libc::sigemptyset(&mut set);
        for signal in signals {
            libc::sigaddset(&mut set, signal);
        }
        set
    }
}

fn is_ignored(signal: c_int) -> bool {
    // SAFETY: zeros are a valid `sigaction`, and without a new action the call only writes the old
    // one.
    unsafe {
        let mut action: libc::sigaction = zeroed();
        libc::sigaction(signal, null(), &mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}
