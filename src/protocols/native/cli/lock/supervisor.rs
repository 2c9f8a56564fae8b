//! The process between `quorate lock` and the command. It stops the command when `quorate lock`
//! dies or the lease runs out.
//!
//! It is this program again, but with another name, command line and process group. A signal that
//! is aimed at `quorate lock` or at the command by any of these therefore misses it. The command
//! stays in the group of `quorate lock`, so it can use the terminal.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use quorate_client::AsyncLock;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, kill_process, set_parent_process_death_signal, setpgid,
    wait,
};

use super::POLL_INTERVAL;
use super::descendants::Descendants;
use super::link::{Link, Order, Report, Schedule, monotonic_time};
use super::signals::{self, Signals};

/// The program name that selects the supervisor. Its only argument is the descriptor of the link.
pub const NAME: &str = "lock-supervisor";

/// The exit statuses of a shell for a command that it cannot start.
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// Starts a supervisor, which waits for `Order::Start`.
pub(super) fn start(lock: &AsyncLock) -> io::Result<Link> {
    let (own_end, other_end) = UnixStream::pair()?;
    fcntl_setfd(&other_end, FdFlags::empty())?;

    let mut command = Command::new("/proc/self/exe");
    command.arg0(NAME).arg(other_end.as_raw_fd().to_string());
    command.env("QUORATE_LOCK_REVISION", lock.token().to_string());
    command.env("QUORATE_LOCK_KEY", OsStr::from_bytes(lock.key()));
    command.spawn()?; // `Descendants::kill` reaps it.
    Ok(Link::new(own_end))
}

pub fn run() -> Result<ExitCode> {
    let signals = Signals::block();
    let _ = rustix::thread::set_name(c"lock-supervisor");
    let descendants = Descendants::adopt()?;
    let mut link = inherited_link()?;

    // An error means that `quorate lock` has died before the command could start.
    if let Ok(Order::Start { command, schedule }) = link.await_message() {
        let mut supervisor = Supervisor { link, signals, descendants, schedule };
        let report = supervisor.run(&command);
        supervisor.link.send(&report);
    }
    Ok(ExitCode::SUCCESS)
}

fn inherited_link() -> Result<Link> {
    let descriptor: Option<RawFd> = std::env::args().nth(1).and_then(|text| text.parse().ok());
    let is_open =
        |descriptor: &RawFd| std::fs::read_link(format!("/proc/self/fd/{descriptor}")).is_ok();
    let Some(descriptor @ 3..) = descriptor.filter(is_open) else {
        bail!("only `quorate lock` may start {NAME}")
    };

    // SAFETY: `start` has opened this descriptor for this process, and nothing else here uses it.
    let socket = unsafe { UnixStream::from_raw_fd(descriptor) };
    fcntl_setfd(&socket, FdFlags::CLOEXEC).context("cannot use the link to `quorate lock`")?;
    Ok(Link::new(socket))
}

struct Supervisor {
    link: Link,
    signals: Signals,
    descendants: Descendants,
    schedule: Schedule,
}

impl Supervisor {
    fn run(&mut self, command: &[String]) -> Report {
        if monotonic_time() >= self.schedule.stop_at {
            return Report::OutOfTime;
        }
        let pid = match spawn(command) {
            Ok(pid) => pid,
            Err(error) => {
                self.link.send(&Report::Warning(format!("{}: {error}", command[0])));
                let is_missing = error.kind() == ErrorKind::NotFound;
                return Report::Exited(if is_missing {
                    EXIT_NOT_FOUND
                } else {
                    EXIT_NOT_EXECUTABLE
                });
            }
        };
        let _ = setpgid(None, None); // Fails only for the leader of a session.

        let status = self.await_exit(pid);
        if has_children() {
            if status.is_some() {
                self.link.send(&Report::Warning(
                    "the command has left processes behind; stopping them".into(),
                ));
            }
            self.stop_all();
        }

        let Some(status) = status else { return Report::OutOfTime };
        match status.terminating_signal() {
            Some(signal) => Report::Signalled(signal),
            None => Report::Exited(status.exit_status().unwrap_or(1) as u8),
        }
    }

    /// Returns the command's status, or `None` as soon as the command must be stopped.
    fn await_exit(&mut self, command_pid: Pid) -> Option<WaitStatus> {
        loop {
            while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
                if pid == command_pid {
                    return Some(status);
                }
            }
            while let Some(order) = self.link.receive().ok()? {
                self.obey(&order, command_pid);
            }

            let remaining_time = self.schedule.stop_at.checked_sub(monotonic_time())?;
            self.pause(remaining_time);
        }
    }

    fn obey(&mut self, order: &Order, command_pid: Pid) {
        match *order {
            Order::Extend(schedule) => self.schedule = schedule,
            Order::Forward(number) => {
                _ = Signal::from_named_raw(number).map(|signal| kill_process(command_pid, signal))
            }
            Order::Start { .. } => {}
        }
    }

    fn stop_all(&mut self) {
        let kill_at = monotonic_time().min(self.schedule.stop_at) + self.schedule.grace;
        if monotonic_time() < kill_at {
            self.descendants.terminate();
        }
        while has_children()
            && let Some(remaining_time) = kill_at.checked_sub(monotonic_time())
        {
            self.pause(remaining_time);
        }

        self.descendants.kill(|pid| self.link.send(&Report::Warning(super::cannot_kill(pid))));
    }

    /// Sleeps briefly, or until a child exits. Signals to the supervisor itself are discarded.
    fn pause(&self, limit: Duration) {
        self.signals.next(limit.min(POLL_INTERVAL));
    }
}

fn spawn(command: &[String]) -> io::Result<Pid> {
    let (program, args) = command.split_first().expect("clap requires the command");
    let prepare = || {
        signals::unblock_all();
        // This is the last resort, in case both `quorate lock` and the supervisor are killed.
        Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
    };

    let mut command = Command::new(program);
    // SAFETY: the closure only makes system calls and does not allocate, so it may run between fork
    // and exec.
    unsafe { command.args(args).pre_exec(prepare) };
    Ok(Pid::from_child(&command.spawn()?))
}

/// Reaps the children that have exited, and returns whether any is left.
fn has_children() -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            result => return result.is_ok(),
        }
    }
}
