//! Closes connections whose client is silent, or whose node has no leader.
//!
//! A connection outlasts a short election. ZooKeeper closes it when it loses its leader. BookKeeper then pauses for ten seconds,
//! and ClickHouse gives up its session. Here requests wait instead. That includes pings: an answer would promise that the session
//! is alive.

use quorate_base::Nanos;
use quorate_door::Cx;

use crate::session::{Phase, Session};
use crate::{Zk, silence};

/// After this long without a leader, clients should look for a server that has one.
const PATIENCE: Nanos = Nanos(1_000_000_000);

impl Session {
    pub fn on_alarm(&mut self, door: &mut Zk, cx: &mut Cx<'_>) {
        if self.phase != Phase::Open && self.phase != Phase::Leaving {
            return cx.hang_up("no handshake within ten seconds");
        }
        let until = self.heard.plus(silence(self.timeout_ms));
        if cx.now >= until {
            return cx.hang_up("no request within the session timeout");
        }
        cx.alarm(until);
        self.awaits_leader(door, cx);
    }

    /// Returns true while the node has no leader. Closes the connection if that lasts too long.
    pub(super) fn awaits_leader(&self, door: &mut Zk, cx: &mut Cx<'_>) -> bool {
        if cx.serving {
            door.leaderless_since = None;
            return false;
        }
        // A client with a short timeout needs most of it to reach another server.
        let patience = PATIENCE.min(Nanos::from_millis(self.timeout_ms.max(0) as u64 / 6));
        let until = door.leaderless_since.get_or_insert(cx.now).plus(patience);
        if self.phase == Phase::Open && cx.now < until {
            cx.alarm(until);
        } else {
            cx.hang_up("this node has no leader with a quorum");
        }
        true
    }
}
