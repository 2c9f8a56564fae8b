//! Waits for the sockets of an engine.

use std::io;

use crate::clock::Clock;
use crate::drivers::poll::{Poll, ReadyEvent};

/// Hands out each event of the last wait once.
pub struct Poller {
    poll: Poll,
    events: Vec<ReadyEvent>,
    taken_count: usize,
    /// How long a wait spins before it sleeps.
    busy_poll: u64,
}

impl Poller {
    pub fn open() -> io::Result<Poller> {
        Ok(Poller { poll: Poll::open()?, events: Vec::new(), taken_count: 0, busy_poll: 0 })
    }

    /// The epoll instance, with which the sockets register.
    pub fn registry(&self) -> &Poll {
        &self.poll
    }

    pub fn set_busy_poll(&mut self, nanos: u64) {
        self.busy_poll = nanos;
    }

    pub fn wait(&mut self, clock: Clock, deadline: u64) -> io::Result<()> {
        self.events.clear();
        self.taken_count = 0;

        let mut now = clock.now();
        let spin_until = deadline.min(now + self.busy_poll);
        while now < spin_until {
            self.poll.wait(Some(0), &mut self.events)?;
            if !self.events.is_empty() {
                return Ok(());
            }
            now = clock.now();
        }

        self.poll.wait(Some(deadline.saturating_sub(now)), &mut self.events)
    }

    pub fn next_event(&mut self) -> Option<ReadyEvent> {
        let event = *self.events.get(self.taken_count)?;
        self.taken_count += 1;
        Some(event)
    }
}
