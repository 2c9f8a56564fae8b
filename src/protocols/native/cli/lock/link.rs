//! The messages between `quorate lock` and its supervisor: lines of JSON on a Unix socket.

use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use quorate_client::AsyncKeptLease;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A message to the supervisor.
#[derive(Serialize, Deserialize)]
pub enum Order {
    Start {
        command: Vec<String>,
        schedule: Schedule,
    },
    /// The lease has been renewed.
    Extend(Schedule),
    /// Pass this signal to the command.
    Forward(i32),
}

/// A message from the supervisor. All but a warning mean that no process of the command is left.
#[derive(Serialize, Deserialize)]
pub enum Report {
    Exited(u8),
    Signalled(i32),
    /// The supervisor has stopped the command as scheduled.
    OutOfTime,
    Warning(String),
}

/// When the supervisor must stop the command. It keeps this time even if `quorate lock` is paused.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Schedule {
    /// The time of SIGTERM, as a value of `monotonic_time`.
    pub stop_at: Duration,
    /// The time from SIGTERM to SIGKILL.
    pub grace: Duration,
}

impl Schedule {
    pub fn of(lease: &AsyncKeptLease) -> Schedule {
        // The clock is read first, so a pause in between makes the time earlier, and never later.
        let now = monotonic_time();
        let remaining_time = lease.valid_until().saturating_duration_since(Instant::now());
        // The lease lasts 25 % of its TTL beyond `valid_until`, which leaves 10 % for SIGKILL to
        // take effect.
        Schedule { stop_at: now + remaining_time, grace: lease.ttl() * 15 / 100 }
    }
}

/// The clock behind `Instant`, as a value that another process can compare.
pub fn monotonic_time() -> Duration {
    // SAFETY: zeros are a valid `timespec`, and the call only writes to it.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time);
        time
    };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

pub struct Link(BufReader<UnixStream>);

impl Link {
    pub fn new(socket: UnixStream) -> Link {
        Link(BufReader::new(socket))
    }

    /// Sends a message. If the other process has died, the next `receive` reports it.
    pub fn send(&mut self, message: &impl Serialize) {
        let mut line = serde_json::to_vec(message).expect("a message has no map");
        line.push(b'\n');
        let _ = self.0.get_mut().write_all(&line);
    }

    /// Returns the next message, or `None` if there is none yet. Fails once the other process has
    /// exited.
    pub fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        let mut descriptors = [PollFd::new(self.0.get_ref(), PollFlags::IN)];
        let is_readable = poll(&mut descriptors, Some(&Timespec::default())) == Ok(1);
        if is_readable || !self.0.buffer().is_empty() {
            self.await_message().map(Some)
        } else {
            Ok(None)
        }
    }

    pub fn await_message<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = String::new();
        if self.0.read_line(&mut line)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(serde_json::from_str(&line)?)
    }
}
