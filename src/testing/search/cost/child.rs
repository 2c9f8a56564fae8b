//! Runs a test program in a forked child process. The child inherits a large node without copying
//! it, and the search survives if the child crashes.

use std::io::{BufRead, BufReader, PipeWriter, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, setrlimit};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::finding::Finding;

#[derive(Serialize, Deserialize)]
pub enum Report<Step, Cost> {
    /// A step is about to run. The strings are the step's name and the beginning of its first
    /// request.
    Started(Step, String, String),
    Ended(Cost),
    Found(Finding),
}

pub struct Reporter(PipeWriter);

impl Reporter {
    pub fn send(&self, report: &Report<impl Serialize, impl Serialize>) {
        let line =
            serde_json::to_string(report).expect("a report has only text and numbers") + "\n";
        if (&self.0).write_all(line.as_bytes()).is_err() {
            exit();
        }
    }

    pub fn send_finding(&self, finding: Finding) {
        self.send(&Report::<(), ()>::Found(finding));
    }

    /// Runs `f` in a copy of this child process, so that its effects do not last. Returns the CPU
    /// time that the copy used.
    pub fn run_in_copy(&self, f: impl FnOnce()) -> Duration {
        // SAFETY: a reporter exists only in a child of `run`, which has one thread.
        let Some(copy_pid) = (unsafe { fork() }) else {
            f();
            exit();
        };
        let (finding, cpu_time) = wait(copy_pid);
        finding.into_iter().for_each(|finding| self.send_finding(finding));
        cpu_time
    }
}

/// Returns the id of the new process in the parent, and `None` in the child.
///
/// # Safety
///
/// The process must have only one thread.
unsafe fn fork() -> Option<libc::pid_t> {
    // SAFETY: there is no other thread that could hold a lock.
    let child_pid = unsafe { libc::fork() };
    assert!(child_pid >= 0, "cannot fork: {}", std::io::Error::last_os_error());
    (child_pid > 0).then_some(child_pid)
}

/// Waits for a child. Returns a finding if it was killed, and the CPU time that it used.
fn wait(child_pid: libc::pid_t) -> (Option<Finding>, Duration) {
    let mut status = 0;
    // SAFETY: zeros are a valid `rusage`, and both pointers refer to live values.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        assert_eq!(libc::wait4(child_pid, &raw mut status, 0, &raw mut usage), child_pid);
        usage
    };

    let finding = (status != 0).then(|| Finding::Killed(ExitStatus::from_raw(status).to_string()));
    let cpu_times = [usage.ru_utime, usage.ru_stime]
        .map(|time| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000));
    (finding, cpu_times.iter().sum())
}

fn exit() -> ! {
    // SAFETY: `_exit` has no preconditions. It neither runs exit handlers nor flushes buffers,
    // which belong to the parent.
    unsafe { libc::_exit(0) }
}

/// Runs `f` in a forked child process. Returns the reports that the child sent, and the CPU time
/// that it used. The kernel kills the child after `cpu_seconds_max`.
///
/// # Safety
///
/// The process must have only one thread.
pub unsafe fn run<Step: DeserializeOwned, Cost: DeserializeOwned>(
    cpu_seconds_max: u64,
    f: impl FnOnce(&Reporter),
) -> (Vec<Report<Step, Cost>>, Duration) {
    let (reader, writer) = std::io::pipe().expect("cannot create a pipe");
    // SAFETY: the caller guarantees that there is only one thread.
    let Some(child_pid) = (unsafe { fork() }) else {
        drop(reader);
        let reporter: &Reporter = Box::leak(Box::new(Reporter(writer)));
        std::panic::set_hook(Box::new(move |panic| {
            let location = panic
                .location()
                .map(|location| format!("{}:{}", location.file(), location.line()))
                .unwrap_or_default();
            let message = panic.payload_as_str().unwrap_or_default().chars().take(200).collect();
            reporter.send_finding(Finding::Panic { location, message });
            exit();
        }));
        for (resource, limit) in [(Resource::Cpu, cpu_seconds_max), (Resource::Core, 0)] {
            setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(2 * limit) })
                .expect("a lower limit");
        }
        f(reporter);
        exit();
    };
    drop(writer);

    let lines = BufReader::new(reader).lines();
    let mut reports: Vec<_> =
        lines.map_while(|line| serde_json::from_str(&line.ok()?).ok()).collect();
    let (finding, cpu_time) = wait(child_pid);
    reports.extend(finding.map(Report::Found));
    (reports, cpu_time)
}
