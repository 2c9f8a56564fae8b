//! `lock NAME -- COMMAND`: the client that made the oldest key below `NAME/` holds the lock, as with etcd's clients.

use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, Grant, History, Put, Range, flag};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::{Done, Failure, Servers, end_of};

#[derive(clap::Args)]
#[group(skip)]
pub struct Lock {
    name: String,
    /// Seconds after which the lock is released if its holder does not respond.
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(2..))]
    ttl: u64,
    /// The command to run. Its variable QUORATE_LOCK_REVISION has a number that is higher for each later holder.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

impl Lock {
    pub fn run(&self, servers: &Servers) -> Done {
        let stopped = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, stopped.clone())?;
        }
        let ttl = Duration::from_secs(self.ttl);
        let mut client = Client::connect(servers.config()?.timeout(ttl / 4))?;
        let heard = Instant::now();
        let (lease, _) = client.grant(Grant { lease: 0, ttl_s: self.ttl })?;
        let done = Held { client: &mut client, lease, ttl, heard, stopped }.run(self);
        // Releases the lock at once: the next holder need not wait until the lease expires.
        let _ = client.revoke(lease);
        done
    }
}

/// A lease that is renewed while its holder waits and works.
struct Held<'a> {
    client: &'a mut Client,
    lease: u64,
    ttl: Duration,
    /// A lower bound for the time of the lease's last renewal.
    heard: Instant,
    stopped: Arc<AtomicBool>,
}

const LOOKS: Duration = Duration::from_millis(20);

impl Held<'_> {
    fn run(&mut self, lock: &Lock) -> Done {
        let Some(revision) = self.acquire(&lock.name)? else { return Ok(ExitCode::FAILURE) };
        let (program, args) = lock.command.split_first().expect("clap has asked for it");
        let mut child = Command::new(program)
            .args(args)
            .env("QUORATE_LOCK_REVISION", revision.to_string())
            .spawn()
            .map_err(|why| Failure(127.into(), format!("{program}: {why}")))?;
        let mut is_told = false;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(status.code().map_or(ExitCode::FAILURE, |code| (code as u8).into()));
            }
            let has_lost = !self.keep();
            if !is_told && (has_lost || self.stopped.load(Ordering::Relaxed)) {
                is_told = true;
                kill_process(Pid::from_child(&child), Signal::TERM).ok();
            }
            if has_lost {
                child.wait()?;
                let why = format!(
                    "no server answered for {:?}: the lock is lost, the command was ended",
                    self.heard.elapsed()
                );
                return Err(why.into());
            }
            std::thread::sleep(LOOKS);
        }
    }

    /// Returns the revision of the key that holds the lock. `None`: a signal came first.
    fn acquire(&mut self, name: &str) -> Result<Option<u64>, Failure> {
        let prefix = format!("{name}/").into_bytes();
        let own = format!("{name}/{:x}", self.lease).into_bytes();
        let (created, _) = self.client.put_with(Put { key: own, lease: self.lease, ..Put::default() })?;
        let end = end_of(&prefix);
        loop {
            // Waits for the last of the clients that came before this one.
            let range = Range {
                key: prefix.clone(),
                end: end.clone(),
                max_create: created - 1,
                flags: flag::KEYS_ONLY,
                ..Range::default()
            };
            let found = self.client.range(range)?;
            let Some(before) = found.kvs.into_iter().max_by_key(|kv| kv.created) else {
                return Ok(Some(created));
            };
            let history = History { key: before.key, revision: found.revision + 1, ..History::default() };
            let watch = self.client.watch(history)?;
            loop {
                if self.stopped.load(Ordering::Relaxed) {
                    return Ok(None);
                }
                if !self.keep() {
                    return Err("no server responded in time: the place in the queue is lost"
                        .to_owned()
                        .into());
                }
                let changes = self.client.next_changes(watch, LOOKS)?;
                if changes.is_some_and(|all| all.changes.iter().any(|change| change.deleted)) {
                    break;
                }
            }
            self.client.cancel_watch(watch)?;
        }
    }

    /// Renews the lease when a third of its time is over. Returns false if it will expire soon: the command must end before that.
    fn keep(&mut self) -> bool {
        let now = Instant::now();
        if now - self.heard > self.ttl / 3 && self.client.keep_alive(self.lease).is_ok() {
            self.heard = now; // The new term begins with the request at the earliest.
        }
        self.heard.elapsed() < self.ttl * 3 / 4
    }
}
