//! Connects to a server, and moves the pending requests and the watches to another one if it fails.

use std::time::{Duration, Instant};

use quorate_frames::wire::{Hello, RequestKind};

use super::health::Situation;
use super::search::{Found, Goal, Search};
use super::{Pipe, Retry, SESSIONLESS_ID_BASE};
use crate::Error;

/// How often `ensure_connected` looks at the first attempts that are still running after its
/// deadline.
const OVERTIME_STEP: Duration = Duration::from_millis(10);

impl Pipe {
    /// Connects if necessary. Fails once `deadline` has passed and every server has been tried.
    pub(super) fn ensure_connected(&mut self, mut deadline: Instant) -> Result<(), Error> {
        while !self.reconnect(deadline)? {
            deadline = Instant::now() + OVERTIME_STEP;
        }
        Ok(())
    }

    /// Like `ensure_connected`, but returns false at the deadline if some servers have not been
    /// tried yet.
    pub(crate) fn reconnect(&mut self, deadline: Instant) -> Result<bool, Error> {
        if self.conn.is_some() {
            return Ok(true);
        }

        let goal = Goal::Handshake(self.hello());
        let config = &self.config;
        let search = self.search.get_or_insert_with(|| {
            Search::new(goal, config, self.server_index, config.servers.len())
        });
        let deadline = if config.servers.is_empty() { Instant::now() } else { deadline };
        let Some(found) = search.run(config, deadline) else {
            return search.failure(config).map_or(Ok(false), Err);
        };

        self.search = None;
        self.resume_at(found);
        Ok(true)
    }

    fn hello(&self) -> Hello {
        let (session, ttl_ms) =
            self.session.as_ref().map_or((0, 0), |session| (session.id, session.ttl_ms));
        Hello { session, ttl_ms, last_seen_revision: self.seen_revision }
    }

    /// Buffers all pending requests for a new connection, and resumes the watches there.
    fn resume_at(&mut self, Found { server_index, mut conn }: Found) {
        // Resend in id order, so that a session's writes arrive in their original order.
        for pending in self.pending_requests.values() {
            conn.buffer(&pending.frame);
        }
        for (id, query) in self.watches.resume() {
            if !self.pending_requests.contains_key(&id) {
                conn.buffer_frame(RequestKind::Watch, id, &query.encode());
            }
        }

        conn.busy_poll = self.config.busy_poll;
        self.conn = Some(conn);
        self.server_index = server_index;
        self.connect_count += 1;
        self.health.on_connected();
    }

    /// Pings the server, and leaves it if it has failed.
    pub(crate) fn check_health(&mut self) {
        let now = Instant::now();
        self.hedge_late_requests(now);
        if now < self.health.next_check_at {
            return;
        }

        // The server may only be slow to accept this connection's writes, and a new connection
        // would lose their outcomes.
        let may_rejoin = self.can_repeat_requests();
        let Some(conn) = &mut self.conn else { return };
        let situation =
            Situation { config: &self.config, server_index: self.server_index, may_rejoin };
        if let Some(server_index) = self.health.check(conn, &situation, now) {
            self.move_to(server_index);
        }
    }

    fn hedge_late_requests(&mut self, now: Instant) {
        let config = &self.config;
        let is_waiting = !self.pending_requests.is_empty() && config.servers.len() > 1;
        let Some(conn) = self.conn.as_ref().filter(|_| is_waiting) else {
            return self.hedge.reset();
        };
        if !self.hedge.is_due(config, now) {
            return;
        }

        if !self.can_repeat_requests() {
            self.hedge.postpone(config, now);
        } else if let Some(server_index) = self.hedge.check(conn, config, self.server_index, now) {
            self.move_to(server_index);
        }
    }

    fn can_repeat_requests(&self) -> bool {
        self.pending_requests.values().all(|pending| pending.retry == Retry::Yes)
    }

    fn move_to(&mut self, server_index: usize) {
        self.disconnect();
        self.server_index = server_index;
    }

    pub(super) fn next_check_at(&self) -> Instant {
        let ping_check_at = self.health.next_check_at;
        self.hedge.next_check_at().map_or(ping_check_at, |time| time.min(ping_check_at))
    }

    /// When `check_health` is due, or `None` if no request or watch depends on the server.
    pub(crate) fn next_health_check(&self) -> Option<Instant> {
        let is_idle = self.pending_requests.is_empty() && self.watches.is_empty();
        (!is_idle).then(|| self.next_check_at())
    }

    /// Handles the response to a ping. `progress` is the revision up to which the server has served
    /// all watches, if it says so.
    pub(super) fn on_ping_response(&mut self, has_quorum: bool, progress: Option<u64>) {
        self.health.on_ping_ended();
        if has_quorum {
            self.health.on_quorum();
        }
        if let Some(revision) = progress {
            self.watches.on_progress(revision);
        }
    }

    /// Disconnects if the server has sent nothing for a full timeout. Such a server is hung or
    /// partitioned, even if the connection is still open.
    pub(crate) fn disconnect_if_silent(&mut self) {
        if self
            .conn
            .as_ref()
            .is_some_and(|conn| conn.last_received.elapsed() >= self.config.timeout)
        {
            self.disconnect();
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.conn = None;
        self.hedge.reset();
        self.server_index += 1;

        // An abandoned write of the session must still complete, to free its place in the window.
        self.pending_requests
            .retain(|id, pending| !pending.is_abandoned || *id < SESSIONLESS_ID_BASE);

        // Fail the requests that are not safe to resend. Their outcome is unknown.
        let lost_ids: Vec<u64> = self
            .pending_requests
            .iter()
            .filter(|(_, pending)| pending.retry == Retry::No)
            .map(|(n, _)| *n)
            .collect();
        for id in lost_ids {
            self.complete(id, Err(Error::Unknown));
        }
    }
}
