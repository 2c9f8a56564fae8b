//! Ends connections between nodes whose bytes stay unacknowledged. TCP doubles its retransmission timeout after each loss, so a
//! link could otherwise stay dead for twice as long as the network outage.
//!
//! `TCP_USER_TIMEOUT` would end them too, but also the connections of a peer that acknowledges and has no room for more. Such a
//! peer is only slow, and keeps its link: over a new one it would receive the same bytes once more.

use std::os::fd::{AsRawFd, BorrowedFd};

use quorate_base::{ConnId, Nanos};

use crate::socket;

/// Time between two checks of a connection.
const LOOK: Nanos = Nanos(200_000_000);

/// A connection is cut after this many checks in a row that found unacknowledged bytes and no acknowledgement since the previous
/// check. That is 1.2 to 1.4 s, in which even a link around the world recovers from a lost packet.
const SILENT_MAX: u8 = 7;

/// The watched connections of one loop.
#[derive(Default)]
pub struct LinkWatch {
    /// Each with its number of silent checks in a row.
    links: Vec<(ConnId, u8)>,
    looked: Nanos,
}

impl LinkWatch {
    pub fn watch(&mut self, conn: ConnId, fd: BorrowedFd<'_>) {
        socket::keep_alive(fd);
        self.links.push((conn, 0));
    }

    /// When the next check is due.
    pub fn due(&self) -> Nanos {
        if self.links.is_empty() { Nanos::MAX } else { self.looked.plus(LOOK) }
    }

    /// Cuts connections that have been silent for too long. The loop then reports their ends like all others. `find` returns the
    /// descriptor of a connection that is still open.
    pub fn look<'a>(&mut self, now: Nanos, find: impl Fn(ConnId) -> Option<BorrowedFd<'a>>) {
        if self.due() > now {
            return;
        }
        let since_ms = now.since(self.looked).0 / 1_000_000;
        self.looked = now;
        self.links.retain_mut(|(conn, silent)| {
            let Some(fd) = find(*conn) else { return false };
            let is_silent = socket::unanswered_ms(fd).is_some_and(|ms| u64::from(ms) >= since_ms);
            *silent = if is_silent { *silent + 1 } else { 0 };
            if *silent >= SILENT_MAX {
                tracing::debug!(fd = fd.as_raw_fd(), "closing a link that the peer no longer acknowledges");
                socket::cut(fd);
            }
            *silent < SILENT_MAX
        });
    }
}
