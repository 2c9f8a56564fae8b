//! Notices that the connected server has vanished or has lost its peers.
//!
//! The client pings with a linearizable read, which needs both the server and a quorum. If the
//! response is late, the client asks the other servers. It leaves only when one of them responds,
//! so it stays through an election or an overload of the whole cluster.

use std::time::{Duration, Instant};

use super::search::{Goal, Search};
use crate::Config;
use crate::connection::Connection;

/// The wait for a ping doubles at most this often.
const DOUBLINGS_MAX: u32 = 3;
/// How often the client looks at the other servers' responses while its own is late.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Health {
    /// When `check` has work to do.
    pub next_check_at: Instant,
    last_ping_at: Instant,
    is_ping_pending: bool,
    /// Since when the client has waited for any response that needs a quorum.
    waiting_since: Option<Instant>,
    alternative: Alternative,
    /// The number of servers that the client has left since the last such response. Each doubles
    /// the wait, so that a large request can still complete on a slow link.
    leave_count: u32,
}

enum Alternative {
    None,
    Searching(Box<Search>),
    /// Another server has responded. The connected one gets a little more time, because an election
    /// may just have ended.
    Found {
        server_index: usize,
        leave_at: Instant,
    },
}

/// The state of the pipe that a check needs.
pub(super) struct Situation<'a> {
    pub config: &'a Config,
    pub server_index: usize,
    /// Whether a new connection to the same address may replace this one.
    pub may_rejoin: bool,
}

impl Health {
    pub fn new() -> Health {
        let now = Instant::now();
        Health {
            next_check_at: now,
            last_ping_at: now,
            is_ping_pending: false,
            waiting_since: None,
            alternative: Alternative::None,
            leave_count: 0,
        }
    }

    pub fn on_connected(&mut self) {
        *self = Health { leave_count: self.leave_count, ..Health::new() };
    }

    /// Records a response that the server can give only with a quorum.
    pub fn on_quorum(&mut self) {
        self.waiting_since = None;
        self.alternative = Alternative::None;
        self.leave_count = 0;
    }

    pub fn on_ping_ended(&mut self) {
        self.is_ping_pending = false;
    }

    /// Buffers a ping if one is due. If the client must close the connection, returns the server to
    /// try first.
    pub fn check(
        &mut self,
        conn: &mut Connection,
        situation: &Situation<'_>,
        now: Instant,
    ) -> Option<usize> {
        let config = situation.config;
        let interval = config.failover_part(2);
        if !self.is_ping_pending && now >= self.last_ping_at + interval {
            conn.buffer_ping();
            self.is_ping_pending = true;
            self.last_ping_at = now;
        }
        if !self.is_ping_pending && self.waiting_since.is_none() {
            self.next_check_at = self.last_ping_at + interval;
            return None;
        }

        let waiting_since = *self.waiting_since.get_or_insert(now);
        let late_at = waiting_since + interval * (1 << self.leave_count.min(DOUBLINGS_MAX));
        if now < late_at {
            self.next_check_at = late_at.min(now + interval);
            return None;
        }

        self.next_check_at = now + POLL_INTERVAL;
        // The response may be among the unread input, if the application has been busy.
        if conn.has_input() {
            return None;
        }
        let silence = now.saturating_duration_since(waiting_since.max(conn.last_received));
        if silence >= config.timeout.max(config.failover_timeout) {
            return Some(situation.server_index + 1);
        }
        self.find_alternative(situation, now)
    }

    fn find_alternative(&mut self, situation: &Situation<'_>, now: Instant) -> Option<usize> {
        let config = situation.config;
        if let Alternative::None = self.alternative {
            let count = config.servers.len() - usize::from(!situation.may_rejoin);
            let search = Search::new(Goal::Quorum, config, situation.server_index + 1, count);
            self.alternative = Alternative::Searching(Box::new(search));
        }

        match &mut self.alternative {
            Alternative::Searching(search) => {
                let server_index = search.run(config, now)?.server_index;
                self.alternative =
                    Alternative::Found { server_index, leave_at: now + config.failover_part(10) };
                None
            }
            Alternative::Found { server_index, leave_at } if now >= *leave_at => {
                self.leave_count += 1;
                Some(*server_index)
            }
            _ => None,
        }
    }
}
