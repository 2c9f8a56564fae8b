//! Decides which connections are cut, and logs cut connections and late answers.

use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos};
use quorate_doors::Doors;

use super::{Connections, find};

/// A client counts as stalled if it reads no output, or sends no more of an incomplete request, for this long.
const STALLED_AFTER: Nanos = Nanos(200_000_000);

/// The maximum number of connections cut in one turn to make room: each has a session to clean up.
const CUTS: usize = 8;

impl Connections {
    /// Describes the client that caused the most work in this round.
    pub(in crate::edge) fn doing(&self) -> String {
        let (_, bytes, conn) = self.longest;
        let connection = self.slots.get(conn.slot as usize).and_then(Option::as_ref);
        let whom = connection.filter(|connection| connection.generation == conn.generation);
        let whom = whom.map_or("a disconnected client".into(), |connection| {
            format!("the client at {}", connection.from)
        });
        format!("{whom} was given {} KiB at once", bytes >> 10)
    }

    /// If the lane's buffers exceed their limit, disconnects clients that do not read or do not finish their requests.
    pub(super) fn make_room(&mut self, doors: &mut Doors, net: &mut impl Net) {
        for _ in 0..CUTS {
            let (total, most) = (self.unsent.total(), self.limits.out_all_bytes);
            if total <= most {
                return;
            }
            let slots = &mut self.slots;
            let mut is_deaf = |conn: &ConnId| {
                let connection = find(slots, *conn);
                connection.is_some_and(|connection| {
                    let waits = connection.sending > 0 || connection.kept > 0;
                    waits && self.now.since(connection.moved_at) >= STALLED_AFTER
                })
            };
            let deaf = self.unsent.largest().find(&mut is_deaf);
            // Many clients may send long requests at the same time: that is no reason to cut one that makes progress.
            let mut has_output = |conn: &ConnId| {
                find(slots, *conn).is_some_and(|connection| connection.unsent > connection.kept as usize)
            };
            let heavy = || self.unsent.largest().find(&mut has_output).filter(|_| total > 2 * most);
            let Some(conn) = deaf.or_else(heavy) else { return };
            let is_asking = find(slots, conn).is_some_and(|connection| connection.kept > 0);
            let why = match is_asking {
                true => "its request is incomplete, and other clients need the memory",
                false => "it does not read, and other clients need the memory",
            };
            self.counters.cut_crowded.add(1);
            self.cut(doors, conn, why, net);
        }
    }

    /// Updates a connection's share of the buffered bytes: unsent output and incomplete requests.
    pub(super) fn update_unsent(&mut self, conn: ConnId) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        if connection.beginning() != connection.kept {
            connection.kept = connection.beginning();
            if connection.sending == 0 {
                connection.moved_at = self.now;
            }
        }
        let link = &connection.link;
        let now = link.unsent() + link.kept_back + connection.sending + connection.kept as usize;
        self.unsent.change(conn, connection.unsent, now);
        connection.unsent = now;
    }

    /// Ends a connection at once, without sending its remaining output.
    pub(super) fn cut(&mut self, doors: &mut Doors, conn: ConnId, why: &'static str, net: &mut impl Net) {
        self.log_cut(conn, why);
        net.close(conn);
        self.remove(doors, conn);
    }

    /// Logs that a request was not answered in time.
    pub(in crate::edge) fn log_timeout(&mut self, conn: ConnId, why: &'static str) {
        let Some(from) = find(&mut self.slots, conn).map(|connection| connection.from) else { return };
        self.counters.timed_out.add(1);
        let text = || format!("a request of the client at {from} has timed out: {why}");
        if let Some(line) = self.throttle.line(self.now, why, from, text) {
            tracing::warn!("{line}");
        }
    }

    pub(super) fn log_cut(&mut self, conn: ConnId, why: &'static str) {
        let Some(connection) = find(&mut self.slots, conn) else { return };
        let (from, unsent, total) = (connection.from, connection.unsent, self.unsent.total());
        let text = || {
            format!(
                "a client at {from} was disconnected: {why} ({} KiB buffered for it, {} KiB for all clients)",
                unsent >> 10,
                total >> 10
            )
        };
        if let Some(line) = self.throttle.line(self.now, why, from, text) {
            tracing::warn!("{line}");
        }
    }
}
