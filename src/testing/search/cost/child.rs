//! Runs a test program in a forked child process. The child inherits a large node without copying
//! it, and the search survives if the child crashes.

use std::io::{BufRead, BufReader, PipeWriter, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};

use super::finding::Finding;
use super::measurement::Cost;
use super::program::Step;

/// The kernel kills a child after this many seconds of CPU time.
const CPU_SECONDS_MAX: u64 = 5;

#[derive(Serialize, Deserialize)]
pub enum Report {
    /// A step is about to run. The strings are the step's name and the beginning of its first
    /// request.
    Started(Step, String, String),
    Ended(Cost),
    Found(Finding),
}

pub struct Reporter(PipeWriter);

impl Reporter {
    pub fn send(&self, report: &Report) {
        let line =
            serde_json::to_string(report).expect("a report has only text and numbers") + "\n";
        if (&self.0).write_all(line.as_bytes()).is_err() {
            exit();
        }
    }
}

fn exit() -> ! {
    // SAFETY: `_exit` has no preconditions. It neither runs exit handlers nor flushes buffers,
    // which belong to the parent.
    unsafe { libc::_exit(0) }
}

/// Runs `f` in a forked child process. Returns the reports that the child sent, and the CPU time
/// that it used.
///
/// # Safety
///
/// The process must have only one thread.
pub unsafe fn run(f: impl FnOnce(&Reporter)) -> (Vec<Report>, Duration) {
    let (reader, writer) = std::io::pipe().expect("cannot create a pipe");
    // SAFETY: there is no other thread that could hold a lock.
    let child_pid = unsafe { libc::fork() };
    assert!(child_pid >= 0, "cannot fork: {}", std::io::Error::last_os_error());
    if child_pid == 0 {
        drop(reader);
        let reporter: &Reporter = Box::leak(Box::new(Reporter(writer)));
        std::panic::set_hook(Box::new(move |panic| {
            let location = panic
                .location()
                .map(|location| format!("{}:{}", location.file(), location.line()))
                .unwrap_or_default();
            let message = panic.payload_as_str().unwrap_or_default().chars().take(200).collect();
            reporter.send(&Report::Found(Finding::Panic { location, message }));
            exit();
        }));
        for (resource, limit) in [(Resource::Cpu, CPU_SECONDS_MAX), (Resource::Core, 0)] {
            setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(2 * limit) })
                .expect("a lower limit");
        }
        f(reporter);
        exit();
    }
    drop(writer);
    let lines = BufReader::new(reader).lines();
    let mut reports: Vec<Report> =
        lines.map_while(|line| serde_json::from_str(&line.ok()?).ok()).collect();
    let mut status = 0;
    // SAFETY: zeros are a valid `rusage`, and both pointers refer to live values.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        assert_eq!(libc::wait4(child_pid, &raw mut status, 0, &raw mut usage), child_pid);
        usage
    };
    if status != 0 {
        reports.push(Report::Found(Finding::Killed(ExitStatus::from_raw(status).to_string())));
    }
    let cpu_times = [usage.ru_utime, usage.ru_stime]
        .map(|time| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000));
    (reports, cpu_times.iter().sum())
}
