//! An epoll wrapper with nanosecond timeouts. loadgen does not use io_uring, so that it also runs
//! on hosts that disable it.

use std::io;
use std::num::NonZeroU64;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The maximum number of events that one wait returns. It is small, so that the last of these
/// events is handled soon after its arrival.
const EVENTS_MAX: usize = 64;

/// A readiness event for the socket that was registered with `token`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadyEvent {
    pub token: usize,
    pub is_readable: bool,
    pub is_writable: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interest {
    pub read: bool,
    pub write: bool,
}

pub struct Poll {
    epoll: OwnedFd,
    events: Vec<epoll::Event>,
}

impl Poll {
    pub fn open() -> io::Result<Poll> {
        // Minimize the timer slack. By default the kernel may delay a thread's timers by 50 us to
        // save wake-ups, so scheduled requests would be sent late.
        rustix::thread::set_current_timer_slack(NonZeroU64::new(1))?;
        Ok(Poll {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            events: Vec::with_capacity(EVENTS_MAX),
        })
    }

    pub fn add(&self, socket: impl AsFd, token: usize, wants_write: bool) -> io::Result<()> {
        let data = epoll::EventData::new_u64(token as u64);
        Ok(epoll::add(&self.epoll, socket, data, interest_flags(wants_write))?)
    }

    pub fn modify(&self, socket: impl AsFd, token: usize, wants_write: bool) -> io::Result<()> {
        let data = epoll::EventData::new_u64(token as u64);
        Ok(epoll::modify(&self.epoll, socket, data, interest_flags(wants_write))?)
    }

    /// Registers a socket for the events of `new`, in place of those of `old`. A socket without an
    /// interest is not registered at all, because epoll would still report its hang-up.
    pub fn change(
        &self,
        socket: impl AsFd,
        token: usize,
        old: Interest,
        new: Interest,
    ) -> io::Result<()> {
        let data = epoll::EventData::new_u64(token as u64);
        let mut flags = epoll::EventFlags::empty();
        flags.set(epoll::EventFlags::IN, new.read);
        flags.set(epoll::EventFlags::OUT, new.write);

        match (old == Interest::default(), flags.is_empty()) {
            _ if old == new => {}
            (true, _) => epoll::add(&self.epoll, socket, data, flags)?,
            (_, true) => epoll::delete(&self.epoll, socket)?,
            _ => epoll::modify(&self.epoll, socket, data, flags)?,
        }
        Ok(())
    }

    /// Changes the socket's registration so that only hang-ups and errors are reported.
    pub fn watch_close_only(&self, socket: impl AsFd, token: usize) -> io::Result<()> {
        let data = epoll::EventData::new_u64(token as u64);
        Ok(epoll::modify(&self.epoll, socket, data, epoll::EventFlags::RDHUP)?)
    }

    /// Waits at most `timeout_ns` (forever when `None`) and appends an event for each ready socket
    /// to `ready_events`.
    pub fn wait(
        &mut self,
        timeout_ns: Option<u64>,
        ready_events: &mut Vec<ReadyEvent>,
    ) -> io::Result<()> {
        let timeout = timeout_ns.map(|ns| Timespec {
            tv_sec: (ns / 1_000_000_000) as i64,
            tv_nsec: (ns % 1_000_000_000) as _,
        });

        self.events.clear();
        let buffer = rustix::buffer::spare_capacity(&mut self.events);
        match epoll::wait(&self.epoll, buffer, timeout.as_ref()) {
            Ok(_) => {}
            Err(Errno::INTR) => return Ok(()),
            Err(other) => return Err(other.into()),
        }

        for event in &self.events {
            let flags = event.flags;
            let is_broken = flags.intersects(epoll::EventFlags::ERR | epoll::EventFlags::HUP);
            ready_events.push(ReadyEvent {
                token: event.data.u64() as usize,
                // Report a broken socket as readable and writable, so that the next I/O call
                // returns the error.
                is_readable: is_broken || flags.contains(epoll::EventFlags::IN),
                is_writable: is_broken || flags.contains(epoll::EventFlags::OUT),
            });
        }
        Ok(())
    }
}

/// Raises the limit on open files as far as an ordinary user can, and returns it.
pub fn raise_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

fn interest_flags(wants_write: bool) -> epoll::EventFlags {
    if wants_write { epoll::EventFlags::IN | epoll::EventFlags::OUT } else { epoll::EventFlags::IN }
}
