//! Child processes that cannot outlive their test.

use std::fs::File;
use std::io::{Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process, set_parent_process_death_signal};

use crate::wait_for;

/// A child process. It is killed on drop, and when the thread that started it exits.
pub struct Process(pub Child);

impl Process {
    pub fn spawn(command: &mut Command) -> Process {
        // SAFETY: the closure makes one system call and does not allocate, so it may run between
        // fork and exec.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        let child = command.stdin(Stdio::null()).spawn();
        Process(child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}")))
    }

    /// Starts a process that appends all its output to the file `log`.
    pub fn spawn_logged(command: &mut Command, log: &Path) -> Process {
        let log = File::options().create(true).append(true).open(log).unwrap();
        Process::spawn(command.stdout(log.try_clone().unwrap()).stderr(log))
    }

    pub fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    pub fn signal(&self, number: Signal) {
        signal(self.pid(), number);
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().unwrap()
    }

    #[track_caller]
    pub fn await_exit(&mut self) -> ExitStatus {
        wait_for("the process to exit", || self.exit_status())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends a signal to a process that the test has started. Does nothing if the process has already
/// exited.
pub fn signal(pid: i32, number: Signal) {
    let _ = kill_process(Pid::from_raw(pid).expect("a process id"), number);
}

/// The result of a command that has exited.
#[derive(Debug)]
pub struct Output {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

/// Like `Command::output`, but panics if the command does not exit in time.
#[track_caller]
pub fn run(command: &mut Command) -> Output {
    let [stdout, stderr] = [(); 2].map(|()| tempfile::tempfile().unwrap());
    command.stdout(stdout.try_clone().unwrap()).stderr(stderr.try_clone().unwrap());
    let status = Process::spawn(command).await_exit();
    let [stdout, stderr] = [stdout, stderr].map(|mut file| {
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    });
    Output { status, stdout, stderr }
}

/// Returns the standard output of a command that must succeed.
#[track_caller]
pub fn run_ok(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = run(command);
    assert!(status.success(), "{command:?} failed ({status}): {stdout}{stderr}");
    stdout
}

/// Returns the stderr of a command that must fail with an error message, rather than through a
/// panic or a signal.
#[track_caller]
pub fn run_failing(command: &mut Command) -> String {
    let Output { status, stderr, .. } = run(command);
    let has_failed = status.code().is_some_and(|code| code != 0);
    assert!(
        has_failed && !stderr.is_empty() && !stderr.contains("panicked"),
        "{command:?} ({status}): {stderr}"
    );
    stderr
}
