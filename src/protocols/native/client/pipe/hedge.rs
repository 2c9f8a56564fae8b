//! Repeats late requests at another server, if their own server has frozen.
//!
//! This is much quicker than the module `health`, but applies only while all pending requests are
//! safe to repeat: reads, and the writes of an exactly-once session.
//!
//! A silent server may only be busy, and another one would then be no better. The client therefore
//! opens a second connection to its own server first, and stays if that one gets a response.

use std::time::{Duration, Instant};

use super::search::{Goal, Search};
use crate::Config;
use crate::connection::Connection;

/// Each search doubles the delay before the next one, at most this often. A slow link or slow
/// requests thus cause only a few searches.
const DOUBLINGS_MAX: u32 = 6;
/// The delay returns to its start after this time without a search.
const RESET_TIME: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Hedge {
    /// When `check` has work to do. It is `None` until the client waits for a response.
    next_check_at: Option<Instant>,
    state: State,
    doublings: u32,
    last_search_at: Option<Instant>,
}

#[derive(Default)]
enum State {
    #[default]
    Waiting,
    Searching(Box<Search>),
    /// Another server has responded. The connected one gets a little more time, because an election
    /// may just have ended.
    Found(usize),
}

impl Hedge {
    pub fn next_check_at(&self) -> Option<Instant> {
        self.next_check_at
    }

    /// Ends the wait, because a request has completed or the connection has closed.
    pub fn reset(&mut self) {
        self.next_check_at = None;
        self.state = State::Waiting;
    }

    /// Must be called while requests are pending. Returns true if `check` is due.
    pub fn is_due(&mut self, config: &Config, now: Instant) -> bool {
        if self.next_check_at.is_none() {
            if self.last_search_at.take_if(|time| now >= *time + RESET_TIME).is_some() {
                self.doublings = 0;
            }
            self.postpone(config, now);
        }
        self.next_check_at.is_some_and(|time| now >= time)
    }

    /// Waits for another delay, which begins at `start`.
    pub fn postpone(&mut self, config: &Config, start: Instant) {
        self.state = State::Waiting;
        self.next_check_at = Some(start + self.delay(config));
    }

    fn delay(&self, config: &Config) -> Duration {
        config.failover_part(10) * (1 << self.doublings)
    }

    /// Returns the server to which the client should move.
    pub fn check(
        &mut self,
        conn: &Connection,
        config: &Config,
        server_index: usize,
        now: Instant,
    ) -> Option<usize> {
        let last_received = if conn.has_input() { now } else { conn.last_received };
        let is_waiting = matches!(self.state, State::Waiting);
        let has_responded = match self.last_search_at {
            Some(search_at) if !is_waiting => last_received > search_at,
            _ => now < last_received + self.delay(config),
        };
        if has_responded {
            self.postpone(config, last_received);
            return None;
        }

        if is_waiting {
            self.begin_search(config, server_index, now);
        }
        let search = match &mut self.state {
            State::Searching(search) => search,
            State::Found(other_index) => return Some(*other_index),
            State::Waiting => unreachable!("the search has begun"),
        };

        match search.run(config, now).map(|found| found.server_index) {
            None => self.next_check_at = Some(now + POLL_INTERVAL),
            Some(index) if index == server_index => self.postpone(config, now),
            Some(index) => {
                self.state = State::Found(index);
                self.next_check_at = Some(now + config.failover_part(50));
            }
        }
        None
    }

    fn begin_search(&mut self, config: &Config, server_index: usize, now: Instant) {
        let mut search = Search::new(Goal::Quorum, config, server_index, config.servers.len());
        search.head_start = config.failover_part(50);

        self.state = State::Searching(Box::new(search));
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        self.last_search_at = Some(now);
    }
}
