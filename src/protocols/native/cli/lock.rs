//! The `lock NAME -- COMMAND` command.
//!
//! This process holds the lock. Its child, the [supervisor], runs the command. Each of the two
//! stops the command and all its descendants if the other one dies.

mod descendants;
mod link;
mod signals;
pub mod supervisor;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use futures_channel::oneshot;
use futures_lite::future::{self, block_on};
use quorate_client::{AsyncClient, AsyncLock, Config, Error, Loss};
use rustix::process::Signal;

use self::descendants::Descendants;
use self::link::{Link, Order, Report, Schedule};
use self::signals::Signals;
use crate::keys::{ConnectArgs, EXIT_UNKNOWN};

pub const HELP: &str = "No process that the command starts outlives the lock. If the lease is not \
    renewed in time, or if `quorate lock` is killed, all of them get SIGTERM, and SIGKILL before \
    the lock expires. The same happens to those that remain when the command exits. If another \
    client revokes the lock, they get SIGKILL at once.\n\n\
    Exit status: the command's, or 128 plus the number of the signal that ended it or the wait; 4 \
    the lock was lost and the command was stopped; 1 the lock could not be acquired; 126 the \
    command cannot be executed; 127 it was not found.";

/// How often both processes look at the lock and at each other's messages.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long the process tries to release the lock before it exits.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
#[group(skip)]
pub struct Lock {
    name: String,
    /// Seconds after which the lock is released if its holder does not respond.
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    #[arg(value_parser = clap::value_parser!(u64).range(2..))]
    ttl: u64,
    /// The command to run. QUORATE_LOCK_REVISION in its environment is a fencing token, which
    /// increases with each holder. QUORATE_LOCK_KEY is the holder's key, which has that create
    /// revision.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// Why `quorate lock` ends.
enum Ending {
    Exited(u8),
    /// A signal has ended the command, or the wait for the lock.
    Signalled(i32),
    Lost(Loss),
}

impl Lock {
    pub fn run(&self, servers: &ConnectArgs) -> Result<ExitCode> {
        let config = servers.config()?;
        let descendants = Descendants::adopt()?;
        let signals = Signals::block();

        let mut client = None;
        let ending = match self.acquire(config, &mut client, &signals) {
            Ok(Ok(lock)) => self.hold(&lock, &signals, &descendants),
            // This is no "unknown outcome", because the command has certainly not run.
            Ok(Err(error)) => Err(anyhow!("cannot acquire the lock {}: {error}", self.name)),
            Err(signal) => Ok(Ending::Signalled(signal.as_raw())),
        };
        // The lock has been dropped. Wait for its release, so that the next holder need not wait
        // for the lease to expire.
        if let Some(client) = client {
            block_on(client.await_revocations(RELEASE_TIMEOUT));
        }

        Ok(match ending? {
            Ending::Exited(status) => status.into(),
            Ending::Signalled(signal) => signals::exit_as(signal),
            Ending::Lost(loss) => {
                eprintln!(
                    "quorate: the lock {} is lost, because {loss}; the command was stopped",
                    self.name
                );
                EXIT_UNKNOWN.into()
            }
        })
    }

    /// Connects and waits for the lock, unless a signal arrives first.
    fn acquire(
        &self,
        config: Config,
        client: &mut Option<AsyncClient>,
        signals: &Signals,
    ) -> Result<Result<AsyncLock, Error>, Signal> {
        let acquisition = async {
            let client = client.insert(AsyncClient::connect(config).await?);
            client.lock(self.name.as_bytes(), Duration::from_secs(self.ttl)).await
        };
        let (interrupter, interruption) = oneshot::channel();
        let interruption = async { Err(interruption.await.unwrap_or(Signal::TERM)) };

        std::thread::scope(|threads| {
            let waiter = threads
                .spawn(|| block_on(future::or(interruption, async { Ok(acquisition.await) })));
            while !waiter.is_finished() {
                if let Some(received) = signals.next(POLL_INTERVAL) {
                    let _ = interrupter.send(received.signal);
                    return Err(received.signal);
                }
            }
            waiter.join().expect("the client does not panic")
        })
    }

    /// Runs the command. None of its processes is left when this returns.
    fn hold(
        &self,
        lock: &AsyncLock,
        signals: &Signals,
        descendants: &Descendants,
    ) -> Result<Ending> {
        let mut link =
            supervisor::start(lock).context("cannot start the supervisor of the command")?;
        let result = self.supervise(lock, signals, &mut link);
        descendants.kill(|pid| eprintln!("quorate: {}", cannot_kill(pid)));
        result
    }

    fn supervise(&self, lock: &AsyncLock, signals: &Signals, link: &mut Link) -> Result<Ending> {
        let mut valid_until = lock.lease().valid_until();
        link.send(&Order::Start {
            command: self.command.clone(),
            schedule: Schedule::of(lock.lease()),
        });
        loop {
            match link
                .receive()
                .context("the supervisor of the command has died, so the command was stopped")?
            {
                Some(Report::Exited(status)) => return Ok(Ending::Exited(status)),
                Some(Report::Signalled(signal)) => return Ok(Ending::Signalled(signal)),
                Some(Report::OutOfTime) => return Ok(Ending::Lost(Loss::NotRenewed)),
                Some(Report::Warning(text)) => eprintln!("quorate: {text}"),
                None => {}
            }

            // After a missed renewal, the supervisor stops the command by itself. This process
            // steps in only if that fails.
            let last_moment = lock.lease().expires_at() - lock.lease().ttl() / 20;
            match lock.check() {
                Err(loss) if loss == Loss::Revoked || Instant::now() >= last_moment => {
                    return Ok(Ending::Lost(loss));
                }
                Ok(()) if lock.lease().valid_until() > valid_until => {
                    valid_until = lock.lease().valid_until();
                    link.send(&Order::Extend(Schedule::of(lock.lease())));
                }
                _ => {}
            }

            if let Some(received) =
                signals.next(POLL_INTERVAL).filter(|received| !received.is_from_keyboard)
            {
                link.send(&Order::Forward(received.signal.as_raw()));
            }
        }
    }
}

fn cannot_kill(pid: i32) -> String {
    format!(
        "process {pid} of the command belongs to another user and cannot be killed; waiting until \
         it exits"
    )
}
