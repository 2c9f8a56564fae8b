//! Finds and stops all descendants of this process.
//!
//! A process can leave its group and its session, but it always has a parent. As a subreaper, this
//! process becomes the parent of its orphaned descendants, so none of them can leave the tree.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};

/// The pause between two rounds of SIGKILL. It doubles each time, up to `KILL_PAUSE_MAX`.
const KILL_PAUSE_MIN: Duration = Duration::from_micros(100);
const KILL_PAUSE_MAX: Duration = Duration::from_millis(100);

pub struct Descendants {
    /// The children that this process already had, because a shell has replaced itself with it.
    /// They are left alone.
    inherited: Vec<Pid>,
}

impl Descendants {
    /// Makes this process a subreaper.
    pub fn adopt() -> Result<Descendants> {
        let own_entry = std::fs::read_link("/proc/self")
            .context("cannot track the command's processes; mount /proc")?;
        ensure!(
            own_entry == Path::new(&std::process::id().to_string()),
            "cannot track the command's processes, because /proc belongs to another PID namespace; \
             mount it again"
        );
        set_child_subreaper(Some(getpid())).context("cannot track the command's processes")?;

        let inherited = Descendants { inherited: Vec::new() }.list();
        Ok(Descendants { inherited })
    }

    /// Lists the descendants, including zombies, with each parent before its children.
    pub fn list(&self) -> Vec<Pid> {
        let mut children_by_parent: BTreeMap<i32, Vec<Pid>> = BTreeMap::new();
        for pid in all_processes().filter(|pid| !self.inherited.contains(pid)) {
            if let Some(parent) = parent_of(pid) {
                children_by_parent.entry(parent).or_default().push(pid);
            }
        }

        let mut descendants = children_by_parent.remove(&getpid().as_raw_pid()).unwrap_or_default();
        let mut visited_count = 0;
        while let Some(parent) = descendants.get(visited_count) {
            let children = children_by_parent.remove(&parent.as_raw_pid());
            descendants.extend(children.unwrap_or_default());
            visited_count += 1;
        }
        descendants
    }

    /// Sends SIGTERM to all descendants. SIGCONT follows, so that stopped processes can handle it.
    pub fn terminate(&self) {
        for pid in self.list() {
            let _ = kill_process(pid, Signal::TERM);
            let _ = kill_process(pid, Signal::CONT);
        }
    }

    /// Kills all descendants, and returns when none is left. Calls `warn` once for each process
    /// that this user may not kill.
    pub fn kill(&self, mut warn: impl FnMut(i32)) {
        let mut protected_pids = BTreeSet::new();
        let mut pause = KILL_PAUSE_MIN;
        loop {
            // The full list takes so long that a process which keeps forking and exiting would have
            // moved on.
            for pid in direct_children().into_iter().filter(|pid| !self.inherited.contains(pid)) {
                let _ = kill_process(pid, Signal::KILL);
            }

            // A child stays in the list until it is reaped. So the list is not empty, even if it
            // misses a process that was just forked.
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
            let pids = self.list();
            if pids.is_empty() {
                return;
            }

            for pid in pids {
                if kill_process(pid, Signal::KILL) == Err(Errno::PERM)
                    && protected_pids.insert(pid.as_raw_pid())
                {
                    warn(pid.as_raw_pid());
                }
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(KILL_PAUSE_MAX);
        }
    }
}

/// The children of the main thread, which also adopts the orphans. The list is empty if the kernel
/// does not offer it.
fn direct_children() -> Vec<Pid> {
    let text = std::fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    text.split_whitespace().filter_map(|word| Pid::from_raw(word.parse().ok()?)).collect()
}

fn all_processes() -> impl Iterator<Item = Pid> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
}

/// Parses `PID (NAME) STATE PARENT ...`. The name may contain any bytes.
fn parent_of(pid: Pid) -> Option<i32> {
    let stat = std::fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    let fields = stat.rsplit(|byte| *byte == b')').next()?;
    str::from_utf8(fields).ok()?.split_whitespace().nth(1)?.parse().ok()
}
