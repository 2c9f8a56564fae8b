//! Closes peer connections whose data stays unacknowledged. TCP doubles its retransmission timeout
//! after each loss, so a link could otherwise stay dead for twice as long as the network outage.
//!
//! `TCP_USER_TIMEOUT` would also close the connection of a peer that acknowledges but advertises a
//! zero window. Such a peer is only slow and should keep its connection, because a new connection
//! would resend the same data.

use std::os::fd::{AsRawFd, BorrowedFd};

use quorate_base::{ConnId, Nanos};

use crate::socket;

/// Time between two checks of a connection.
const CHECK_INTERVAL: Nanos = Nanos(200_000_000);

/// A connection is aborted after this many consecutive checks that found unacknowledged bytes and
/// no acknowledgement since the previous check. These checks take 1.2 to 1.4 s, which lets even an
/// intercontinental link recover from a lost packet.
const SILENT_CHECKS_MAX: u8 = 7;

/// Monitors the peer connections of one event loop.
#[derive(Default)]
pub struct LinkMonitor {
    /// The connections, each with its number of consecutive checks without an acknowledgement.
    links: Vec<(ConnId, u8)>,
    last_check_at: Nanos,
}

impl LinkMonitor {
    pub fn watch(&mut self, conn: ConnId, fd: BorrowedFd<'_>) {
        socket::set_keepalive(fd);
        self.links.push((conn, 0));
    }

    /// Returns the time of the next check.
    pub fn next_check(&self) -> Nanos {
        if self.links.is_empty() { Nanos::MAX } else { self.last_check_at.plus(CHECK_INTERVAL) }
    }

    /// Aborts connections that have gone unacknowledged for too long. The event loop then reports
    /// them as closed in the usual way. `find_fd` returns the descriptor of a connection that is
    /// still open.
    pub fn check<'a>(&mut self, now: Nanos, find_fd: impl Fn(ConnId) -> Option<BorrowedFd<'a>>) {
        if self.next_check() > now {
            return;
        }

        let elapsed_ms = now.since(self.last_check_at).as_millis();
        self.last_check_at = now;

        self.links.retain_mut(|(conn, silent_checks)| {
            let Some(fd) = find_fd(*conn) else { return false };
            let is_silent = socket::unacked_ms(fd).is_some_and(|ms| u64::from(ms) >= elapsed_ms);
            *silent_checks = if is_silent { *silent_checks + 1 } else { 0 };

            if *silent_checks >= SILENT_CHECKS_MAX {
                tracing::debug!(
                    fd = fd.as_raw_fd(),
                    "closing a link that the peer no longer acknowledges"
                );
                socket::abort(fd);
            }
            *silent_checks < SILENT_CHECKS_MAX
        });
    }
}
