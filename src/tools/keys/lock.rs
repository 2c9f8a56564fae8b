//! The `lock NAME -- COMMAND` command. As with etcd's clients, the creator of the oldest key under `NAME/` holds the lock.

use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use quorate_client::{Client, Grant, HistoryQuery, Put, Range, flag};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::{ConnectArgs, prefix_end};
use crate::tools::signals;

#[derive(clap::Args)]
#[group(skip)]
pub struct Lock {
    name: String,
    /// Seconds after which the lock is released if its holder does not respond.
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(2..))]
    ttl: u64,
    /// The command to run. QUORATE_LOCK_REVISION in its environment is a fencing token, which increases with each holder.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

impl Lock {
    pub fn run(&self, servers: &ConnectArgs) -> Result<ExitCode> {
        let stop_requested = signals::register_flag(&[SIGINT, SIGTERM])?;
        let ttl = Duration::from_secs(self.ttl);
        let mut client = Client::connect(servers.config()?.timeout(ttl / 4))?;
        let renewed_at = Instant::now();
        let (lease, _) = client.grant(Grant { lease: 0, ttl_s: self.ttl })?;
        let result = LockSession { client: &mut client, lease, ttl, renewed_at, stop_requested }.run(self);
        // Release the lock now, so that the next holder need not wait for the lease to expire.
        let _ = client.revoke(lease);
        result
    }
}

/// The lease that backs a lock. The session renews the lease while it waits for the lock and while the command runs.
struct LockSession<'a> {
    client: &'a mut Client,
    lease: u64,
    ttl: Duration,
    /// The time just before the last successful renewal was sent. The server has restarted the lease's TTL no earlier than this.
    renewed_at: Instant,
    stop_requested: Arc<AtomicBool>,
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The exit status if the command cannot be started, as in a shell.
const EXIT_NOT_STARTED: u8 = 127;

impl LockSession<'_> {
    fn run(&mut self, lock: &Lock) -> Result<ExitCode> {
        let Some(revision) = self.acquire(&lock.name)? else { return Ok(ExitCode::FAILURE) };
        let (program, args) = lock.command.split_first().expect("clap requires the command");
        let spawn_result = Command::new(program).args(args).env("QUORATE_LOCK_REVISION", revision.to_string()).spawn();
        let Ok(mut child) = spawn_result.inspect_err(|error| eprintln!("quorate: {program}: {error}")) else {
            return Ok(EXIT_NOT_STARTED.into());
        };
        let mut is_signalled = false;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(status.code().map_or(ExitCode::FAILURE, |code| (code as u8).into()));
            }
            let is_lock_lost = !self.keep_alive();
            if !is_signalled && (is_lock_lost || self.stop_requested.load(Ordering::Relaxed)) {
                is_signalled = true;
                kill_process(Pid::from_child(&child), Signal::TERM).ok();
            }
            if is_lock_lost {
                child.wait()?;
                let elapsed = self.renewed_at.elapsed();
                bail!("no server responded for {elapsed:?}: the lock is lost, and the command was stopped");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits for the lock. Returns the create revision of the lock key, or `None` if a signal interrupts the wait.
    fn acquire(&mut self, name: &str) -> Result<Option<u64>> {
        let prefix = format!("{name}/").into_bytes();
        let own_key = format!("{name}/{:x}", self.lease).into_bytes();
        let (create_revision, _) = self.client.put_with(Put { key: own_key, lease: self.lease, ..Put::default() })?;
        let end = prefix_end(&prefix);
        let older_keys =
            Range { key: prefix, end, max_create: create_revision - 1, flags: flag::KEYS_ONLY, ..Range::default() };
        loop {
            // Watch only the key that is directly ahead of this one in the queue, so that a release wakes only one waiter.
            let waiters = self.client.range(older_keys.clone())?;
            let Some(predecessor) = waiters.kvs.into_iter().max_by_key(|kv| kv.created) else {
                return Ok(Some(create_revision));
            };
            let query =
                HistoryQuery { key: predecessor.key, revision: waiters.revision + 1, ..HistoryQuery::default() };
            let watch = self.client.watch(query)?;
            loop {
                if self.stop_requested.load(Ordering::Relaxed) {
                    return Ok(None);
                }
                if !self.keep_alive() {
                    bail!("no server responded in time: the place in the queue is lost");
                }
                let changes = self.client.next_changes(watch, POLL_INTERVAL)?;
                if changes.is_some_and(|batch| batch.changes.iter().any(|change| change.deleted)) {
                    break;
                }
            }
            self.client.cancel_watch(watch)?;
        }
    }

    /// Renews the lease once a third of its TTL has passed. Returns false after three quarters of the TTL without a renewal, so
    /// that the command can stop before the lease expires.
    fn keep_alive(&mut self) -> bool {
        let now = Instant::now();
        if now - self.renewed_at > self.ttl / 3 && self.client.keep_alive(self.lease).is_ok() {
            self.renewed_at = now; // Use the time before the request, because the server cannot restart the TTL any earlier.
        }
        self.renewed_at.elapsed() < self.ttl * 3 / 4
    }
}
